//! Events on a real cluster: their content, and that followers lose none when managers die.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex};

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, image, install, until};
use serde_json::Value;

fn parse_events(lines: &str) -> Vec<Value> {
    lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

/// Waits until the output of `events` contains all `texts`, and returns it.
fn wait_for_events(cluster: &Cluster, flags: &[&str], texts: &[&str]) -> String {
    let table = || {
        let table = cluster.ctl_ok(&[&["events"], flags].concat());
        if texts.iter().all(|text| table.contains(text)) { Ok(table) } else { Err(table) }
    };
    until(&format!("events contain {texts:?}"), SHORT_TIMEOUT, table).0
}

/// A running `events --follow` process, and its output so far.
struct EventFollower(Child, Arc<Mutex<String>>);

impl EventFollower {
    fn start(cluster: &Cluster) -> Self {
        let program = install::bin_dir().join("clusterctl").display().to_string();
        let context = cluster.lab().client_context_file().display().to_string();
        let argv = [&program, "--context-file", &context, "events", "--follow", "--output", "json"];
        let mut command = cluster.lab().command(ExecTarget::Client, &argv).expect("a command");
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the process starts");
        let lines = BufReader::new(child.stdout.take().expect("piped stdout")).lines();
        let printed = Arc::new(Mutex::new(String::new()));
        let shared = printed.clone();
        std::thread::spawn(move || {
            lines
                .map_while(Result::ok)
                .for_each(|line| *shared.lock().expect("a lock") += &(line + "\n"));
        });
        Self(child, printed)
    }
}

impl Drop for EventFollower {
    fn drop(&mut self) {
        // The process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn follower_gets_events_once_in_order_across_failovers() {
    let cluster = Cluster::without_images("eventful", 3, 1, |_| {});
    let follower = EventFollower::start(&cluster);
    let managers = ["manager-1", "manager-2", "manager-3"];
    let mut created = 0;
    let mut create = || {
        created += 1;
        cluster.ctl_ok(&["network", "create", &format!("n{created}")]);
    };
    // Kill the leader twice, then each manager in turn, which includes the one that serves the follower.
    for victim in [None, None].into_iter().chain(managers.map(Some)) {
        let victim = victim.map_or_else(|| cluster.leader(), str::to_owned);
        (0..3).for_each(|_| create());
        cluster.lab().kill_agent(&victim).expect("the manager dies");
        (0..3).for_each(|_| create());
        cluster.lab().start_agent(&victim).expect("the manager starts");
        until("all managers are reachable", SHORT_TIMEOUT, || {
            let all = cluster.json(&["manager", "ls"]);
            let reachable =
                all.as_array().into_iter().flatten().filter(|manager| manager["heard"] == true);
            if reachable.count() == 3 { Ok(()) } else { Err(all.to_string()) }
        });
    }
    let (all, _) =
        until("the follower and every manager have the same events", SHORT_TIMEOUT, || {
            let all = cluster.ctl_ok(&["events", "--output", "json"]);
            let events_on = |name| {
                let context =
                    std::fs::read_to_string(cluster.lab().client_context_file()).expect("read");
                let mut context: Value = serde_json::from_str(&context).expect("a context");
                context["managers"] = [format!("{}:7100", cluster.address(name))].into();
                let file = tempfile::NamedTempFile::new().expect("a file");
                std::fs::write(&file, context.to_string()).expect("the file is written");
                cluster
                    .ctl_with(ExecTarget::Client, file.path(), &["events", "--stale", "-o", "json"])
                    .stdout
            };
            let mut others =
                managers.map(events_on).into_iter().chain([follower.1.lock().unwrap().clone()]);
            others
                .find(|other| *other != all)
                .map_or(Ok(parse_events(&all)), |other| Err(format!("{all}\n{other}")))
        });
    let matching = |kind: &'static str, action: &'static str| {
        all.iter().filter(move |event| event["kind"] == kind && event["action"] == action)
    };
    let networks = matching("network", "created").filter(|event| event["user"] == "admin.json");
    let networks: Vec<_> =
        networks.map(|event| event["name"].as_str().unwrap().to_owned()).collect();
    assert_eq!(networks, (1..=created).map(|number| format!("n{number}")).collect::<Vec<_>>());
    assert!(matching("manager", "leads").count() >= 3);
    let cursor = all[9]["cursor"].as_str().unwrap();
    let rest = parse_events(&cluster.ctl_ok(&["events", "--after", cursor, "--output", "json"]));
    assert_eq!(rest[..all.len() - 10], all[10..]);
    cluster.ctl_fails(1, &["never had the cursor"], &["events", "--after", "999999.0"]);
    cluster.ctl_fails(2, &["is no cursor"], &["events", "--after", "12"]);
}

#[test]
fn events_report_crashes_pending_tasks_execs_and_lost_nodes() {
    let cluster = Cluster::without_images("telling", 1, 2, |_| {});
    image::load_busybox(cluster.lab());
    let create = |flags: &[&str], script: &str| {
        let fixed = ["service", "create", "--detach", "--entrypoint", "/busybox"];
        cluster.ctl_ok(&[&fixed, flags, &["box:1", "sh", "-c", script]].concat());
    };
    create(&["--name", "calm", "--replicas", "2", "--init"], "exec /busybox sleep 1000");
    create(&["--name", "nowhere", "--constraint", "node.labels.disk==gold"], "true");
    create(
        &["--name", "api", "--restart-max-attempts", "1"],
        "echo first; echo no database; exit 3",
    );
    cluster.wait_running("calm", 2, SHORT_TIMEOUT);
    let texts =
        ["admin.json created service api", "exited with code 3", "| no database", "(2 times in"];
    let table = wait_for_events(&cluster, &["--service", "api"], &texts);
    assert!(!table.contains("calm") && !table.contains("| first"), "{table}");

    cluster.ctl_ok(&["exec", "calm.1", "/busybox", "echo", "a password"]);
    let table = wait_for_events(
        &cluster,
        &["--kind", "access"],
        &["admin.json ran a program in calm.1 on worker-"],
    );
    assert!(!table.contains("a password"), "{table}");

    cluster.lab().kill_agent("worker-2").expect("the worker dies");
    let texts = [
        "worker-2 is down",
        "    calm: 1 task lost with worker-2",
        "    calm: 1 task moved from worker-2 to worker-1 (node down)",
    ];
    wait_for_events(&cluster, &["--node", "worker-2", "--since", "1h"], &texts);
    wait_for_events(&cluster, &["--kind", "waiting"], &["nowhere.1 waits: ", "disk"]);
    cluster.ctl_ok(&["service", "rm", "nowhere"]);
    wait_for_events(
        &cluster,
        &["--service", "nowhere"],
        &["removed service nowhere", "nowhere waits no longer"],
    );
    assert_eq!(cluster.ctl_ok(&["events", "--until", "1h"]), "");
}
