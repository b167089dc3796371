//! Tests of the replacement of a second copy, whose node is drained or lost.
//!
//! A *replacement* is a new replica that is synchronized and then *promoted* to second copy.

use cluster_model::ClusterVersion;
use cluster_model::testing::min_reader_version;
use cluster_model::volume::change::RestorePoint;
use cluster_model::volume::copies::TakeoverCause;
use cluster_model::volume::restore::PartSnapshot;
use cluster_model::{NodeAvailability, NodeSpec};
use cluster_planner::forecast::{CopyMove, forecast};

use super::copies::{
    LEASE_EXPIRY_S, lose_home, order_takeover, report_replacement_current, report_takeover_ready,
    world_with_copies,
};
use super::*;

#[test]
fn drain_switches_to_second_copy_and_replaces_it() {
    let mut world = world_with_copies(5, &["data"]);
    let (home, second) = (world.part("data").home, world.second_copy("data").clone());
    world.set_availability(home, NodeAvailability::Drain);
    world.run_data_planner(3);
    assert_eq!((world.db_node(), world.part("data").epoch), (Some(second.node), second.epoch));
    assert_eq!(world.second_copy("data").node, home, "the old home has the only other copy");
    let new_node = report_replacement_current(&mut world, "data");
    world.run_data_planner(1);
    assert_eq!(world.second_copy("data").node, new_node);
    assert!(![home, second.node].contains(&new_node));
}

/// Reports the replacement as current, and returns its node.
fn drain_blockers(world: &TestWorld, node: NodeId) -> Vec<String> {
    cluster_planner::explain::drain(&world.state, node, world.now_ms)
}

#[test]
fn drained_node_keeps_copies_until_replacements_are_current() {
    let mut world = world_with_copies(3, &["data", "log"]);
    let old_copy = world.second_copy("data").clone();
    world.set_availability(old_copy.node, NodeAvailability::Drain);
    assert_eq!(
        drain_blockers(&world, old_copy.node).len(),
        3,
        "the drain waits before the first plan"
    );
    world.run_data_planner(1);
    let new_node = report_replacement_current(&mut world, "data");
    world.run_data_planner(60);
    assert_eq!(
        (world.second_copy("data"), min_reader_version(&world.state)),
        (&old_copy, ClusterVersion::V0_4)
    );
    assert_eq!(
        (world.state.discards().count(), drain_blockers(&world, old_copy.node).len()),
        (0, 3)
    );

    report_replacement_current(&mut world, "log");
    world.run_data_planner(1);
    for volume in ["data", "log"] {
        let second = world.second_copy(volume);
        assert_eq!((second.node, &world.part(volume).replacement), (new_node, &None));
        assert!(second.state == CopyState::Current && second.is_lease_confirmed());
    }
    assert_eq!(drain_blockers(&world, old_copy.node), [""; 0]);
    assert!(min_reader_version(&world.state) < ClusterVersion::V0_4);
}

#[test]
fn placing_replacement_wakes_its_node_and_the_home() {
    let mut world = world_with_copies(3, &["data"]);
    world.set_availability(world.second_copy("data").node, NodeAvailability::Drain);
    let before = world.state.clone();
    world.run_data_planner(1);
    let changes = world.state.changes(&before);
    let woken: Vec<NodeId> = world.state.nodes_with_volume_work(&changes.volumes).collect();
    let part = world.part("data");
    assert!(woken.contains(&part.home), "{woken:?}");
    assert!(woken.contains(&part.replacement.as_ref().expect("placed").node), "{woken:?}");
}

#[test]
fn replacement_can_take_over_right_after_promotion() {
    let mut world = world_with_copies(3, &["data"]);
    world.set_availability(world.second_copy("data").node, NodeAvailability::Drain);
    world.run_data_planner(1);
    let new_node = report_replacement_current(&mut world, "data");
    world.run_data_planner(1);
    lose_home(&mut world);
    report_takeover_ready(&mut world, "data", false);
    world.run_data_planner(2 * LEASE_EXPIRY_S);
    assert_eq!(world.db_node(), Some(new_node));
}

#[test]
fn promotion_of_replacements_is_atomic() {
    let mut world = world_with_copies(3, &["data", "log"]);
    let old = world.second_copy("data").node;
    world.set_availability(old, NodeAvailability::Drain);
    world.run_data_planner(1);
    report_replacement_current(&mut world, "data");
    report_replacement_current(&mut world, "log");
    let mut planned = cluster_planner::data::plan(&world.state, world.now_ms, &mut || 1);
    assert_eq!(planned.len(), 1, "{planned:?}");

    let operation_id = world.part("log").replacement.as_ref().expect("placed").operation_id;
    let state = CopyState::Late { as_of_ms: None };
    let late =
        PartChange::ReplicationReport { operation_id, state, trouble: None, home_failed: false };
    world.change_part("log", late).expect("reported");
    world.change_data(planned.remove(0)).expect_err("one replacement is late");
    assert_eq!([world.second_copy("data").node, world.second_copy("log").node], [old; 2]);
}

#[test]
fn copy_that_completes_during_proposed_removal_is_kept() {
    let mut world = TestWorld::with_nodes(3);
    world.create_protected_volume("data", with_second_copy());
    world.create(DB.0, database_spec(1, &["data"]));
    world.run_data_planner(2);
    let old = world.second_copy("data").node;
    world.set_availability(old, NodeAvailability::Drain);
    let planned = cluster_planner::data::plan(&world.state, world.now_ms, &mut || 1);
    world.report_copy_state("data", CopyState::Current);
    for change in planned {
        world.change_data(change).ok();
    }
    assert_eq!(world.second_copy("data").node, old);
    assert!(world.part("data").replacement.is_some());
}

#[test]
fn replacement_older_than_a_restore_is_not_promoted() {
    let mut world = world_with_copies(3, &["data"]);
    let old = world.second_copy("data").node;
    let kept =
        vec![PartSnapshot { number: 1, at_ms: 1, service: DB, of_revision: 1, before_revision: 2 }];
    world.change_part("data", PartChange::Snapshots { kept, for_room: false }).expect("reported");
    world.set_availability(old, NodeAvailability::Drain);
    world.run_data_planner(1);
    report_replacement_current(&mut world, "data");
    super::restores::start_restore(&mut world, RestorePoint::Snapshot(1), false).expect("started");
    world.run_data_planner(1);
    world.report_finished("data", None);
    world.run_data_planner(2);
    assert_eq!(world.second_copy("data").node, old);
    assert!(world.part("data").replacement.as_ref().is_some_and(|copy| !copy.is_consistent()));
}

#[test]
fn drained_copy_takes_over_while_replacement_syncs() {
    let mut world = world_with_copies(3, &["data"]);
    let old = world.second_copy("data").node;
    world.set_availability(old, NodeAvailability::Drain);
    world.run_data_planner(1);
    let home = lose_home(&mut world);
    assert_eq!(world.second_copy("data").node, old);
    report_takeover_ready(&mut world, "data", false);
    world.run_data_planner(2 * LEASE_EXPIRY_S);
    assert!(world.db_node().is_some_and(|node| node != home));
    assert_eq!(world.part("data").replacement, None);
}

#[test]
fn failing_replacement_moves_to_another_node() {
    let mut world = world_with_copies(4, &["data"]);
    let old = world.second_copy("data").node;
    world.set_availability(old, NodeAvailability::Drain);
    world.run_data_planner(1);
    let SecondCopy { node, operation_id, .. } =
        world.part("data").replacement.clone().expect("placed");
    let (state, error) = (CopyState::Late { as_of_ms: None }, Some("disk full".to_owned()));
    let shipped =
        PartChange::ReplicationReport { operation_id, state, trouble: error, home_failed: false };
    world.change_part("data", shipped).expect("reported");
    let blockers = drain_blockers(&world, old);
    assert!(blockers[0].contains("`clusterctl node drain --force "), "{blockers:?}");
    assert!(blockers[1].ends_with(": disk full"), "{blockers:?}");
    world.run_data_planner(11 * 60);
    assert!(world.part("data").replacement.as_ref().is_some_and(|copy| copy.node != node));
    assert_eq!(world.second_copy("data").node, old);
}

/// Keeps the node of the second copy down until a replacement starts to sync. Returns the node that is down.
fn lose_copy_node(world: &mut TestWorld) -> NodeId {
    let old = world.second_copy("data").node;
    world.disconnect(old);
    world.run_data_planner(11 * 60);
    assert!(world.part("data").replacement.is_some());
    assert_eq!((world.second_copy("data").node, world.state.discards().count()), (old, 0));
    old
}

fn report_late_replacement(world: &mut TestWorld) -> NodeId {
    let SecondCopy { node, operation_id, .. } =
        world.part("data").replacement.clone().expect("placed");
    let state = CopyState::Late { as_of_ms: None };
    let late =
        PartChange::ReplicationReport { operation_id, state, trouble: None, home_failed: false };
    world.change_part("data", late).expect("reported");
    node
}

#[test]
fn returning_copy_can_take_over_while_replacement_syncs() {
    let mut world = world_with_copies(3, &["data"]);
    let old = lose_copy_node(&mut world);
    world.report_copy_state("data", CopyState::Late { as_of_ms: Some(1) });
    lose_home(&mut world);
    world.join(old, 1024 * MIB);
    order_takeover(&mut world, TakeoverCause::Off, true).expect("the old copy is complete");
}

#[test]
fn late_replacement_is_promoted_only_after_long_outage() {
    let mut world = world_with_copies(3, &["data"]);
    lose_copy_node(&mut world);
    let new_node = report_late_replacement(&mut world);
    world.run_data_planner(1);
    assert_eq!(world.second_copy("data").node, new_node);

    let mut world = world_with_copies(3, &["data"]);
    let old = world.second_copy("data").node;
    world.set_availability(old, NodeAvailability::Drain);
    world.run_data_planner(1);
    report_late_replacement(&mut world);
    world.disconnect(old);
    world.run_data_planner(60);
    assert_eq!(world.second_copy("data").node, old, "the node may only be rebooting");
}

fn forecast_drain(world: &TestWorld, id: NodeId) -> Vec<CopyMove> {
    let node = world.state.node(id).expect("the node exists");
    let spec = NodeSpec { availability: NodeAvailability::Drain, ..node.spec.clone() };
    let drain = Command::UpdateNode { id, version: node.version, spec, at_ms: world.now_ms };
    forecast(&world.state, &[drain], world.now_ms, 7).expect("accepted").second_copies
}

#[test]
fn drain_forecast_lists_moving_and_staying_copies() {
    let mut world = world_with_copies(3, &["data"]);
    let from = world.second_copy("data").node;
    let moves = forecast_drain(&world, from);
    world.set_availability(from, NodeAvailability::Drain);
    world.run_data_planner(1);
    let to = Some(world.part("data").replacement.as_ref().expect("placed").node);
    assert_eq!(moves, [CopyMove { part: world.part_ref("data"), from, to }]);
    assert!(forecast_drain(&world, from).is_empty(), "the copy moves without the command too");

    let world = world_with_copies(2, &["data"]);
    let from = world.second_copy("data").node;
    assert_eq!(
        forecast_drain(&world, from),
        [CopyMove { part: world.part_ref("data"), from, to: None }]
    );
}

#[test]
fn cancelling_a_drain_discards_the_replacement() {
    let mut world = world_with_copies(3, &["data"]);
    let old_copy = world.second_copy("data").clone();
    world.set_availability(old_copy.node, NodeAvailability::Drain);
    world.run_data_planner(1);
    assert!(world.part("data").replacement.is_some());
    world.set_availability(old_copy.node, NodeAvailability::Active);
    world.run_data_planner(1);
    assert_eq!((world.second_copy("data"), &world.part("data").replacement), (&old_copy, &None));
}

#[test]
fn drain_does_not_wait_for_unplaceable_copy() {
    let mut world = world_with_copies(2, &["data"]);
    let old_copy = world.second_copy("data").clone();
    world.set_availability(old_copy.node, NodeAvailability::Drain);
    world.run_data_planner(1);
    assert_eq!(
        (world.second_copy("data"), drain_blockers(&world, old_copy.node)),
        (&old_copy, vec![])
    );
}
