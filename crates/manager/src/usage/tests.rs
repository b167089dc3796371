use std::io::Write as _;
use std::process::{Command as Program, Stdio};
use std::sync::Arc;

use cluster_model::testing::service;
use cluster_model::{
    Command, NodeDescription, Observed, Service, ServiceId, StatusReport, Task, apply,
};
use cluster_pb::control::v1::{DiskSpace, Failures, InUse};
use cluster_pb::dispatcher::v1::UsageSum;
use cluster_planner::{Ids, Scope};

use super::failures::last_hour;
use super::*;
use crate::metrics::cluster::render;

const WEB: ServiceId = ServiceId(7);

/// Two workers, each with two running tasks of `web`.
fn state() -> State {
    let (mut state, mut index) = (State::default(), 0);
    let mut write = |state: &mut State, command| {
        index += 1;
        apply(state, index, &command).reply.unwrap();
    };
    for id in [NodeId(1), NodeId(2)] {
        write(&mut state, Command::RegisterNode { id, name: format!("w{}", id.0), at_ms: 1 });
        let description = Box::new(NodeDescription { healthy: true, ..Default::default() });
        write(&mut state, Command::NodeReady { id, description, at_ms: 1 });
    }
    let spec = Arc::new(service("web", 4));
    write(&mut state, Command::create_service(WEB, spec, 1));
    let changes = cluster_planner::plan(&state, Scope::All, 2, &mut Ids::new(1)).changes;
    write(&mut state, Command::Plan { at_ms: 2, changes });
    let runs = |task: &Task| (task.node.unwrap(), StatusReport::new(task.id, Observed::Running, 3));
    let reports = state.tasks().map(runs).collect();
    write(&mut state, Command::RecordStatus { reports });
    state
}

fn web(state: &State) -> &Service {
    state.service(WEB).unwrap()
}

/// A manager's answer: one worker has measured so many tasks of `web`, and one of a service that it does not run.
fn answer(node: u64, age_ms: u64, count: u32, memory_bytes: u64) -> CollectUsageResponse {
    let (cpu_permille, memory_permille) = (Some(250), Some(750));
    let in_use = Some(InUse { memory_bytes, cpu_permille, memory_permille, ..Default::default() });
    let services = [WEB.0, 8].map(|id| UsageSum { id, count, in_use }).to_vec();
    let disk = Some(DiskSpace { free_bytes: 1, size_bytes: 2 });
    let usage = Usage { age_ms, machine: in_use, disk, services, ..Default::default() };
    CollectUsageResponse { nodes: [(node, usage)].into() }
}

#[test]
fn a_worker_counts_once_with_its_newest_numbers_and_what_is_missing_is_told() {
    let (state, mut measured) = (state(), Measured::default());
    let sum = |measured: &Measured| {
        let sum = measured.of_service(&state, web(&state));
        (sum.in_use.map(|it| it.memory_bytes), sum.unmeasured, sum.lacks_workers)
    };
    assert_eq!(sum(&measured), (None, 4, true));
    for (age_ms, memory_bytes) in [(9000, 1), (100, 20), (5000, 300)] {
        measured.take(answer(1, age_ms, 2, memory_bytes));
    }
    assert_eq!(sum(&measured), (Some(20), 2, true));
    let text = render(&state, &measured);
    assert!(text.contains("cluster_node_memory_bytes{node=\"w1\"} 20\n"), "{text}");
    assert!(text.contains("cluster_node_cpu_ratio{node=\"w1\"} 0.25\n"), "{text}");
    assert!(text.contains("cluster_node_memory_ratio{node=\"w1\"} 0.75\n"), "{text}");
    assert!(!text.contains("memory_bytes{node=\"w2\"}") && !text.contains("service_memory"));

    measured.take(answer(2, 0, 1, 4000));
    assert_eq!(sum(&measured), (Some(4020), 1, false));
    let text = render(&state, &measured);
    assert!(text.contains("cluster_service_memory_bytes{service=\"web\"} 4020\n"), "{text}");
    assert!(text.contains("cluster_service_tasks{service=\"web\",state=\"ready\"} 4\n"), "{text}");
}

#[test]
fn promtool_finds_nothing_wrong_with_the_leaders_metrics() {
    let mut measured = Measured::default();
    [1, 2].into_iter().for_each(|node| measured.take(answer(node, 0, 2, 1)));
    let Some(program) = cluster_test_programs::find_or_skip("promtool") else { return };
    let mut promtool = Program::new(program);
    let mut promtool = promtool.args(["check", "metrics"]).stdin(Stdio::piped()).spawn().unwrap();
    promtool.stdin.take().unwrap().write_all(render(&state(), &measured).as_bytes()).unwrap();
    assert!(promtool.wait().unwrap().success());
}

#[test]
fn failures_count_for_an_hour_and_admit_those_that_are_forgotten() {
    const MINUTE_MS: u64 = 60_000;
    let state = state();
    let ended = |minute: u64, restarts, oom| {
        let mut task = state.tasks().next().unwrap().clone();
        (task.created_at_ms, task.restarts) = ((minute - 1) * MINUTE_MS, restarts);
        (task.status.state, task.status.at_ms) = (Observed::Failed, minute * MINUTE_MS);
        task.status.oom = oom;
        task
    };
    let at = |minute: u64, tasks: &[Task]| {
        let Failures { count, more, cause } =
            last_hour(web(&state), tasks.iter(), minute * MINUTE_MS);
        (count, more, cause == "out of memory")
    };
    let tasks = [ended(10, 0, false), ended(11, 1, true)];
    assert_eq!(at(20, &tasks), (2, false, true));
    assert_eq!(at(20, &tasks[1..]), (1, true, true));
    assert_eq!(at(71, &tasks), (1, false, true));
    assert_eq!(at(72, &tasks), (0, false, false));
}
