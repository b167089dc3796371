//! The volumes of one task move together.

use cluster_model::volume::moving::Copied;
use cluster_planner::data::group::Groups;
use cluster_planner::transfers::{companions, outcomes_to_record};

use super::*;

const VOLUMES: [&str; 2] = ["data", "log"];

/// A service with two volumes that has run and now has no task.
fn stopped(replicas: u32) -> World {
    let mut world = World::with_nodes(1);
    VOLUMES.iter().for_each(|name| world.create_volume(name));
    world.create(DB.0, database(replicas, &VOLUMES));
    world.settle_through_waits();
    world.scale(DB, 0);
    world.settle_through_waits();
    world
}

/// Both volumes are on their way to node 2, with the tickets 1 and 2.
fn moving() -> World {
    let mut world = stopped(1);
    world.join(NodeId(2), 1024 * MIB);
    for (ticket, volume) in (1..).zip(VOLUMES) {
        let (volume, to, at_ms) = (volume.to_owned(), Some(NodeId(2)), world.now_ms);
        world.apply(Command::MovePart { volume, part: FIRST, to, ticket, at_ms }).expect("begun");
    }
    world
}

/// The home reports the ends of these transfers. Returns the homes of the volumes afterwards.
fn report(world: &mut World, ends: &[(u64, Option<&str>)]) -> [NodeId; 2] {
    let end = |&(ticket, error): &(u64, Option<&str>)| Copied {
        ticket,
        last: true,
        error: error.map(str::to_owned),
    };
    let reported: Vec<Copied> = ends.iter().map(end).collect();
    let copied = outcomes_to_record(&world.state, &reported);
    let (node, at_ms) = (NodeId(1), world.now_ms);
    let command = Command::RecordVolumes { node, copied, discarded: Vec::new(), at_ms };
    world.apply(command).expect("recorded");
    VOLUMES.map(|volume| world.part(volume).home)
}

#[test]
fn the_parts_of_a_slot_belong_together_without_a_task() {
    let world = stopped(2);
    let found = companions(&world.state, &Groups::of(&world.state), "data", FIRST);
    assert_eq!(found, [(world.at("log"), world.part("log"))]);
}

#[test]
fn a_part_arrives_only_with_the_other_parts_of_its_task() {
    let mut world = moving();
    assert_eq!(report(&mut world, &[(1, None)]), [NodeId(1); 2]);
    assert_eq!(report(&mut world, &[(1, None), (2, None)]), [NodeId(2); 2]);
}

#[test]
fn a_part_that_fails_keeps_the_other_parts_of_its_task_at_home() {
    let mut world = moving();
    assert_eq!(report(&mut world, &[(1, None), (2, Some("disk full"))]), [NodeId(1); 2]);
    let trouble = |volume| world.part(volume).trouble.clone().expect("it failed").message;
    assert_eq!(VOLUMES.map(trouble), ["its task also needs log/1: disk full", "disk full"]);
}
