//! Tasks whose data has a lease. Time passes by way of the lease's file, which a restarted worker goes on from.

use std::path::PathBuf;

use cluster_daemon::Scope;
use cluster_model::volume::copies::{LEASE_KILL_MS, LEASE_STOP_MS};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Says;
use cluster_pb::dispatcher::v1::worker_message::Item as Told;
use cluster_runtime::lease;

use crate::manager::{Manager, Session};
use crate::site::{Site, id, task};

fn copy() -> Option<pb::PartCopy> {
    Some(pb::PartCopy { volume: "db".into(), volume_id: 7, part: "1".into(), epoch: 1 })
}

fn database() -> pb::Assignment {
    let volume =
        pb::TaskVolume { name: "db".into(), copy: copy(), btrfs: true, ..Default::default() };
    pb::Assignment { volumes: vec![volume], ..task(1, "running") }
}

fn work(leased: bool) -> Says {
    let ship = vec![pb::ShipPart { from: copy(), leased, ..Default::default() }];
    Says::VolumeWork(pb::VolumeWork { ship, ..Default::default() })
}

fn file(site: &Site) -> PathBuf {
    site.dir.path().join("memory/leases/db-7-1-1")
}

/// The lease is armed while the database runs. Then its worker ends, and was last answered so long ago.
async fn silent_for(silence_ms: u64) -> (Manager, Site) {
    let mut manager = Manager::start().await;
    let mut site = Site::new(&manager);
    let scope = site.start(&[manager.address()]).await;
    let (mut session, _) = manager.session().await;
    session.assign(10, true, vec![database()]).await;
    session.say(work(false)).await;
    session.recorded(&id(1), "running").await;
    assert!(!file(&site).exists());
    session.say(work(true)).await;
    while !file(&site).exists() {
        session.expect(|told| matches!(told, Told::Heartbeat(_)).then_some(())).await;
    }
    manager.set_hears(false);
    site.stop(scope).await;
    lease::write(&file(&site), lease::now_ms().saturating_sub(silence_ms)).unwrap();
    site.runtime.enforce_leases();
    (manager, site)
}

async fn restart(manager: &mut Manager, site: &mut Site) -> (Scope, Session) {
    let scope = site.start(&[manager.address()]).await;
    (scope, manager.session().await.0)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_worker_stops_a_task_whose_lease_ends() {
    let (mut manager, mut site) = silent_for(LEASE_STOP_MS - 500).await;
    let (scope, mut session) = restart(&mut manager, &mut site).await;
    let report = session.recorded(&id(1), "lost").await;
    assert_eq!(
        report.error,
        "stopped by itself so that the second copy of its volume can take over: neither a manager nor the \
         node of that copy answered this node's worker for 15 s"
    );
    assert_eq!(report.exit_code, Some(143));
    site.stop(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_its_shim_has_killed_is_lost_and_says_why() {
    let (mut manager, mut site) = silent_for(LEASE_KILL_MS).await;
    let (scope, mut session) = restart(&mut manager, &mut site).await;
    let report = session.recorded(&id(1), "lost").await;
    assert!(report.error.starts_with("killed so that the second copy"), "{report:?}");
    assert_eq!(report.exit_code, Some(137));
    site.stop(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_begins_only_once_its_lease_is_armed() {
    let mut manager = Manager::start().await;
    let mut site = Site::new(&manager);
    manager.set_hears(false);
    let (scope, mut session) = restart(&mut manager, &mut site).await;
    // Tasks without a lease show that the worker has done what it can.
    let other = |number| pb::Assignment { revision: 2, slot: 2, ..task(number, "running") };
    session.assign(10, true, vec![database(), other(2)]).await;
    session.recorded(&id(2), "running").await;
    site.has(&[&id(2)]).await;
    session.say(work(true)).await;
    session.assign(11, false, vec![other(3)]).await;
    session.recorded(&id(3), "running").await;
    site.has(&[&id(2), &id(3)]).await;
    manager.set_hears(true);
    session.recorded(&id(1), "running").await;
    assert!(file(&site).exists());
    site.stop(scope).await;
}
