//! Threats to the managers' quorum: interrupted membership changes, full disks and managers restored from old copies.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::manager::{ManagerDir, context_for_all, ctl};
use cluster_tests::{install, until};
use serde_json::Value;

fn ctl_succeeds(context: &Path, args: &[&str]) -> String {
    let output = ctl(context, args);
    assert_eq!(output.code, 0, "clusterctl {:?}: {output:?}", &args[..2]);
    output.stdout
}

fn create_service(context: &Path, name: &str, env: &str) {
    let args = ["service", "create", "--detach", "--name", name, "--replicas", "0"];
    let env: &[&str] = if env.is_empty() { &[] } else { &["--env", env] };
    ctl_succeeds(context, &[&args, env, &["web:1"]].concat());
}

/// Waits until the leader lists three managers and `predicate` is true for each of them.
fn wait_for_managers(context: &Path, description: &str, predicate: impl Fn(&Value) -> bool) {
    until(description, SHORT_TIMEOUT, || {
        let output = ctl(context, &["manager", "ls", "--output", "json"]);
        let rows: Vec<Value> =
            serde_json::from_str(&output.stdout).map_err(|_| format!("{output:?}"))?;
        if rows.len() == 3 && rows.iter().all(&predicate) { Ok(()) } else { Err(output.stdout) }
    });
}

/// Each round may interrupt the membership change between its two steps. In that joint configuration, all old voters
/// would be needed.
#[test]
fn interrupted_promotion_still_tolerates_one_failure() {
    let [dir1, dir2, dir3] = [ManagerDir::new(), ManagerDir::new(), ManagerDir::new()];
    let _first = dir1.start(&["--bootstrap"]);
    let mut second = dir2.join(&dir1, "m2", &[]);
    let _third = dir3.join(&dir1, "m3", &["--spare"]);
    let context = context_for_all(&dir1, &[&dir1, &dir3]);
    for round in 0..6 {
        let mut promotion = Command::new(install::bin_dir().join("clusterctl"))
            .arg("--context-file")
            .arg(&context)
            .args(["manager", "promote", "m3"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("clusterctl starts");
        std::thread::sleep(Duration::from_millis(8 + round));
        promotion.kill().expect("clusterctl is killed");
        promotion.wait().expect("clusterctl exits");
        // The kill may have come before the promotion started.
        let output = ctl(&context, &["manager", "promote", "m3"]);
        assert!(output.code == 0 && output.stderr.contains("3 voters; 1 may fail"), "{output:?}");
        drop(second);
        // The killed manager may have been the leader.
        until("two of three managers accept a write", SHORT_TIMEOUT, || {
            let keep = (round + 1).to_string();
            let output = ctl(&context, &["cluster", "update", "--snapshot-keep", &keep]);
            if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
        });
        second = dir2.spawn(&["--name", "m2"]);
        // A killed manager still counts as reachable for a moment, so wait until it has the write.
        wait_for_managers(&context, "all managers are up to date", |row| {
            row["heard"] == true && row["lag"] == 0
        });
        ctl_succeeds(&context, &["manager", "demote", "m3"]);
    }
}

#[test]
fn managers_report_snapshot_failure_and_keep_running() {
    let dirs = ["m1", "m2", "m3"].map(|_| ManagerDir::with_size("9m"));
    let [dir1, dir2, dir3] = &dirs;
    let mut running =
        [dir1.start(&["--bootstrap"]), dir2.join(dir1, "m2", &[]), dir3.join(dir1, "m3", &[])];
    let context = context_for_all(dir1, &[dir1, dir2, dir3]);
    // Together, the writes exceed the size that triggers a snapshot, and the hex noise compresses only to half. The
    // disk has space for the log, but not for the snapshot.
    let mut noise = File::open("/dev/urandom").expect("random bytes");
    for number in 0..20 {
        let mut bytes = [0; 55_000];
        noise.read_exact(&mut bytes).expect("random bytes");
        create_service(&context, &format!("s{number}"), &format!("NOISE={}", hex::encode(bytes)));
    }
    wait_for_managers(&context, "all managers report the failed snapshot", |row| {
        row["snapshot_failure"]
            .as_str()
            .is_some_and(|error| error.contains("cannot write the snapshot"))
    });
    create_service(&context, "after", "");
    for manager in &mut running {
        assert!(!manager.has_exited(), "{}", manager.read_log());
    }
}

#[test]
fn manager_restored_from_old_copy_must_rejoin() {
    let [dir1, dir2, dir3] = [ManagerDir::new(), ManagerDir::new(), ManagerDir::new()];
    let _first = dir1.start(&["--bootstrap"]);
    let _second = dir2.join(&dir1, "m2", &[]);
    let third = dir3.join(&dir1, "m3", &[]);
    let context = context_for_all(&dir1, &[&dir1, &dir2]);
    third.stop();
    let copy = tempfile::tempdir().expect("a directory");
    let run = |program: &str, args: &[&Path]| {
        let status = Command::new(program).args(args).status();
        assert!(status.expect("the command runs").success(), "{program} {args:?}");
    };
    run("cp", &["-a".as_ref(), &dir3.data(), copy.path()]);
    let third = dir3.spawn(&["--name", "m3"]);
    wait_for_managers(&context, "all managers are reachable", |row| {
        row["heard"] == true && row["lag"] == 0
    });
    for number in 0..5 {
        create_service(&context, &format!("s{number}"), "");
    }
    wait_for_managers(&context, "m3 has caught up", |row| row["lag"] == 0);
    drop(third);
    run("rm", &["-r".as_ref(), &dir3.data()]);
    run("cp", &["-a".as_ref(), &copy.path().join("data"), &dir3.data()]);

    dir3.assert_start_fails(&["--name", "m3"], &["went back in time", "join"]);
    // The next start is refused too, based on the marker file and without a peer's help.
    dir3.assert_start_fails(
        &["--name", "m3"],
        &["went back in time", "removed.json", "empty data directory"],
    );
    ctl_succeeds(&context, &["manager", "rm", "--force", "m3"]);
    let empty_dir = ManagerDir::new();
    let _third = empty_dir.join(&dir1, "m3", &[]);
    wait_for_managers(&context, "three voters again", |row| {
        row["role"] != "spare" && row["heard"] == true
    });
}
