//! When backups and checks are made.

use cluster_model::cluster::Secret;
use cluster_model::volume::backups::{Backup, Method, Work};
use cluster_planner::data::backups::is_overdue;

use super::*;

const HOUR_MS: u64 = 60 * 60 * 1000;

pub(super) fn made() -> Backup {
    Backup { id: "00ff00ff".into(), at_ms: 0, bytes: 7, method: Method::InUse }
}

/// A running database whose first backup has begun.
pub(super) fn backed_up(protection: Protection) -> World {
    let mut world = World::with_nodes(3);
    let (backup_to, key) = (Some("/backups".into()), Secret::new("key".into()));
    let settings =
        DataChange::Settings { backup_to, backup_credentials: None, second_copy: None, key };
    world.change(settings).expect("set");
    world.protected_volume("data", Protection { backup_every_ms: HOUR_MS, ..protection });
    world.create(DB.0, database(1, &["data"]));
    world.protect(2);
    world
}

fn work(world: &World) -> Option<Work> {
    world.part("data").backups.run.as_ref().map(|run| run.work)
}

fn after(world: &mut World, ms: u64) -> Option<Work> {
    world.advance(ms);
    world.protect(1);
    work(world)
}

#[test]
fn each_moment_has_one_backup_and_a_failed_one_is_tried_again() {
    let mut world = backed_up(Protection::default());
    assert_eq!(work(&world), Some(Work::Backup));
    world.finish("data", None);
    assert_eq!(after(&mut world, HOUR_MS / 2), None);
    assert_eq!(after(&mut world, HOUR_MS / 4), Some(Work::Backup));
    world.finish("data", Some("no way"));
    assert_eq!(after(&mut world, 60_000), None);
    assert_eq!(after(&mut world, 5 * 60_000), Some(Work::Backup));
    let volume = world.state.volume("data").expect("there");
    let is_overdue = |in_ms| is_overdue(volume, world.part("data"), world.now_ms + in_ms);
    assert!(!is_overdue(0) && is_overdue(2 * HOUR_MS));
}

#[test]
fn a_check_follows_each_week_and_one_that_failed_is_repeated() {
    let mut world = backed_up(Protection::default());
    for (wait_h, error, checks) in [(7 * 24, Some("damaged"), 0), (24, None, 1)] {
        world.finish("data", None);
        assert_eq!(after(&mut world, wait_h * HOUR_MS), Some(Work::Backup));
        world.finish("data", None);
        assert_eq!(after(&mut world, 0), Some(Work::Check));
        world.finish("data", error);
        assert_eq!(world.part("data").backups.checks, checks);
        assert_eq!(after(&mut world, HOUR_MS), Some(Work::Backup));
    }
}

#[test]
fn failed_backup_is_not_retried_early_while_the_check_fails() {
    let mut world = backed_up(Protection::default());
    world.finish("data", None);
    assert_eq!(after(&mut world, 7 * 24 * HOUR_MS), Some(Work::Backup));
    world.finish("data", None);
    assert_eq!(after(&mut world, 0), Some(Work::Check));
    world.finish("data", Some("damaged"));
    let until_next_period = HOUR_MS - world.now_ms % HOUR_MS;
    assert_eq!(after(&mut world, until_next_period), Some(Work::Backup));
    world.finish("data", Some("may refer to damaged data"));
    assert_eq!(after(&mut world, HOUR_MS / 2), None);
    assert_eq!(after(&mut world, HOUR_MS / 2), Some(Work::Backup));
}

#[test]
fn a_task_that_is_stopped_for_its_backup_starts_again_however_that_ends() {
    for error in [None, Some("no way")] {
        let mut world = backed_up(Protection { backup_stop: true, ..Protection::default() });
        super::grouped_backups::open_repositories(&mut world);
        assert_eq!(world.runs_on(), None);
        world.finish("data", error);
        world.protect(1);
        assert_eq!(world.runs_on(), Some(world.part("data").home));
    }
}

#[test]
fn a_current_copy_spares_the_home_and_a_node_that_goes_down_ends_its_run() {
    let mut world = backed_up(copied());
    world.finish("data", None);
    world.ship("data", CopyState::Current);
    after(&mut world, HOUR_MS);
    let node = world.part("data").backups.run.as_ref().expect("begun").node;
    assert_eq!(node, world.second("data").node);
    world.cut_off(node);
    world.protect(5);
    assert_eq!(work(&world), None);
    assert!(world.part("data").backups.backed_up.as_ref().is_some_and(|it| it.error.is_some()));
}
