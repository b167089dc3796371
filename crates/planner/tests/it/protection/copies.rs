//! Tests of second copies: placement and takeover.
//!
//! An *epoch* numbers a part's authoritative copy. Replaced data is *set aside*: it is kept for a while instead of
//! being deleted.
//!
//! A *second copy* is a replica on another node, and is *late* if it lags behind. A *takeover* is a failover to it, and
//! normally waits until the home's write *lease* has expired.

use cluster_model::NodeAvailability;
use cluster_model::event::EventDetail;
use cluster_model::spec::DisconnectPolicy;
use cluster_model::volume::copies::{LEASE_EXPIRY_MS, TakeoverCause};
use cluster_model::volume::protection::StorageKind;
use cluster_model::volume::restore::ASIDE_RETENTION_MS;

use super::*;

pub(super) const LEASE_EXPIRY_S: u64 = LEASE_EXPIRY_MS / 1000;
/// Seconds until a disconnected node is marked down and a takeover is ordered.
const NODE_DOWN_S: u64 = 5;

/// Creates a running database whose volumes have up-to-date second copies.
pub(super) fn world_with_copies(nodes: u64, volumes: &[&str]) -> TestWorld {
    let mut world = TestWorld::with_nodes(nodes);
    volumes.iter().for_each(|name| world.create_protected_volume(name, with_second_copy()));
    world.create(DB.0, database_spec(1, volumes));
    world.run_data_planner(2);
    volumes.iter().for_each(|name| world.report_copy_state(name, CopyState::Current));
    world
}

pub(super) fn lose_home(world: &mut TestWorld) -> NodeId {
    let home = world.part("data").home;
    world.disconnect(home);
    world.run_data_planner(NODE_DOWN_S);
    home
}

pub(super) fn report_takeover_ready(world: &mut TestWorld, volume: &str, is_late: bool) {
    let order = world.part(volume).takeover().expect("a takeover is ordered").order;
    world.disks.reset();
    world
        .change_part(volume, PartChange::TakeoverResponse { order, is_late, error: None })
        .expect("accepted");
}

pub(super) fn report_replacement_current(world: &mut TestWorld, volume: &str) -> NodeId {
    let SecondCopy { node, operation_id, .. } =
        world.part(volume).replacement.clone().expect("placed");
    let state = CopyState::Current;
    let shipped =
        PartChange::ReplicationReport { operation_id, state, trouble: None, home_failed: false };
    world.change_part(volume, shipped).expect("reported");
    node
}

pub(super) fn order_takeover(
    world: &mut TestWorld,
    cause: TakeoverCause,
    accepts_loss: bool,
) -> Result<ApplyReply, ApplyError> {
    world.change_data(DataChange::OrderTakeover {
        parts: vec![world.part_ref("data")],
        cause,
        accepts_loss,
    })
}

#[test]
fn recovered_state_remembers_that_a_copy_may_be_newer_than_its_home() {
    let mut world = world_with_copies(2, &["data"]);
    world.raise_version();
    for epoch in [1000, 2000] {
        world.state.recover_volumes(epoch);
        let copy = world.second_copy("data");
        assert!(copy.was_confirmed && !copy.is_lease_confirmed());
    }
}

#[test]
fn copies_of_one_task_share_a_node_in_another_zone() {
    let mut world = TestWorld::with_nodes(4);
    (1..=3).for_each(|node| world.set_label(NodeId(node), "zone", "a"));
    world.set_availability(NodeId(4), NodeAvailability::Pause);
    world.create_protected_volume("data", with_second_copy());
    world.create_protected_volume("log", with_second_copy());
    world.create(DB.0, database_spec(1, &["data", "log"]));
    world.settle();
    world.set_availability(NodeId(4), NodeAvailability::Active);
    world.run_data_planner(1);
    assert_eq!([world.second_copy("data").node, world.second_copy("log").node], [NodeId(4); 2]);
}

#[test]
fn volumes_that_would_block_a_takeover_are_detected() {
    use cluster_planner::data::unreplicated_companions;

    assert!(unreplicated_companions(&world_with_copies(3, &["data", "log"]).state).is_empty());
    let mut world = TestWorld::with_nodes(3);
    world.create_protected_volume("data", with_second_copy());
    world.create_protected_volume("log", ProtectionSpec::default());
    world.create(DB.0, database_spec(1, &["data", "log"]));
    world.run_data_planner(2);
    let found: Vec<_> = unreplicated_companions(&world.state).into_iter().collect();
    assert_eq!(found, [(("data".to_owned(), FIRST_PART), vec!["log/1".to_owned()])]);
}

#[test]
fn takeover_awaits_lease_and_demotes_old_home() {
    let mut world = world_with_copies(4, &["data"]);
    let (other, epoch) = (world.second_copy("data").node, world.part("data").epoch);
    let home = lose_home(&mut world);
    report_takeover_ready(&mut world, "data", false);
    world.run_data_planner(LEASE_EXPIRY_S - NODE_DOWN_S);
    assert_eq!(
        (world.part("data").home, world.db_node()),
        (home, None),
        "the lease may still be valid"
    );
    world.run_data_planner(NODE_DOWN_S);
    assert_eq!(world.db_node(), Some(other));
    let (part, second) = (world.part("data"), world.second_copy("data"));
    assert!(epoch < part.epoch && part.epoch < second.epoch);
    // The old home now has the second copy, which reuses the data of the previous epoch.
    assert_eq!((second.node, &second.reused_epochs[..]), (home, &[epoch][..]));
    assert_eq!(second.set_aside_number, part.set_aside[0].number);

    // The old home stays down. Another node gets the second copy, and the old home's data is still retained.
    world.run_data_planner(11 * 60);
    report_replacement_current(&mut world, "data");
    world.run_data_planner(1);
    assert_ne!(world.second_copy("data").node, home);
    assert_eq!(world.state.discards().count(), 0);
    world.advance_time(ASIDE_RETENTION_MS);
    world.run_data_planner(1);
    assert!(world.state.discards().any(|(node, copy)| (node, copy.epoch) == (home, epoch)));
}

#[test]
fn takeover_waits_until_the_copy_reports_ready() {
    let mut world = world_with_copies(3, &["data"]);
    let home = lose_home(&mut world);
    world.run_data_planner(10 * LEASE_EXPIRY_S);
    assert_eq!(world.part("data").home, home);
}

#[test]
fn briefly_returning_home_restarts_the_takeover() {
    let mut world = world_with_copies(3, &["data"]);
    let home = lose_home(&mut world);
    let first_order = world.part("data").takeover().expect("ordered").order;
    report_takeover_ready(&mut world, "data", false);
    world.advance_time(LEASE_EXPIRY_MS);
    world.join(home, 1024 * MIB);
    world.disconnect(home);
    world.advance_time(NODE_DOWN_S * 1000);
    let parts = vec![world.part_ref("data")];
    world
        .change_data(DataChange::TakeOver { parts, order: first_order, operation_id: 1 })
        .expect_err("the home was back");
    world.run_data_planner(2);
    assert!(
        world
            .part("data")
            .takeover()
            .is_some_and(|takeover| takeover.order > first_order && !takeover.ready)
    );
}

#[test]
fn only_cancelled_takeovers_emit_a_cancellation_event() {
    let texts_after = |action: fn(&mut TestWorld, NodeId)| {
        let mut world = world_with_copies(3, &["data"]);
        let home = lose_home(&mut world);
        let before = world.state.clone();
        action(&mut world, home);
        world.run_data_planner(2 * LEASE_EXPIRY_S);
        let events = cluster_planner::data::cancelled_takeover_events(&before, &world.state, 1);
        let texts = events.into_iter().map(|event| match event.detail {
            EventDetail::Noted { text } => format!("{}: {text}", event.name),
            other => panic!("unexpected event {other:?}"),
        });
        texts.collect::<Vec<_>>()
    };
    assert_eq!(
        texts_after(|world, home| world.join(home, 1024 * MIB)),
        ["data: the failover of part 1 was called off: its primary is back"]
    );
    assert_eq!(
        texts_after(|world, _| report_takeover_ready(world, "data", true)),
        ["data: the failover of part 1 was called off: the second copy is late"]
    );
    assert!(texts_after(|_, _| ()).is_empty(), "the takeover is still pending");
    assert!(
        texts_after(|world, _| report_takeover_ready(world, "data", false)).is_empty(),
        "the takeover succeeded"
    );
}

#[test]
fn late_copy_needs_a_manual_takeover() {
    for is_lag_reported in [true, false] {
        let mut world = world_with_copies(3, &["data"]);
        if is_lag_reported {
            world.report_copy_state("data", CopyState::Late { as_of_ms: Some(1) });
        }
        let home = lose_home(&mut world);
        if !is_lag_reported {
            report_takeover_ready(&mut world, "data", true);
        }
        world.run_data_planner(2 * LEASE_EXPIRY_S);
        assert_eq!((world.part("data").home, world.part("data").takeover()), (home, None));
        let explanation =
            cluster_planner::explain::task(&world.state, world.slot_task(DB, 1).id, world.now_ms);
        let remedies = explanation.remedies.join("\n");
        assert!(
            remedies.contains("volume takeover") && !remedies.contains("give up"),
            "{remedies}"
        );
        let refusal =
            order_takeover(&mut world, TakeoverCause::Off, false).expect_err("late").to_string();
        assert!(refusal.contains("--accept-loss"), "{refusal}");
        order_takeover(&mut world, TakeoverCause::Off, true).expect("accepted");
        report_takeover_ready(&mut world, "data", true);
        world.run_data_planner(1);
        assert_ne!(world.part("data").home, home, "a powered-off home needs no wait");
    }
}

#[test]
fn takeover_of_a_tasks_volumes_is_atomic() {
    let mut world = world_with_copies(3, &["data", "log"]);
    let home = lose_home(&mut world);
    report_takeover_ready(&mut world, "data", false);
    world.run_data_planner(2 * LEASE_EXPIRY_S);
    assert_eq!(world.part("data").home, home);
    report_takeover_ready(&mut world, "log", true);
    world.run_data_planner(2);
    assert_eq!((world.part("data").home, world.part("data").takeover()), (home, None));
}

#[test]
fn wait_policy_disables_automatic_takeover() {
    let mut world = world_with_copies(3, &["data"]);
    world.update_service(DB, |spec| spec.disconnect = DisconnectPolicy::Wait);
    world.run_data_planner(1);
    assert!(!world.second_copy("data").leased);
    world.report_copy_state("data", CopyState::Current);
    lose_home(&mut world);
    // The unreachable worker never receives this change.
    world.update_service(DB, |spec| spec.disconnect = DisconnectPolicy::Replace);
    world.run_data_planner(2);
    assert_eq!(world.part("data").takeover(), None);
    let refusal =
        order_takeover(&mut world, TakeoverCause::Down, true).expect_err("unleased").to_string();
    assert!(refusal.contains("--home-is-off"), "{refusal}");
}

#[test]
fn failed_move_keeps_the_second_copy() {
    let mut world = world_with_copies(2, &["data"]);
    let second = world.second_copy("data").clone();
    world.disks.transfers_fail = true;
    let (volume, to, at_ms) = ("data".to_owned(), Some(second.node), world.now_ms);
    world
        .apply(Command::MovePart { volume, part: FIRST_PART, to, operation_id: 9, at_ms })
        .expect("started");
    world.run_data_planner(1);
    // `trouble` records the failure of the move.
    assert!(world.part("data").transfer_failure.is_some());
    assert_eq!((world.second_copy("data"), world.state.discards().count()), (&second, 0));
}

#[test]
fn copy_takes_over_after_home_is_removed() {
    let mut world = world_with_copies(3, &["data"]);
    let (id, other) = (world.part("data").home, world.second_copy("data").node);
    world.apply(Command::RemoveNode { id, force: true, at_ms: world.now_ms }).expect("removed");
    world.run_data_planner(2);
    assert_eq!((world.part("data").lost, world.db_node()), (true, None));
    report_takeover_ready(&mut world, "data", false);
    world.run_data_planner(LEASE_EXPIRY_S);
    assert_eq!(world.db_node(), Some(other));
}

#[test]
fn directory_is_converted_on_request_without_data_loss() {
    let mut world = TestWorld::with_nodes(2);
    world.create_volume("data");
    world.create(DB.0, database_spec(1, &["data"]));
    world.run_data_planner(3);
    assert!(!world.state.has_had_protection());
    let before = world.part("data").clone();
    let spec =
        VolumeSpec { protection: with_second_copy(), ..VolumeSpec::default() }.with_valid_size();
    world.apply(Command::UpdateVolume { name: "data".into(), spec }).expect("updated");
    assert_eq!(
        world.part("data").storage,
        Some(StorageKind::Folder),
        "the part has no disk image yet"
    );
    world.run_data_planner(3);
    let part = world.part("data");
    assert!(part.is_btrfs() && part.epoch > before.epoch && part.second.is_some());
    assert_eq!(world.db_node(), Some(before.home));
}
