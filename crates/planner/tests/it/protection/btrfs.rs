//! Data that needs btrfs stays away from nodes whose workers report that they lack it.

use cluster_model::fit::{self, Seeker};
use cluster_model::{Availability, Task};
use cluster_planner::data::why_no_second_copy;
use cluster_planner::{explain, transfers};

use super::copies::copied_world;
use super::*;

fn report_btrfs(world: &mut World, id: NodeId, has_btrfs: bool) {
    let mut description = Box::new(world.state.node(id).expect("known").description.clone());
    description.worker.lacks_btrfs = !has_btrfs;
    world.apply(Command::NodeReady { id, description, at_ms: world.now_ms }).expect("ready");
}

fn world_without_btrfs(nodes: u64) -> World {
    let mut world = World::with_nodes(nodes);
    (1..=nodes).for_each(|node| report_btrfs(&mut world, NodeId(node), false));
    world.protected_volume("data", copied());
    world.create(DB.0, database(1, &["data"]));
    world.protect(2);
    world
}

#[test]
fn home_and_second_copy_wait_for_nodes_with_btrfs() {
    let mut world = world_without_btrfs(4);
    let said = explain::task(&world.state, world.holder(DB, 1).id, world.now_ms);
    assert_eq!(
        said.verdict,
        "pending: no suitable node: 4 nodes cannot use btrfs, which its volume needs"
    );
    assert!(said.remedies[0].starts_with("run `clusterctl doctor` on node-1"), "{said:?}");

    report_btrfs(&mut world, NodeId(3), true);
    world.protect(2);
    assert_eq!((world.runs_on(), &world.part("data").second), (Some(NodeId(3)), &None));
    let volume = world.state.volume("data").expect("known");
    let why = why_no_second_copy(&world.state, volume, world.part("data"));
    assert_eq!(why, Some("no other node can use btrfs"));

    report_btrfs(&mut world, NodeId(4), true);
    world.protect(1);
    assert_eq!(world.second("data").node, NodeId(4));
}

#[test]
fn apply_ignores_the_capability_as_older_managers_do() {
    let world = world_without_btrfs(1);
    let task: &Task = world.holder(DB, 1);
    let spec = world.state.service(DB).and_then(|db| db.rules_of(task.revision)).expect("known");
    let node = world.state.node(NodeId(1)).expect("known");
    assert!(fit::fits(&world.state, node, Seeker { service: DB, spec, task }).is_ok());
}

#[test]
fn volumes_without_snapshots_or_copies_need_no_btrfs() {
    let mut world = World::with_nodes(1);
    report_btrfs(&mut world, NodeId(1), false);
    world.protected_volume("data", Protection::default());
    world.create(DB.0, database(1, &["data"]));
    world.settle();
    assert_eq!(world.runs_on(), Some(NodeId(1)));
}

#[test]
fn an_empty_second_copy_leaves_a_node_that_turns_out_to_lack_btrfs() {
    let mut world = World::with_nodes(3);
    world.protected_volume("data", copied());
    world.create(DB.0, database(1, &["data"]));
    world.protect(2);
    let first = world.second("data").node;
    report_btrfs(&mut world, first, false);
    world.protect(1);
    assert_ne!(world.second("data").node, first);
}

#[test]
fn data_does_not_move_to_a_node_without_btrfs() {
    let mut world = copied_world(2, &["data"]);
    let (home, other) = (world.part("data").home, world.second("data").node);
    report_btrfs(&mut world, other, false);
    let why = transfers::objection(&world.state, "data", FIRST, other).expect("refused");
    assert!(why.contains("cannot use btrfs"), "{why}");
    world.availability(home, Availability::Drain);
    world.protect(2);
    assert_eq!((world.part("data").home, &world.part("data").transfer), (home, &None));
}
