//! Secrets and configs: they reach the tasks that use them, byte for byte, and nobody else.

use std::process::Command;

use cluster_lab::Place;
use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::image::load_curl;
use cluster_tests::{Cluster, until};

/// Nobody writes this by chance.
const KNOWN: &str = "correct-horse-battery-staple-7319";

/// What the task of `app` says, once it does.
fn hears(cluster: &Cluster, line: &[&str], wanted: &str) {
    until(&format!("{line:?} says {wanted}"), HANG_TIMEOUT, || {
        let ran = cluster.ctl(&[&["exec", "app", "/busybox"], line].concat());
        if ran.stdout.trim() == wanted { Ok(()) } else { Err(format!("{ran:?}")) }
    });
}

/// Files of the lab's disks that have the text.
fn found_on_disks(cluster: &Cluster, text: &str) -> String {
    let mut search = Command::new("grep");
    let ran = search.args(["-rlaF", "-D", "skip", text]).arg(cluster.lab().folder()).output();
    String::from_utf8_lossy(&ran.expect("grep runs").stdout).into_owned()
}

#[test]
fn secrets_and_configs_reach_their_tasks_alone_and_a_rollback_brings_them_back() {
    let cluster = Cluster::up("files", 1, 2);
    load_curl(cluster.lab());
    let folder = tempfile::tempdir().expect("a folder");
    let write = |name: &str, bytes: &[u8]| {
        let path = folder.path().join(name);
        std::fs::write(&path, bytes).expect("written");
        path.to_str().expect("text").to_owned()
    };
    let large: Vec<u8> =
        (0..500u32 << 10).map(|at| at.wrapping_mul(0x9e37_79b9).to_be_bytes()[0]).collect();
    cluster.good(&["secret", "create", "key", &write("key", &large)]);
    cluster.good(&["secret", "create", "password", &write("password", KNOWN.as_bytes())]);
    cluster.good(&["config", "create", "app.conf", &write("conf", b"debug=1")]);
    let text = b"{{.Task.Name}}:{{secret \"password\"}}";
    cluster.good(&["config", "create", "--template", "own", &write("own", text)]);
    let wrong = write("wrong", b"{{if}}");
    cluster.bad(1, &["E0101", "line 1"], &["config", "create", "--template", "x", &wrong]);
    let create = ["service", "create", "--name", "app", "--stop-grace-period", "0s"];
    let create = [&create[..], &["--secret", "password", "--secret"]].concat();
    let options = ["source=key,target=/etc/key,uid=33,gid=34,mode=0400", "--config", "app.conf"];
    let options =
        [&options[..], &["--env-secret", "PASSWORD=password", "--config", "own"]].concat();
    let program = ["--entrypoint", "/busybox", "curl:1", "sleep", "1000000"];
    cluster.good(&[&create[..], &options, &program].concat());

    hears(&cluster, &["cat", "/run/secrets/password"], KNOWN);
    hears(&cluster, &["cat", "/app.conf"], "debug=1");
    hears(&cluster, &["cat", "/own"], &format!("app.1:{KNOWN}"));
    hears(&cluster, &["sh", "-c", "echo $PASSWORD"], KNOWN);
    let own = ["sh", "-c", "tr '\\0' '\\n' < /proc/1/environ | /busybox grep ^PASSWORD"];
    hears(&cluster, &own, &format!("PASSWORD={KNOWN}"));
    hears(&cluster, &["stat", "-c", "%u %g %a %s", "/etc/key"], "33 34 400 512000");
    let same = cluster.ctl(&["cp", "app:/etc/key", folder.path().join("back").to_str().unwrap()]);
    assert_eq!(same.code, 0, "{same:?}");
    assert!(std::fs::read(folder.path().join("back")).expect("copied") == large);

    // A new version is an update of the service; one rollback brings all of it back.
    cluster.good(&["secret", "update", "password", &write("password", b"another")]);
    hears(&cluster, &["cat", "/run/secrets/password"], "another");
    cluster.good(&["service", "rollback", "app"]);
    hears(&cluster, &["cat", "/run/secrets/password"], KNOWN);

    // Config and settings change together, for this service alone; what was destroyed does not come back.
    let debug = format!("app.conf={}", write("new", b"debug=2"));
    cluster.good(&["service", "update", "--config-data", &debug, "--env-add", "STEP=2", "app"]);
    hears(&cluster, &["sh", "-c", "/busybox cat /app.conf; echo $STEP"], "debug=22");
    cluster.good(&["service", "rollback", "app"]);
    hears(&cluster, &["sh", "-c", "/busybox cat /app.conf; echo $STEP"], "debug=1");
    cluster.bad(1, &["E0115", "app"], &["config", "rm", "--force", "app.conf@1"]);
    cluster.bad(1, &["newest"], &["config", "rm", "--force", "app.conf@2"]);

    let shown = cluster.good(&["service", "inspect", "--output", "json", "app"])
        + &cluster.good(&["secret", "inspect", "--output", "json", "password"]);
    assert!(!shown.contains(KNOWN), "{shown}");
    assert_eq!(found_on_disks(&cluster, KNOWN), "", "secrets are in memory only");
    cluster.bad(1, &["E0115", "app"], &["secret", "rm", "password"]);
    cluster.good(&["service", "rm", "app"]);
    until("the secrets have left the nodes", HANG_TIMEOUT, || {
        for (worker, _) in cluster.workers() {
            let search = ["sh", "-c", "ls /run/cluster/files"];
            let left = cluster.lab().exec_output(Place::Node(&worker), &search);
            let left = String::from_utf8_lossy(&left.expect("it runs").stdout).into_owned();
            if !left.is_empty() {
                return Err(left);
            }
        }
        Ok(())
    });
    cluster.good(&["secret", "rm", "password", "key"]);
    cluster.good(&["config", "rm", "app.conf", "own"]);
}
