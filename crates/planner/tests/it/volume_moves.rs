//! Tests of choosing a new home (the node that stores a volume's data): the tasks that use the data must be able to run
//! there.

use cluster_model::spec::{Mount, MountKind};
use cluster_model::volume::PartName;
use cluster_model::{NodeAvailability, NodeId, ServiceId};
use cluster_planner::transfers::why_destination_unfit;

use crate::world::{MIB, TestWorld, spec};

fn create_database(world: &mut TestWorld) -> ServiceId {
    world.create_volume("data");
    let mut db_spec = spec("db", 1);
    let kind = MountKind::Volume { name: "data".into() };
    db_spec.task.container.mounts = vec![Mount { kind, target: "/data".into(), read_only: false }];
    db_spec.task.reservations.memory_bytes = 600 * MIB;
    let db = world.create(1, db_spec);
    world.settle();
    db
}

fn home_node(world: &TestWorld, db: ServiceId) -> NodeId {
    world.slot_task(db, 1).node.expect("placed")
}

#[test]
fn move_is_refused_if_the_task_cannot_follow() {
    let mut world = TestWorld::with_nodes(2);
    let db = create_database(&mut world);
    let home = home_node(&world, db);
    let other = NodeId(3 - home.0);
    let other_name = world.state.node(other).expect("exists").name.clone();
    let refusal =
        |world: &TestWorld| why_destination_unfit(&world.state, "data", PartName::Slot(1), other);
    assert_eq!(refusal(&world), None);
    assert_eq!(
        why_destination_unfit(&world.state, "data", PartName::Slot(1), home),
        None,
        "the data is already there"
    );

    let mut large_spec = spec("large", 1);
    large_spec.task.reservations.memory_bytes = 600 * MIB;
    let large = world.create(2, large_spec);
    world.settle();
    assert_eq!(world.slot_task(large, 1).node, Some(other));
    let no_memory = "it has insufficient memory (wants 600 MiB, 424 MiB free)";
    assert_eq!(refusal(&world), Some(format!("{other_name} cannot take db.1: {no_memory}")));
    world.scale(large, 0);
    world.settle();
    world.set_availability(other, NodeAvailability::Pause);
    assert_eq!(refusal(&world), Some(format!("{other_name} cannot take db.1: it is paused")));
    // Without a task, no placement rule restricts the move.
    world.scale(db, 0);
    world.settle();
    assert_eq!(refusal(&world), None);
}

#[test]
fn failed_transfer_is_retried_on_another_node() {
    for failing_node in [1, 2, 3].map(NodeId) {
        let mut world = TestWorld::with_nodes(3);
        let db = create_database(&mut world);
        let home = home_node(&world, db);
        world.disks.failing_destination = Some(failing_node);
        world.set_availability(home, NodeAvailability::Drain);
        world.settle_with_timers();
        let new_home = world.slot_task(db, 1).node.expect("placed");
        assert!(new_home != home && new_home != failing_node, "{new_home:?}");
    }
}
