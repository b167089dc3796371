//! Tests of the scheduling of backups and repository checks.

use cluster_model::cluster::Secret;
use cluster_model::volume::backups::{BackupMethod, BackupOperation, BackupRecord};
use cluster_planner::data::backups::is_overdue;

use super::*;

const HOUR_MS: u64 = 60 * 60 * 1000;

pub(super) fn sample_backup() -> BackupRecord {
    BackupRecord { id: "00ff00ff".into(), at_ms: 0, bytes: 7, method: BackupMethod::InUse }
}

/// Creates a running database whose first backup has started.
pub(super) fn world_with_backup(protection: ProtectionSpec) -> TestWorld {
    let mut world = TestWorld::with_nodes(3);
    let (backup_to, key) = (Some("/backups".into()), Secret::new("key".into()));
    let settings =
        DataChange::Settings { backup_to, backup_credentials: None, second_copy: None, key };
    world.change_data(settings).expect("set");
    world
        .create_protected_volume("data", ProtectionSpec { backup_every_ms: HOUR_MS, ..protection });
    world.create(DB.0, database_spec(1, &["data"]));
    world.run_data_planner(2);
    world
}

fn running_operation(world: &TestWorld) -> Option<BackupOperation> {
    world.part("data").backups.run.as_ref().map(|run| run.work)
}

fn operation_after(world: &mut TestWorld, ms: u64) -> Option<BackupOperation> {
    world.advance_time(ms);
    world.run_data_planner(1);
    running_operation(world)
}

#[test]
fn missing_backup_target_names_the_volume_once_all_managers_are_upgraded() {
    let refusal = |world: &mut TestWorld| {
        let protection = ProtectionSpec { backup_every_ms: HOUR_MS, ..ProtectionSpec::default() };
        let spec = VolumeSpec { protection, ..VolumeSpec::default() };
        let command = Command::CreateVolume { name: "data".into(), spec, from: None, at_ms: 0 };
        world.apply(command).expect_err("there is no target").to_string()
    };
    let mut world = TestWorld::with_nodes(1);
    assert!(refusal(&mut world).contains(": backups have nowhere to go"));
    world.raise_version();
    assert!(refusal(&mut world).contains("no backup target for the new volume `data`"));
}

#[test]
fn one_backup_runs_per_period_and_failures_are_retried() {
    let mut world = world_with_backup(ProtectionSpec::default());
    assert_eq!(running_operation(&world), Some(BackupOperation::Backup));
    world.report_finished("data", None);
    assert_eq!(operation_after(&mut world, HOUR_MS / 2), None);
    assert_eq!(operation_after(&mut world, HOUR_MS / 4), Some(BackupOperation::Backup));
    world.report_finished("data", Some("no way"));
    assert_eq!(operation_after(&mut world, 60_000), None);
    assert_eq!(operation_after(&mut world, 5 * 60_000), Some(BackupOperation::Backup));
    let volume = world.state.volume("data").expect("exists");
    let is_overdue = |in_ms| is_overdue(volume, world.part("data"), world.now_ms + in_ms);
    assert!(!is_overdue(0) && is_overdue(2 * HOUR_MS));
}

#[test]
fn check_runs_weekly_and_repeats_after_failure() {
    let mut world = world_with_backup(ProtectionSpec::default());
    for (wait_hours, error, checks) in [(7 * 24, Some("damaged"), 0), (24, None, 1)] {
        world.report_finished("data", None);
        assert_eq!(
            operation_after(&mut world, wait_hours * HOUR_MS),
            Some(BackupOperation::Backup)
        );
        world.report_finished("data", None);
        assert_eq!(operation_after(&mut world, 0), Some(BackupOperation::Check));
        world.report_finished("data", error);
        assert_eq!(world.part("data").backups.checks, checks);
        assert_eq!(operation_after(&mut world, HOUR_MS), Some(BackupOperation::Backup));
    }
}

#[test]
fn failed_backup_is_not_retried_early_while_the_check_fails() {
    let mut world = world_with_backup(ProtectionSpec::default());
    world.report_finished("data", None);
    assert_eq!(operation_after(&mut world, 7 * 24 * HOUR_MS), Some(BackupOperation::Backup));
    world.report_finished("data", None);
    assert_eq!(operation_after(&mut world, 0), Some(BackupOperation::Check));
    world.report_finished("data", Some("damaged"));
    let until_next_period = HOUR_MS - world.now_ms % HOUR_MS;
    assert_eq!(operation_after(&mut world, until_next_period), Some(BackupOperation::Backup));
    world.report_finished("data", Some("may refer to damaged data"));
    assert_eq!(operation_after(&mut world, HOUR_MS / 2), None);
    assert_eq!(operation_after(&mut world, HOUR_MS / 2), Some(BackupOperation::Backup));
}

#[test]
fn task_stopped_for_backup_restarts_on_any_outcome() {
    for error in [None, Some("no way")] {
        let mut world =
            world_with_backup(ProtectionSpec { backup_stop: true, ..ProtectionSpec::default() });
        super::grouped_backups::open_repositories(&mut world);
        assert_eq!(world.db_node(), None);
        world.report_finished("data", error);
        world.run_data_planner(1);
        assert_eq!(world.db_node(), Some(world.part("data").home));
    }
}

#[test]
fn backup_runs_on_second_copy_and_fails_with_its_node() {
    let mut world = world_with_backup(with_second_copy());
    world.report_finished("data", None);
    world.report_copy_state("data", CopyState::Current);
    operation_after(&mut world, HOUR_MS);
    let node = world.part("data").backups.run.as_ref().expect("started").node;
    assert_eq!(node, world.second_copy("data").node);
    world.disconnect(node);
    world.run_data_planner(5);
    assert_eq!(running_operation(&world), None);
    assert!(
        world
            .part("data")
            .backups
            .last_attempt
            .as_ref()
            .is_some_and(|outcome| outcome.error.is_some())
    );
}
