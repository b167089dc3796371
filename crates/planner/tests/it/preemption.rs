//! Tests of preemption: high-priority tasks evict low-priority tasks, and no more of them than necessary.

use cluster_model::spec::{CountOrPercent, PortSpec, ServiceSpec};
use cluster_model::task::RescheduleCause;
use cluster_model::{DesiredState, NodeId, PlanStep, ServiceId, TaskId, TaskReason};

use crate::world::{MIB, TestWorld, spec};

fn priority_spec(name: &str, replicas: u32, priority: u8, memory_mib: u64) -> ServiceSpec {
    let mut spec = spec(name, replicas);
    spec.priority = priority;
    spec.task.reservations.memory_bytes = memory_mib * MIB;
    spec
}

fn victims(changes: &[PlanStep]) -> Vec<TaskId> {
    let preempted = TaskReason::Reschedule(RescheduleCause::Preempted);
    changes
        .iter()
        .filter_map(|change| match change {
            PlanStep::SetDesired { task, desired: DesiredState::Shutdown, reason }
                if *reason == preempted =>
            {
                Some(*task)
            }
            _ => None,
        })
        .collect()
}

fn status_message(world: &TestWorld, service: ServiceId, slot: u32) -> String {
    world
        .slot_task(service, slot)
        .status
        .details
        .message
        .as_deref()
        .expect("has a reason")
        .to_owned()
}

#[test]
fn high_priority_task_preempts_and_victim_is_rescheduled() {
    let mut world = TestWorld::with_nodes(1);
    let low = world.create(1, priority_spec("low", 2, 50, 500));
    world.settle();
    let high = world.create(2, priority_spec("high", 1, 60, 500));
    world.join(NodeId(2), 100 * MIB);
    let preempted = victims(&world.run_planner());
    assert_eq!(preempted.len(), 1);
    let victim = world.state.task(preempted[0]).expect("exists").slot;
    assert_eq!(
        status_message(&world, high, 1),
        format!("waits for room: preempts low.{victim} on node-1")
    );
    assert_eq!(world.slot_task(low, victim).desired, DesiredState::Ready);
    // No further task is preempted while the victim is stopping.
    assert_eq!(world.run_planner(), []);
    world.settle();
    assert_eq!(world.serving_tasks(high).len(), 1);
    assert_eq!(world.serving_tasks(low).len(), 1);
    assert!(status_message(&world, low, victim).contains("insufficient memory"));
    world.join(NodeId(3), 1024 * MIB);
    world.settle();
    assert_eq!(world.serving_tasks(low).len(), 2);
}

#[test]
fn similar_priority_or_same_service_is_never_preempted() {
    let mut world = TestWorld::with_nodes(1);
    let low = world.create(1, priority_spec("low", 2, 50, 500));
    world.settle();
    world.create(2, priority_spec("near", 1, 59, 500));
    world.settle();
    assert_eq!(world.serving_tasks(low).len(), 2);
    world.scale(low, 3);
    world.settle();
    assert_eq!(world.serving_tasks(low).len(), 2);
}

#[test]
fn victims_are_chosen_by_priority_then_count() {
    let mut world = TestWorld::with_nodes(2);
    // Node 1 gets three tasks of priority 20. Node 2 gets one task of priority 10 and one of priority 30.
    world.set_availability(NodeId(2), cluster_model::NodeAvailability::Pause);
    let many = world.create(1, priority_spec("many", 3, 20, 300));
    world.settle();
    world.set_availability(NodeId(2), cluster_model::NodeAvailability::Active);
    let one = world.create(2, priority_spec("one", 1, 10, 400));
    let mid = world.create(3, priority_spec("mid", 1, 30, 500));
    world.settle();
    let high = world.create(4, priority_spec("high", 1, 90, 350));
    let preempted = victims(&world.run_planner());
    assert_eq!(preempted.len(), 1, "one large task of low priority is enough");
    assert_eq!(world.state.task(preempted[0]).expect("exists").service, one);
    world.settle();
    assert_eq!(world.serving_tasks(high).len(), 1);
    assert_eq!((world.serving_tasks(many).len(), world.serving_tasks(mid).len()), (3, 1));
}

#[test]
fn port_conflict_preempts_only_the_port_owner() {
    let mut world = TestWorld::with_nodes(1);
    let bystander = world.create(1, priority_spec("bystander", 1, 0, 10));
    let mut low = priority_spec("low", 1, 10, 10);
    low.task.host_ports = vec![PortSpec::new(80, 80)];
    let low = world.create(2, low);
    world.settle();
    let mut high = priority_spec("high", 1, 50, 10);
    high.task.host_ports = vec![PortSpec::new(80, 80)];
    let high = world.create(3, high);
    world.settle();
    assert_eq!(world.serving_tasks(high).len(), 1);
    assert_eq!(world.serving_tasks(bystander).len(), 1);
    assert!(world.serving_tasks(low).is_empty());
}

#[test]
fn disruption_budget_is_respected_if_possible() {
    let mut world = TestWorld::with_nodes(2);
    world.set_availability(NodeId(2), cluster_model::NodeAvailability::Pause);
    // This service has the lowest priority, but its disruption budget is zero.
    let mut protected = priority_spec("kept", 1, 15, 600);
    protected.max_unavailable = CountOrPercent::Count(0);
    let protected = world.create(1, protected);
    world.settle();
    world.set_availability(NodeId(2), cluster_model::NodeAvailability::Active);
    let unprotected = world.create(2, priority_spec("spare", 1, 20, 600));
    world.settle();
    let high = world.create(3, priority_spec("high", 1, 90, 600));
    world.settle();
    assert_eq!(world.serving_tasks(protected).len(), 1);
    assert_eq!(world.serving_tasks(unprotected).len(), 0);
    // Without an alternative, the protected task is preempted too.
    world.scale(high, 2);
    world.settle();
    assert_eq!(world.serving_tasks(high).len(), 2);
    assert!(world.serving_tasks(protected).is_empty());
}

#[test]
fn unplaceable_tasks_preempt_nothing() {
    let mut world = TestWorld::with_nodes(1);
    let low = world.create(1, priority_spec("low", 1, 10, 1000));
    world.settle();
    let mut high = priority_spec("high", 1, 90, 1000);
    high.task.placement.constraints = vec!["node.labels.rack==a".parse().expect("parses")];
    world.create(2, high);
    world.create(3, priority_spec("huge", 1, 90, 2000));
    world.settle();
    assert_eq!(world.serving_tasks(low).len(), 1);
}

#[test]
fn freed_capacity_is_reserved_for_the_preemptor() {
    let mut world = TestWorld::with_nodes(1);
    let low = world.create(1, priority_spec("low", 4, 50, 250));
    world.settle();
    let high = world.create(2, priority_spec("high", 1, 80, 500));
    let preempted = victims(&world.run_planner());
    assert_eq!(preempted.len(), 2);
    // One victim has exited. Its capacity would fit other tasks, but is reserved for the preempting task.
    world.exit_task(preempted[0], cluster_model::ObservedState::Shutdown);
    world.create(3, priority_spec("small", 1, 55, 200));
    world.run_planner();
    assert_eq!(world.state.node_usage(NodeId(1)).tasks, 3);
    world.exit_task(preempted[1], cluster_model::ObservedState::Shutdown);
    world.run_planner();
    assert!(world.slot_task(high, 1).node.is_some());
    world.settle();
    assert_eq!(world.serving_tasks(high).len(), 1);
    assert_eq!(world.serving_tasks(low).len(), 2);
}

#[test]
fn pending_tasks_are_placed_by_priority() {
    let mut world = TestWorld::with_nodes(1);
    let low = world.create(1, priority_spec("low", 2, 45, 600));
    world.now_ms += 1_000;
    let high = world.create(2, priority_spec("high", 1, 50, 600));
    world.settle();
    assert_eq!(world.serving_tasks(high).len(), 1);
    assert!(world.serving_tasks(low).is_empty());
}

#[test]
fn mass_preemption_spans_several_passes() {
    let mut world = TestWorld::with_nodes(3);
    let low = world.create(1, priority_spec("low", 300, 0, 10));
    world.settle();
    let high = world.create(2, priority_spec("high", 300, 100, 10));
    world.settle();
    assert_eq!(world.serving_tasks(high).len(), 300);
    assert_eq!(world.serving_tasks(low).len(), 6);
}

#[test]
fn preemption_respects_max_per_node() {
    let mut world = TestWorld::with_nodes(3);
    let low = world.create(1, priority_spec("low", 12, 10, 250));
    world.settle();
    let mut high = priority_spec("high", 3, 90, 250);
    high.task.placement.max_per_node = 1;
    let high = world.create(2, high);
    let preempted = victims(&world.run_planner());
    let mut nodes: Vec<_> = preempted.iter().filter_map(|id| world.state.task(*id)?.node).collect();
    nodes.sort_unstable();
    assert_eq!(nodes, [1, 2, 3].map(NodeId));
    world.settle();
    assert_eq!(world.tasks_per_node(high), [1, 1, 1]);
    assert_eq!(world.tasks_per_node(low), [3, 3, 3]);
}

#[test]
fn crash_looping_slot_does_not_block_sibling_preemption() {
    let mut world = TestWorld::with_nodes(2);
    world.set_availability(NodeId(2), cluster_model::NodeAvailability::Pause);
    let high = world.create(1, priority_spec("high", 2, 90, 500));
    world.settle();
    world.set_availability(NodeId(2), cluster_model::NodeAvailability::Active);
    let low = world.create(2, priority_spec("low", 2, 10, 500));
    world.settle();
    for _ in 0..3 {
        world.exit_task(world.slot_task(high, 1).id, cluster_model::ObservedState::Failed);
        world.settle_with_timers();
    }
    assert_eq!(world.slot_task(high, 1).restarts, 3);
    world.disconnect(NodeId(1));
    world.advance_time(crate::world::LEASE_MS + 1);
    world.settle();
    assert_eq!(world.slot_task(high, 1).node, None);
    assert_eq!(world.slot_task(high, 2).node, Some(NodeId(2)));
    assert_eq!(world.serving_tasks(low).len(), 1);
}

#[test]
fn task_replaced_by_an_update_preempts_nothing() {
    let mut world = TestWorld::new();
    for (node, service) in [
        (1, priority_spec("equal", 1, 60, 200)),
        (2, priority_spec("low", 1, 0, 200)),
        (3, priority_spec("high", 1, 60, 150)),
    ] {
        world.join(NodeId(node), 300 * MIB);
        let service = world.create(node, service);
        world.run_planner();
        assert_eq!(world.slot_task(service, 1).node, Some(NodeId(node)));
    }
    // With its old reservation, `high` would have to preempt `low`.
    world.update_service(ServiceId(3), |spec| spec.task.reservations.memory_bytes = 50 * MIB);
    world.set_availability(NodeId(3), cluster_model::NodeAvailability::Drain);
    assert_eq!(victims(&world.run_planner()), []);
    world.settle();
    assert_eq!([1, 2, 3].map(|id| world.serving_tasks(ServiceId(id)).len()), [1, 1, 1]);
}
