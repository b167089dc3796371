//! Tasks and containers through Docker's API: lists, logs, figures, programs and events.

mod exec;
mod replay;

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};

use cluster_tests::cluster::SOON;
use cluster_tests::image::load_programs;
use cluster_tests::{Cluster, eventually};

use super::api::Api;

/// Counts for ever.
const BOX: &str =
    "echo out; echo err >&2; i=0; while :; do i=$((i+1)); echo $i; /busybox usleep 50000; done";

/// A `docker` that goes on printing.
struct Following {
    child: Child,
    lines: Receiver<String>,
}

impl Following {
    fn of(api: &Api, args: &[&str]) -> Self {
        let mut child =
            api.command(args).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        let (output, (sender, lines)) = (BufReader::new(child.stdout.take().unwrap()), channel());
        std::thread::spawn(move || {
            output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Self { child, lines }
    }

    fn line(&self) -> String {
        self.lines.recv_timeout(SOON).expect("a further line")
    }

    /// Passes over other lines.
    fn expect(&self, start: &str) -> String {
        let mut seen = Vec::new();
        while let Ok(line) = self.lines.recv_timeout(SOON) {
            if line.starts_with(start) {
                return line;
            }
            seen.push(line);
        }
        panic!("no line begins with `{start}`: {seen:#?}");
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        if self.child.try_wait().is_ok_and(|ended| ended.is_some()) {
            return;
        }
        // `timeout` passes this signal on to `docker`.
        let _ = std::process::Command::new("kill").arg(self.child.id().to_string()).status();
        let _ = self.child.wait();
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn dockers_programs_see_tasks_as_containers() {
    let cluster = Cluster::bare("dockerps", 1, 2, |_| {});
    load_programs(cluster.lab(), "box:1", &["/bin/sh"]);
    let api = Api::of(&cluster);
    let format = "{{.Type}} {{.Action}} {{.Actor.Attributes.name}} {{.Actor.ID}}";
    let events = Following::of(&api, &["events", "--since", "1", "--format", format]);
    events.expect("node create worker-1");

    cluster.good(&words("network create back"));
    let network = events.expect("network create back");
    let create = "service create --name box --replicas 2 --network back --env WORD=hidden --publish 8080:80 \
                  --limit-memory 64M --stop-grace-period 0s --health-interval 200ms --health-start-interval 200ms \
                  --entrypoint /busybox --health-cmd";
    let check = "/busybox test ! -e /dev/shm/ill";
    cluster.good(&[&words(create)[..], &[check, "--detach", "box:1", "sh", "-c", BOX]].concat());
    events.expect("service create box");
    events.expect("container start box.");
    let healthy = || api.good(&words("ps --quiet --filter health=healthy")).lines().count() == 2;
    eventually("both containers are healthy", SOON, healthy);

    let id = api.good(&words("ps --quiet --no-trunc --filter name=^box.1"));
    assert_eq!(api.good(&words("exec box-1 /busybox hostname")), "box-1");
    replay::discovery(&api, &id, network.rsplit(' ').next().unwrap());
    logs(&api, &id);
    job(&api);
    figures(&api, &id);
    exec::programs(&cluster, &api, &id);
    streams_outlast_the_manager(&cluster, &api, &id);

    cluster.good(&words("network create later"));
    let created = events.expect("network create later");
    cluster.good(&words("network rm later"));
    assert_eq!(events.expect("network remove later"), created.replace("create", "remove"));

    let followed = Following::of(&api, &["logs", "--follow", "--tail", "1", &id]);
    followed.line();
    api.good(&["exec", &id, "/busybox", "touch", "/dev/shm/ill"]);
    assert!(events.expect("container die box.1.").ends_with(&id));
    let mut followed = followed;
    eventually("the log ends with its container", SOON, || {
        followed.child.try_wait().unwrap().is_some()
    });
    assert!(api.good(&["ps", "--all", "--filter", &format!("id={id}")]).contains("Exited (137)"));
    assert!(api.docker(&["exec", &id, "/busybox", "true"]).stderr.contains("is not running"));
    let past = api.good(&[
        "events",
        "--until",
        "-1s",
        "--filter",
        &format!("container={id}"),
        "--format",
        "{{.Action}}",
    ]);
    assert_eq!(past, "create\nstart\ndie");
}

fn logs(api: &Api, id: &str) {
    let ran = api.docker(&["logs", id]);
    assert!(ran.stdout.starts_with("out\n1\n") && ran.stderr == "err\n", "{}", ran.stderr);
    let stamped = api.good(&["logs", "--timestamps", id]);
    let (time, _) = stamped.lines().last().unwrap().split_once(' ').unwrap();
    let of_then: Vec<_> =
        stamped.lines().filter_map(|line| line.strip_prefix(time)).map(str::trim).collect();
    assert_eq!(api.good(&["logs", "--since", time, "--until", time, id]), of_then.join("\n"));

    let task = api.good(&[
        "inspect",
        "--format",
        r#"{{index .Config.Labels "com.docker.swarm.task.id"}}"#,
        id,
    ]);
    let of_service = api.good(&words("service logs --tail 1 box"));
    let start = format!("box.1.{}@worker-", &task[..12]);
    assert_eq!(of_service.lines().count(), 2, "{of_service}");
    assert!(of_service.lines().any(|line| line.starts_with(&start)), "{of_service}");
    assert!(api.good(&["service", "logs", "--raw", &task]).starts_with("out\n1\n"));
}

/// `docker` waits for slots from 0 on, of the job's present run.
fn job(api: &Api) {
    let create = "service create --quiet --no-resolve-image --name job --mode replicated-job --replicas 2 \
                  --entrypoint /busybox box:1 echo done";
    api.good(&words(create));
    assert_eq!(api.good(&words("service logs --raw job")), "done\ndone");
}

fn figures(api: &Api, id: &str) {
    let stats = api.good(&["stats", "--no-stream", "--format", "{{.CPUPerc}} {{.MemUsage}}", id]);
    let percent: f64 = stats.split('%').next().unwrap().parse().expect(&stats);
    assert!(percent > 0.0 && percent < 100.0 && stats.ends_with("iB / 64MiB"), "{stats}");
    let top = api.good(&["top", id]);
    assert!(top.starts_with("UID") && top.contains("/busybox sh -c echo out;"), "{top}");
}

fn streams_outlast_the_manager(cluster: &Cluster, api: &Api, id: &str) {
    let followed = Following::of(api, &["logs", "--follow", "--tail", "1", id]);
    let first: u64 = followed.line().parse().unwrap();
    cluster.lab().kill_agent("manager-1").unwrap();
    cluster.lab().start_agent("manager-1").unwrap();
    let mut last = 0;
    eventually("the worker is back", SOON, || {
        last = api.docker(&["logs", "--tail", "1", id]).stdout.trim().parse().unwrap_or(0);
        last > 0
    });
    for number in first + 1..=last + 5 {
        assert_eq!(followed.line(), number.to_string());
    }
}
