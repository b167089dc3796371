//! Secrets and configs reach the tasks that use them unchanged, and are not exposed anywhere else.

use std::process::Command;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::image::load_curl;
use cluster_tests::{Cluster, until};

/// A secret value that cannot appear anywhere by chance.
const SECRET_VALUE: &str = "correct-horse-battery-staple-7319";

/// Runs a busybox command in the task of `app` until it prints `expected`.
fn wait_for_output(cluster: &Cluster, args: &[&str], expected: &str) {
    until(&format!("{args:?} prints {expected}"), HANG_TIMEOUT, || {
        let output = cluster.ctl(&[&["exec", "app", "/busybox"], args].concat());
        if output.stdout.trim() == expected { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

/// Lists the files on the lab's disks that contain `text`.
fn files_containing(cluster: &Cluster, text: &str) -> String {
    let mut search = Command::new("grep");
    let output = search.args(["-rlaF", "-D", "skip", text]).arg(cluster.lab().dir()).output();
    String::from_utf8_lossy(&output.expect("grep runs").stdout).into_owned()
}

#[test]
fn secrets_and_configs_are_mounted_and_rolled_back() {
    let cluster = Cluster::up("files", 1, 2);
    load_curl(cluster.lab());
    let dir = tempfile::tempdir().expect("a directory");
    let write = |name: &str, bytes: &[u8]| {
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).expect("the file is written");
        path.to_str().expect("a string").to_owned()
    };
    let large: Vec<u8> =
        (0..500u32 << 10).map(|index| index.wrapping_mul(0x9e37_79b9).to_be_bytes()[0]).collect();
    cluster.ctl_ok(&["secret", "create", "key", &write("key", &large)]);
    cluster.ctl_ok(&["secret", "create", "password", &write("password", SECRET_VALUE.as_bytes())]);
    cluster.ctl_ok(&["config", "create", "app.conf", &write("conf", b"debug=1")]);
    let text = b"{{.Task.Name}}:{{secret \"password\"}}";
    cluster.ctl_ok(&["config", "create", "--template", "own", &write("own", text)]);
    let bad_template = write("wrong", b"{{if}}");
    cluster.ctl_fails(
        1,
        &["E0101", "line 1"],
        &["config", "create", "--template", "x", &bad_template],
    );
    let create = ["service", "create", "--name", "app", "--stop-grace-period", "0s"];
    let create = [&create[..], &["--secret", "password", "--secret"]].concat();
    let options = ["source=key,target=/etc/key,uid=33,gid=34,mode=0400", "--config", "app.conf"];
    let options =
        [&options[..], &["--env-secret", "PASSWORD=password", "--config", "own"]].concat();
    let program = ["--entrypoint", "/busybox", "curl:1", "sleep", "1000000"];
    cluster.ctl_ok(&[&create[..], &options, &program].concat());

    wait_for_output(&cluster, &["cat", "/run/secrets/password"], SECRET_VALUE);
    wait_for_output(&cluster, &["cat", "/app.conf"], "debug=1");
    wait_for_output(&cluster, &["cat", "/own"], &format!("app.1:{SECRET_VALUE}"));
    wait_for_output(&cluster, &["sh", "-c", "echo $PASSWORD"], SECRET_VALUE);
    let read_environ = ["sh", "-c", "tr '\\0' '\\n' < /proc/1/environ | /busybox grep ^PASSWORD"];
    wait_for_output(&cluster, &read_environ, &format!("PASSWORD={SECRET_VALUE}"));
    wait_for_output(&cluster, &["stat", "-c", "%u %g %a %s", "/etc/key"], "33 34 400 512000");
    let copied = cluster.ctl(&["cp", "app:/etc/key", dir.path().join("back").to_str().unwrap()]);
    assert_eq!(copied.code, 0, "{copied:?}");
    assert!(std::fs::read(dir.path().join("back")).expect("copied") == large);

    // A new version of a secret updates the service, and one rollback restores the old version.
    cluster.ctl_ok(&["secret", "update", "password", &write("password", b"another")]);
    wait_for_output(&cluster, &["cat", "/run/secrets/password"], "another");
    cluster.ctl_ok(&["service", "rollback", "app"]);
    wait_for_output(&cluster, &["cat", "/run/secrets/password"], SECRET_VALUE);

    // A config and other settings can change in one update of this service alone, and are rolled back together.
    // Versions that are in use, and the newest one, cannot be removed.
    let debug = format!("app.conf={}", write("new", b"debug=2"));
    cluster.ctl_ok(&["service", "update", "--config-data", &debug, "--env-add", "STEP=2", "app"]);
    wait_for_output(&cluster, &["sh", "-c", "/busybox cat /app.conf; echo $STEP"], "debug=22");
    cluster.ctl_ok(&["service", "rollback", "app"]);
    wait_for_output(&cluster, &["sh", "-c", "/busybox cat /app.conf; echo $STEP"], "debug=1");
    cluster.ctl_fails(1, &["E0115", "app"], &["config", "rm", "--force", "app.conf@1"]);
    cluster.ctl_fails(1, &["newest"], &["config", "rm", "--force", "app.conf@2"]);

    let inspected = cluster.ctl_ok(&["service", "inspect", "--output", "json", "app"])
        + &cluster.ctl_ok(&["secret", "inspect", "--output", "json", "password"]);
    assert!(!inspected.contains(SECRET_VALUE), "{inspected}");
    assert_eq!(files_containing(&cluster, SECRET_VALUE), "", "secrets are in memory only");
    cluster.ctl_fails(1, &["E0115", "app"], &["secret", "rm", "password"]);
    cluster.ctl_ok(&["service", "rm", "app"]);
    until("the secrets are removed from the nodes", HANG_TIMEOUT, || {
        for (worker, _) in cluster.workers() {
            let search = ["sh", "-c", "ls /run/cluster/files"];
            let remaining = cluster.lab().exec_output(ExecTarget::Node(&worker), &search);
            let remaining =
                String::from_utf8_lossy(&remaining.expect("the command runs").stdout).into_owned();
            if !remaining.is_empty() {
                return Err(remaining);
            }
        }
        Ok(())
    });
    cluster.ctl_ok(&["secret", "rm", "password", "key"]);
    cluster.ctl_ok(&["config", "rm", "app.conf", "own"]);
}
