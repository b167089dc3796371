//! Tests of restart policies and rescheduling.

use cluster_model::spec::{RestartCondition, RestartPolicy, ServiceMode};
use cluster_model::task::RescheduleCause;
use cluster_model::{
    Command, DesiredState, NewTask, NodeId, ObservedState, PlanStep, ServiceId, TaskId, TaskReason,
};

use crate::world::{BAD_IMAGE, LEASE_MS, TestWorld, spec};

fn world_with_policy(policy: RestartPolicy) -> (TestWorld, ServiceId) {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = spec("web", 1);
    spec.task.restart = policy;
    let web = world.create(1, spec);
    world.settle();
    (world, web)
}

/// Fails the task in slot 1, and returns the restart delay of its replacement in milliseconds.
fn fail_task(world: &mut TestWorld, web: ServiceId) -> u64 {
    let task = world.slot_task(web, 1).id;
    world.exit_task(task, ObservedState::Failed);
    world.run_planner();
    world.slot_task(web, 1).extras.not_before_ms.saturating_sub(world.now_ms)
}

#[test]
fn backoff_doubles_to_a_minute_and_resets_after_long_run() {
    let (mut world, web) = world_with_policy(RestartPolicy::default());
    let mut restarts = Vec::new();
    for expected in [0, 1, 2, 4, 8, 16, 32, 60, 60] {
        let wait_ms = fail_task(&mut world, web);
        let (low, high) = (expected * 900, expected * 1_100);
        assert!((low..=high).contains(&wait_ms), "{wait_ms} ms instead of {expected} s");
        let replacement = world.slot_task(web, 1);
        restarts.push(replacement.restarts);
        let desired = if expected == 0 { DesiredState::Running } else { DesiredState::Ready };
        assert_eq!((replacement.desired, &replacement.reason), (desired, &TaskReason::Restart));
        assert_eq!(world.wake_at_ms.is_some(), expected > 0);
        world.settle_with_timers();
        assert_eq!(world.serving_tasks(web).len(), 1);
    }
    assert_eq!(restarts, [1, 2, 3, 4, 5, 6, 7, 8, 9]);
    world.advance_time(60_001);
    assert_eq!(fail_task(&mut world, web), 0);
    assert_eq!(world.slot_task(web, 1).restarts, 1);
}

#[test]
fn replacement_is_prepared_during_the_restart_delay() {
    let (mut world, web) =
        world_with_policy(RestartPolicy { delay_ms: Some(5_000), ..RestartPolicy::default() });
    assert_eq!(fail_task(&mut world, web), 5_000);
    world.settle();
    assert_eq!(world.slot_task(web, 1).status.state, ObservedState::Ready);
    world.advance_time(4_999);
    world.settle();
    assert!(world.serving_tasks(web).is_empty());
    world.advance_time(1);
    world.settle();
    assert_eq!(world.serving_tasks(web).len(), 1);
}

#[test]
fn clock_set_back_does_not_delay_restart() {
    let (mut world, web) =
        world_with_policy(RestartPolicy { delay_ms: Some(5_000), ..RestartPolicy::default() });
    fail_task(&mut world, web);
    world.now_ms -= 900_000;
    world.settle();
    assert_eq!(world.serving_tasks(web).len(), 1);
}

#[test]
fn restart_condition_depends_on_exit_state() {
    use ObservedState::{Complete, Failed, Rejected};
    use RestartCondition::{Any, None, OnFailure};
    for (condition, state, should_restart) in [
        (None, Failed, false),
        (None, Complete, false),
        (OnFailure, Complete, false),
        (OnFailure, Failed, true),
        (OnFailure, Rejected, true),
        (Any, Complete, true),
    ] {
        let (mut world, web) =
            world_with_policy(RestartPolicy { condition, ..RestartPolicy::default() });
        if state == Rejected {
            let first = world.slot_task(web, 1).id;
            world.apply_plan(vec![PlanStep::SetDesired {
                task: first,
                desired: DesiredState::Remove,
                reason: TaskReason::ScaleDown,
            }]);
            world.settle_until_assigned(web);
        }
        let task = world.slot_task(web, 1).id;
        world.exit_task(task, state);
        world.run_planner();
        assert_eq!(
            world.slot_tasks(web).len(),
            usize::from(should_restart),
            "{condition:?} {state:?}"
        );
        let ended = world.state.task(task).expect("exists");
        assert_eq!(ended.status.state, state);
        assert_eq!(ended.reason == TaskReason::Exhausted, !should_restart);
    }
}

#[test]
fn new_revision_resets_exhausted_attempts() {
    let (mut world, web) = world_with_policy(RestartPolicy {
        max_attempts: Some(2),
        delay_ms: Some(0),
        ..Default::default()
    });
    for _ in 0..2 {
        fail_task(&mut world, web);
        world.advance_time(120_000);
        world.settle();
    }
    assert_eq!(world.slot_task(web, 1).restarts, 2, "a long run does not reset the attempts");
    let last = world.slot_task(web, 1).id;
    world.exit_task(last, ObservedState::Failed);
    world.settle();
    assert!(world.slot_tasks(web).is_empty());
    assert_eq!(world.state.task(last).expect("exists").reason, TaskReason::Exhausted);
    world.set_image(web, "web:2");
    world.settle();
    let task = world.slot_task(web, 1);
    assert_eq!((task.revision, task.restarts, &task.reason), (2, 0, &TaskReason::Update));
}

#[test]
fn rejected_task_backs_off_and_tries_another_node() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = spec("web", 1);
    spec.task.container.image = BAD_IMAGE.into();
    let web = world.create(1, spec);
    world.run_planner();
    let first_node = world.slot_task(web, 1).node;
    world.step_agents();
    world.run_planner();
    assert_ne!(world.slot_task(web, 1).node, first_node);
    world.step_agents();
    world.run_planner();
    let replacement = world.slot_task(web, 1);
    let wait_ms = replacement.extras.not_before_ms - world.now_ms;
    assert!((900..=1_100).contains(&wait_ms), "{wait_ms}");
    // The failure happens during preparation, so the task is not assigned to a node until the back-off ends.
    assert_eq!(replacement.node, None);
    assert_eq!(
        replacement.status.details.message.as_deref(),
        Some("waits before the next attempt")
    );
    assert!(!world.step_agents());
    world.advance_time(wait_ms);
    world.run_planner();
    assert!(world.slot_task(web, 1).node.is_some());
    world.step_agents();
    world.run_planner();
    let wait_ms = world.slot_task(web, 1).extras.not_before_ms - world.now_ms;
    assert!((1_800..=2_200).contains(&wait_ms), "{wait_ms}");
}

#[test]
fn node_loss_uses_no_attempt_and_no_delay() {
    let policy = RestartPolicy {
        condition: RestartCondition::None,
        max_attempts: Some(0),
        delay_ms: Some(50_000),
        ..RestartPolicy::default()
    };
    let (mut world, web) = world_with_policy(policy);
    let (old, node) = (world.slot_task(web, 1).id, world.slot_task(web, 1).node.expect("placed"));
    world.disconnect(node);
    world.advance_time(LEASE_MS + 1);
    world.settle();
    let task = world.slot_task(web, 1);
    assert_eq!(task.reason, TaskReason::Reschedule(RescheduleCause::NodeDown));
    assert_eq!((task.restarts, task.extras.not_before_ms), (0, 0));
    assert_ne!(task.node, Some(node));
    assert_eq!(world.serving_tasks(web).len(), 1);
    // When the node returns, its stale task is stopped, which triggers no restart.
    world.join(node, 1 << 30);
    world.settle();
    let old = world.state.task(old).expect("exists");
    assert_eq!((old.desired, old.status.state), (DesiredState::Shutdown, ObservedState::Shutdown));
    assert_eq!(world.serving_tasks(web).len(), 1);
}

#[test]
fn node_removal_is_recorded_as_the_reason() {
    let (mut world, web) = world_with_policy(RestartPolicy::default());
    let node = world.slot_task(web, 1).node.expect("placed");
    world
        .apply(Command::RemoveNode { id: node, force: true, at_ms: world.now_ms })
        .expect("removed");
    world.settle();
    assert_eq!(
        world.slot_task(web, 1).reason,
        TaskReason::Reschedule(RescheduleCause::NodeRemoved)
    );
    assert_eq!(world.serving_tasks(web).len(), 1);
}

#[test]
fn history_is_limited_to_five_tasks_per_slot() {
    let (mut world, web) =
        world_with_policy(RestartPolicy { delay_ms: Some(0), ..RestartPolicy::default() });
    for _ in 0..20 {
        fail_task(&mut world, web);
        world.settle_with_timers();
    }
    assert_eq!(world.tasks(web).len(), 5);
    assert_eq!(world.slot_task(web, 1).restarts, 20);
    world
        .apply(Command::RemoveService { id: web, at_ms: world.now_ms, version: None })
        .expect("removed");
    world.settle();
    assert!(world.state.service(web).is_none());
    assert_eq!(world.state.task_count(), 0);
    assert_eq!(world.state.node_usage(NodeId(1)).tasks, 0);
}

/// Only restarts within the window count toward `max_attempts`.
#[test]
fn attempts_are_counted_within_the_window() {
    let policy = RestartPolicy {
        max_attempts: Some(2),
        window_ms: Some(10_000),
        delay_ms: Some(0),
        ..RestartPolicy::default()
    };
    let (mut world, web) = world_with_policy(policy);
    for _ in 0..5 {
        fail_task(&mut world, web);
        world.settle();
        assert_eq!(world.serving_tasks(web).len(), 1, "two in ten seconds are allowed");
        world.advance_time(5_000);
    }
    fail_task(&mut world, web);
    world.settle();
    world.advance_time(1_000);
    let last = world.slot_task(web, 1).id;
    world.exit_task(last, ObservedState::Failed);
    world.settle();
    assert!(world.slot_tasks(web).is_empty(), "three in ten seconds are not allowed");
    assert_eq!(world.state.task(last).expect("exists").reason, TaskReason::Exhausted);
}

#[test]
fn history_covers_all_attempts_in_the_window() {
    for (max, history_len) in [(2, 5), (9, 10), (50, 51)] {
        let policy = RestartPolicy {
            max_attempts: Some(max),
            window_ms: Some(600_000),
            delay_ms: Some(0),
            ..RestartPolicy::default()
        };
        let (mut world, web) = world_with_policy(policy);
        for _ in 0..max {
            fail_task(&mut world, web);
            world.settle();
            world.advance_time(100);
        }
        assert_eq!(world.serving_tasks(web).len(), 1);
        assert_eq!(world.tasks(web).len(), history_len.min(max as usize + 1));
        let last = world.slot_task(web, 1).id;
        world.exit_task(last, ObservedState::Failed);
        world.settle();
        assert!(world.slot_tasks(web).is_empty(), "{max} attempts and no more");
    }
}

#[test]
fn maximum_restart_delay_is_configurable() {
    let (mut world, web) =
        world_with_policy(RestartPolicy { max_delay_ms: Some(3_000), ..RestartPolicy::default() });
    for expected in [0, 1_000, 2_000, 3_000, 3_000] {
        let wait_ms = fail_task(&mut world, web);
        assert!(wait_ms.abs_diff(expected) <= expected / 10, "{wait_ms} ms, not {expected}");
        world.settle_with_timers();
    }
    // A task that runs longer than the maximum delay resets the back-off.
    world.advance_time(3_001);
    assert_eq!(fail_task(&mut world, web), 0);
}

#[test]
fn completed_job_task_is_not_restarted() {
    let mut world = TestWorld::with_nodes(1);
    let mut spec = spec("job", 1);
    spec.mode = ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    let job = world.create(1, spec);
    let tasks = vec![NewTask::new(1, TaskReason::ScaleUp)];
    let create = PlanStep::CreateTasks { service: job, revision: 1, base: TaskId(77), tasks };
    world.apply_plan(vec![create]);
    world.settle();
    world.exit_task(TaskId(77), ObservedState::Complete);
    world.run_planner();
    let is_creation = |change: &PlanStep| matches!(change, PlanStep::CreateTasks { .. });
    assert!(!world.run_planner().iter().any(is_creation));
    assert_eq!(world.tasks(job).len(), 1);
}

impl TestWorld {
    /// Runs until a new task is assigned to a node but has not started.
    fn settle_until_assigned(&mut self, web: ServiceId) {
        for _ in 0..10 {
            self.run_planner();
            let is_assigned = self.slot_tasks(web).iter().any(|task| {
                task.status.state < ObservedState::Starting
                    && task.desired == DesiredState::Running
                    && task.node.is_some()
            });
            if is_assigned {
                return;
            }
            self.step_agents();
        }
        panic!("no fresh task");
    }
}

/// A revision that does not affect a running task leaves that task in place. If the task exits later, no rollout will
/// update its slot.
#[test]
fn exhausted_old_task_gets_attempts_of_current_revision() {
    let mut world = TestWorld::with_nodes(1);
    let mut spec = spec("web", 1);
    spec.task.restart.max_attempts = Some(0);
    spec.task.placement.constraints = vec!["node.hostname!=other".parse().expect("parses")];
    let web = world.create(1, spec);
    world.settle();
    world.update_service(web, |spec| spec.task.placement.constraints.clear());
    world.settle();
    let task = world.serving_tasks(web)[0].id;
    world.exit_task(task, ObservedState::Failed);
    world.settle_with_timers();
    assert_eq!(world.serving_count(web, 2), 1, "{:#?}", world.tasks(web));
}
