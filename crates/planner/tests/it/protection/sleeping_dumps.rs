//! Tests of when a backup wakes a service that can sleep, or keeps it awake.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_model::command::{ServiceChange, ServiceWrite};
use cluster_model::ingress::{AutoscalePolicy, IngressChange, Route, RoutingSpec};
use cluster_model::volume::backups::BackupOperation;
use cluster_planner::data::backup_sets::start_backup;
use cluster_planner::data::backups::{prepare_run, service_to_wake};
use cluster_planner::scale::RequestAutoscaler;

use super::*;

const SLEEP_AFTER_MS: u64 = 10_000;

/// Creates a database with a backup command and a range of 0 to 2 replicas, both of which run.
fn world_with_two_replicas() -> TestWorld {
    let mut world = TestWorld::with_nodes(3);
    let (backup_to, key) =
        (Some("/backups".into()), cluster_model::cluster::Secret::new("key".into()));
    let settings =
        DataChange::Settings { backup_to, backup_credentials: None, second_copy: None, key };
    world.change_data(settings).expect("set");
    let (backup_command, restore_command) = ("dump".to_owned(), "read".to_owned());
    let protection = ProtectionSpec { backup_command, restore_command, ..Default::default() };
    world.create_protected_volume("data", protection);
    let scaling = Some(AutoscalePolicy {
        min_replicas: 0,
        max_replicas: 2,
        requests_per_replica: 50,
        sleep_after_ms: SLEEP_AFTER_MS,
    });
    let change = ServiceChange::Create { id: DB, spec: Arc::new(database_spec(2, &["data"])) };
    let routing = Some(RoutingSpec { routes: vec![Route::new("example.com")], scaling });
    world
        .apply(Command::from(ServiceWrite { routing, ..ServiceWrite::new(change, 0) }))
        .expect("created");
    world.settle();
    world.run_data_planner(2);
    assert_eq!(world.serving_tasks(DB).len(), 2);
    world
}

fn slot_part(world: &TestWorld, slot: u32) -> PartAtEpoch {
    let part = PartName::Slot(slot);
    let epoch = world.state.volume("data").expect("exists").parts[&part].epoch;
    PartAtEpoch { volume: "data".into(), part, epoch }
}

fn start(world: &mut TestWorld, slot: u32, operation: BackupOperation) {
    let part = slot_part(world, slot);
    let run = prepare_run(&world.state, &part, operation, 1, world.now_ms).expect("can run");
    world.change_data(start_backup(&world.state, &part, run, &[])).expect("started");
}

fn falls_asleep_when_idle(world: &TestWorld) -> bool {
    let mut scaler = RequestAutoscaler::default();
    [0, SLEEP_AFTER_MS]
        .into_iter()
        .flat_map(|uptime_ms| scaler.plan(&world.state, &BTreeMap::new(), uptime_ms, world.now_ms))
        .any(|change| matches!(change, IngressChange::Scale { to: 0, .. }))
}

#[test]
fn dump_of_any_replica_keeps_the_service_awake() {
    for slot in [1, 2] {
        let mut world = world_with_two_replicas();
        assert!(falls_asleep_when_idle(&world));
        start(&mut world, slot, BackupOperation::Backup);
        assert!(!falls_asleep_when_idle(&world), "slot {slot}");
    }
}

#[test]
fn repository_check_does_not_keep_the_service_awake() {
    let mut world = world_with_two_replicas();
    start(&mut world, 1, BackupOperation::Check);
    assert!(falls_asleep_when_idle(&world));
}

#[test]
fn service_is_woken_only_if_the_backup_could_then_start() {
    let mut world = world_with_two_replicas();
    let wakes =
        |world: &TestWorld, slot| service_to_wake(&world.state, &slot_part(world, slot)).is_some();
    assert!(wakes(&world, 1));
    assert!(!wakes(&world, 2), "waking starts only the first replica");
    start(&mut world, 1, BackupOperation::Backup);
    assert!(!wakes(&world, 1), "a repeated command gets the running backup at once");
}
