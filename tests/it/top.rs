//! Compares `top` with the real CPU, memory, network and disk usage of tasks. Also tests its screen in a terminal, and
//! the leader's metrics.

use std::io::{Read as _, Write as _};
use std::process::Stdio;
use std::time::Duration;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::load_busybox;
use cluster_tests::{Cluster, until};
use serde_json::Value;

/// Bytes that a sending or writing task transfers in each step.
const STEP_BYTES: f64 = 256.0 * 1024.0;
/// On a busy host, usage fluctuates, so several polls are needed until a 2 s sample is representative.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

fn create_service(cluster: &Cluster, name: &str, options: &[&str], script: &str) {
    let start = ["service", "create", "--detach", "--name", name, "--entrypoint", "/busybox"];
    cluster.ctl_ok(&[&start[..], options, &["box:1", "sh", "-c", script]].concat());
}

/// Returns a script that runs `dd` in a loop and logs the time of each step.
fn dd_loop(dd: &str) -> String {
    let log = "read at rest </proc/uptime; echo step $at >&2";
    format!(
        "while /busybox dd if=/dev/zero bs=256k count=1 status=none {dd}; do {log}; /busybox usleep 40000; done"
    )
}

/// Computes the bytes per second from the task's own log.
fn logged_rate(cluster: &Cluster, service: &str) -> f64 {
    let output = cluster.ctl(&["service", "logs", "--tail", "60", service]);
    let log = output.stdout + &output.stderr;
    let timestamps: Vec<f64> =
        log.lines().filter_map(|line| line.split_once("step ")?.1.parse().ok()).collect();
    match timestamps[..] {
        [first, .., last] => STEP_BYTES * (timestamps.len() - 1) as f64 / (last - first),
        _ => f64::NAN,
    }
}

fn find_row(cluster: &Cluster, args: &[&str], name: &str) -> Result<Value, String> {
    let output = cluster.ctl(&[args, &["--output", "json"]].concat());
    let rows: Vec<Value> =
        serde_json::from_str(&output.stdout).map_err(|_| format!("{output:?}"))?;
    rows.into_iter().find(|row| row["name"] == name).ok_or(format!("{output:?}"))
}

/// Waits until `top` reports a value within 5 % of the expected one.
fn wait_for_value(
    cluster: &Cluster,
    args: &[&str],
    name: &str,
    field: &str,
    expected: impl Fn() -> f64,
) {
    until(&format!("{field} of {name}"), SETTLE_TIMEOUT, || {
        let row = find_row(cluster, args, name)?;
        let (actual, expected) = (row[field].as_f64().ok_or(row.to_string())?, expected());
        let message = format!("{name}: {field} is {actual}, expected {expected:.2}");
        if (actual / expected - 1.0).abs() <= 0.05 {
            println!("{message}");
            return Ok(());
        }
        Err(message)
    });
}

/// Checks that the leader's `/metrics` has series of every kind, and that `promtool check metrics` accepts them.
fn check_metrics(cluster: &Cluster) {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path().to_str().expect("a path");
    cluster.ctl_ok(&["metrics", "config", "--out", dir]);
    let config = std::fs::read_to_string(format!("{dir}/cluster.yml")).expect("the configuration");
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
    until("the leader's metrics", SETTLE_TIMEOUT, || {
        // Requests are counted by the manager that serves them, so these are sent to the leader.
        let address = cluster.address(&cluster.leader());
        let context = std::fs::read(cluster.lab().client_context_file()).expect("the context");
        let mut context: Value = serde_json::from_slice(&context).expect("JSON");
        context["managers"] = Value::from(vec![format!("{address}:7100")]);
        let mut file = tempfile::NamedTempFile::new().expect("a file");
        file.write_all(context.to_string().as_bytes()).expect("the file is written");
        cluster.ctl_with(ExecTarget::Client, file.path(), &["top"]);
        cluster.ctl_with(ExecTarget::Client, file.path(), &["top", "nothing"]);
        let promtool = cluster_test_programs::require("promtool");
        let script = format!(
            "cd {dir} && curl -sSf --noproxy '*' --max-time 10 --cacert ca.pem --oauth2-bearer $(cat token) \
             --resolve {name}:7105:{address} https://{name}:7105/metrics >text && cat text && '{promtool}' check metrics <text"
        );
        let output = cluster
            .lab()
            .exec_output(ExecTarget::Client, &["sh", "-c", script.as_str()])
            .expect("sh starts");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        match lines.iter().find(|line| !text.contains(**line)) {
            None if output.status.success() => Ok(()),
            missing => Err(format!("{missing:?} in {text}")),
        }
    });
}

#[test]
fn top_reports_usage_after_leader_and_worker_loss() {
    let cluster = Cluster::without_images("top", 3, 2, |_| {});
    load_busybox(cluster.lab());
    create_service(
        &cluster,
        "sink",
        &[],
        "/busybox sleep 9999 | /busybox nc -l -p 9000 >/dev/null",
    );
    create_service(
        &cluster,
        "burn",
        &["--mode", "global", "--limit-cpu", "0.1"],
        "while :; do :; done",
    );
    // `dd` keeps its buffer allocated, because the pipe is never read.
    let hold = "/busybox dd if=/dev/zero bs=100M count=1 | /busybox sleep 9999";
    create_service(&cluster, "hold", &["--limit-memory", "200M"], hold);
    create_service(&cluster, "write", &[], &dd_loop("of=/file oflag=direct conv=notrunc"));
    cluster.wait_running("sink", 1, SHORT_TIMEOUT);
    let sink = cluster.json(&["service", "ps", "sink"]);
    let sink = sink[0]["address"].as_str().expect("an address in the lab");
    create_service(&cluster, "send", &[], &format!("{} | /busybox nc {sink} 9000", dd_loop("")));
    create_service(&cluster, "crash", &["--restart-condition", "none"], "exit 3");

    let top = ["top"];
    wait_for_value(&cluster, &top, "burn", "cpu_cores", || 0.2);
    wait_for_value(&cluster, &["top", "burn"], "burn.worker-2", "cpu_cores", || 0.1);
    wait_for_value(&cluster, &top, "burn", "cpu_ratio", || 1.0);
    wait_for_value(&cluster, &top, "hold", "memory_bytes", || f64::from(100 << 20));
    wait_for_value(&cluster, &top, "hold", "memory_ratio", || 0.5);
    wait_for_value(&cluster, &top, "send", "transmit_bytes_per_second", || {
        logged_rate(&cluster, "send")
    });
    wait_for_value(&cluster, &top, "sink", "receive_bytes_per_second", || {
        logged_rate(&cluster, "send")
    });
    wait_for_value(&cluster, &top, "write", "write_bytes_per_second", || {
        logged_rate(&cluster, "write")
    });
    let table = cluster.ctl_ok(&top);
    println!("{table}{}", cluster.ctl_ok(&["node", "top"]));
    assert!(table.contains("1 failure: exit code 3"), "{table}");

    cluster.lab().kill(&cluster.leader()).expect("the leader dies");
    wait_for_value(&cluster, &top, "burn", "cpu_cores", || 0.2);
    wait_for_value(&cluster, &["top", "hold"], "hold.1", "memory_bytes", || f64::from(100 << 20));
    check_metrics(&cluster);

    cluster.lab().kill("worker-2").expect("a worker dies");
    until("the dead worker has no values", SHORT_TIMEOUT, || {
        let row = find_row(&cluster, &["node", "top"], "worker-2")?;
        let has_no_values = row["state"] == "down" && row["cpu_cores"].is_null();
        if has_no_values { Ok(()) } else { Err(row.to_string()) }
    });
    wait_for_value(&cluster, &top, "burn", "cpu_cores", || 0.1);
    let alive = find_row(&cluster, &["node", "top"], "worker-1").expect("a row");
    assert!(
        alive["memory_bytes"].as_u64() > Some(0) && alive["disk_free_bytes"].as_u64() > Some(0)
    );
}

#[test]
fn top_counts_oom_killed_child_processes() {
    let cluster = Cluster::without_images("top-oom", 1, 1, |_| {});
    load_busybox(cluster.lab());
    let allocate = "/busybox dd if=/dev/zero of=/dev/null bs=200M count=1";
    let script = format!("{allocate}; {allocate}; /busybox sleep 9999");
    create_service(&cluster, "parent", &["--limit-memory", "32M"], &script);
    for args in [&["top"][..], &["top", "parent"]] {
        until("both kills", SETTLE_TIMEOUT, || {
            let table = cluster.ctl_ok(args);
            if table.contains(" 2 processes killed for memory") { Ok(()) } else { Err(table) }
        });
    }
    let parent = find_row(&cluster, &["top"], "parent").expect("a row");
    assert_eq!(
        (parent["oom_kills"].as_u64(), parent["last_hour"]["failures"].as_u64()),
        (Some(2), Some(0))
    );
}

#[test]
fn terminal_is_restored_on_every_exit() {
    let cluster = Cluster::up("topscreen", 1, 1);
    cluster.serve_web(1);
    let shell = "stty rows 24 cols 100; before=$(stty -g); TERM=xterm sh -c 'echo pid $$ .; exec clusterctl top web'; \
                 echo code $?; [ $before = $(stty -g) ] && echo restored";
    for (trigger, code) in [("q", 0), ("\x03", 130), ("-TERM", 143), ("-QUIT", 131), ("rm", 1)] {
        // A test runner in the background may ignore signals, which its children would inherit.
        let argv = ["env", "--default-signal", "script", "-qefc", shell, "/dev/null"];
        let mut command = cluster.lab().command(ExecTarget::Client, &argv).expect("a command");
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the process starts");
        let (mut keys, mut output) =
            (child.stdin.take().expect("piped stdin"), child.stdout.take().expect("piped stdout"));
        let mut seen = Vec::new();
        let mut read_until = |text: &str| {
            while !seen.ends_with(text.as_bytes()) {
                let mut byte = [0];
                let read = output.read_exact(&mut byte);
                assert!(read.is_ok(), "no {text:?} in {:?}", String::from_utf8_lossy(&seen));
                seen.extend(byte);
            }
            String::from_utf8_lossy(&seen).into_owned()
        };
        let screen = read_until("web.1");
        keys.write_all(b"m").expect("the keys are sent");
        read_until("by memory");
        match trigger {
            "rm" => drop(cluster.ctl_ok(&["service", "rm", "web"])),
            signal if signal.starts_with('-') => {
                let pid = screen.split_once("pid ").and_then(|(_, rest)| rest.split(' ').next());
                let kill = std::process::Command::new("kill")
                    .args([signal, pid.expect("the PID")])
                    .status();
                assert!(kill.expect("kill runs").success());
            }
            key => keys.write_all(key.as_bytes()).expect("the keys are sent"),
        }
        read_until("\x1b[?25h\x1b[?1049l");
        read_until(&format!("code {code}\r\nrestored"));
        child.wait().expect("the process exits");
    }
}
