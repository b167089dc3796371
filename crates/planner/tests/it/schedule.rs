//! Tests of basic scheduling, and of the status messages of pending tasks.

use cluster_model::{NodeAvailability, NodeId, ObservedState, PlanStep};

use crate::world::{LEASE_MS, MIB, TestWorld, spec};

#[test]
fn tasks_spread_over_nodes() {
    let mut world = TestWorld::with_nodes(3);
    let web = world.create(1, spec("web", 9));
    world.settle();
    assert_eq!(world.tasks_per_node(web), [3, 3, 3]);
    let single = world.create(2, spec("one", 1));
    world.join(NodeId(4), 1 << 30);
    world.run_planner();
    assert_eq!(world.tasks_per_node(single), [0, 0, 0, 1], "the emptiest node");
}

#[test]
fn service_spread_takes_precedence_over_node_load() {
    let mut world = TestWorld::with_nodes(2);
    let other = world.create(1, spec("other", 6));
    world.set_availability(NodeId(2), NodeAvailability::Pause);
    world.settle();
    assert_eq!(world.tasks_per_node(other), [6, 0]);
    world.set_availability(NodeId(2), NodeAvailability::Active);
    let web = world.create(2, spec("web", 2));
    world.settle();
    assert_eq!(world.tasks_per_node(web), [1, 1]);
}

#[test]
fn reservations_are_respected_and_new_capacity_is_used() {
    let mut world = TestWorld::with_nodes(2);
    let mut large_spec = spec("web", 8);
    large_spec.task.reservations.memory_bytes = 300 * MIB;
    let web = world.create(1, large_spec);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [3, 3]);
    let pending: Vec<_> = world.slot_tasks(web).into_iter().filter(|t| t.node.is_none()).collect();
    assert_eq!(pending.len(), 2);
    assert_eq!(
        pending[0].status.details.message.as_deref(),
        Some(
            "no suitable node: 2 nodes have insufficient memory (wants 300 MiB, at most 124 MiB free)"
        )
    );
    world.join(NodeId(3), 1024 * MIB);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [3, 3, 2]);
}

#[test]
fn pending_message_counts_nodes_by_reason() {
    let mut world = TestWorld::with_nodes(7);
    for (node, rack) in [(1, "a"), (2, "a"), (3, "x"), (4, "x"), (5, "x"), (6, "x"), (7, "x")] {
        world.set_label(NodeId(node), "rack", rack);
    }
    world.join(NodeId(3), 12 * MIB);
    world.set_availability(NodeId(4), NodeAvailability::Drain);
    world.set_availability(NodeId(5), NodeAvailability::Pause);
    world.disconnect(NodeId(6));
    world.advance_time(LEASE_MS + 1);
    let mut spec = spec("web", 1);
    spec.task.placement.constraints = vec!["node.labels.rack==x".parse().expect("parses")];
    spec.task.reservations.memory_bytes = 64 * MIB;
    spec.task.reservations.cpu_nanos = 4_500_000_000;
    let web = world.create(1, spec);
    world.run_planner();
    assert_eq!(
        world.slot_task(web, 1).status.details.message.as_deref(),
        Some(
            "no suitable node: 2 nodes do not meet constraint node.labels.rack==x; \
             2 nodes have insufficient CPU (wants 4.5, at most 4 free); 1 node down; \
             1 node drained; 1 node paused"
        )
    );
    world.update_service(web, |spec| spec.task.reservations.cpu_nanos = 0);
    world.set_availability(NodeId(7), NodeAvailability::Drain);
    world.run_planner();
    assert_eq!(
        world.slot_task(web, 1).status.details.message.as_deref(),
        Some(
            "no suitable node: 2 nodes do not meet constraint node.labels.rack==x; \
             1 node has insufficient memory (wants 64 MiB, 12 MiB free); 1 node down; \
             2 nodes drained; 1 node paused"
        )
    );
}

#[test]
fn tasks_are_pending_until_a_worker_joins() {
    let mut world = TestWorld::new();
    let web = world.create(1, spec("web", 2));
    world.run_planner();
    let message = world.slot_task(web, 1).status.details.message.clone();
    assert_eq!(message.as_deref(), Some("no suitable node: the cluster has no workers"));
    world.join(NodeId(1), 1 << 30);
    // A pass that is limited to certain services (here none) still schedules all pending tasks.
    let no_services = std::collections::BTreeSet::new();
    let plan = world.compute_plan(cluster_planner::PlanScope::Services(&no_services));
    assert!(matches!(plan.changes[..], [PlanStep::Assign { .. }, PlanStep::Assign { .. }]));
}

#[test]
fn restart_changes_node_only_if_another_is_as_good() {
    let mut world = TestWorld::with_nodes(2);
    let busy = world.create(1, spec("busy", 2));
    let web = world.create(2, spec("web", 1));
    world.settle();
    assert_eq!(world.tasks_per_node(busy), [1, 1]);
    let first_node = world.slot_task(web, 1).node;
    let task = world.slot_task(web, 1).id;
    world.exit_task(task, ObservedState::Failed);
    world.run_planner();
    assert_ne!(world.slot_task(web, 1).node, first_node, "the nodes are otherwise equal");
    let second_node = world.slot_task(web, 1).node;
    let loaded_node = if second_node == Some(NodeId(1)) { NodeId(2) } else { NodeId(1) };
    // With the other node more loaded, the task restarts on the node where it failed.
    world.settle_with_timers();
    world.set_availability(second_node.expect("placed"), NodeAvailability::Pause);
    world.create(3, spec("more", 3));
    world.settle();
    world.set_availability(second_node.expect("placed"), NodeAvailability::Active);
    assert!(world.state.node_usage(loaded_node).tasks > 2);
    let task = world.slot_task(web, 1).id;
    world.exit_task(task, ObservedState::Failed);
    world.run_planner();
    assert_eq!(world.slot_task(web, 1).node, second_node);
}
