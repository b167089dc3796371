//! Earlier data comes back, and what it replaces stays.

use cluster_model::volume::change::Earlier;
use cluster_model::volume::restoring::Snapshot;
use cluster_planner::data::snapshots_to_go_back;

use super::backups::backed_up;
use super::*;

pub(super) fn restore(
    world: &mut World,
    from: Earlier,
    home_is_off: bool,
) -> Result<Reply, Refusal> {
    world.disks.begin_anew();
    world.change_part("data", PartChange::Restore { from, node: None, home_is_off, ticket: 5 })
}

pub(super) fn files() -> Earlier {
    Earlier::Backup { id: "00ff00ff".into(), command: String::new() }
}

#[test]
fn a_restore_stops_the_task_and_can_be_taken_back() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    let epoch = world.part("data").epoch;
    restore(&mut world, files(), false).expect("begun");
    world.protect(1);
    assert_eq!(world.runs_on(), None);
    world.finish("data", Some("no way"));
    world.protect(1);
    assert!(world.runs_on().is_some() && world.part("data").epoch == epoch, "nothing has changed");

    restore(&mut world, files(), false).expect("begun");
    world.protect(1);
    world.disks.begin_anew();
    world.finish("data", None);
    world.protect(1);
    let aside = world.part("data").asides[0].clone();
    assert!(world.runs_on().is_some() && aside.epochs == [epoch]);
    restore(&mut world, Earlier::Aside(aside.number), false).expect("begun");
    world.protect(1);
    world.finish("data", None);
    assert_eq!(world.part("data").asides.len(), 2);
}

#[test]
fn a_restore_does_not_wait_behind_a_move_that_failed() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    let home = world.part("data").home;
    let to = world.state.nodes().map(|node| node.id).find(|node| *node != home);
    world.disks.cut_off = true;
    let (volume, at_ms) = ("data".to_owned(), world.now_ms);
    world.apply(Command::MovePart { volume, part: FIRST, to, ticket: 9, at_ms }).expect("begun");
    world.protect(1);
    assert!(world.part("data").trouble.is_some() && world.runs_on().is_some());
    restore(&mut world, files(), false).expect("begun");
    world.protect(1);
    assert_eq!(world.runs_on(), None);
}

#[test]
fn a_restore_elsewhere_needs_the_word_that_the_home_is_off() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    let home = world.part("data").home;
    world.cut_off(home);
    world.protect(5);
    let refusal = restore(&mut world, files(), false).expect_err("it may run").to_string();
    assert!(refusal.contains("--home-is-off"), "{refusal}");
    restore(&mut world, files(), true).expect("begun");
    world.protect(1);
    world.finish("data", None);
    world.protect(1);
    assert!(world.runs_on().is_some_and(|node| node != home));
    assert_eq!(world.part("data").asides[0].node, home);
}

#[test]
fn on_new_machines_no_task_starts_before_its_data_is_back() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    world.create_volume("cache");
    let cache = world.create(2, ServiceSpec { name: "cache".into(), ..database(1, &["cache"]) });
    world.protect(1);
    world.change(DataChange::LoseMachines).expect("lost");
    world.live.clear();
    world.disks.begin_anew();
    world.join(NodeId(7), 1024 * MIB);
    world.protect(2);
    world.finish("data", Some("no way"));
    world.protect(11);
    assert_eq!(world.runs_on(), None);
    world.finish("data", None);
    world.protect(1);
    assert_eq!(world.runs_on(), Some(NodeId(7)));
    let waiting = world.holder(cache, 1).status.details.message.clone().expect("said");
    assert!(waiting.contains("volume reset"), "it has no backup: {waiting}");
}

#[test]
fn a_recovery_forgets_the_failure_of_an_earlier_restore() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    restore(&mut world, files(), false).expect("begun");
    world.protect(1);
    world.finish("data", Some("no room"));
    assert!(world.part("data").restored.is_some());
    world.change(DataChange::LoseMachines).expect("lost");
    let part = world.part("data");
    assert!(part.restore.is_some() && part.restored.is_none(), "{part:?}");
}

#[test]
fn a_dump_gets_an_empty_part_and_no_backup_is_made_of_that() {
    let (backup_command, restore_command) = ("dump".to_owned(), "read".to_owned());
    let mut world = backed_up(Protection { backup_command, restore_command, ..Default::default() });
    world.finish("data", Some("no way"));
    world.change(DataChange::LoseMachines).expect("lost");
    world.live.clear();
    world.disks.begin_anew();
    world.join(NodeId(7), 1024 * MIB);
    world.protect(2);
    assert_eq!(world.runs_on(), Some(NodeId(7)));
    world.finish("data", Some("it is still starting"));
    world.protect(60 * 60);
    let part = world.part("data");
    assert!(part.backups.run.is_none() && part.restore.iter().any(|it| it.node.is_some()));
}

/// Three slots, updated from revision 1 to 2, of which so many have their snapshot.
fn updated(with_snapshot: u32) -> World {
    let mut world = World::with_nodes(3);
    world.protected_volume("data", Protection { snapshots: Some(3), ..Protection::default() });
    world.create(DB.0, database(3, &["data"]));
    world.settle();
    world.set_image(DB, "db:2");
    world.settle_through_waits();
    (1..=with_snapshot).for_each(|slot| snapshots(&mut world, slot, &[(1, 2)]));
    world
}

fn snapshots(world: &mut World, slot: u32, revisions: &[(u32, u32)]) {
    let part = PartName::Slot(slot);
    let epoch = world.state.volume("data").expect("there").parts[&part].epoch;
    let kept = (1..).zip(revisions).map(|(number, &(of_revision, before_revision))| Snapshot {
        number,
        at_ms: 1,
        service: DB,
        of_revision,
        before_revision,
    });
    let change = PartChange::Snapshots { kept: kept.collect(), for_room: false };
    world.change(DataChange::of_part("data", part, epoch, change)).expect("reported");
}

fn going_back(world: &World) -> Result<Vec<(PartAt, u64)>, String> {
    let going = snapshots_to_go_back(&world.state, world.state.service(DB).expect("there"), 1)?;
    Ok(going.into_iter().map(|(at, snapshot)| (at, snapshot.number)).collect())
}

#[test]
fn the_revision_that_was_left_never_gets_the_data_that_went_back() {
    let mut world = updated(3);
    let (parts, version) = (
        going_back(&world).expect("all have one"),
        world.state.service(DB).expect("there").version,
    );
    let change = DataChange::RollBack { id: DB, version, to: 1, parts: parts.clone(), ticket: 10 };
    world.change(change).expect("begun");
    world.settle();
    for (ticket, (at, _)) in (10..).zip(parts) {
        let change = PartChange::Finished { ticket, error: None, backup: None };
        world.change(DataChange::Part { at, change }).expect("reported");
    }
    let left = |world: &World| {
        world.tasks(DB).iter().filter(|it| it.revision == 2 && it.has_started()).count()
    };
    let before = left(&world);
    world.settle_through_waits();
    assert_eq!((world.serving(DB, 1), left(&world)), (3, before));
}

#[test]
fn all_parts_go_back_or_none_and_also_after_the_software_has() {
    let refusal = going_back(&updated(2)).expect_err("one has none");
    assert!(refusal.contains("data/3 has no snapshot"), "{refusal}");

    let mut world = updated(0);
    world.roll_back(DB).expect("rolled back");
    world.settle_through_waits();
    snapshots(&mut world, 1, &[(1, 2), (2, 1)]);
    snapshots(&mut world, 2, &[(1, 9), (9, 1)]);
    let refusal = going_back(&world).expect_err("its snapshot is of an earlier update");
    assert!(refusal.contains("data/2 has no snapshot"), "{refusal}");
    (2..=3).for_each(|slot| snapshots(&mut world, slot, &[(1, 2), (2, 1)]));
    let parts = going_back(&world).expect("all have one");
    assert_eq!((parts.len(), &parts[0]), (3, &(world.at("data"), 1)));
    let version = world.state.service(DB).expect("there").version;
    world.change(DataChange::RollBack { id: DB, version, to: 1, parts, ticket: 1 }).expect("begun");
    assert!(world.part("data").restore.is_some());
}
