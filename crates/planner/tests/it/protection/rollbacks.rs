//! Rollbacks with data after an update that failed.

use cluster_model::RolloutState;
use cluster_model::volume::restoring::Snapshot;
use cluster_planner::data::{snapshots_to_go_back, volumes_without_snapshots};

use super::*;
use crate::world::CRASH;

/// Two slots with the volumes `data` and `log`. Revision 2 has crashed in the first slot, which runs revision 1 again.
fn paused(snapshots_of_log: u32) -> World {
    let mut world = World::with_nodes(3);
    for (volume, kept) in [("data", 3), ("log", snapshots_of_log)] {
        world.protected_volume(volume, Protection { snapshots: Some(kept), ..Default::default() });
    }
    world.create(DB.0, database(2, &["data", "log"]));
    world.settle();
    world.set_image(DB, CRASH);
    world.settle_through_waits();
    assert_eq!((world.rollout(DB).state, world.serving(DB, 1)), (RolloutState::Paused, 2));
    report_snapshots(&mut world, "data");
    world
}

fn report_snapshots(world: &mut World, volume: &str) {
    let snapshot = |number, of_revision, before_revision| Snapshot {
        number,
        at_ms: 1,
        service: DB,
        of_revision,
        before_revision,
    };
    let kept = vec![snapshot(1, 1, 2), snapshot(2, 2, 1)];
    world.change_part(volume, PartChange::Snapshots { kept, for_room: false }).expect("reported");
}

fn going_back(world: &World) -> Result<Vec<(PartAt, u64)>, String> {
    let going = snapshots_to_go_back(&world.state, world.state.service(DB).expect("there"), 1)?;
    Ok(going.into_iter().map(|(at, snapshot)| (at, snapshot.number)).collect())
}

#[test]
fn failed_slot_of_a_paused_update_goes_back_and_the_others_stay() {
    let mut world = paused(3);
    report_snapshots(&mut world, "log");
    assert_eq!(going_back(&world), Ok(vec![(world.at("data"), 1), (world.at("log"), 1)]));
}

#[test]
fn rollback_is_refused_if_one_volume_of_a_task_has_lost_its_snapshot() {
    let mut world = paused(3);
    let refusal = going_back(&world).expect_err("the update is paused");
    assert!(refusal.contains("log/1 has no snapshot"), "{refusal}");
    world.roll_back(DB).expect("rolled back");
    let refusal = going_back(&world).expect_err("the software is back");
    assert!(refusal.contains("log/1 has no snapshot"), "{refusal}");
}

#[test]
fn volume_that_keeps_no_snapshots_stays_once_the_software_is_back_and_is_named() {
    let mut world = paused(0);
    world.roll_back(DB).expect("rolled back");
    assert_eq!(going_back(&world), Ok(vec![(world.at("data"), 1)]));
    let service = world.state.service(DB).expect("there");
    assert_eq!(volumes_without_snapshots(&world.state, service, 1), ["log"]);
}
