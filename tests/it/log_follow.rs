//! `service logs --follow` prints each line exactly once, even if the reader stalls or managers fail.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Child, ChildStderr, ChildStdout, Stdio};
use std::time::Duration;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, image, install, until};

/// Longer than the 8 s after which managers close the connection of an unresponsive client.
const READER_STALL: Duration = Duration::from_secs(12);

/// Starts a service that writes numbered lines in bursts of `burst`, and sleeps for `interval_s` seconds between
/// bursts.
fn start_counter(cluster: &Cluster, burst: u32, interval_s: &str) {
    image::load_busybox(cluster.lab());
    let padding = "x".repeat(150);
    let script = format!(
        "i=0; while :; do i=$((i+1)); echo $i {padding}; \\
         [ $((i % {burst})) != 0 ] || /busybox sleep {interval_s}; done"
    );
    let create = ["service", "create", "--name", "count", "--entrypoint", "/busybox", "box:1"];
    cluster.ctl_ok(&[&create[..], &["sh", "-c", &script]].concat());
    cluster.wait_running("count", 1, SHORT_TIMEOUT);
}

/// A `service logs --follow` process, whose lines must be numbered 1, 2, 3 and so on.
struct LogFollower {
    child: Child,
    lines: BufReader<ChildStdout>,
    stderr: Option<ChildStderr>,
    last: u64,
}

impl LogFollower {
    fn start(cluster: &Cluster) -> Self {
        let program = install::bin_dir().join("clusterctl").display().to_string();
        let context = cluster.lab().client_context_file().display().to_string();
        let args = ["service", "logs", "--follow", "--raw", "count"];
        let argv = [&[program.as_str(), "--context-file", &context][..], &args].concat();
        let mut command = cluster.lab().command(ExecTarget::Client, &argv).expect("a command");
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("logs -f starts");
        let lines = BufReader::new(child.stdout.take().expect("piped stdout"));
        let stderr = child.stderr.take();
        Self { child, lines, stderr, last: 0 }
    }

    fn read_lines(&mut self, count: u64) {
        for _ in 0..count {
            let mut line = String::new();
            self.lines.read_line(&mut line).expect("a line");
            let number = line.split(' ').next().and_then(|number| number.parse().ok());
            if number != Some(self.last + 1) {
                let (last, messages) = (self.last, self.stop());
                panic!("after {last} came {line:?}; {messages}");
            }
            self.last += 1;
        }
    }

    /// Kills the process and returns its stderr.
    fn stop(&mut self) -> String {
        let _ = self.child.kill();
        let _ = self.child.wait();
        let mut messages = String::new();
        if let Some(mut stderr) = self.stderr.take() {
            let _ = stderr.read_to_string(&mut messages);
        }
        messages
    }
}

impl Drop for LogFollower {
    fn drop(&mut self) {
        self.stop();
    }
}

#[test]
fn stalled_readers_lose_no_lines() {
    let cluster = Cluster::without_images("pausing", 1, 1, |_| {});
    // During the stall, the service writes far more than pipes and flow-control windows hold.
    start_counter(&cluster, 200, "0.2");
    // Together, the readers need more buffer space than one connection has.
    let mut readers: Vec<LogFollower> = (0..6).map(|_| LogFollower::start(&cluster)).collect();
    for reader in &mut readers {
        reader.read_lines(10);
    }
    std::thread::sleep(READER_STALL);
    for reader in &mut readers {
        reader.read_lines(12_000);
        assert_eq!(reader.stop(), "");
    }
    let nodes = cluster.json(&["node", "ls"]);
    assert_eq!(cluster.tasks("count").len(), 1, "the worker was never lost: {nodes}");
}

#[test]
fn follow_survives_killed_and_stopped_managers() {
    let cluster = Cluster::without_images("passing", 3, 1, |_| {});
    start_counter(&cluster, 5, "0.05");
    let mut reader = LogFollower::start(&cluster);
    reader.read_lines(100);
    // One of the managers serves the reader, and one serves the worker.
    for is_killed in [true, false] {
        for node in ["manager-1", "manager-2", "manager-3"] {
            if is_killed {
                cluster.lab().kill_agent(node).expect("the manager dies");
            } else {
                cluster.stop_agent(node, "cluster-manager");
            }
            reader.read_lines(200);
            cluster.lab().start_agent(node).expect("the manager starts");
            until("all managers are reachable", SHORT_TIMEOUT, || {
                let managers = cluster.json(&["manager", "ls"]);
                let reachable = managers.as_array().into_iter().flatten();
                let reachable = reachable.filter(|manager| manager["heard"] == true).count();
                if reachable == 3 { Ok(()) } else { Err(managers.to_string()) }
            });
        }
    }
    reader.read_lines(200);
    let messages = reader.stop();
    let reconnects = messages.matches("asking another manager").count();
    assert!(reconnects >= 2, "{messages}");
}
