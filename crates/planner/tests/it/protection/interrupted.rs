//! Something else happens in the middle of a restore, a backup or a takeover.

use cluster_model::Availability;
use cluster_model::ClusterVersion;
use cluster_model::cluster::Secret;
use cluster_model::volume::Per;
use cluster_model::volume::change::Earlier;
use cluster_model::volume::copies::Cause;
use cluster_model::volume::restoring::Snapshot;

use super::backups::backed_up;
use super::copies::{LEASE_OVER_S, copied_world, lose_home, order, ready};
use super::restores::{files, restore};
use super::*;
use crate::holdings::equip;
use crate::world::UNREADY;

pub(super) fn dump() -> Earlier {
    Earlier::Backup { id: "00ff00ff".into(), command: "read".into() }
}

pub(super) fn target(to: &str) -> DataChange {
    let (backup_to, key) = (Some(to.into()), Secret::new("key".into()));
    DataChange::Settings { backup_to, backup_credentials: None, second_copy: None, key }
}

fn remove_node(world: &mut World, id: NodeId, force: bool) -> Result<Reply, Refusal> {
    world.apply(Command::RemoveNode { id, force, at_ms: world.now_ms })
}

fn protect_with(world: &mut World, protection: Protection) {
    let spec = VolumeSpec { protection, ..world.state.volume("data").expect("there").spec.clone() };
    world.apply(Command::UpdateVolume { name: "data".into(), spec }).expect("updated");
}

/// A database with a current copy, into which a dump is being read.
fn reading_a_dump() -> World {
    let mut world = copied_world(3, &["data"]);
    world.change(target("/backups")).expect("set");
    restore(&mut world, dump(), false).expect("begun");
    world
}

#[test]
fn a_home_that_dies_in_a_restore_leaves_the_choice_to_a_user() {
    let mut world = reading_a_dump();
    let home = lose_home(&mut world);
    assert_eq!(world.part("data").takeover(), None, "the copy may have half the dump");
    let refusal = order(&mut world, Cause::Off, false).expect_err("half").to_string();
    assert!(refusal.contains("--accept-loss"), "{refusal}");
    order(&mut world, Cause::Off, true).expect("accepted");
    ready(&mut world, "data", false);
    world.protect(2);
    assert!(world.runs_on().is_some_and(|node| node != home));
    assert_eq!((&world.part("data").restore, world.part("data").asides.len()), (&None, 2));

    let mut world = reading_a_dump();
    let home = lose_home(&mut world);
    let second = PartChange::Restore { from: files(), node: None, home_is_off: true, ticket: 6 };
    world.disks.begin_anew();
    world.change_part("data", second).expect("it replaces the first");
    world.protect(1);
    world.finish("data", None);
    world.protect(1);
    assert!(world.runs_on().is_some_and(|node| node != home));
}

#[test]
fn half_a_dump_does_not_take_over_when_the_home_is_removed() {
    let mut world = reading_a_dump();
    let home = world.part("data").home;
    remove_node(&mut world, home, true).expect("removed");
    world.protect(2);
    assert_eq!((world.part("data").lost, world.part("data").takeover()), (true, None));
}

#[test]
fn a_dump_that_no_task_reads_is_replaced_or_ends() {
    let mut world = reading_a_dump();
    restore(&mut world, files(), false).expect_err("it is being read");
    world.set_image(DB, UNREADY);
    world.protect(2);
    restore(&mut world, files(), false).expect("no task serves");

    let mut world = reading_a_dump();
    world.scale(DB, 0);
    world.protect(2);
    assert!(world.part("data").is_settled());
}

#[test]
fn a_part_that_waits_for_its_dump_stays_without_backups_when_another_restore_fails() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    let home = world.part("data").home;
    remove_node(&mut world, home, true).expect("removed");
    restore(&mut world, dump(), false).expect("begun");
    world.protect(2);
    assert!(world.runs_on().is_some());
    restore(&mut world, files(), false).expect("it replaces the first");
    world.protect(1);
    world.finish("data", Some("no way"));
    world.protect(2);
    assert_eq!(world.runs_on(), None, "it would run on nothing");
}

#[test]
fn no_task_begins_on_a_home_that_returns_before_a_dump_has_its_node() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    let home = lose_home(&mut world);
    restore(&mut world, dump(), true).expect("begun");
    world.join(home, 1024 * MIB);
    world.settle();
    assert_eq!(world.runs_on(), None, "its copy is about to be set aside");
    world.protect(1);
    assert_eq!(world.runs_on(), Some(home));
}

#[test]
fn what_was_set_aside_is_tried_again_where_it_is() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    let first = lose_home(&mut world);
    restore(&mut world, files(), true).expect("begun");
    world.protect(1);
    world.finish("data", None);
    world.join(first, 1024 * MIB);
    let (home, number) = (world.part("data").home, world.part("data").asides[0].number);
    remove_node(&mut world, home, true).expect("removed");
    restore(&mut world, Earlier::Aside(number), false).expect("begun");
    world.finish("data", Some("no way"));
    world.protect(11);
    assert_eq!(world.part("data").restore.as_ref().and_then(|it| it.node), Some(first));
}

#[test]
fn a_copy_that_could_not_be_opened_is_kept_and_can_be_asked_again() {
    let mut world = copied_world(3, &["data"]);
    let home = lose_home(&mut world);
    let first = world.part("data").takeover().expect("ordered").order;
    let error = Some("no space left on device".to_owned());
    world
        .change_part("data", PartChange::Ready { order: first, is_late: false, error })
        .expect("taken");
    remove_node(&mut world, home, true).expect("removed");
    world.protect(LEASE_OVER_S);
    assert_eq!((world.part("data").takeover(), world.state.discards().count()), (None, 0));
    order(&mut world, Cause::Off, true).expect("asked again");
}

#[test]
fn the_node_with_the_last_copy_is_removed_only_by_force() {
    let mut world = copied_world(3, &["data"]);
    let other = world.second("data").node;
    world.cut_off(other);
    lose_home(&mut world);
    let refusal = remove_node(&mut world, other, false).expect_err("the home may be gone");
    assert!(matches!(refusal, Refusal::HasData { .. }), "{refusal}");
}

#[test]
fn a_backup_ends_with_the_copy_that_it_reads() {
    let mut world = copied_world(3, &["data"]);
    world.change(target("/backups")).expect("set");
    protect_with(&mut world, Protection { backup_every_ms: 3_600_000, ..copied() });
    world.protect(1);
    let node = world.second("data").node;
    assert!(world.part("data").backups.run.iter().any(|run| run.node == node));
    world.availability(node, Availability::Drain);
    world.protect(1);
    super::copies::fill_replacement(&mut world, "data");
    world.protect(1);
    assert_eq!(world.part("data").backups.run, None);
}

#[test]
fn backups_are_not_turned_off_under_a_restore_and_another_target_forgets_no_part() {
    let mut world = reading_a_dump();
    world.change(target("")).expect_err("it is read");

    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    world.change(target("/other")).expect("set");
    let home = world.part("data").home;
    remove_node(&mut world, home, true).expect("removed");
    world.protect(2);
    assert_eq!(world.runs_on(), None, "the earlier target has its data");
}

#[test]
fn no_replica_of_the_revision_that_was_left_gets_a_shared_part_that_went_back() {
    let mut world = World::with_nodes(2);
    let protection = Protection { snapshots: Some(3), ..Protection::default() };
    let spec = VolumeSpec { per: Some(Per::All), protection, ..VolumeSpec::default() }.with_size();
    world
        .apply(Command::CreateVolume { name: "data".into(), spec, from: None, at_ms: 1 })
        .expect("created");
    world.create(DB.0, database(4, &["data"]));
    world.settle();
    world.set_image(DB, "db:2");
    world.settle_through_waits();
    let at = PartAt { volume: "data".into(), part: PartName::All, epoch: 1 };
    let kept =
        vec![Snapshot { number: 1, at_ms: 1, service: DB, of_revision: 1, before_revision: 2 }];
    let change = PartChange::Snapshots { kept, for_room: false };
    world.change(DataChange::Part { at: at.clone(), change }).expect("reported");
    let (version, parts) = (world.state.service(DB).expect("there").version, vec![(at.clone(), 1)]);
    world.change(DataChange::RollBack { id: DB, version, to: 1, parts, ticket: 9 }).expect("begun");
    world.settle();
    let change = PartChange::Finished { ticket: 9, error: None, backup: None };
    world.change(DataChange::Part { at, change }).expect("reported");
    for _ in 0..100 {
        world.live(200);
        assert_eq!(world.serving(DB, 2), 0);
    }
    world.settle_through_waits();
    assert_eq!(world.serving(DB, 1), 4);
    assert_eq!(world.state.volume("data").expect("there").parts[&PartName::All].rolled_back, None);
}

#[test]
fn a_drain_sends_nothing_on_btrfs_to_an_older_worker() {
    let mut world = copied_world(3, &["data"]);
    protect_with(&mut world, Protection::default());
    world.protect(1);
    let home = world.part("data").home;
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|node| *node != home).collect();
    for node in &others {
        equip(&mut world, *node, |it| it.worker.version = ClusterVersion::V0_2);
    }
    world.availability(home, Availability::Drain);
    world.protect(2);
    assert_eq!(world.runs_on(), Some(home));
    world.join(others[1], 1024 * MIB);
    world.protect(2);
    assert_eq!(world.runs_on(), Some(others[1]));
}

#[test]
fn parts_that_find_no_node_do_not_keep_others_from_theirs() {
    let mut world = World::with_nodes(2);
    world.protected_volume("bound", copied());
    let mut bound = ServiceSpec { name: "bound".into(), ..database(40, &["bound"]) };
    bound.task.placement.constraints = vec!["node.hostname==node-1".parse().expect("valid")];
    world.create(2, bound);
    world.protected_volume("data", copied());
    world.create(DB.0, database(1, &["data"]));
    world.protect(8);
    assert!(world.part("data").second.is_some());
}
