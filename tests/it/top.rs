//! `top` against what real tasks burn, allocate, send and write; its screen in a real terminal; a leader's metrics.

use std::io::{Read as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use cluster_lab::Place;
use cluster_tests::cluster::SOON;
use cluster_tests::image::load_busybox;
use cluster_tests::{Cluster, install, until};
use serde_json::Value;

/// What one step of a sending or writing task moves.
const STEP_BYTES: f64 = 256.0 * 1024.0;
/// On a busy machine tasks are unsteady, and it takes several looks until 2 s are like those around them.
const STEADY: Duration = Duration::from_secs(60);

fn create(cluster: &Cluster, name: &str, options: &[&str], script: &str) {
    let start = ["service", "create", "--detach", "--name", name, "--entrypoint", "/busybox"];
    cluster.good(&[&start[..], options, &["box:1", "sh", "-c", script]].concat());
}

/// Repeats a step, and logs when each was done.
fn steps(dd: &str) -> String {
    let log = "read at rest </proc/uptime; echo step $at >&2";
    format!(
        "while /busybox dd if=/dev/zero bs=256k count=1 status=none {dd}; do {log}; /busybox usleep 40000; done"
    )
}

/// Bytes a second by the task's own log.
fn own_rate(cluster: &Cluster, service: &str) -> f64 {
    let ran = cluster.ctl(&["service", "logs", "--tail", "60", service]);
    let log = ran.stdout + &ran.stderr;
    let moments: Vec<f64> =
        log.lines().filter_map(|line| line.split_once("step ")?.1.parse().ok()).collect();
    match moments[..] {
        [first, .., last] => STEP_BYTES * (moments.len() - 1) as f64 / (last - first),
        _ => f64::NAN,
    }
}

fn row(cluster: &Cluster, words: &[&str], name: &str) -> Result<Value, String> {
    let ran = cluster.ctl(&[words, &["--output", "json"]].concat());
    let rows: Vec<Value> = serde_json::from_str(&ran.stdout).map_err(|_| format!("{ran:?}"))?;
    rows.into_iter().find(|row| row["name"] == name).ok_or(format!("{ran:?}"))
}

/// Waits until `top` is within 5 % of the truth.
fn agrees(cluster: &Cluster, words: &[&str], name: &str, field: &str, truth: impl Fn() -> f64) {
    until(&format!("{field} of {name}"), STEADY, || {
        let row = row(cluster, words, name)?;
        let (shown, truth) = (row[field].as_f64().ok_or(row.to_string())?, truth());
        let said = format!("{name}: {field} is {shown}, in truth {truth:.2}");
        if (shown / truth - 1.0).abs() <= 0.05 {
            println!("{said}");
            return Ok(());
        }
        Err(said)
    });
}

/// The leader's `/metrics` has series of every kind, and `promtool` finds nothing wrong with them.
fn check_metrics(cluster: &Cluster) {
    let folder = tempfile::tempdir().expect("a folder");
    let folder = folder.path().to_str().expect("a path");
    cluster.good(&["metrics", "config", "--out", folder]);
    let config =
        std::fs::read_to_string(format!("{folder}/cluster.yml")).expect("the configuration");
    let name = config.split([' ', '}']).find(|word| word.starts_with("manager.")).expect("a name");
    let lines = [
        "\ncluster_leader 1\n",
        "\ncluster_commit_seconds_count ",
        "\ncluster_plan_seconds_count ",
        "\ncluster_certificate_expires_seconds ",
        "\ncluster_lag_entries{manager=\"manager-2\"} ",
        "\ncluster_service_tasks{service=\"burn\",state=\"ready\"} 2\n",
        "\ncluster_service_cpu_cores{service=\"burn\"} 0.",
        "\ncluster_node_disk_free_bytes{node=\"worker-2\"} ",
        "\ncluster_requests_total{rpc=\"GetUsage\",code=\"E0102\"} ",
        "\ncluster_requests_total{rpc=\"GetUsage\",code=\"ok\"} ",
    ];
    until("the leader's metrics", STEADY, || {
        // Calls count where they are answered, so these go to the leader.
        let address = cluster.address(&cluster.leader());
        let context = std::fs::read(cluster.lab().client_context_file()).expect("the context");
        let mut context: Value = serde_json::from_slice(&context).expect("JSON");
        context["managers"] = Value::from(vec![format!("{address}:7100")]);
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        file.write_all(context.to_string().as_bytes()).expect("written");
        cluster.ctl_with(Place::Client, file.path(), &["top"]);
        cluster.ctl_with(Place::Client, file.path(), &["top", "nothing"]);
        let promtool = cluster_test_programs::require("promtool");
        let script = format!(
            "cd {folder} && curl -sSf --noproxy '*' --max-time 10 --cacert ca.pem --oauth2-bearer $(cat token) \
             --resolve {name}:7105:{address} https://{name}:7105/metrics >text && cat text && '{promtool}' check metrics <text"
        );
        let ran = cluster
            .lab()
            .exec_output(Place::Client, &["sh", "-c", script.as_str()])
            .expect("sh starts");
        let text = String::from_utf8_lossy(&[ran.stdout, ran.stderr].concat()).into_owned();
        match lines.iter().find(|line| !text.contains(**line)) {
            None if ran.status.success() => Ok(()),
            missing => Err(format!("{missing:?} in {text}")),
        }
    });
}

#[test]
fn top_shows_what_tasks_do_also_after_the_leader_and_a_worker_died() {
    let cluster = Cluster::bare("top", 3, 2, |_| {});
    load_busybox(cluster.lab());
    create(&cluster, "sink", &[], "/busybox sleep 9999 | /busybox nc -l -p 9000 >/dev/null");
    create(&cluster, "burn", &["--mode", "global", "--limit-cpu", "0.1"], "while :; do :; done");
    // `dd` keeps its buffer, because nobody reads the pipe.
    let hold = "/busybox dd if=/dev/zero bs=100M count=1 | /busybox sleep 9999";
    create(&cluster, "hold", &["--limit-memory", "200M"], hold);
    create(&cluster, "write", &[], &steps("of=/file oflag=direct conv=notrunc"));
    cluster.wait_running("sink", 1, SOON);
    let sink = cluster.json(&["service", "ps", "sink"]);
    let sink = sink[0]["address"].as_str().expect("an address in the lab");
    create(&cluster, "send", &[], &format!("{} | /busybox nc {sink} 9000", steps("")));
    create(&cluster, "crash", &["--restart-condition", "none"], "exit 3");

    let top = ["top"];
    agrees(&cluster, &top, "burn", "cpu_cores", || 0.2);
    agrees(&cluster, &["top", "burn"], "burn.worker-2", "cpu_cores", || 0.1);
    agrees(&cluster, &top, "burn", "cpu_ratio", || 1.0);
    agrees(&cluster, &top, "hold", "memory_bytes", || f64::from(100 << 20));
    agrees(&cluster, &top, "hold", "memory_ratio", || 0.5);
    agrees(&cluster, &top, "send", "transmit_bytes_per_second", || own_rate(&cluster, "send"));
    agrees(&cluster, &top, "sink", "receive_bytes_per_second", || own_rate(&cluster, "send"));
    agrees(&cluster, &top, "write", "write_bytes_per_second", || own_rate(&cluster, "write"));
    let table = cluster.good(&top);
    println!("{table}{}", cluster.good(&["node", "top"]));
    assert!(table.contains("1 failure: exit code 3"), "{table}");

    cluster.lab().kill(&cluster.leader()).expect("the leader dies");
    agrees(&cluster, &top, "burn", "cpu_cores", || 0.2);
    agrees(&cluster, &["top", "hold"], "hold.1", "memory_bytes", || f64::from(100 << 20));
    check_metrics(&cluster);

    cluster.lab().kill("worker-2").expect("a worker dies");
    until("a gap", SOON, || {
        let row = row(&cluster, &["node", "top"], "worker-2")?;
        let is_gap = row["state"] == "down" && row["cpu_cores"].is_null();
        if is_gap { Ok(()) } else { Err(row.to_string()) }
    });
    agrees(&cluster, &top, "burn", "cpu_cores", || 0.1);
    let alive = row(&cluster, &["node", "top"], "worker-1").expect("a row");
    assert!(
        alive["memory_bytes"].as_u64() > Some(0) && alive["disk_free_bytes"].as_u64() > Some(0)
    );
}

#[test]
fn last_hour_counts_child_processes_that_were_killed_for_memory() {
    let cluster = Cluster::bare("top-oom", 1, 1, |_| {});
    load_busybox(cluster.lab());
    let allocate = "/busybox dd if=/dev/zero of=/dev/null bs=200M count=1";
    let script = format!("{allocate}; {allocate}; /busybox sleep 9999");
    create(&cluster, "parent", &["--limit-memory", "32M"], &script);
    for words in [&["top"][..], &["top", "parent"]] {
        until("both kills", STEADY, || {
            let table = cluster.good(words);
            if table.contains(" 2 processes killed for memory") { Ok(()) } else { Err(table) }
        });
    }
    let parent = row(&cluster, &["top"], "parent").expect("a row");
    assert_eq!(
        (parent["oom_kills"].as_u64(), parent["last_hour"]["failures"].as_u64()),
        (Some(2), Some(0))
    );
}

#[test]
fn the_terminal_is_as_it_was_however_the_screen_ends() {
    let cluster = Cluster::up("topscreen", 1, 1);
    cluster.serve_web(1);
    let (program, context) =
        (install::bin_dir().join("clusterctl"), cluster.lab().client_context_file());
    let top = format!("{} --context-file {} top web", program.display(), context.display());
    let shell = format!(
        "stty rows 24 cols 100; before=$(stty -g); TERM=xterm sh -c 'echo pid $$ .; exec {top}'; \
         echo code $?; [ $before = $(stty -g) ] && echo restored"
    );
    for (end, code) in [("q", 0), ("\x03", 130), ("-TERM", 143), ("-QUIT", 131), ("rm", 1)] {
        // A runner in the background may ignore signals, and its children with it.
        let argv = ["env", "--default-signal", "script", "-qefc", &shell, "/dev/null"];
        let mut command = cluster.lab().command(Place::Client, &argv).expect("a command");
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("start");
        let (mut keys, mut output) =
            (child.stdin.take().expect("in"), child.stdout.take().expect("out"));
        let mut seen = Vec::new();
        let mut see = |text: &str| {
            while !seen.ends_with(text.as_bytes()) {
                let mut byte = [0];
                let read = output.read_exact(&mut byte);
                assert!(read.is_ok(), "no {text:?} in {:?}", String::from_utf8_lossy(&seen));
                seen.extend(byte);
            }
            String::from_utf8_lossy(&seen).into_owned()
        };
        let begun = see("web.1");
        keys.write_all(b"m").expect("type");
        see("by memory");
        match end {
            "rm" => drop(cluster.good(&["service", "rm", "web"])),
            signal if signal.starts_with('-') => {
                let pid = begun.split_once("pid ").and_then(|(_, rest)| rest.split(' ').next());
                let kill = std::process::Command::new("kill")
                    .args([signal, pid.expect("its id")])
                    .status();
                assert!(kill.expect("kill runs").success());
            }
            key => keys.write_all(key.as_bytes()).expect("type"),
        }
        see("\x1b[?25h\x1b[?1049l");
        see(&format!("code {code}\r\nrestored"));
        child.wait().expect("it ends");
    }
}
