//! Tests of tasks and containers in the Docker API: lists, logs, stats, exec and events.

mod exec;
mod replay;

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::load_programs;
use cluster_tests::{Cluster, eventually};

use super::api::DockerApi;

/// Prints one line to stdout and one to stderr, and then counts forever.
const COUNTER_SCRIPT: &str =
    "echo out; echo err >&2; i=0; while :; do i=$((i+1)); echo $i; /busybox usleep 50000; done";

/// A running `docker` command that streams its output, such as `docker events`.
struct StreamingCommand {
    child: Child,
    lines: Receiver<String>,
}

impl StreamingCommand {
    fn spawn(api: &DockerApi, args: &[&str]) -> Self {
        let mut child =
            api.command(args).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let (output, (sender, lines)) = (BufReader::new(child.stdout.take().unwrap()), channel());
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Self { child, lines }
    }

    fn next_line(&self) -> String {
        self.lines.recv_timeout(SHORT_TIMEOUT).expect("the command prints another line")
    }

    /// Returns the next line that starts with `prefix`, and skips all other lines.
    fn wait_for_line(&self, prefix: &str) -> String {
        let mut skipped = Vec::new();
        while let Ok(line) = self.lines.recv_timeout(SHORT_TIMEOUT) {
            if line.starts_with(prefix) {
                return line;
            }
            skipped.push(line);
        }
        panic!("no line begins with `{prefix}`: {skipped:#?}");
    }
}

impl Drop for StreamingCommand {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|status| status.is_some()) {
            return;
        }
        // The child is `timeout`, which forwards the signal to `docker`.
        let _ = std::process::Command::new("kill").arg(self.child.id().to_string()).status();
        let _ = self.child.wait();
    }
}

fn split_args(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn docker_cli_sees_tasks_as_containers() {
    let cluster = Cluster::without_images("dockerps", 1, 2, |_| {});
    load_programs(cluster.lab(), "box:1", &["/bin/sh"]);
    let api = DockerApi::start(&cluster);
    let format = "{{.Type}} {{.Action}} {{.Actor.Attributes.name}} {{.Actor.ID}}";
    let events = StreamingCommand::spawn(&api, &["events", "--since", "1", "--format", format]);
    events.wait_for_line("node create worker-1");

    cluster.ctl_ok(&split_args("network create back"));
    let network = events.wait_for_line("network create back");
    let create = "service create --name box --replicas 2 --network back --env WORD=hidden --publish 8080:80 \
                  --limit-memory 64M --stop-grace-period 0s --health-interval 200ms --health-start-interval 200ms \
                  --entrypoint /busybox --health-cmd";
    let check = "/busybox test ! -e /dev/shm/ill";
    cluster.ctl_ok(
        &[&split_args(create)[..], &[check, "--detach", "box:1", "sh", "-c", COUNTER_SCRIPT]]
            .concat(),
    );
    events.wait_for_line("service create box");
    events.wait_for_line("container start box.");
    let healthy =
        || api.docker_ok(&split_args("ps --quiet --filter health=healthy")).lines().count() == 2;
    eventually("both containers are healthy", SHORT_TIMEOUT, healthy);

    let id = api.docker_ok(&split_args("ps --quiet --no-trunc --filter name=^box.1"));
    assert_eq!(api.docker_ok(&split_args("exec box-1 /busybox hostname")), "box-1");
    replay::check_discovery_clients(&api, &id, network.rsplit(' ').next().unwrap());
    check_logs(&api, &id);
    check_job(&api);
    check_stats_and_top(&api, &id);
    exec::check_exec(&cluster, &api, &id);
    check_log_stream_survives_manager_restart(&cluster, &api, &id);

    cluster.ctl_ok(&split_args("network create later"));
    let created = events.wait_for_line("network create later");
    cluster.ctl_ok(&split_args("network rm later"));
    assert_eq!(events.wait_for_line("network remove later"), created.replace("create", "remove"));

    let follower = StreamingCommand::spawn(&api, &["logs", "--follow", "--tail", "1", &id]);
    follower.next_line();
    api.docker_ok(&["exec", &id, "/busybox", "touch", "/dev/shm/ill"]);
    assert!(events.wait_for_line("container die box.1.").ends_with(&id));
    let mut follower = follower;
    eventually("the log ends with its container", SHORT_TIMEOUT, || {
        follower.child.try_wait().unwrap().is_some()
    });
    assert!(
        api.docker_ok(&["ps", "--all", "--filter", &format!("id={id}")]).contains("Exited (137)")
    );
    assert!(api.docker(&["exec", &id, "/busybox", "true"]).stderr.contains("is not running"));
    let past_events = api.docker_ok(&[
        "events",
        "--until",
        "-1s",
        "--filter",
        &format!("container={id}"),
        "--format",
        "{{.Action}}",
    ]);
    assert_eq!(past_events, "create\nstart\ndie");
}

fn check_logs(api: &DockerApi, id: &str) {
    let output = api.docker(&["logs", id]);
    assert!(output.stdout.starts_with("out\n1\n") && output.stderr == "err\n", "{}", output.stderr);
    let with_timestamps = api.docker_ok(&["logs", "--timestamps", id]);
    let (time, _) = with_timestamps.lines().last().unwrap().split_once(' ').unwrap();
    let lines_at_time: Vec<_> =
        with_timestamps.lines().filter_map(|line| line.strip_prefix(time)).map(str::trim).collect();
    assert_eq!(
        api.docker_ok(&["logs", "--since", time, "--until", time, id]),
        lines_at_time.join("\n")
    );

    let task = api.docker_ok(&[
        "inspect",
        "--format",
        r#"{{index .Config.Labels "com.docker.swarm.task.id"}}"#,
        id,
    ]);
    let service_logs = api.docker_ok(&split_args("service logs --tail 1 box"));
    let prefix = format!("box.1.{}@worker-", &task[..12]);
    assert_eq!(service_logs.lines().count(), 2, "{service_logs}");
    assert!(service_logs.lines().any(|line| line.starts_with(&prefix)), "{service_logs}");
    assert!(api.docker_ok(&["service", "logs", "--raw", &task]).starts_with("out\n1\n"));
}

/// `docker service create` waits for the tasks of the job's current iteration, and expects their slots to start at 0.
fn check_job(api: &DockerApi) {
    let create = "service create --quiet --no-resolve-image --name job --mode replicated-job --replicas 2 \
                  --entrypoint /busybox box:1 echo done";
    api.docker_ok(&split_args(create));
    assert_eq!(api.docker_ok(&split_args("service logs --raw job")), "done\ndone");
}

fn check_stats_and_top(api: &DockerApi, id: &str) {
    let stats =
        api.docker_ok(&["stats", "--no-stream", "--format", "{{.CPUPerc}} {{.MemUsage}}", id]);
    let percent: f64 = stats.split('%').next().unwrap().parse().expect(&stats);
    assert!(percent > 0.0 && percent < 100.0 && stats.ends_with("iB / 64MiB"), "{stats}");
    let top = api.docker_ok(&["top", id]);
    assert!(top.starts_with("UID") && top.contains("/busybox sh -c echo out;"), "{top}");
}

fn check_log_stream_survives_manager_restart(cluster: &Cluster, api: &DockerApi, id: &str) {
    let follower = StreamingCommand::spawn(api, &["logs", "--follow", "--tail", "1", id]);
    let first: u64 = follower.next_line().parse().unwrap();
    cluster.lab().kill_agent("manager-1").unwrap();
    cluster.lab().start_agent("manager-1").unwrap();
    let mut last = 0;
    eventually("the worker is back", SHORT_TIMEOUT, || {
        last = api.docker(&["logs", "--tail", "1", id]).stdout.trim().parse().unwrap_or(0);
        last > 0
    });
    for number in first + 1..=last + 5 {
        assert_eq!(follower.next_line(), number.to_string());
    }
}
