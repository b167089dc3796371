//! Constraints on the role of a machine.

use cluster_model::constraint::{Constraint, Key, Rule};
use cluster_model::spec::Mode;
use cluster_model::testing::round_trip;
use cluster_model::{Command, Manager, NodeId, ServiceId, testing};

use crate::world::{World, spec};

fn put_manager(world: &mut World, address: &str) {
    let manager = Manager { name: "m".into(), address: address.into(), joined_at_ms: 1 };
    world.apply(Command::PutManager { id: NodeId(100), manager }).expect("written");
}

fn create(world: &mut World, id: u64, key: Key, role: &str) -> ServiceId {
    let mut spec = spec(&format!("s{id}"), 2);
    spec.task.placement.constraints.push(Constraint { key, rule: Rule::Equal(role.into()) });
    world.create(id, spec)
}

#[test]
fn new_tasks_follow_a_manager_to_its_next_machine_and_running_ones_stay() {
    let mut world = World::with_nodes(2);
    world.apply(Command::Bootstrap(Box::new(testing::cluster(1)))).unwrap();
    put_manager(&mut world, "10.0.0.1:7100");
    let beside = create(&mut world, 1, Key::MachineRole, "manager");
    let apart = create(&mut world, 2, Key::MachineRole, "worker");
    let of_earlier_release = create(&mut world, 3, Key::NodeRole, "worker");
    world.settle_through_waits();
    assert_eq!((world.spread(beside), world.spread(apart)), (vec![2, 0], vec![0, 2]));
    let mut everywhere = (*world.state.service(beside).unwrap().spec).clone();
    (everywhere.name, everywhere.mode) = ("global".into(), Mode::Global);
    let everywhere = world.create(4, everywhere);
    world.settle_through_waits();
    put_manager(&mut world, "10.0.0.2:7100");
    world.settle_through_waits();
    assert_eq!((world.spread(beside), world.spread(apart)), (vec![2, 0], vec![0, 2]));
    assert_eq!(world.spread(everywhere), [1, 1]);
    world.set_image(beside, "web:2");
    world.set_image(apart, "web:2");
    world.settle_through_waits();
    assert_eq!((world.spread(beside), world.spread(apart)), (vec![0, 2], vec![2, 0]));
    world.update(everywhere, |spec| {
        spec.task.placement.constraints[0].rule = Rule::Equal("worker".into())
    });
    world.settle_through_waits();
    assert_eq!(world.spread(everywhere), [1, 0]);
    assert_eq!(world.spread(of_earlier_release), [1, 1]);

    let read = round_trip(&world.state);
    assert!(read.nodes().eq(world.state.nodes()), "roles are derived again from a snapshot");
}
