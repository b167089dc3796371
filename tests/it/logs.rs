//! Searching the output of tasks, and the last lines of those whose node is gone.

use std::time::{Duration, SystemTime};

use cluster_tests::cluster::SOON;
use cluster_tests::{Cluster, image, until};

fn create(cluster: &Cluster, name: &str, flags: &[&str], script: &str) {
    let create = ["service", "create", "--detach", "--name", name, "--entrypoint", "/busybox"];
    cluster.good(&[&create[..], flags, &["box:1", "sh", "-c", script]].concat());
}

/// Asks until the lines and the notices beside them are as wanted.
fn logs_until(cluster: &Cluster, flags: &[&str], holds: impl Fn(&str, &str) -> bool) -> String {
    let look = || {
        let ran = cluster.ctl(&[&["service", "logs"], flags].concat());
        let end = ran.stdout.get(ran.stdout.len().saturating_sub(500)..).unwrap_or_default();
        match holds(&ran.stdout, &ran.stderr) {
            true => Ok(ran.stdout),
            false => Err(format!("{end}{}", ran.stderr)),
        }
    };
    until(&flags.join(" "), SOON, look).0
}

#[test]
fn searches_find_what_grep_finds_in_all_lines() {
    let cluster = Cluster::bare("search", 3, 2, |_| {});
    image::load_busybox(cluster.lab());
    let script = r#"/busybox seq 1 20000
        printf '\033[1;31mERROR\033[0m <img src=x>\n'
        /busybox sleep 0.1
        /busybox head -c 1000000 /dev/zero | /busybox tr '\0' a; echo needle
        echo end; exec /busybox sleep 1000"#;
    let stack = "--label=com.docker.stack.namespace=shop";
    create(&cluster, "lines", &[stack, "--log-opt=max-size=64k", "--log-opt=max-file=99"], script);
    let ticks = "i=0; while :; do i=$((i+1)); echo tick $i; /busybox sleep 0.05; done";
    create(&cluster, "ticks", &[stack], ticks);
    create(&cluster, "other", &[], "echo tick 1; exec /busybox sleep 1000");
    let all = logs_until(&cluster, &["--raw", "lines"], |lines, _| lines.ends_with("end\n"));
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, &all).expect("the lines are written");
    let search =
        |flags: &[&str]| cluster.good(&[&["service", "logs", "--raw", "lines"], flags].concat());

    // Every border of a file lies within the context of the first search.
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
    let stamped = search(&["-t", "--grep", "ERROR"]);
    let moment = stamped.split(' ').next().expect("a time");
    assert!(search(&["--until", moment, "--tail", "2"]).starts_with("20000\n\x1b"));
    assert!(search(&["--since", moment, "--until", moment]).ends_with("<img src=x>\n"));
    cluster.bad(
        2,
        &["--until is before"],
        &["service", "logs", "lines", "--since=1s", "--until=1h"],
    );
    cluster.bad(1, &["unclosed group"], &["service", "logs", "lines", "--grep", "main("]);
    cluster.bad(1, &["stack", "shops"], &["stack", "logs", "shops"]);

    // A follower gets each match once, although the leader dies, and ends by itself.
    let now = SystemTime::UNIX_EPOCH.elapsed().expect("a date");
    let end = (now + Duration::from_secs(8)).as_secs().to_string();
    let ticks = ["service", "logs", "--raw", "ticks", "--grep", "[02468]$", "--until", &end];
    let leader = cluster.leader();
    let followed = std::thread::scope(|scope| {
        let follower = scope.spawn(|| cluster.good(&[&ticks[..], &["--follow"]].concat()));
        let so_far = search(&["--grep", "end"]);
        assert_eq!(so_far, "end\n");
        cluster.lab().kill(&leader).expect("the leader dies");
        follower.join().expect("the follower ends")
    });
    logs_until(&cluster, &ticks[2..], |lines, _| {
        lines == followed && lines.starts_with("tick 2\n")
    });
    until("both services of the stack", SOON, || {
        let flags = ["stack", "logs", "shop", "--no-task-ids", "--grep", "^(tick 1|end)$"];
        let found = cluster.ctl(&flags).stdout;
        let mut names: Vec<_> = found.lines().filter_map(|line| line.split('@').next()).collect();
        names.sort_unstable();
        if names == ["lines.1", "ticks.1"] { Ok(()) } else { Err(found) }
    });
}

#[test]
fn last_lines_outlast_their_node_a_keeper_and_the_leader() {
    let cluster = Cluster::bare("last-lines", 3, 3, |_| {});
    image::load_busybox(cluster.lab());
    // worker-2 is the first keeper, being the only one in another zone.
    cluster.good(&["node", "update", "--label-add", "zone=b", "worker-2"]);
    let here = "--constraint=node.hostname==worker-1";
    let crash = "echo starting; echo cannot reach the database; exit 1";
    create(&cluster, "crash", &[here], crash);
    create(&cluster, "private", &[here, "--log-opt=keep=off"], crash);
    create(&cluster, "quiet", &[here], "echo said once; exec /busybox sleep 1000");
    logs_until(&cluster, &["quiet"], |lines, _| lines.contains("said once"));
    logs_until(&cluster, &["private"], |lines, _| lines.contains("database"));

    // Cut off from the managers alone, the node goes on sending, so the test can see what has arrived.
    let managers = ["manager-1", "manager-2", "manager-3"];
    let arrives_at = |keeper: &str| {
        for manager in managers {
            cluster.lab().cut_link("worker-1", manager).expect("a cut");
        }
        let notice = format!("worker worker-1 is down: these lines are from {keeper}, up to ");
        for (service, last) in [("quiet", "said once"), ("crash", "cannot reach the database")] {
            let line = format!("@worker-1 | {last}\n");
            logs_until(&cluster, &[service], |lines, said| {
                lines.contains(&line) && said.contains(&notice)
            });
        }
    };
    arrives_at("worker-2");
    cluster.lab().kill("worker-2").expect("the keeper's power is off");
    cluster.lab().heal("worker-1").expect("the node is back");
    logs_until(&cluster, &["quiet"], |lines, said| {
        lines.contains("said once") && !said.contains("worker-1")
    });
    until("the keeper is down", SOON, || {
        let node = cluster.json(&["node", "inspect", "worker-2"]).to_string();
        if node.contains(r#""state":"down""#) { Ok(()) } else { Err(node) }
    });
    arrives_at("worker-3");

    cluster.lab().kill("worker-1").expect("the power is off");
    cluster.lab().kill(&cluster.leader()).expect("the leader dies");
    let last = ["crash", "--raw", "--grep", "DATABASE|starting", "-i", "--tail", "1"];
    let is_last = |lines: &str| {
        !lines.is_empty() && lines.lines().all(|line| line == "cannot reach the database")
    };
    logs_until(&cluster, &last, |lines, said| is_last(lines) && said.contains("from worker-3"));
    logs_until(&cluster, &["private"], |lines, said| {
        lines.is_empty() && said.contains("worker worker-1 is down: its lines are missing")
    });
    cluster.good(&["node", "rm", "worker-1"]);
    logs_until(&cluster, &last, |lines, said| {
        is_last(lines) && said.contains("was removed: these lines are from worker-3")
    });
}

#[test]
fn large_logs_of_one_worker_are_merged_by_time() {
    let cluster = Cluster::bare("log-order", 1, 1, |_| {});
    image::load_busybox(cluster.lab());
    // Each task writes 2 times 18 MB, which is more than a manager can reorder.
    let script = r"for round in 1 2; do
            /busybox seq 1200 | /busybox sed s/^/$(printf %015000d 0)/; /busybox sleep 1
        done; echo end; exec /busybox sleep 1000";
    create(&cluster, "web", &["--replicas=2", "--log-opt=max-size=50m"], script);
    logs_until(&cluster, &["--raw", "--tail=1", "web"], |lines, _| lines == "end\nend\n");
    // `--until` makes it a search, which reads the files in another way.
    for flags in [&[][..], &["--until", "2200-01-01 00:00"]] {
        let lines = cluster.good(&[&["service", "logs", "--raw", "-t", "web"], flags].concat());
        let times: Vec<_> = lines.lines().map(|line| line.split(' ').next()).collect();
        assert_eq!(times.len(), 4802);
        assert!(times.is_sorted(), "{flags:?}");
    }
}
