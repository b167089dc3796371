//! Membership of the managers' Raft group: joins, votes, graceful stops, spares and scheduled snapshots.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::manager::{ManagerDir, ManagerProcess, context_for_all, ctl};
use cluster_tests::{eventually, until};
use serde_json::Value;

fn ctl_succeeds(context: &Path, args: &[&str]) -> String {
    let output = ctl(context, args);
    assert_eq!(output.code, 0, "clusterctl {args:?}: {output:?}");
    output.stdout
}

fn ctl_fails(context: &Path, args: &[&str], expected: &[&str]) {
    let output = ctl(context, args);
    assert_eq!(output.code, 1, "clusterctl {args:?}: {output:?}");
    for text in expected {
        assert!(
            output.stderr.contains(text),
            "clusterctl {args:?} does not contain `{text}`: {output:?}"
        );
    }
}

/// Returns the name and role of each manager. Unreachable managers are in parentheses.
fn roles(context: &Path) -> Result<Vec<String>, String> {
    let output = ctl(context, &["manager", "ls", "--output", "json"]);
    if output.code != 0 {
        return Err(format!("{output:?}"));
    }
    let rows: Value = serde_json::from_str(&output.stdout).map_err(|error| error.to_string())?;
    let row = |row: &Value| {
        let text = |key: &str| row[key].as_str().unwrap_or_default().to_owned();
        let label = format!("{} {}", text("name"), text("role"));
        if row["heard"] == true { label } else { format!("({label})") }
    };
    Ok(rows.as_array().into_iter().flatten().map(row).collect())
}

/// Waits until `manager ls` lists the manager `name` at `address`.
fn wait_for_address(context: &Path, name: &str, address: &str) -> Duration {
    until(&format!("{name} at {address}"), SHORT_TIMEOUT, || {
        let output = ctl(context, &["manager", "ls", "--output", "json"]);
        let rows: Value =
            serde_json::from_str(&output.stdout).map_err(|_| format!("{output:?}"))?;
        let matches = |row: &Value| row["name"] == name && row["address"] == address;
        let found = rows.as_array().into_iter().flatten().any(matches);
        if found { Ok(()) } else { Err(format!("{rows}")) }
    })
    .1
}

/// Waits until the manager logs that its new address is unreachable and that its peers keep using `old_address`.
fn wait_for_address_refusal(manager: &ManagerProcess<'_>, old_address: &str) {
    let expected = format!("so the others go on using {old_address}");
    until("the address to be refused", SHORT_TIMEOUT, || {
        let log = manager.read_log();
        if log.contains(&expected) { Ok(()) } else { Err(log) }
    });
}

fn wait_for_roles(context: &Path, expected: &[&str], timeout: Duration) -> Duration {
    until(&format!("{expected:?}"), timeout, || {
        let roles = roles(context)?;
        if roles == expected { Ok(()) } else { Err(format!("{roles:?}")) }
    })
    .1
}

fn leader_name(context: &Path) -> String {
    until("a leader", SHORT_TIMEOUT, || {
        let roles = roles(context)?;
        let leader = roles.iter().find_map(|role| role.strip_suffix(" leader"));
        leader.map(str::to_owned).ok_or(format!("{roles:?}"))
    })
    .0
}

#[test]
fn membership_changes_require_a_reachable_quorum() {
    let [dir1, dir2, dir3] = [ManagerDir::new(), ManagerDir::new(), ManagerDir::new()];
    let first = dir1.start(&["--bootstrap"]);
    // A single manager changes its address and back. Its context file must be updated, or clients could not find it.
    first.stop();
    let first = dir1.start(&["--listen", &dir1.moved_address()]);
    wait_for_address(&dir1.file("admin.json"), "m1", &dir1.moved_address());
    first.stop();
    let first = dir1.start(&[]);
    wait_for_address(&dir1.file("admin.json"), "m1", &dir1.address());
    // A stale `--advertise` address is not adopted.
    first.stop();
    let first = dir1.start(&["--advertise", &dir1.unused_address()]);
    wait_for_address_refusal(&first, &dir1.address());
    wait_for_address(&dir1.file("admin.json"), "m1", &dir1.address());
    let context = context_for_all(&dir1, &[&dir1, &dir2, &dir3]);
    let context = context.as_path();
    ctl_fails(context, &["manager", "demote", "m1"], &["E0113", "m1 is the only voter"]);
    ctl_fails(context, &["manager", "rm", "--force", "m1"], &["m1 is the only voter"]);
    let second = dir2.join(&dir1, "m2", &[]);
    let third = dir3.join(&dir1, "m3", &["--spare"]);
    wait_for_roles(context, &["m1 leader", "m2 voter", "m3 spare"], SHORT_TIMEOUT);
    assert!(third.read_log().contains("spare"), "{}", third.read_log());
    ctl_succeeds(context, &["manager", "promote", "m3"]);
    wait_for_roles(context, &["m1 leader", "m2 voter", "m3 voter"], SHORT_TIMEOUT);
    ctl_fails(context, &["manager", "promote", "m9"], &["no manager `m9`"]);

    // A lost voter is reported, and changes that would lose the quorum are refused.
    drop(second);
    wait_for_roles(context, &["m1 leader", "(m2 voter)", "m3 voter"], SHORT_TIMEOUT);
    let info = ctl(context, &["cluster", "info"]);
    assert!(info.stderr.contains("warning: manager m2 (voter) has been unreachable"), "{info:?}");
    ctl_fails(
        context,
        &["manager", "demote", "m3"],
        &["E0113", "without m3, only 1 of 2", "m2 (for"],
    );
    ctl_fails(context, &["manager", "rm", "m3"], &["E0113", "m2 (for"]);
    ctl_succeeds(context, &["manager", "rm", "m2"]);
    wait_for_roles(context, &["m1 leader", "m3 voter"], SHORT_TIMEOUT);

    // A leader that is demoted transfers the leadership first.
    ctl_succeeds(context, &["manager", "demote", "m1"]);
    wait_for_roles(context, &["m1 spare", "m3 leader"], SHORT_TIMEOUT);
    eventually("m1 logs its demotion", SHORT_TIMEOUT, || {
        first.read_log().contains("this manager was demoted")
    });
    ctl_fails(context, &["manager", "demote", "m3"], &["m3 is the only voter"]);
    ctl_succeeds(context, &["manager", "promote", "m1"]);
    wait_for_roles(context, &["m1 voter", "m3 leader"], SHORT_TIMEOUT);
    ctl_fails(context, &["manager", "rm", "m1"], &["votes and is reachable", "--force"]);
    ctl_succeeds(context, &["manager", "rm", "--force", "m1"]);

    // A removed manager exits with the reason, and its data directory cannot be used again.
    let exit = first.wait_for_exit();
    assert_eq!(exit.code, 0, "{exit:?}");
    assert!(exit.stderr.contains("no longer in the cluster"), "{exit:?}");
    assert_eq!(dir1.spawn(&[]).wait_for_exit().code, 4, "systemd must not start it again");
    dir1.assert_start_fails(
        &[],
        &["no longer in the cluster", "removed.json", "empty data directory"],
    );
    // A manager that was down during its removal exits the same way at its next start.
    let returned = dir2.spawn(&["--name", "m2"]).wait_for_exit();
    assert_eq!(returned.code, 0, "{returned:?}");
    assert!(returned.stderr.contains("no longer in the cluster"), "{returned:?}");
    wait_for_roles(context, &["m3 leader"], SHORT_TIMEOUT);
    ctl_succeeds(
        context,
        &["service", "create", "--detach", "--name", "a", "--replicas", "0", "web:1"],
    );
}

/// Creates services in a loop until `stop` is set. Returns the failures.
fn write_until_stopped(
    context: &Path,
    writer: usize,
    stop: &AtomicBool,
    succeeded: &AtomicU32,
) -> Vec<String> {
    let mut failed = Vec::new();
    for number in 0.. {
        if stop.load(Ordering::Acquire) {
            break;
        }
        let name = format!("w{writer}-{number}");
        let args = ["service", "create", "--detach", "--name", &name, "--replicas", "0", "web:1"];
        let output = ctl(context, &args);
        match output.code {
            0 => {
                succeeded.fetch_add(1, Ordering::AcqRel);
            }
            _ => failed.push(format!("{name}: {output:?}")),
        }
    }
    failed
}

#[test]
fn graceful_leader_stop_fails_no_write() {
    let dirs = [ManagerDir::new(), ManagerDir::new(), ManagerDir::new()];
    let names = ["m1", "m2", "m3"];
    let mut managers: Vec<Option<ManagerProcess<'_>>> = vec![Some(dirs[0].start(&["--bootstrap"]))];
    managers.push(Some(dirs[1].join(&dirs[0], "m2", &[])));
    managers.push(Some(dirs[2].join(&dirs[0], "m3", &[])));
    let context = context_for_all(&dirs[0], &[&dirs[0], &dirs[1], &dirs[2]]);
    let (stop, done) = (AtomicBool::new(false), AtomicU32::new(0));
    let mut took = Vec::new();
    let failed: Vec<String> = std::thread::scope(|scope| {
        let (context, stop, done) = (&context, &stop, &done);
        let writers: Vec<_> = (0..3)
            .map(|writer| scope.spawn(move || write_until_stopped(context, writer, stop, done)))
            .collect();
        for round in 0..4 {
            let target = done.load(Ordering::Acquire) + 10;
            eventually("writes continue", SHORT_TIMEOUT, || done.load(Ordering::Acquire) >= target);
            let old = leader_name(context);
            let index = names.iter().position(|name| *name == old).expect("a known manager");
            let started = Instant::now();
            managers[index].take().expect("running").stop();
            took.push(started.elapsed());
            let target = done.load(Ordering::Acquire) + 10;
            eventually("writes continue after the stop", SHORT_TIMEOUT, || {
                done.load(Ordering::Acquire) >= target
            });
            assert_ne!(leader_name(context), old, "round {round}");
            managers[index] = Some(dirs[index].spawn(&["--name", names[index]]));
            wait_all_reachable(context);
        }
        stop.store(true, Ordering::Release);
        writers.into_iter().flat_map(|writer| writer.join().expect("a writer ends")).collect()
    });
    println!(
        "{} writes, 4 planned stops of the leader, which took {took:?}",
        done.load(Ordering::Acquire)
    );
    assert_eq!(failed, Vec::<String>::new());

    // A manager with a new address announces it to its peers, and is reachable when its vote is needed.
    let leader = leader_name(&context);
    let index = names.iter().position(|name| *name != leader).expect("a follower");
    managers[index].take().expect("running").stop();
    let new_address = dirs[index].moved_address();
    managers[index] = Some(dirs[index].spawn(&["--name", names[index], "--listen", &new_address]));
    wait_for_address(&context, names[index], &new_address);
    wait_all_reachable(&context);
    managers[index].take().expect("running").stop();
    let outdated = ["--listen", &new_address, "--advertise", &dirs[index].unused_address()];
    let restarted = dirs[index].spawn(&[&["--name", names[index]][..], &outdated].concat());
    wait_for_address_refusal(&restarted, &new_address);
    managers[index] = Some(restarted);
    wait_for_address(&context, names[index], &new_address);
    wait_all_reachable(&context);
    let other = (0..names.len()).find(|other| *other != index).expect("there are three");
    managers[other].take().expect("running").stop();
    let args = ["service", "create", "--detach", "--name", "b", "--replicas", "0", "web:1"];
    until("a write with the vote of the moved manager", SHORT_TIMEOUT, || {
        let output = ctl(&context, &args);
        if output.code == 0 { Ok(()) } else { Err(format!("{output:?}")) }
    });
}

fn wait_all_reachable(context: &Path) {
    until("all managers are reachable", SHORT_TIMEOUT, || {
        let roles = roles(context)?;
        let all = roles.len() == 3 && roles.iter().all(|role| !role.starts_with('('));
        if all { Ok(()) } else { Err(format!("{roles:?}")) }
    });
}

#[test]
fn dead_manager_is_replaced_by_a_spare() {
    let [dir1, dir2, dir3, dir4] =
        [ManagerDir::new(), ManagerDir::new(), ManagerDir::new(), ManagerDir::new()];
    let _first = dir1.start(&["--bootstrap"]);
    let second = dir2.join(&dir1, "m2", &[]);
    let _third = dir3.join(&dir1, "m3", &[]);
    let context = context_for_all(&dir1, &[&dir1, &dir2, &dir3, &dir4]);
    let context = context.as_path();
    ctl_succeeds(context, &["cluster", "update", "--replace-dead-managers-after", "10s"]);
    let info = ctl_succeeds(context, &["cluster", "info"]);
    assert!(info.contains("replace dead managers after 10s"), "{info}");
    drop(second);
    // Without a spare, the dead manager is not replaced, and `manager ls` reports why.
    until("the reason", Duration::from_secs(30), || {
        let output = ctl(context, &["manager", "ls"]);
        let has_reason = output.stderr.contains("there is no spare to replace it");
        if has_reason { Ok(()) } else { Err(format!("{output:?}")) }
    });
    let _fourth = dir4.join(&dir1, "m4", &["--spare"]);
    let swapped = wait_for_roles(
        context,
        &["m1 leader", "(m2 spare)", "m3 voter", "m4 voter"],
        Duration::from_secs(30),
    );
    println!("swapped {swapped:?} after the spare had joined");
    // The replaced manager returns as a spare.
    let _second = dir2.spawn(&["--name", "m2"]);
    wait_for_roles(context, &["m1 leader", "m2 spare", "m3 voter", "m4 voter"], SHORT_TIMEOUT);
}

#[test]
fn snapshots_follow_schedule_and_failures_are_reported() {
    let [dir1, dir2] = [ManagerDir::new(), ManagerDir::new()];
    let first = dir1.start(&["--bootstrap"]);
    std::fs::write(dir2.data().parent().expect("a directory").join("file"), "").expect("a file");
    let unwritable = dir2.data().parent().expect("a directory").join("file/inside");
    let unwritable = unwritable.to_str().expect("a path");
    let _second = dir2.join(&dir1, "m2", &["--spare", "--snapshot-dir", unwritable]);
    first.ctl_ok(&["cluster", "update", "--snapshot-every", "1s", "--snapshot-keep", "2"]);
    let dir = dir1.file("snapshots-scheduled");
    let names = || {
        let entries = std::fs::read_dir(&dir).into_iter().flatten().flatten();
        let mut names: Vec<String> =
            entries.map(|entry| entry.path().display().to_string()).collect();
        names.sort();
        names
    };
    let mut seen = std::collections::BTreeSet::new();
    until("four snapshots, two of them kept", SHORT_TIMEOUT, || {
        let current = names();
        seen.extend(current.iter().filter(|name| name.ends_with(".snapshot")).cloned());
        if seen.len() >= 4 && current.len() <= 3 {
            Ok(())
        } else {
            Err(format!("{seen:?} {current:?}"))
        }
    });
    first.ctl_ok(&["cluster", "update", "--snapshot-every", "off"]);
    let kept = until("no further snapshot is written", SHORT_TIMEOUT, || {
        let before = names();
        std::thread::sleep(Duration::from_millis(1500));
        if names() == before { Ok(before) } else { Err(format!("{before:?}")) }
    })
    .0;
    assert_eq!(kept.len(), 2, "{kept:?}");
    let view: Value = serde_json::from_str(
        &first.ctl_ok(&["cluster", "snapshot", "inspect", "--output", "json", &kept[1]]),
    )
    .expect("JSON");
    assert_eq!(view["managers"].as_array().map(Vec::len), Some(2), "{view}");
    let listed = first.ctl(&["manager", "ls"]);
    assert!(listed.stderr.contains("manager m2 could not write its last snapshot"), "{listed:?}");
    assert!(listed.stderr.contains("file/inside"), "{listed:?}");
}
