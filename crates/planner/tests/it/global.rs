//! Tests of global services, which have one slot on each node.

use cluster_model::spec::ServiceMode;
use cluster_model::{DesiredState, NodeAvailability, NodeId, ServiceId};
use cluster_planner::PlanScope;

use crate::world::{LEASE_MS, MIB, TestWorld, spec};

fn create_global_service(world: &mut TestWorld) -> ServiceId {
    let mut spec = spec("agents", 0);
    spec.mode = ServiceMode::Global;
    world.create(1, spec)
}

#[test]
fn joining_nodes_get_a_task_in_one_pass() {
    let mut world = TestWorld::with_nodes(2);
    let service = create_global_service(&mut world);
    world.settle();
    assert_eq!(world.tasks_per_node(service), [1, 1]);
    world.join(NodeId(3), 1024 * MIB);
    world.join(NodeId(4), 1024 * MIB);
    world.run_planner();
    assert_eq!(world.tasks_per_node(service), [1, 1, 1, 1]);
    let slots: Vec<u32> = world.slot_tasks(service).iter().map(|task| task.slot).collect();
    assert_eq!(slots, [1, 2, 3, 4]);
}

#[test]
fn drained_node_loses_its_task_without_replacement() {
    let mut world = TestWorld::with_nodes(3);
    let service = create_global_service(&mut world);
    world.settle();
    world.set_availability(NodeId(2), NodeAvailability::Drain);
    world.settle();
    assert_eq!(world.tasks_per_node(service), [1, 0, 1]);
    assert_eq!(world.tasks(service).len(), 2, "no history of the slot stays");
    world.set_availability(NodeId(2), NodeAvailability::Active);
    world.settle();
    assert_eq!(world.tasks_per_node(service), [1, 1, 1]);
}

#[test]
fn paused_node_keeps_its_task_and_skips_updates() {
    let mut world = TestWorld::with_nodes(3);
    let service = create_global_service(&mut world);
    world.settle();
    world.set_availability(NodeId(2), NodeAvailability::Pause);
    world.set_image(service, "web:2");
    world.settle_with_timers();
    let revisions: Vec<u32> =
        world.serving_tasks(service).iter().map(|task| task.revision).collect();
    let paused = world.serving_tasks(service).into_iter().find(|t| t.node == Some(NodeId(2)));
    assert_eq!(paused.expect("still runs").revision, 1);
    assert_eq!(revisions.iter().filter(|revision| **revision == 2).count(), 2);
    world.set_availability(NodeId(2), NodeAvailability::Active);
    world.settle_with_timers();
    assert!(world.serving_tasks(service).iter().all(|task| task.revision == 2));
}

#[test]
fn node_that_joins_paused_gets_no_task() {
    let mut world = TestWorld::with_nodes(1);
    let service = create_global_service(&mut world);
    world.join(NodeId(2), 1024 * MIB);
    world.set_availability(NodeId(2), NodeAvailability::Pause);
    world.settle();
    assert_eq!(world.tasks_per_node(service), [1, 0]);
}

#[test]
fn label_changes_apply_to_constraints_immediately() {
    let mut world = TestWorld::with_nodes(3);
    world.set_label(NodeId(1), "disk", "ssd");
    let mut spec = spec("agents", 0);
    spec.mode = ServiceMode::Global;
    spec.task.placement.constraints.push("node.labels.disk==ssd".parse().expect("parses"));
    let service = world.create(1, spec);
    world.settle();
    assert_eq!(world.tasks_per_node(service), [1, 0, 0]);
    world.set_label(NodeId(3), "disk", "ssd");
    world.set_label(NodeId(1), "disk", "hdd");
    world.settle();
    assert_eq!(world.tasks_per_node(service), [0, 0, 1]);
}

#[test]
fn unreachable_node_gets_a_task_again_on_return() {
    let mut world = TestWorld::with_nodes(2);
    let service = create_global_service(&mut world);
    world.settle();
    world.disconnect(NodeId(2));
    world.advance_time(LEASE_MS + 1);
    world.settle();
    assert_eq!(world.tasks_per_node(service), [1, 1], "the node may only have paused");
    world.run_for(61_000);
    assert_eq!(world.tasks_per_node(service), [1, 0]);
    assert_eq!(world.slot_tasks(service).len(), 1, "no task is pending either");
    world.disconnected.clear();
    world.settle();
    assert_eq!(world.tasks_per_node(service), [1, 1]);
    assert_eq!(world.containers.len(), 2, "the stale task stopped");
}

#[test]
fn removed_node_leaves_no_tasks() {
    let mut world = TestWorld::with_nodes(2);
    let service = create_global_service(&mut world);
    world.settle();
    let command =
        cluster_model::Command::RemoveNode { id: NodeId(2), force: true, at_ms: world.now_ms };
    world.apply(command).expect("removed");
    world.settle();
    assert_eq!(world.tasks(service).len(), 1);
    world.join(NodeId(3), 1024 * MIB);
    world.settle();
    let slots: Vec<u32> = world.slot_tasks(service).iter().map(|task| task.slot).collect();
    assert_eq!(slots, [1, 2]);
}

#[test]
fn failed_task_restarts_on_the_same_node() {
    let mut world = TestWorld::with_nodes(2);
    let service = create_global_service(&mut world);
    world.settle();
    let id = world.slot_task(service, 2).id;
    world.exit_task(id, cluster_model::ObservedState::Failed);
    world.settle_with_timers();
    assert_eq!(world.tasks_per_node(service), [1, 1]);
    assert_eq!(world.slot_task(service, 2).restarts, 1);
    assert_eq!(world.state.task(id).expect("exists").desired, DesiredState::Shutdown);
}

#[test]
fn two_leaders_give_a_node_one_slot() {
    let mut world = TestWorld::new();
    world.join(NodeId(2), 1024 * MIB);
    let service = create_global_service(&mut world);
    let first_plan = world.compute_plan(PlanScope::All).changes;
    world.join(NodeId(1), 1024 * MIB);
    let second_plan = world.compute_plan(PlanScope::All).changes;
    world.apply_plan(first_plan);
    world.apply_plan(second_plan);
    assert_eq!(
        world.tasks_per_node(service),
        [0, 1],
        "slot 2 of the second plan is node 2's again"
    );
    world.settle();
    assert_eq!(world.tasks_per_node(service), [1, 1]);
}

/// A typo in a constraint stops no task, as with replicated services.
#[test]
fn unsatisfiable_constraint_stops_no_task() {
    let mut world = TestWorld::with_nodes(4);
    let service = create_global_service(&mut world);
    world.settle();
    world.update_service(service, |spec| {
        spec.task.placement.constraints = vec!["node.labels.rak==a".parse().expect("parses")];
    });
    world.run_for(5_000);
    assert_eq!(world.serving_tasks(service).len(), 4);
    world.roll_back(service).expect("rolled back");
    world.settle_with_timers();
    assert_eq!(world.serving_tasks(service).len(), 4);

    // A constraint that some nodes meet is treated as intended: the other nodes lose their tasks.
    world.set_label(NodeId(1), "rack", "a");
    world.update_service(service, |spec| {
        spec.task.placement.constraints = vec!["node.labels.rack==a".parse().expect("parses")];
    });
    world.settle_with_timers();
    assert_eq!(world.tasks_per_node(service), [1, 0, 0, 0]);
}
