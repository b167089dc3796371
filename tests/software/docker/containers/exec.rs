//! `docker exec`, and its requests as libraries send them.

use std::io::Write;
use std::process::{Command, Stdio};

use cluster_tests::cluster::SOON;
use cluster_tests::image::digest;
use cluster_tests::{Cluster, eventually};
use serde_json::json;

use super::super::api::{Api, request};
use super::Following;

pub fn programs(cluster: &Cluster, api: &Api, id: &str) {
    let script = "echo $WORD $MORE; /busybox id -u >&2; exit 5";
    let ran = api
        .docker(&["exec", "--env", "MORE=x", "--user", "33", id, "/busybox", "sh", "-c", script]);
    assert_eq!((ran.code, ran.stdout.as_str(), ran.stderr.as_str()), (5, "hidden x\n", "33\n"));
    let ran = api.docker(&["exec", id, "/missing"]);
    assert!(ran.code == 127 && ran.stderr.contains("/missing"), "{} {}", ran.code, ran.stderr);
    assert!(api.docker(&["exec", "--detach", id, "/missing"]).stderr.contains("/missing"));

    much_input(api, id);
    terminal(api, id);
    without_upgrade(api, id);

    let sleeper = Following::of(
        api,
        &["exec", id, "/busybox", "sh", "-c", "echo up; exec /busybox sleep 4242"],
    );
    sleeper.expect("up");
    api.good(&["exec", "--detach", id, "/busybox", "sleep", "4343"]);
    drop(sleeper);
    eventually("a program ends with its client", SOON, || !api.good(&["top", id]).contains("4242"));
    assert!(api.good(&["top", id]).contains("sleep 4343"));

    // Of the other container, in which nobody has run a program.
    api.good(&["top", "box-2"]);
    let events = cluster.good(&["events"]);
    assert!(events.contains("ran a program in box.1") && !events.contains("in box.2"), "{events}");
}

/// Many times what a worker allows at once.
fn much_input(api: &Api, id: &str) {
    let input: Vec<u8> = (0..5_000_000_u32).map(|number| (number % 251) as u8).collect();
    let mut cat = api.command(&["exec", "--interactive", id, "/busybox", "cat"]);
    let mut cat = cat.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut pipe, sent) = (cat.stdin.take().unwrap(), digest(&input));
    std::thread::spawn(move || pipe.write_all(&input));
    let output = cat.wait_with_output().unwrap();
    assert_eq!((output.status.code(), digest(&output.stdout)), (Some(0), sent));
}

fn terminal(api: &Api, id: &str) {
    // An older `docker` sends the size after the start.
    let script = r#"until [ "$(/busybox stty size)" = "31 97" ]; do :; done; read word; echo got $word; exit 4"#;
    let docker = api.command(&["exec", "-it", id, "/busybox", "sh", "-c", script]);
    let words: Vec<_> = docker.get_args().map(|word| format!("'{}'", word.display())).collect();
    let line = format!("stty rows 31 cols 97; exec timeout --foreground {}", words.join(" "));
    let mut user = Command::new("script");
    user.args(["-qefc", &line, "/dev/null"])
        .envs(docker.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let mut user = user.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut keys = user.stdin.take().unwrap();
    keys.write_all(b"typed\n").unwrap();
    let output = user.wait_with_output().unwrap();
    let shown = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(4) && shown.contains("got typed\r\n"), "{shown}");
}

fn without_upgrade(api: &Api, id: &str) {
    let post = |path: &str, body| request(&api.socket(), "POST", path, Some(&body));
    let asked = json!({ "Cmd": ["/busybox", "sh", "-c", "echo a; echo b >&2; exit 2"], "AttachStdout": true });
    let (status, created) = post(&format!("/containers/{id}/exec"), asked);
    assert_eq!(status, 201, "{created}");
    let exec = format!("/exec/{}", created["Id"].as_str().unwrap());
    assert_eq!(api.get(&format!("{exec}/json")).get("ExitCode"), Some(&json!(null)));
    assert_eq!(post(&format!("{exec}/start"), json!({})), (200, json!("\x01\0\0\0\0\0\0\x02a\n")));
    assert_eq!(api.get(&format!("{exec}/json"))["ExitCode"], 2);
    assert_eq!(post(&format!("{exec}/start"), json!({})).0, 409);
}
