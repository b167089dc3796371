//! Rollbacks with data after an update that failed.

use cluster_model::ClusterVersion;
use cluster_model::RolloutState;
use cluster_model::testing::oldest_reader;
use cluster_model::volume::change::Earlier;
use cluster_model::volume::restoring::{Origin, Snapshot};
use cluster_planner::data::{snapshots_to_go_back, volumes_without_snapshots};
use cluster_planner::explain;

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
fn resumed_update_goes_back_to_the_snapshot_from_before_its_first_attempt() {
    let mut world = paused(3);
    report_snapshots(&mut world, "log");
    let mut choice_among = |numbers: &[u64]| {
        // Each attempt has an odd number, and the return to revision 1 has the next one.
        let snapshot = |number: &u64| {
            let (of_revision, before_revision) = if number % 2 == 1 { (1, 2) } else { (2, 1) };
            Snapshot { number: *number, at_ms: *number, service: DB, of_revision, before_revision }
        };
        let kept = numbers.iter().map(snapshot).collect();
        world
            .change_part("data", PartChange::Snapshots { kept, for_room: false })
            .expect("reported");
        going_back(&world).ok().map(|parts| parts[0].1)
    };
    assert_eq!(choice_among(&[1, 2, 3, 4]), Some(1));
    assert_eq!(choice_among(&[1, 3]), Some(1));
    assert_eq!(choice_among(&[2, 3, 4]), None, "snapshot 3 has the first migration");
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

/// Rolls both volumes back. The restore of `log` ends with `error`.
fn roll_back_data(world: &mut World, ticket: u64, error: Option<&str>) {
    let parts = going_back(world).expect("both have a snapshot");
    let version = world.state.service(DB).expect("there").version;
    world.change(DataChange::RollBack { id: DB, version, to: 1, parts, ticket }).expect("begun");
    world.protect(1);
    world.finish("data", None);
    world.finish("log", error);
    world.protect(5);
}

fn after_failed_rollback() -> World {
    let mut world = paused(3);
    report_snapshots(&mut world, "log");
    roll_back_data(&mut world, 10, Some("no space left"));
    world
}

#[test]
fn old_revision_waits_after_a_failed_rollback_until_a_retry_succeeds() {
    let mut world = after_failed_rollback();
    let waiting = world.holder(DB, 1);
    assert_eq!((waiting.node, world.serving(DB, 1)), (None, 1));
    let said = explain::task(&world.state, waiting.id, world.now_ms);
    assert!(said.verdict.contains("the rollback of its volume failed"), "{said:?}");
    assert!(said.remedies.iter().any(|it| it.contains("--with-data --to 1 db")), "{said:?}");

    roll_back_data(&mut world, 20, None);
    assert_eq!(world.serving(DB, 1), 2);
}

#[test]
fn new_revision_gets_the_data_that_failed_to_go_back() {
    let mut world = after_failed_rollback();
    world.set_image(DB, "db:3");
    world.settle_through_waits();
    assert_eq!(world.serving(DB, 3), 2);
}

/// Rolls both volumes back as a set. The restore of `log` fails.
fn fail_in_a_set(is_data_first: bool) -> World {
    let mut world = paused(3);
    report_snapshots(&mut world, "log");
    let parts = going_back(&world).expect("both have a snapshot");
    let version = world.state.service(DB).expect("there").version;
    let change = DataChange::RollBackSets { id: DB, version, to: 1, parts, ticket: 10 };
    world.change(change).expect("begun");
    world.protect(1);
    let mut reports = [("log", Some("no space left")), ("data", None)];
    if is_data_first {
        reports.reverse();
    }
    for (volume, error) in reports {
        assert!(world.part("data").is_closed());
        world.finish(volume, error);
        world.protect(2);
    }
    world
}

#[test]
fn part_that_went_back_is_undone_if_another_volume_of_its_task_fails() {
    for is_data_first in [true, false] {
        let mut world = fail_in_a_set(is_data_first);
        let replaced = world.part("data").asides[0].number;
        let undo = world.part("data").restore.clone().expect("the rollback is undone");
        assert!(matches!(undo.origin, Origin::Aside { number, .. } if number == replaced));
        assert_eq!(
            (undo.node, oldest_reader(&world.state)),
            (Some(world.part("data").home), ClusterVersion::V0_4)
        );

        world.finish("data", None);
        let outcome = world.part("data").restored.clone().expect("ended");
        assert_eq!(outcome.ticket, 10, "the command waits for this ticket");
        assert!(outcome.error.is_some_and(|it| it.contains("log/1") && it.contains("no space")));
        assert!(world.state.failed_rollback(world.part("data")).is_some());
    }
}

#[test]
fn no_revision_starts_until_a_failed_rollback_is_undone() {
    let mut world = fail_in_a_set(true);
    world.finish("data", Some("the disk is busy"));
    world.set_image(DB, "db:3");
    world.protect(15);
    assert!(world.part("data").is_closed() && world.part("log").tasks.is_empty());
    world.finish("data", None);
    world.settle_through_waits();
    assert_eq!(world.serving(DB, 3), 2);
}

#[test]
fn set_aside_data_of_a_rollback_is_restored_as_a_set() {
    let mut world = paused(3);
    report_snapshots(&mut world, "log");
    let parts = going_back(&world).expect("both have a snapshot");
    let version = world.state.service(DB).expect("there").version;
    let change = DataChange::RollBackSets { id: DB, version, to: 1, parts, ticket: 10 };
    world.change(change).expect("begun");
    for volume in ["data", "log"] {
        world.protect(1);
        world.finish(volume, None);
    }
    world.protect(5);
    assert_eq!(world.serving(DB, 1), 2);
    let [data, log] = ["data", "log"].map(|volume| world.part(volume).asides[0].clone());
    assert_eq!(data.at_ms, log.at_ms, "clients recognize the set by this time");

    let parts = vec![
        (world.at("data"), Earlier::Aside(data.number), None),
        (world.at("log"), Earlier::Aside(log.number), None),
    ];
    world.change(DataChange::RestoreSet { parts, home_is_off: false, ticket: 20 }).expect("begun");
    world.protect(1);
    world.finish("data", None);
    world.finish("log", Some("no space left"));
    world.protect(2);
    assert!(world.part("data").restore.iter().any(|restore| restore.set.undoes.is_some()));
}
