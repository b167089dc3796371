//! Tests tasks whose volume has a lease. The lease expires when the worker is cut off, which stops the task before the
//! volume's replica on another node (its *second copy*) takes over. The tests simulate elapsed time by backdating the
//! lease file, from which a restarted worker resumes.

use std::path::PathBuf;

use cluster_daemon::Scope;
use cluster_model::volume::copies::{LEASE_KILL_MS, LEASE_STOP_MS};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_pb::dispatcher::v1::worker_message::Item as FromWorker;
use cluster_runtime::lease;

use crate::mock_manager::{MockManager, MockSession};
use crate::simulated_host::{SimulatedHost, id, task};

/// Identifies the database volume's data on this node.
fn part_copy() -> Option<pb::PartCopy> {
    Some(pb::PartCopy { volume: "db".into(), volume_id: 7, part: "1".into(), epoch: 1 })
}

fn database_task() -> pb::Assignment {
    let volume =
        pb::TaskVolume { name: "db".into(), copy: part_copy(), btrfs: true, ..Default::default() };
    pb::Assignment { volumes: vec![volume], ..task(1, "running") }
}

fn replication_work(leased: bool) -> ToWorker {
    let ship = vec![pb::ShipPart { from: part_copy(), leased, ..Default::default() }];
    ToWorker::VolumeWork(pb::VolumeWork { ship, ..Default::default() })
}

fn lease_file(host: &SimulatedHost) -> PathBuf {
    host.dir.path().join("memory/leases/db-7-1-1")
}

/// Runs the database until its lease is armed (the lease file exists), stops the worker, and backdates the lease's last
/// renewal by `age_ms`.
async fn with_lease_age(age_ms: u64) -> (MockManager, SimulatedHost) {
    let mut manager = MockManager::start().await;
    let mut host = SimulatedHost::new(&manager);
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![database_task()]).await;
    session.send(replication_work(false)).await;
    session.await_state(&id(1), "running").await;
    assert!(!lease_file(&host).exists());
    session.send(replication_work(true)).await;
    while !lease_file(&host).exists() {
        session
            .expect_message(|message| matches!(message, FromWorker::Heartbeat(_)).then_some(()))
            .await;
    }
    manager.set_heartbeat_acks(false);
    host.stop_worker(scope).await;
    lease::write(&lease_file(&host), lease::now_ms().saturating_sub(age_ms)).unwrap();
    host.runtime.enforce_leases();
    (manager, host)
}

async fn start_worker(manager: &mut MockManager, host: &mut SimulatedHost) -> (Scope, MockSession) {
    let scope = host.start_worker(&[manager.address()]).await;
    (scope, manager.accept_session().await.0)
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_stops_task_when_its_lease_expires() {
    let (mut manager, mut host) = with_lease_age(LEASE_STOP_MS - 500).await;
    let (scope, mut session) = start_worker(&mut manager, &mut host).await;
    let report = session.await_state(&id(1), "lost").await;
    assert_eq!(
        report.error,
        "stopped by itself so that the second copy of its volume can take over: neither a manager nor the \
         node of that copy answered this node's worker for 15 s"
    );
    assert_eq!(report.exit_code, Some(143));
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn task_killed_by_shim_is_lost_with_reason() {
    let (mut manager, mut host) = with_lease_age(LEASE_KILL_MS).await;
    let (scope, mut session) = start_worker(&mut manager, &mut host).await;
    let report = session.await_state(&id(1), "lost").await;
    assert!(report.error.starts_with("killed so that the second copy"), "{report:?}");
    assert_eq!(report.exit_code, Some(137));
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn task_starts_only_after_lease_is_armed() {
    let mut manager = MockManager::start().await;
    let mut host = SimulatedHost::new(&manager);
    manager.set_heartbeat_acks(false);
    let (scope, mut session) = start_worker(&mut manager, &mut host).await;
    // Tasks without a lease show that the worker has processed the assignments.
    let unleased_task = |number| pb::Assignment { revision: 2, slot: 2, ..task(number, "running") };
    session.assign(10, true, vec![database_task(), unleased_task(2)]).await;
    session.await_state(&id(2), "running").await;
    host.await_containers(&[&id(2)]).await;
    session.send(replication_work(true)).await;
    session.assign(11, false, vec![unleased_task(3)]).await;
    session.await_state(&id(3), "running").await;
    host.await_containers(&[&id(2), &id(3)]).await;
    manager.set_heartbeat_acks(true);
    session.await_state(&id(1), "running").await;
    assert!(lease_file(&host).exists());
    host.stop_worker(scope).await;
}
