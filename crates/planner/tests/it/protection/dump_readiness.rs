//! A task receives no connections until its database dump has been restored.

use std::sync::Arc;

use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::endpoint;
use cluster_model::queue::{DependencyCondition, ServiceDependency};
use cluster_planner::explain;

use super::backups::world_with_backup;
use super::copies::lose_home;
use super::interruptions::dump_restore_point;
use super::restores::{file_backup_point, start_restore};
use super::*;

fn world_with_dumps() -> TestWorld {
    let (backup_command, restore_command) = ("dump".to_owned(), "read".to_owned());
    let mut world =
        world_with_backup(ProtectionSpec { backup_command, restore_command, ..Default::default() });
    world.report_finished("data", Some("no way"));
    world
}

/// Returns whether the task that reports itself as ready receives connections.
fn receives_connections(world: &TestWorld) -> bool {
    endpoint::accepts_connections(&world.state, world.serving_tasks(DB)[0])
}

#[test]
fn empty_database_gets_no_connections_until_restored() {
    let mut world = world_with_dumps();
    // Declare all workers lost, as after a disaster recovery. This starts a restore from the newest backup.
    world.change_data(DataChange::DeclareWorkersLost).expect("accepted");
    world.containers.clear();
    world.disks.reset();
    world.join(NodeId(7), 1024 * MIB);
    world.run_data_planner(2);
    assert!(!receives_connections(&world));
    let verdict = explain::task(&world.state, world.serving_tasks(DB)[0].id, world.now_ms).verdict;
    assert!(verdict.contains("until data/1 is restored"), "{verdict}");

    world.report_finished("data", Some("it is still starting"));
    assert!(!receives_connections(&world), "not between two attempts either");
    world.run_data_planner(11);
    world.report_finished("data", None);
    assert!(receives_connections(&world));
}

#[test]
fn empty_database_gets_no_connections_when_restore_is_replaced() {
    let mut world = world_with_dumps();
    lose_home(&mut world);
    start_restore(&mut world, dump_restore_point(), true).expect("started");
    world.run_data_planner(2);
    assert!(!receives_connections(&world));
    start_restore(&mut world, file_backup_point(), false).expect("replaces the first restore");
    assert!(!receives_connections(&world));
}

#[test]
fn healthy_dependency_waits_for_its_dump() {
    let mut world = world_with_dumps();
    start_restore(&mut world, dump_restore_point(), false).expect("started");
    let id = ServiceId(9);
    let change = ServiceChange::Create { id, spec: Arc::new(spec("app", 1)) };
    let (service, condition) = ("db".into(), DependencyCondition::Healthy);
    let after = vec![ServiceDependency { service, condition, is_required: true, since: 0 }];
    let at_ms = world.now_ms;
    world
        .apply(Command::from(ServiceWrite {
            after: Some(after),
            ..ServiceWrite::new(change, at_ms)
        }))
        .expect("queued");
    world.run_data_planner(1);
    assert!(world.state.service(id).is_none());
    world.report_finished("data", None);
    world.run_data_planner(1);
    assert!(world.state.service(id).is_some());
}

#[test]
fn half_loaded_dump_waits_for_the_user_after_a_recovery() {
    let mut world = world_with_dumps();
    world.raise_version();
    start_restore(&mut world, dump_restore_point(), false).expect("started");
    world.run_data_planner(2);
    world.state.recover_volumes(1000);
    world.run_data_planner(20);
    assert!(world.part("data").restore.as_ref().is_some_and(|restore| restore.waits_for_user()));
    assert!(!receives_connections(&world));
    start_restore(&mut world, dump_restore_point(), false).expect("started again");
    world.run_data_planner(2);
    world.report_finished("data", None);
    assert!(receives_connections(&world));
}
