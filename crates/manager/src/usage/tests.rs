use std::io::Write as _;
use std::process::{Command as ProcessCommand, Stdio};
use std::sync::Arc;

use cluster_model::testing::service;
use cluster_model::{
    Command, NodeDescription, ObservedState, Service, ServiceId, StatusReport, Task, apply,
};
use cluster_pb::control::v1::{DiskSpace, Failures, InUse};
use cluster_pb::dispatcher::v1::UsageSum;
use cluster_planner::{IdGenerator, PlanScope};

use super::failures::failures_in_last_hour;
use super::*;
use crate::metrics::cluster::render;

const WEB: ServiceId = ServiceId(7);

/// Returns a state with two workers, each with two running tasks of `web`.
fn test_state() -> State {
    let (mut state, mut index) = (State::default(), 0);
    let mut commit = |state: &mut State, command| {
        index += 1;
        apply(state, index, &command).reply.unwrap();
    };
    for id in [NodeId(1), NodeId(2)] {
        commit(&mut state, Command::RegisterNode { id, name: format!("w{}", id.0), at_ms: 1 });
        let description = Box::new(NodeDescription { healthy: true, ..Default::default() });
        commit(&mut state, Command::NodeReady { id, description, at_ms: 1 });
    }
    let spec = Arc::new(service("web", 4));
    commit(&mut state, Command::create_service(WEB, spec, 1));
    let changes =
        cluster_planner::plan(&state, PlanScope::All, 2, &mut IdGenerator::new(1)).changes;
    commit(&mut state, Command::Plan { at_ms: 2, changes });
    let running_report =
        |task: &Task| (task.node.unwrap(), StatusReport::new(task.id, ObservedState::Running, 3));
    let reports = state.tasks().map(running_report).collect();
    commit(&mut state, Command::RecordStatus { reports });
    state
}

fn web_service(state: &State) -> &Service {
    state.service(WEB).unwrap()
}

/// Returns a manager's response with the report of one worker. The report covers `count` tasks of `web`, and also a
/// service that the worker does not run.
fn usage_response(node: u64, age_ms: u64, count: u32, memory_bytes: u64) -> CollectUsageResponse {
    let (cpu_permille, memory_permille) = (Some(250), Some(750));
    let in_use = Some(InUse { memory_bytes, cpu_permille, memory_permille, ..Default::default() });
    let services = [WEB.0, 8].map(|id| UsageSum { id, count, in_use }).to_vec();
    let disk = Some(DiskSpace { free_bytes: 1, size_bytes: 2 });
    let usage = Usage { age_ms, machine: in_use, disk, services, ..Default::default() };
    CollectUsageResponse { nodes: [(node, usage)].into() }
}

#[test]
fn newest_report_wins_and_missing_reports_are_flagged() {
    let (state, mut usage) = (test_state(), ClusterUsage::default());
    // Returns the memory in use, the number of unmeasured tasks, and whether a worker's report is missing.
    let web_totals = |usage: &ClusterUsage| {
        let sum = usage.for_service(&state, web_service(&state));
        (sum.in_use.map(|total| total.memory_bytes), sum.unmeasured_tasks, sum.has_missing_reports)
    };
    assert_eq!(web_totals(&usage), (None, 4, true));
    for (age_ms, memory_bytes) in [(9000, 1), (100, 20), (5000, 300)] {
        usage.merge(usage_response(1, age_ms, 2, memory_bytes));
    }
    assert_eq!(web_totals(&usage), (Some(20), 2, true));
    let text = render(&state, &usage);
    assert!(text.contains("cluster_node_memory_bytes{node=\"w1\"} 20\n"), "{text}");
    assert!(text.contains("cluster_node_cpu_ratio{node=\"w1\"} 0.25\n"), "{text}");
    assert!(text.contains("cluster_node_memory_ratio{node=\"w1\"} 0.75\n"), "{text}");
    assert!(!text.contains("memory_bytes{node=\"w2\"}") && !text.contains("service_memory"));

    usage.merge(usage_response(2, 0, 1, 4000));
    assert_eq!(web_totals(&usage), (Some(4020), 1, false));
    let text = render(&state, &usage);
    assert!(text.contains("cluster_service_memory_bytes{service=\"web\"} 4020\n"), "{text}");
    assert!(text.contains("cluster_service_tasks{service=\"web\",state=\"ready\"} 4\n"), "{text}");
}

#[test]
fn promtool_accepts_cluster_metrics() {
    let mut usage = ClusterUsage::default();
    [1, 2].into_iter().for_each(|node| usage.merge(usage_response(node, 0, 2, 1)));
    let Some(program) = cluster_test_programs::find_or_skip("promtool") else { return };
    let mut promtool = ProcessCommand::new(program);
    let mut promtool = promtool.args(["check", "metrics"]).stdin(Stdio::piped()).spawn().unwrap();
    promtool.stdin.take().unwrap().write_all(render(&test_state(), &usage).as_bytes()).unwrap();
    assert!(promtool.wait().unwrap().success());
}

#[test]
fn failures_expire_after_an_hour_and_flag_pruned_tasks() {
    const MINUTE_MS: u64 = 60_000;
    let state = test_state();
    let failed_task = |minute: u64, restarts, oom| {
        let mut task = state.tasks().next().unwrap().clone();
        (task.created_at_ms, task.restarts) = ((minute - 1) * MINUTE_MS, restarts);
        (task.status.state, task.status.at_ms) = (ObservedState::Failed, minute * MINUTE_MS);
        task.status.oom = oom;
        task
    };
    let summary_at = |minute: u64, tasks: &[Task]| {
        let Failures { count, more, cause } =
            failures_in_last_hour(web_service(&state), tasks.iter(), minute * MINUTE_MS);
        (count, more, cause == "out of memory")
    };
    let tasks = [failed_task(10, 0, false), failed_task(11, 1, true)];
    assert_eq!(summary_at(20, &tasks), (2, false, true));
    assert_eq!(summary_at(20, &tasks[1..]), (1, true, true));
    assert_eq!(summary_at(71, &tasks), (1, false, true));
    assert_eq!(summary_at(72, &tasks), (0, false, false));
}
