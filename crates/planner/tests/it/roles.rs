//! Tests of placement constraints on the role of a host (manager or worker).

use cluster_model::constraint::{Constraint, ConstraintKey, ConstraintRule};
use cluster_model::spec::ServiceMode;
use cluster_model::testing::round_trip;
use cluster_model::{Command, ManagerMember, NodeId, ServiceId, testing};

use crate::world::{TestWorld, spec};

fn set_manager_address(world: &mut TestWorld, address: &str) {
    let manager = ManagerMember { name: "m".into(), address: address.into(), joined_at_ms: 1 };
    world.apply(Command::PutManager { id: NodeId(100), manager }).expect("written");
}

fn create_with_role(world: &mut TestWorld, id: u64, key: ConstraintKey, role: &str) -> ServiceId {
    let mut spec = spec(&format!("s{id}"), 2);
    spec.task
        .placement
        .constraints
        .push(Constraint { key, rule: ConstraintRule::Equal(role.into()) });
    world.create(id, spec)
}

#[test]
fn moving_the_manager_affects_only_new_tasks() {
    let mut world = TestWorld::with_nodes(2);
    world.apply(Command::Bootstrap(Box::new(testing::cluster(1)))).unwrap();
    set_manager_address(&mut world, "10.0.0.1:7100");
    let on_manager = create_with_role(&mut world, 1, ConstraintKey::MachineRole, "manager");
    let on_worker = create_with_role(&mut world, 2, ConstraintKey::MachineRole, "worker");
    let by_node_role = create_with_role(&mut world, 3, ConstraintKey::NodeRole, "worker");
    world.settle_with_timers();
    assert_eq!(
        (world.tasks_per_node(on_manager), world.tasks_per_node(on_worker)),
        (vec![2, 0], vec![0, 2])
    );
    let mut global_spec = (*world.state.service(on_manager).unwrap().spec).clone();
    (global_spec.name, global_spec.mode) = ("global".into(), ServiceMode::Global);
    let global = world.create(4, global_spec);
    world.settle_with_timers();
    set_manager_address(&mut world, "10.0.0.2:7100");
    world.settle_with_timers();
    assert_eq!(
        (world.tasks_per_node(on_manager), world.tasks_per_node(on_worker)),
        (vec![2, 0], vec![0, 2])
    );
    assert_eq!(world.tasks_per_node(global), [1, 1]);
    world.set_image(on_manager, "web:2");
    world.set_image(on_worker, "web:2");
    world.settle_with_timers();
    assert_eq!(
        (world.tasks_per_node(on_manager), world.tasks_per_node(on_worker)),
        (vec![0, 2], vec![2, 0])
    );
    world.update_service(global, |spec| {
        spec.task.placement.constraints[0].rule = ConstraintRule::Equal("worker".into())
    });
    world.settle_with_timers();
    assert_eq!(world.tasks_per_node(global), [1, 0]);
    assert_eq!(world.tasks_per_node(by_node_role), [1, 1]);

    let restored = round_trip(&world.state);
    assert!(restored.nodes().eq(world.state.nodes()), "roles are derived again from a snapshot");
}
