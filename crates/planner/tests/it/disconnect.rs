//! Tests of disconnect policies, which decide how tasks on unreachable nodes are handled.

use cluster_model::spec::DisconnectPolicy;
use cluster_model::{Command, DesiredState, NodeId, ObservedState, ServiceId, TaskReason};
use cluster_planner::{UnreachableTasks, explain};

use crate::world::{LEASE_MS, TestWorld, UNREADY_IMAGE, spec};

fn create_service(world: &mut TestWorld, replicas: u32, disconnect: DisconnectPolicy) -> ServiceId {
    let mut spec = spec("web", replicas);
    spec.disconnect = disconnect;
    let id = world.create(1, spec);
    world.settle();
    id
}

fn lose_node(world: &mut TestWorld, node: u64) {
    world.disconnect(NodeId(node));
    world.advance_time(LEASE_MS + 1);
    world.settle();
}

#[test]
fn replace_policy_reschedules_and_stops_stale_task_on_return() {
    let mut world = TestWorld::with_nodes(2);
    let id = create_service(&mut world, 2, DisconnectPolicy::Replace);
    let stale = world.tasks(id).iter().find(|t| t.node == Some(NodeId(2))).expect("placed").id;
    lose_node(&mut world, 2);
    assert_eq!(world.tasks_per_node(id), [2, 0]);
    let lost = world.state.task(stale).expect("exists");
    assert_eq!((lost.status.state, lost.desired), (ObservedState::Lost, DesiredState::Shutdown));
    assert_eq!(world.containers.len(), 3, "the stale task still runs on the unreachable node");
    world.disconnected.clear();
    world.settle();
    assert!(!world.containers.contains_key(&stale));
    assert_eq!(world.tasks_per_node(id), [2, 0], "the replacement does not move back");
}

#[test]
fn wait_policy_never_replaces_and_explains_why() {
    let mut world = TestWorld::with_nodes(2);
    let id = create_service(&mut world, 2, DisconnectPolicy::Wait);
    let before: Vec<_> = world.tasks(id).iter().map(|task| task.id).collect();
    lose_node(&mut world, 2);
    world.advance_time(24 * 3600 * 1000);
    world.settle();
    let waiting =
        world.slot_tasks(id).into_iter().find(|t| t.node == Some(NodeId(2))).expect("pending");
    let reason = UnreachableTasks::new(&world.state, world.now_ms)
        .wait_reason(waiting)
        .expect("has a reason");
    assert_eq!(reason, "node node-2 is down; waits for it (--on-disconnect wait)");
    assert_eq!(explain::task(&world.state, waiting.id, world.now_ms).verdict, reason);
    world.disconnected.clear();
    world.settle();
    let after: Vec<_> = world.tasks(id).iter().map(|task| task.id).collect();
    assert_eq!(before, after, "the tasks kept running");
    assert!(world.tasks(id).iter().all(|task| task.is_serving()));
    let unreachable_tasks = UnreachableTasks::new(&world.state, world.now_ms);
    assert!(world.tasks(id).iter().all(|task| unreachable_tasks.wait_reason(task).is_none()));
}

#[test]
fn policy_change_or_node_removal_ends_the_wait() {
    let mut world = TestWorld::with_nodes(2);
    let id = create_service(&mut world, 2, DisconnectPolicy::Wait);
    lose_node(&mut world, 2);
    world.update_service(id, |spec| spec.disconnect = DisconnectPolicy::Replace);
    world.settle();
    assert_eq!(world.tasks_per_node(id), [2, 0]);

    let mut world = TestWorld::with_nodes(2);
    let id = create_service(&mut world, 2, DisconnectPolicy::Wait);
    lose_node(&mut world, 2);
    let at_ms = world.now_ms;
    world.apply(Command::RemoveNode { id: NodeId(2), force: false, at_ms }).expect("removed");
    world.settle();
    assert_eq!(world.tasks_per_node(id), [2]);
}

#[test]
fn stop_after_replaces_only_after_the_fencing_deadline() {
    let mut world = TestWorld::with_nodes(2);
    let id = create_service(&mut world, 2, DisconnectPolicy::StopAfter { after_ms: 20_000 });
    let disconnected_at_ms = world.now_ms;
    lose_node(&mut world, 2);
    // The spec has a grace period of 10 s.
    let deadline_ms = world.now_ms + 20_000 + 10_000 + 5_000;
    assert_eq!(world.wake_at_ms, Some(deadline_ms));
    world.advance_time(deadline_ms - 1 - world.now_ms);
    world.settle();
    assert_eq!(world.tasks_per_node(id), [1, 1]);
    assert_eq!(world.containers.len(), 1, "the worker has stopped the task by itself");
    world.advance_time(1);
    world.settle();
    assert_eq!(world.tasks_per_node(id), [2, 0]);
    assert!(world.now_ms > disconnected_at_ms);
}

#[test]
fn node_that_returns_in_time_keeps_its_tasks() {
    let mut world = TestWorld::with_nodes(2);
    let id = create_service(&mut world, 2, DisconnectPolicy::StopAfter { after_ms: 20_000 });
    lose_node(&mut world, 2);
    world.advance_time(5_000);
    world.disconnected.clear();
    world.settle_with_timers();
    assert_eq!(world.tasks_per_node(id), [1, 1]);
    assert_eq!(world.tasks(id).len(), 2);
}

#[test]
fn service_removal_does_not_wait_for_unreachable_nodes() {
    let mut world = TestWorld::with_nodes(2);
    let id = create_service(&mut world, 2, DisconnectPolicy::Wait);
    lose_node(&mut world, 2);
    let at_ms = world.now_ms;
    world.apply(Command::RemoveService { id, at_ms, version: None }).expect("removed");
    world.settle();
    assert!(world.state.service(id).is_none());
    world.disconnected.clear();
    world.settle();
    assert!(world.containers.is_empty());
}

#[test]
fn lost_task_does_not_count_as_restart() {
    let mut world = TestWorld::with_nodes(2);
    let id = create_service(&mut world, 1, DisconnectPolicy::Replace);
    let node = world.slot_tasks(id)[0].node.expect("placed").0;
    lose_node(&mut world, node);
    let replacement = world.slot_tasks(id)[0];
    assert_eq!(replacement.restarts, 0);
    assert!(matches!(replacement.reason, TaskReason::Reschedule(_)));
}

/// An unreachable worker knows only the policy that it received before the disconnect.
#[test]
fn undelivered_stop_after_timeout_is_not_trusted() {
    let cases = [
        (DisconnectPolicy::Wait, 5_000, None),
        (DisconnectPolicy::StopAfter { after_ms: 60_000 }, 5_000, Some(60_000)),
        (DisconnectPolicy::StopAfter { after_ms: 5_000 }, 60_000, Some(60_000)),
    ];
    for (old_policy, after_ms, effective_after_ms) in cases {
        let mut world = TestWorld::with_nodes(2);
        let id = create_service(&mut world, 2, old_policy);
        lose_node(&mut world, 2);
        world.update_service(id, |spec| spec.disconnect = DisconnectPolicy::StopAfter { after_ms });
        world.settle();
        world.advance_time(effective_after_ms.unwrap_or(3_600_000));
        world.settle();
        assert_eq!(world.tasks_per_node(id), [1, 1], "{old_policy:?}: the old task may still run");
        if effective_after_ms.is_some() {
            // Wait for the task's grace period plus a margin.
            world.advance_time(16_000);
            world.settle();
            assert_eq!(world.tasks_per_node(id), [2, 0], "{old_policy:?}");
        }
    }
}

/// The previous leader, whose clock was behind, recorded the time at which the lease expired.
#[test]
fn new_leader_times_stop_after_with_its_own_clock() {
    let mut world = TestWorld::with_nodes(2);
    let id = create_service(&mut world, 2, DisconnectPolicy::StopAfter { after_ms: 30_000 });
    lose_node(&mut world, 2);
    let now_ms = world.now_ms + 600_000;
    let now = cluster_planner::PlanTime { leader_since_ms: now_ms - 1_000, ..now_ms.into() };
    let mut ids = cluster_planner::IdGenerator::new(1);
    let plan = cluster_planner::plan(&world.state, cluster_planner::PlanScope::All, now, &mut ids);
    assert_eq!(plan.changes, []);
    assert!(plan.wake_at_ms.is_some_and(|at_ms| at_ms > now_ms + 30_000), "{:?}", plan.wake_at_ms);
    assert_eq!(world.tasks_per_node(id), [1, 1]);
}

#[test]
fn task_that_cannot_move_survives_a_false_alarm() {
    let mut world = TestWorld::with_nodes(1);
    let id = create_service(&mut world, 1, DisconnectPolicy::Replace);
    let task = world.slot_task(id, 1).id;
    lose_node(&mut world, 1);
    world.run_for(3_600_000);
    world.disconnected.clear();
    world.settle_with_timers();
    assert_eq!(Vec::from_iter(world.containers.keys()), [&task]);
    assert_eq!(Vec::from_iter(world.slot_tasks(id).iter().map(|task| task.id)), [task]);
    assert!(world.slot_task(id, 1).is_serving());
}

#[test]
fn replacement_that_is_not_ready_gives_way_to_a_returning_task() {
    let mut world = TestWorld::with_nodes(2);
    let mut slow_starter = spec("web", 1);
    slow_starter.task.container.image = UNREADY_IMAGE.into();
    world.images_fixed = true;
    let id = world.create(1, slow_starter);
    world.settle();
    let (task, node) = (world.slot_task(id, 1).id, world.slot_task(id, 1).node.expect("placed"));
    world.images_fixed = false;
    lose_node(&mut world, node.0);
    assert_eq!(world.containers.len(), 2, "the replacement starts at once");
    world.disconnected.clear();
    world.settle_with_timers();
    assert_eq!(Vec::from_iter(world.containers.keys()), [&task]);
}
