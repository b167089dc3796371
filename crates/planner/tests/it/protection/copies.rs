//! Where second copies go, and when they take over.

use cluster_model::ClusterVersion;
use cluster_model::event::Happened;
use cluster_model::spec::Disconnect;
use cluster_model::testing::oldest_reader;
use cluster_model::volume::change::Earlier;
use cluster_model::volume::copies::{Cause, LEASE_OVER_MS};
use cluster_model::volume::protection::Form;
use cluster_model::volume::restoring::{ASIDE_MS, Snapshot};
use cluster_model::{Availability, NodeSpec};
use cluster_planner::forecast::{CopyMove, forecast};

use super::*;

pub(super) const LEASE_OVER_S: u64 = LEASE_OVER_MS / 1000;
/// Until a node that was cut off is down, and a takeover ordered.
const DOWN_S: u64 = 5;

/// A running database whose volumes have current copies.
pub(super) fn copied_world(nodes: u64, volumes: &[&str]) -> World {
    let mut world = World::with_nodes(nodes);
    volumes.iter().for_each(|name| world.protected_volume(name, copied()));
    world.create(DB.0, database(1, volumes));
    world.protect(2);
    volumes.iter().for_each(|name| world.ship(name, CopyState::Current));
    world
}

pub(super) fn lose_home(world: &mut World) -> NodeId {
    let home = world.part("data").home;
    world.cut_off(home);
    world.protect(DOWN_S);
    home
}

pub(super) fn ready(world: &mut World, volume: &str, is_late: bool) {
    let order = world.part(volume).takeover().expect("it is ordered").order;
    world.disks.begin_anew();
    world.change_part(volume, PartChange::Ready { order, is_late, error: None }).expect("taken");
}

pub(super) fn order(world: &mut World, cause: Cause, accepts_loss: bool) -> Result<Reply, Refusal> {
    world.change(DataChange::OrderTakeover { parts: vec![world.at("data")], cause, accepts_loss })
}

#[test]
fn copies_of_one_task_share_a_node_in_another_zone() {
    let mut world = World::with_nodes(4);
    (1..=3).for_each(|node| world.label(NodeId(node), "zone", "a"));
    world.availability(NodeId(4), Availability::Pause);
    world.protected_volume("data", copied());
    world.protected_volume("log", copied());
    world.create(DB.0, database(1, &["data", "log"]));
    world.settle();
    world.availability(NodeId(4), Availability::Active);
    world.protect(1);
    assert_eq!([world.second("data").node, world.second("log").node], [NodeId(4); 2]);
}

#[test]
fn copy_that_cannot_take_over_alone_is_found_while_its_home_is_up() {
    use cluster_planner::data::uncopied_companions;

    assert!(uncopied_companions(&copied_world(3, &["data", "log"]).state).is_empty());
    let mut world = World::with_nodes(3);
    world.protected_volume("data", copied());
    world.protected_volume("log", Protection::default());
    world.create(DB.0, database(1, &["data", "log"]));
    world.protect(2);
    let found: Vec<_> = uncopied_companions(&world.state).into_iter().collect();
    assert_eq!(found, [(("data".to_owned(), FIRST), vec!["log/1".to_owned()])]);
}

#[test]
fn a_copy_takes_over_after_both_waits_and_the_old_home_follows_it() {
    let mut world = copied_world(4, &["data"]);
    let (other, epoch) = (world.second("data").node, world.part("data").epoch);
    let home = lose_home(&mut world);
    ready(&mut world, "data", false);
    world.protect(LEASE_OVER_S - DOWN_S);
    assert_eq!((world.part("data").home, world.runs_on()), (home, None), "the lease may last");
    world.protect(DOWN_S);
    assert_eq!(world.runs_on(), Some(other));
    let (part, second) = (world.part("data"), world.second("data"));
    assert!(epoch < part.epoch && part.epoch < second.epoch);
    assert_eq!((second.node, &second.continues[..]), (home, &[epoch][..]));
    assert_eq!(second.sets_aside, part.asides[0].number);

    // It stays away: another node gets the copy, and what the old home wrote is kept all the same.
    world.protect(11 * 60);
    fill_replacement(&mut world, "data");
    world.protect(1);
    assert_ne!(world.second("data").node, home);
    assert_eq!(world.state.discards().count(), 0);
    world.advance(ASIDE_MS);
    world.protect(1);
    assert!(world.state.discards().any(|(node, copy)| (node, copy.epoch) == (home, epoch)));
}

#[test]
fn nothing_is_taken_over_before_the_other_node_has_waited() {
    let mut world = copied_world(3, &["data"]);
    let home = lose_home(&mut world);
    world.protect(10 * LEASE_OVER_S);
    assert_eq!(world.part("data").home, home);
}

#[test]
fn a_home_that_was_back_for_a_moment_is_waited_for_anew() {
    let mut world = copied_world(3, &["data"]);
    let home = lose_home(&mut world);
    let first = world.part("data").takeover().expect("ordered").order;
    ready(&mut world, "data", false);
    world.advance(LEASE_OVER_MS);
    world.join(home, 1024 * MIB);
    world.cut_off(home);
    world.advance(DOWN_S * 1000);
    let parts = vec![world.at("data")];
    world.change(DataChange::TakeOver { parts, order: first, ticket: 1 }).expect_err("it ran");
    world.protect(2);
    assert!(world.part("data").takeover().is_some_and(|it| it.order > first && !it.ready));
}

#[test]
fn only_a_takeover_that_is_called_off_gets_that_event() {
    let texts_after = |then: fn(&mut World, NodeId)| {
        let mut world = copied_world(3, &["data"]);
        let home = lose_home(&mut world);
        let before = world.state.clone();
        then(&mut world, home);
        world.protect(2 * LEASE_OVER_S);
        let events = cluster_planner::data::called_off_takeovers(&before, &world.state, 1);
        let texts = events.into_iter().map(|event| match event.happened {
            Happened::Noted { text } => format!("{}: {text}", event.name),
            other => panic!("unexpected event {other:?}"),
        });
        texts.collect::<Vec<_>>()
    };
    assert_eq!(
        texts_after(|world, home| world.join(home, 1024 * MIB)),
        ["data: the takeover of part 1 was called off: its home is back"]
    );
    assert_eq!(
        texts_after(|world, _| ready(world, "data", true)),
        ["data: the takeover of part 1 was called off: the second copy is late"]
    );
    assert!(texts_after(|_, _| ()).is_empty(), "it is still under way");
    assert!(texts_after(|world, _| ready(world, "data", false)).is_empty(), "it succeeded");
}

#[test]
fn a_late_copy_waits_for_a_user_whoever_knows_that_it_is_late() {
    for managers_know in [true, false] {
        let mut world = copied_world(3, &["data"]);
        if managers_know {
            world.ship("data", CopyState::Late { as_of_ms: Some(1) });
        }
        let home = lose_home(&mut world);
        if !managers_know {
            ready(&mut world, "data", true);
        }
        world.protect(2 * LEASE_OVER_S);
        assert_eq!((world.part("data").home, world.part("data").takeover()), (home, None));
        let said =
            cluster_planner::explain::task(&world.state, world.holder(DB, 1).id, world.now_ms);
        let helps = said.remedies.join("\n");
        assert!(helps.contains("volume takeover") && !helps.contains("give up"), "{helps}");
        let refusal = order(&mut world, Cause::Off, false).expect_err("late").to_string();
        assert!(refusal.contains("--accept-loss"), "{refusal}");
        order(&mut world, Cause::Off, true).expect("accepted");
        ready(&mut world, "data", true);
        world.protect(1);
        assert_ne!(world.part("data").home, home, "nobody waits for a home that is off");
    }
}

#[test]
fn volumes_of_one_task_are_taken_over_together_or_not_at_all() {
    let mut world = copied_world(3, &["data", "log"]);
    let home = lose_home(&mut world);
    ready(&mut world, "data", false);
    world.protect(2 * LEASE_OVER_S);
    assert_eq!(world.part("data").home, home);
    ready(&mut world, "log", true);
    world.protect(2);
    assert_eq!((world.part("data").home, world.part("data").takeover()), (home, None));
}

#[test]
fn a_service_that_waits_has_no_lease_and_so_no_takeover_by_itself() {
    let mut world = copied_world(3, &["data"]);
    world.update(DB, |spec| spec.disconnect = Disconnect::Wait);
    world.protect(1);
    assert!(!world.second("data").leased);
    world.ship("data", CopyState::Current);
    lose_home(&mut world);
    // Its worker never hears of this.
    world.update(DB, |spec| spec.disconnect = Disconnect::Replace);
    world.protect(2);
    assert_eq!(world.part("data").takeover(), None);
    let refusal = order(&mut world, Cause::Down, true).expect_err("unleased").to_string();
    assert!(refusal.contains("--home-is-off"), "{refusal}");
}

#[test]
fn a_drain_sends_the_part_to_its_copy_and_finds_another_place_for_that() {
    let mut world = copied_world(5, &["data"]);
    let (home, second) = (world.part("data").home, world.second("data").clone());
    world.availability(home, Availability::Drain);
    world.protect(3);
    assert_eq!((world.runs_on(), world.part("data").epoch), (Some(second.node), second.epoch));
    assert_eq!(world.second("data").node, home, "the old home has the only other copy");
    let new = fill_replacement(&mut world, "data");
    world.protect(1);
    assert_eq!(world.second("data").node, new);
    assert!(![home, second.node].contains(&new));
}

/// Reports the replacement as current, and returns its node.
pub(super) fn fill_replacement(world: &mut World, volume: &str) -> NodeId {
    let SecondCopy { node, ticket, .. } = world.part(volume).replacement.clone().expect("placed");
    let state = CopyState::Current;
    let shipped = PartChange::Shipped { ticket, state, trouble: None, home_failed: false };
    world.change_part(volume, shipped).expect("reported");
    node
}

fn drain_waits(world: &World, node: NodeId) -> Vec<String> {
    cluster_planner::explain::drain(&world.state, node, world.now_ms)
}

#[test]
fn a_drained_node_keeps_the_copies_of_a_task_until_all_replacements_are_current() {
    let mut world = copied_world(3, &["data", "log"]);
    let old = world.second("data").clone();
    world.availability(old.node, Availability::Drain);
    assert_eq!(drain_waits(&world, old.node).len(), 3, "the drain waits before the first plan");
    world.protect(1);
    let new = fill_replacement(&mut world, "data");
    world.protect(60);
    assert_eq!((world.second("data"), oldest_reader(&world.state)), (&old, ClusterVersion::V0_4));
    assert_eq!((world.state.discards().count(), drain_waits(&world, old.node).len()), (0, 3));

    fill_replacement(&mut world, "log");
    world.protect(1);
    for volume in ["data", "log"] {
        let second = world.second(volume);
        assert_eq!((second.node, &world.part(volume).replacement), (new, &None));
        assert!(second.state == CopyState::Current && second.is_surely_leased());
    }
    assert_eq!(drain_waits(&world, old.node), [""; 0]);
    assert!(oldest_reader(&world.state) < ClusterVersion::V0_4);
}

#[test]
fn placing_a_replacement_wakes_the_sessions_of_its_node_and_the_home() {
    let mut world = copied_world(3, &["data"]);
    world.availability(world.second("data").node, Availability::Drain);
    let before = world.state.clone();
    world.protect(1);
    let changes = world.state.changes(&before);
    let woken: Vec<NodeId> = world.state.nodes_at_work(&changes.volumes).collect();
    let part = world.part("data");
    assert!(woken.contains(&part.home), "{woken:?}");
    assert!(woken.contains(&part.replacement.as_ref().expect("placed").node), "{woken:?}");
}

#[test]
fn a_replacement_can_take_over_right_after_its_promotion() {
    let mut world = copied_world(3, &["data"]);
    world.availability(world.second("data").node, Availability::Drain);
    world.protect(1);
    let new = fill_replacement(&mut world, "data");
    world.protect(1);
    lose_home(&mut world);
    ready(&mut world, "data", false);
    world.protect(2 * LEASE_OVER_S);
    assert_eq!(world.runs_on(), Some(new));
}

#[test]
fn replacements_are_promoted_in_one_change_that_is_refused_if_one_became_late() {
    let mut world = copied_world(3, &["data", "log"]);
    let old = world.second("data").node;
    world.availability(old, Availability::Drain);
    world.protect(1);
    fill_replacement(&mut world, "data");
    fill_replacement(&mut world, "log");
    let mut planned = cluster_planner::data::plan(&world.state, world.now_ms.into(), &mut || 1);
    assert_eq!(planned.len(), 1, "{planned:?}");

    let ticket = world.part("log").replacement.as_ref().expect("placed").ticket;
    let state = CopyState::Late { as_of_ms: None };
    let late = PartChange::Shipped { ticket, state, trouble: None, home_failed: false };
    world.change_part("log", late).expect("reported");
    world.change(planned.remove(0)).expect_err("one replacement is late");
    assert_eq!([world.second("data").node, world.second("log").node], [old; 2]);
}

#[test]
fn a_copy_that_completes_while_its_removal_is_proposed_stays() {
    let mut world = World::with_nodes(3);
    world.protected_volume("data", copied());
    world.create(DB.0, database(1, &["data"]));
    world.protect(2);
    let old = world.second("data").node;
    world.availability(old, Availability::Drain);
    let planned = cluster_planner::data::plan(&world.state, world.now_ms.into(), &mut || 1);
    world.ship("data", CopyState::Current);
    for change in planned {
        world.change(change).ok();
    }
    assert_eq!(world.second("data").node, old);
    assert!(world.part("data").replacement.is_some());
}

#[test]
fn a_replacement_from_before_a_restore_is_not_promoted() {
    let mut world = copied_world(3, &["data"]);
    let old = world.second("data").node;
    let kept =
        vec![Snapshot { number: 1, at_ms: 1, service: DB, of_revision: 1, before_revision: 2 }];
    world.change_part("data", PartChange::Snapshots { kept, for_room: false }).expect("reported");
    world.availability(old, Availability::Drain);
    world.protect(1);
    fill_replacement(&mut world, "data");
    super::restores::restore(&mut world, Earlier::Snapshot(1), false).expect("begun");
    world.protect(1);
    world.finish("data", None);
    world.protect(2);
    assert_eq!(world.second("data").node, old);
    assert!(world.part("data").replacement.as_ref().is_some_and(|it| !it.is_whole()));
}

#[test]
fn the_copy_on_a_drained_node_takes_over_while_its_replacement_fills() {
    let mut world = copied_world(3, &["data"]);
    let old = world.second("data").node;
    world.availability(old, Availability::Drain);
    world.protect(1);
    let home = lose_home(&mut world);
    assert_eq!(world.second("data").node, old);
    ready(&mut world, "data", false);
    world.protect(2 * LEASE_OVER_S);
    assert!(world.runs_on().is_some_and(|node| node != home));
    assert_eq!(world.part("data").replacement, None);
}

#[test]
fn a_replacement_that_keeps_failing_moves_to_another_node() {
    let mut world = copied_world(4, &["data"]);
    let old = world.second("data").node;
    world.availability(old, Availability::Drain);
    world.protect(1);
    let SecondCopy { node, ticket, .. } = world.part("data").replacement.clone().expect("placed");
    let (state, trouble) = (CopyState::Late { as_of_ms: None }, Some("disk full".to_owned()));
    let shipped = PartChange::Shipped { ticket, state, trouble, home_failed: false };
    world.change_part("data", shipped).expect("reported");
    let waits = drain_waits(&world, old);
    assert!(waits[0].contains("`clusterctl node drain --force "), "{waits:?}");
    assert!(waits[1].ends_with(": disk full"), "{waits:?}");
    world.protect(11 * 60);
    assert!(world.part("data").replacement.as_ref().is_some_and(|it| it.node != node));
    assert_eq!(world.second("data").node, old);
}

/// The node of the second copy has been down for so long that a replacement is being filled. Returns that node.
fn lose_copy_for_long(world: &mut World) -> NodeId {
    let old = world.second("data").node;
    world.cut_off(old);
    world.protect(11 * 60);
    assert!(world.part("data").replacement.is_some());
    assert_eq!((world.second("data").node, world.state.discards().count()), (old, 0));
    old
}

fn report_late_replacement(world: &mut World) -> NodeId {
    let SecondCopy { node, ticket, .. } = world.part("data").replacement.clone().expect("placed");
    let state = CopyState::Late { as_of_ms: None };
    let late = PartChange::Shipped { ticket, state, trouble: None, home_failed: false };
    world.change_part("data", late).expect("reported");
    node
}

#[test]
fn a_copy_whose_node_returns_can_take_over_if_the_home_dies_during_the_fill() {
    let mut world = copied_world(3, &["data"]);
    let old = lose_copy_for_long(&mut world);
    world.ship("data", CopyState::Late { as_of_ms: Some(1) });
    lose_home(&mut world);
    world.join(old, 1024 * MIB);
    order(&mut world, Cause::Off, true).expect("the old copy is whole");
}

#[test]
fn a_late_replacement_is_promoted_only_when_the_old_node_has_been_down_for_long() {
    let mut world = copied_world(3, &["data"]);
    lose_copy_for_long(&mut world);
    let new = report_late_replacement(&mut world);
    world.protect(1);
    assert_eq!(world.second("data").node, new);

    let mut world = copied_world(3, &["data"]);
    let old = world.second("data").node;
    world.availability(old, Availability::Drain);
    world.protect(1);
    report_late_replacement(&mut world);
    world.cut_off(old);
    world.protect(60);
    assert_eq!(world.second("data").node, old, "it may only be rebooting");
}

fn forecast_drain(world: &World, id: NodeId) -> Vec<CopyMove> {
    let node = world.state.node(id).expect("the node exists");
    let spec = NodeSpec { availability: Availability::Drain, ..node.spec.clone() };
    let drain = Command::UpdateNode { id, version: node.version, spec, at_ms: world.now_ms };
    forecast(&world.state, &[drain], world.now_ms, 7).expect("accepted").second_copies
}

#[test]
fn dry_run_of_a_drain_lists_the_second_copies_that_move_or_stay() {
    let mut world = copied_world(3, &["data"]);
    let from = world.second("data").node;
    let moves = forecast_drain(&world, from);
    world.availability(from, Availability::Drain);
    world.protect(1);
    let to = Some(world.part("data").replacement.as_ref().expect("placed").node);
    assert_eq!(moves, [CopyMove { part: world.at("data"), from, to }]);
    assert!(forecast_drain(&world, from).is_empty(), "the copy moves without the command too");

    let world = copied_world(2, &["data"]);
    let from = world.second("data").node;
    assert_eq!(forecast_drain(&world, from), [CopyMove { part: world.at("data"), from, to: None }]);
}

#[test]
fn an_undrain_gives_up_the_replacement() {
    let mut world = copied_world(3, &["data"]);
    let old = world.second("data").clone();
    world.availability(old.node, Availability::Drain);
    world.protect(1);
    assert!(world.part("data").replacement.is_some());
    world.availability(old.node, Availability::Active);
    world.protect(1);
    assert_eq!((world.second("data"), &world.part("data").replacement), (&old, &None));
}

#[test]
fn a_drain_does_not_wait_for_a_copy_that_no_other_node_can_take() {
    let mut world = copied_world(2, &["data"]);
    let old = world.second("data").clone();
    world.availability(old.node, Availability::Drain);
    world.protect(1);
    assert_eq!((world.second("data"), drain_waits(&world, old.node)), (&old, vec![]));
}

#[test]
fn a_move_that_fails_leaves_the_copy_that_it_went_to() {
    let mut world = copied_world(2, &["data"]);
    let second = world.second("data").clone();
    world.disks.cut_off = true;
    let (volume, to, at_ms) = ("data".to_owned(), Some(second.node), world.now_ms);
    world.apply(Command::MovePart { volume, part: FIRST, to, ticket: 9, at_ms }).expect("begun");
    world.protect(1);
    assert!(world.part("data").trouble.is_some());
    assert_eq!((world.second("data"), world.state.discards().count()), (&second, 0));
}

#[test]
fn a_removed_home_leaves_a_lost_part_that_its_copy_takes_over() {
    let mut world = copied_world(3, &["data"]);
    let (id, other) = (world.part("data").home, world.second("data").node);
    world.apply(Command::RemoveNode { id, force: true, at_ms: world.now_ms }).expect("removed");
    world.protect(2);
    assert_eq!((world.part("data").lost, world.runs_on()), (true, None));
    ready(&mut world, "data", false);
    world.protect(LEASE_OVER_S);
    assert_eq!(world.runs_on(), Some(other));
}

#[test]
fn a_folder_is_converted_only_when_asked_and_keeps_its_writes() {
    let mut world = World::with_nodes(2);
    world.create_volume("data");
    world.create(DB.0, database(1, &["data"]));
    world.protect(3);
    assert!(!world.state.has_had_protection());
    let before = world.part("data").clone();
    let spec = VolumeSpec { protection: copied(), ..VolumeSpec::default() }.with_size();
    world.apply(Command::UpdateVolume { name: "data".into(), spec }).expect("updated");
    assert_eq!(world.part("data").form, Some(Form::Folder), "it has no image yet");
    world.protect(3);
    let part = world.part("data");
    assert!(part.is_btrfs() && part.epoch > before.epoch && part.second.is_some());
    assert_eq!(world.runs_on(), Some(before.home));
}
