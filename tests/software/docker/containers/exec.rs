//! Checks of `docker exec`, and of the exec requests that client libraries send.

use std::io::Write;
use std::process::{Command, Stdio};

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::digest;
use cluster_tests::{Cluster, eventually};
use serde_json::json;

use super::super::api::{DockerApi, request};
use super::StreamingCommand;

pub fn check_exec(cluster: &Cluster, api: &DockerApi, id: &str) {
    let script = "echo $WORD $MORE; /busybox id -u >&2; exit 5";
    let output = api
        .docker(&["exec", "--env", "MORE=x", "--user", "33", id, "/busybox", "sh", "-c", script]);
    assert_eq!(
        (output.code, output.stdout.as_str(), output.stderr.as_str()),
        (5, "hidden x\n", "33\n")
    );
    let output = api.docker(&["exec", id, "/missing"]);
    assert!(
        output.code == 127 && output.stderr.contains("/missing"),
        "{} {}",
        output.code,
        output.stderr
    );
    assert!(api.docker(&["exec", "--detach", id, "/missing"]).stderr.contains("/missing"));

    check_large_stdin(api, id);
    check_tty(api, id);
    check_exec_without_upgrade(api, id);

    let sleeper = StreamingCommand::spawn(
        api,
        &["exec", id, "/busybox", "sh", "-c", "echo up; exec /busybox sleep 4242"],
    );
    sleeper.wait_for_line("up");
    api.docker_ok(&["exec", "--detach", id, "/busybox", "sleep", "4343"]);
    drop(sleeper);
    eventually("the process exits with its client", SHORT_TIMEOUT, || {
        !api.docker_ok(&["top", id]).contains("4242")
    });
    assert!(api.docker_ok(&["top", id]).contains("sleep 4343"));

    // `docker top` on the second container must not be logged as an exec event.
    api.docker_ok(&["top", "box-2"]);
    let events = cluster.ctl_ok(&["events"]);
    assert!(events.contains("ran a program in box.1") && !events.contains("in box.2"), "{events}");
}

/// Pipes many times more data through stdin than a worker accepts at once.
fn check_large_stdin(api: &DockerApi, id: &str) {
    let input: Vec<u8> = (0..5_000_000_u32).map(|number| (number % 251) as u8).collect();
    let mut cat = api.command(&["exec", "--interactive", id, "/busybox", "cat"]);
    let mut cat = cat.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (mut pipe, sent) = (cat.stdin.take().unwrap(), digest(&input));
    std::thread::spawn(move || pipe.write_all(&input));
    let output = cat.wait_with_output().unwrap();
    assert_eq!((output.status.code(), digest(&output.stdout)), (Some(0), sent));
}

fn check_tty(api: &DockerApi, id: &str) {
    // Older versions of `docker` send the terminal size only after the process has started.
    let script = r#"until [ "$(/busybox stty size)" = "31 97" ]; do :; done; read word; echo got $word; exit 4"#;
    let docker = api.command(&["exec", "-it", id, "/busybox", "sh", "-c", script]);
    let quoted_args: Vec<_> = docker.get_args().map(|arg| format!("'{}'", arg.display())).collect();
    let line = format!("stty rows 31 cols 97; exec timeout --foreground {}", quoted_args.join(" "));
    let mut session = Command::new("script");
    session
        .args(["-qefc", &line, "/dev/null"])
        .envs(docker.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let mut session = session.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdin = session.stdin.take().unwrap();
    stdin.write_all(b"typed\n").unwrap();
    let output = session.wait_with_output().unwrap();
    let screen = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(4) && screen.contains("got typed\r\n"), "{screen}");
}

fn check_exec_without_upgrade(api: &DockerApi, id: &str) {
    let post = |path: &str, body| request(&api.socket(), "POST", path, Some(&body));
    let exec_config = json!({ "Cmd": ["/busybox", "sh", "-c", "echo a; echo b >&2; exit 2"], "AttachStdout": true });
    let (status, created) = post(&format!("/containers/{id}/exec"), exec_config);
    assert_eq!(status, 201, "{created}");
    let exec = format!("/exec/{}", created["Id"].as_str().unwrap());
    assert_eq!(api.get(&format!("{exec}/json")).get("ExitCode"), Some(&json!(null)));
    assert_eq!(post(&format!("{exec}/start"), json!({})), (200, json!("\x01\0\0\0\0\0\0\x02a\n")));
    assert_eq!(api.get(&format!("{exec}/json"))["ExitCode"], 2);
    assert_eq!(post(&format!("{exec}/start"), json!({})).0, 409);
}
