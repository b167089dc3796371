//! Log search, and the last lines of tasks whose node is gone. Another worker, the keeper, stores a copy of these
//! lines.

use std::time::{Duration, SystemTime};

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, image, until};

fn create_service(cluster: &Cluster, name: &str, flags: &[&str], script: &str) {
    let create = ["service", "create", "--detach", "--name", name, "--entrypoint", "/busybox"];
    cluster.ctl_ok(&[&create[..], flags, &["box:1", "sh", "-c", script]].concat());
}

/// Runs `service logs` until `predicate` accepts its stdout and stderr. Returns the stdout.
fn wait_for_logs(
    cluster: &Cluster,
    flags: &[&str],
    predicate: impl Fn(&str, &str) -> bool,
) -> String {
    let poll = || {
        let output = cluster.ctl(&[&["service", "logs"], flags].concat());
        let tail = output.stdout.get(output.stdout.len().saturating_sub(500)..).unwrap_or_default();
        if predicate(&output.stdout, &output.stderr) {
            Ok(output.stdout)
        } else {
            Err(format!("{tail}{}", output.stderr))
        }
    };
    until(&flags.join(" "), SHORT_TIMEOUT, poll).0
}

#[test]
fn log_search_matches_grep() {
    let cluster = Cluster::without_images("search", 3, 2, |_| {});
    image::load_busybox(cluster.lab());
    let script = r#"/busybox seq 1 20000
        printf '\033[1;31mERROR\033[0m <img src=x>\n'
        /busybox sleep 0.1
        /busybox head -c 1000000 /dev/zero | /busybox tr '\0' a; echo needle
        echo end; exec /busybox sleep 1000"#;
    let stack = "--label=com.docker.stack.namespace=shop";
    create_service(
        &cluster,
        "lines",
        &[stack, "--log-opt=max-size=64k", "--log-opt=max-file=99"],
        script,
    );
    let ticks = "i=0; while :; do i=$((i+1)); echo tick $i; /busybox sleep 0.05; done";
    create_service(&cluster, "ticks", &[stack], ticks);
    create_service(&cluster, "other", &[], "echo tick 1; exec /busybox sleep 1000");
    let all = wait_for_logs(&cluster, &["--raw", "lines"], |lines, _| lines.ends_with("end\n"));
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, &all).expect("the lines are written");
    let search =
        |flags: &[&str]| cluster.ctl_ok(&[&["service", "logs", "--raw", "lines"], flags].concat());

    // The context lines of the first search span every boundary between log files.
    for (pattern, flags) in [
        ("[27]$", &["-C2"][..]),
        ("^1?777$|^19999", &["-B3", "-A1"]),
        ("<IMG", &["-i"]),
        ("nothing", &["-C1"]),
    ] {
        let mut grep = std::process::Command::new("grep");
        let expected = grep.arg("-E").args(flags).arg(pattern).arg(file.path()).output();
        let found = search(&[&["--grep", pattern], flags].concat());
        assert!(found.as_bytes() == expected.expect("grep runs").stdout, "{pattern}");
    }
    assert_eq!(search(&["--grep", "^ERROR <img"]), "\x1b[1;31mERROR\x1b[0m <img src=x>\n");
    assert!(
        search(&["--grep", "^a+needle$"]).replace('\n', "") == "a".repeat(1_000_000) + "needle"
    );
    assert_eq!(search(&["--grep", "000$", "--tail", "2"]), "19000\n20000\n");
    let timestamped = search(&["-t", "--grep", "ERROR"]);
    let timestamp = timestamped.split(' ').next().expect("not poisoned");
    assert!(search(&["--until", timestamp, "--tail", "2"]).starts_with("20000\n\x1b"));
    assert!(search(&["--since", timestamp, "--until", timestamp]).ends_with("<img src=x>\n"));
    cluster.ctl_fails(
        2,
        &["--until is before"],
        &["service", "logs", "lines", "--since=1s", "--until=1h"],
    );
    cluster.ctl_fails(1, &["unclosed group"], &["service", "logs", "lines", "--grep", "main("]);
    cluster.ctl_fails(1, &["stack", "shops"], &["stack", "logs", "shops"]);

    // With `--follow`, each match is printed once although the leader dies, and the command exits at `--until`.
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("a date");
    let end = (now + Duration::from_secs(8)).as_secs().to_string();
    let ticks = ["service", "logs", "--raw", "ticks", "--grep", "[02468]$", "--until", &end];
    let leader = cluster.leader();
    let followed = std::thread::scope(|scope| {
        let follower = scope.spawn(|| cluster.ctl_ok(&[&ticks[..], &["--follow"]].concat()));
        let so_far = search(&["--grep", "end"]);
        assert_eq!(so_far, "end\n");
        cluster.lab().kill(&leader).expect("the leader dies");
        follower.join().expect("the follower ends")
    });
    wait_for_logs(&cluster, &ticks[2..], |lines, _| {
        lines == followed && lines.starts_with("tick 2\n")
    });
    until("both services of the stack", SHORT_TIMEOUT, || {
        let flags = ["stack", "logs", "shop", "--no-task-ids", "--grep", "^(tick 1|end)$"];
        let found = cluster.ctl(&flags).stdout;
        let mut names: Vec<_> = found.lines().filter_map(|line| line.split('@').next()).collect();
        names.sort_unstable();
        if names == ["lines.1", "ticks.1"] { Ok(()) } else { Err(found) }
    });
}

#[test]
fn last_lines_survive_node_keeper_and_leader_loss() {
    let cluster = Cluster::without_images("last-lines", 3, 3, |_| {});
    image::load_busybox(cluster.lab());
    // worker-2 is the first keeper, because it is the only worker in another zone.
    cluster.ctl_ok(&["node", "update", "--label-add", "zone=b", "worker-2"]);
    let on_worker_1 = "--constraint=node.hostname==worker-1";
    let crash = "echo starting; echo cannot reach the database; exit 1";
    create_service(&cluster, "crash", &[on_worker_1], crash);
    create_service(&cluster, "private", &[on_worker_1, "--log-opt=keep=off"], crash);
    create_service(&cluster, "quiet", &[on_worker_1], "echo said once; exec /busybox sleep 1000");
    wait_for_logs(&cluster, &["quiet"], |lines, _| lines.contains("said once"));
    wait_for_logs(&cluster, &["private"], |lines, _| lines.contains("database"));

    // A node that is partitioned only from the managers keeps sending to its keeper, so the test can see which lines
    // have arrived.
    let managers = ["manager-1", "manager-2", "manager-3"];
    let wait_for_keeper = |keeper: &str| {
        for manager in managers {
            cluster.lab().partition_link("worker-1", manager).expect("the link is cut");
        }
        let notice = format!("worker worker-1 is down: these lines are from {keeper}, up to ");
        for (service, last) in [("quiet", "said once"), ("crash", "cannot reach the database")] {
            let line = format!("@worker-1 | {last}\n");
            wait_for_logs(&cluster, &[service], |lines, stderr| {
                lines.contains(&line) && stderr.contains(&notice)
            });
        }
    };
    wait_for_keeper("worker-2");
    cluster.lab().kill("worker-2").expect("the keeper's power is off");
    cluster.lab().heal("worker-1").expect("the node is back");
    wait_for_logs(&cluster, &["quiet"], |lines, stderr| {
        lines.contains("said once") && !stderr.contains("worker-1")
    });
    until("the keeper is down", SHORT_TIMEOUT, || {
        let node = cluster.json(&["node", "inspect", "worker-2"]).to_string();
        if node.contains(r#""state":"down""#) { Ok(()) } else { Err(node) }
    });
    wait_for_keeper("worker-3");

    cluster.lab().kill("worker-1").expect("power-off");
    cluster.lab().kill(&cluster.leader()).expect("the leader dies");
    let last = ["crash", "--raw", "--grep", "DATABASE|starting", "-i", "--tail", "1"];
    let is_last = |lines: &str| {
        !lines.is_empty() && lines.lines().all(|line| line == "cannot reach the database")
    };
    wait_for_logs(&cluster, &last, |lines, stderr| {
        is_last(lines) && stderr.contains("from worker-3")
    });
    wait_for_logs(&cluster, &["private"], |lines, stderr| {
        lines.is_empty() && stderr.contains("worker worker-1 is down: its lines are missing")
    });
    cluster.ctl_ok(&["node", "rm", "worker-1"]);
    wait_for_logs(&cluster, &last, |lines, stderr| {
        is_last(lines) && stderr.contains("was removed: these lines are from worker-3")
    });
}

#[test]
fn large_logs_are_merged_by_timestamp() {
    let cluster = Cluster::without_images("log-order", 1, 1, |_| {});
    image::load_busybox(cluster.lab());
    // Each task writes 18 MB twice, which is more than a manager can reorder.
    let script = r"for round in 1 2; do
            /busybox seq 1200 | /busybox sed s/^/$(printf %015000d 0)/; /busybox sleep 1
        done; echo end; exec /busybox sleep 1000";
    create_service(&cluster, "web", &["--replicas=2", "--log-opt=max-size=50m"], script);
    wait_for_logs(&cluster, &["--raw", "--tail=1", "web"], |lines, _| lines == "end\nend\n");
    // `--until` turns the request into a search, which reads the files through another code path.
    for flags in [&[][..], &["--until", "2200-01-01 00:00"]] {
        let lines = cluster.ctl_ok(&[&["service", "logs", "--raw", "-t", "web"], flags].concat());
        let times: Vec<_> = lines.lines().map(|line| line.split(' ').next()).collect();
        assert_eq!(times.len(), 4802);
        assert!(times.is_sorted(), "{flags:?}");
    }
}
