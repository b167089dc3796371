//! The volumes of one task are backed up and restored as a set.

use cluster_model::ClusterVersion;
use cluster_model::testing::oldest_reader;
use cluster_model::volume::Per;
use cluster_model::volume::backups::Run;

use super::interrupted::target;
use super::restores::files;
use super::*;
use crate::holdings::equip;

const HOUR_MS: u64 = 60 * 60 * 1000;
const VOLUMES: [&str; 2] = ["data", "log"];

fn with_snapshots() -> Protection {
    Protection { snapshots: Some(1), backup_every_ms: HOUR_MS, ..Protection::default() }
}

fn with_stop() -> Protection {
    Protection { backup_stop: true, backup_every_ms: HOUR_MS, ..Protection::default() }
}

/// A running database with two volumes, before the first plan for its data.
fn two_volumes(data: Protection, log: Protection) -> World {
    let mut world = World::with_nodes(1);
    world.disks.is_unchecked = true;
    world.change(target("/backups")).expect("set");
    world.protected_volume("data", data);
    world.protected_volume("log", log);
    world.create(DB.0, database(1, &VOLUMES));
    world.settle();
    world
}

fn runs(world: &World) -> Vec<&Run> {
    VOLUMES.iter().filter_map(|volume| world.part(volume).backups.run.as_ref()).collect()
}

pub(super) fn open_repositories(world: &mut World) {
    assert!(world.runs_on().is_some(), "the task was stopped before the target answered");
    let ticket = world.part("data").backups.run.as_ref().expect("begun").ticket;
    world.change_part("data", PartChange::RepositoryOpened { ticket }).expect("reported");
    world.protect(1);
}

#[test]
fn volumes_with_the_same_schedule_begin_together() {
    let mut world = two_volumes(with_snapshots(), with_snapshots());
    world.protect(1);
    let [data, log] = runs(&world)[..] else { panic!("{:?}", runs(&world)) };
    assert_eq!(data.set, VOLUMES.map(|volume| world.at(volume)));
    assert!(data.set == log.set && data.ticket != log.ticket && !data.awaits_repository);
    assert_eq!(oldest_reader(&world.state), ClusterVersion::V0_4);
}

#[test]
fn other_schedules_dumps_and_files_in_use_are_backed_up_alone() {
    for log in [
        Protection { backup_every_ms: 24 * HOUR_MS, ..with_snapshots() },
        Protection { backup_command: "dump".into(), ..with_snapshots() },
        Protection { snapshots: None, ..with_snapshots() },
    ] {
        let mut world = two_volumes(with_snapshots(), log);
        world.protect(1);
        assert!(matches!(runs(&world)[..], [run] if run.set.is_empty()), "{:?}", runs(&world));
    }
}

#[test]
fn a_shared_volume_does_not_join_replicas_into_one_set() {
    let mut world = World::with_nodes(1);
    world.change(target("/backups")).expect("set");
    for volume in VOLUMES {
        world.protected_volume(volume, with_snapshots());
    }
    let (per, protection) = (Some(Per::All), with_snapshots());
    let spec = VolumeSpec { per, protection, ..VolumeSpec::default() }.with_size();
    let (name, at_ms) = ("shared".to_owned(), world.now_ms);
    world.apply(Command::CreateVolume { name, spec, from: None, at_ms }).expect("created");
    world.create(DB.0, database(2, &["data", "log", "shared"]));
    world.settle();
    let groups = cluster_planner::data::group::Groups::of(&world.state);
    let group = groups.with("data", FIRST).expect("it has a group");
    assert_eq!(group.parts.len(), 5);
    let candidates = cluster_planner::data::backup_sets::candidates(group, "data", FIRST);
    assert_eq!(candidates, [&world.at("log")]);
}

#[test]
fn the_task_stops_once_for_all_its_volumes_and_only_after_the_target_answered() {
    let mut world = two_volumes(with_stop(), with_stop());
    world.protect(2);
    open_repositories(&mut world);
    assert!(world.runs_on().is_none() && VOLUMES.iter().all(|it| world.part(it).is_closed()));
    for volume in VOLUMES {
        world.finish(volume, None);
    }
    world.protect(2);
    assert!(world.runs_on().is_some() && runs(&world).is_empty());
}

#[test]
fn backups_go_on_with_older_workers_and_managers() {
    let mut world = two_volumes(with_stop(), with_stop());
    let plan = |world: &World| {
        let now = Now { set: world.set, ..world.now_ms.into() };
        cluster_planner::data::plan(&world.state, now, &mut || 7).remove(0)
    };
    let set_of = |change| Command::ChangeData { change, at_ms: 0 }.min_version();
    let newer = plan(&world);
    let older = newer.for_older_managers().expect("a substitute");
    assert_eq!(
        (set_of(newer), set_of(older.clone())),
        (ClusterVersion::V0_4, ClusterVersion::V0_3)
    );
    equip(&mut world, NodeId(1), |node| node.worker.version = ClusterVersion::V0_3);
    assert_eq!(plan(&world), older);
    world.change(older).expect("begun");
    assert!(world.part("data").is_closed() && oldest_reader(&world.state) < ClusterVersion::V0_4);
}

#[test]
fn a_set_is_restored_in_one_step_or_not_at_all() {
    let mut world = two_volumes(Protection::default(), Protection::default());
    let epochs = |world: &World| VOLUMES.map(|volume| world.part(volume).epoch);
    let before = epochs(&world);
    for (ticket, error) in [(10, Some("no room")), (20, None)] {
        let parts = VOLUMES.iter().map(|volume| (world.at(volume), files(), None)).collect();
        world.change(DataChange::RestoreSet { parts, home_is_off: false, ticket }).expect("begun");
        world.protect(1);
        world.finish("data", None);
        world.protect(1);
        assert_eq!((epochs(&world), world.runs_on()), (before, None));
        world.finish("log", error);
        world.protect(2);
        assert!(world.runs_on().is_some());
        let said = world.part("data").restored.clone().expect("ended").error;
        assert_eq!(said.is_some_and(|said| said.contains("log/1")), error.is_some());
        for (now, earlier) in epochs(&world).into_iter().zip(before) {
            assert_eq!(now == earlier, error.is_some());
        }
    }
}
