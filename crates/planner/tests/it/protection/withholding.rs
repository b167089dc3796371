//! A task that waits for its dump gets no connections.

use std::sync::Arc;

use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::endpoint;
use cluster_model::queue::{Condition, Dependency};
use cluster_planner::explain;

use super::backups::backed_up;
use super::copies::lose_home;
use super::interrupted::dump;
use super::restores::{files, restore};
use super::*;

fn with_dumps() -> World {
    let (backup_command, restore_command) = ("dump".to_owned(), "read".to_owned());
    let mut world = backed_up(Protection { backup_command, restore_command, ..Default::default() });
    world.finish("data", Some("no way"));
    world
}

/// Asks this of the task that is ready by its own report.
fn takes_connections(world: &World) -> bool {
    endpoint::takes_connections(&world.state, world.running(DB)[0])
}

#[test]
fn empty_database_gets_no_connections_until_its_dump_is_read() {
    let mut world = with_dumps();
    world.change(DataChange::LoseMachines).expect("lost");
    world.live.clear();
    world.disks.begin_anew();
    world.join(NodeId(7), 1024 * MIB);
    world.protect(2);
    assert!(!takes_connections(&world));
    let verdict = explain::task(&world.state, world.running(DB)[0].id, world.now_ms).verdict;
    assert!(verdict.contains("until data/1 is restored"), "{verdict}");

    world.finish("data", Some("it is still starting"));
    assert!(!takes_connections(&world), "not between two attempts either");
    world.protect(11);
    world.finish("data", None);
    assert!(takes_connections(&world));
}

#[test]
fn empty_database_stays_withheld_when_another_restore_replaces_its_dump() {
    let mut world = with_dumps();
    lose_home(&mut world);
    restore(&mut world, dump(), true).expect("begun");
    world.protect(2);
    assert!(!takes_connections(&world));
    restore(&mut world, files(), false).expect("it replaces the first");
    assert!(!takes_connections(&world));
}

#[test]
fn healthy_dependency_waits_for_its_dump() {
    let mut world = with_dumps();
    restore(&mut world, dump(), false).expect("begun");
    let id = ServiceId(9);
    let change = ServiceChange::Create { id, spec: Arc::new(spec("app", 1)) };
    let (service, condition) = ("db".into(), Condition::Healthy);
    let after = vec![Dependency { service, condition, is_required: true, since: 0 }];
    let at_ms = world.now_ms;
    world
        .apply(Command::from(ServiceWrite {
            after: Some(after),
            ..ServiceWrite::new(change, at_ms)
        }))
        .expect("queued");
    world.protect(1);
    assert!(world.state.service(id).is_none());
    world.finish("data", None);
    world.protect(1);
    assert!(world.state.service(id).is_some());
}
