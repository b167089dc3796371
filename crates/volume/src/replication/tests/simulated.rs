//! Tests of replication logic and timing, with simulated file systems and a paused clock.
//!
//! A *second copy* is a replica, and a *round* is one replicated snapshot. The helpers address a volume's data as
//! `(volume, epoch)`, and a work order by its id, which is `10 * volume + epoch` of the replica. `ship` is the
//! primary's order, and `hold` the secondary's.

use std::future::pending;

use cluster_model::volume::copies::LEASE_EXPIRY_MS;

use super::*;
use crate::replication::protocol::simulated::FAILED_MARKER;
use crate::storage::subvolumes::SubvolumeKind;

/// How long the primary's tasks may still run after the last heartbeat response. A takeover (failover) waits this long.
const LEASE_EXPIRY: Duration = Duration::from_millis(LEASE_EXPIRY_MS);

/// Two workers: `a` is the primary, and `b` has a current second copy.
struct ReplicatedPair {
    a: TestWorker,
    b: TestWorker,
    ship: pb::ShipPart,
    hold: pb::HoldPart,
    root: tempfile::TempDir,
}

async fn synced_pair() -> ReplicatedPair {
    let (root, net) = (tempfile::tempdir().expect("a directory"), Arc::default());
    let [a, b] = ["a", "b"].map(|id| TestWorker::start(id, root.path(), &net, false));
    let (mut ship, hold) = replication_orders(1, ("a", 1), ("b", 2));
    a.write(1, 1, "first");
    a.set_primary_orders(&[ship.clone()]);
    b.set_secondary_orders(std::slice::from_ref(&hold));
    a.wait_for_state(12, State::Current).await;
    ship.known = a.volumes.report().expect("a report is pending").shipped.pop();
    a.set_primary_orders(&[ship.clone()]);
    ReplicatedPair { a, b, ship, hold, root }
}

fn with_takeover(hold: &pb::HoldPart) -> pb::HoldPart {
    pb::HoldPart { takeover: 7, ..hold.clone() }
}

#[tokio::test(start_paused = true)]
async fn writes_are_replicated_and_idle_part_sends_only_heartbeats() {
    let ReplicatedPair { a, b, root: _root, .. } = synced_pair().await;
    assert_eq!((b.read_replica(1, 2).as_deref(), a.volumes.report()), (Some("first"), None));
    assert!(a.volumes.leases.is_armed(&decode_required_copy(&pb_copy(1, 1)).expect("a copy")));
    a.write(1, 1, "second");
    sleep(Duration::from_secs(11)).await;
    assert_eq!(b.read_replica(1, 2).as_deref(), Some("second"));

    let (rounds, bytes) =
        (a.subvolumes(1, 1).list(SubvolumeKind::Round), a.net.sent_bytes.load(Ordering::Relaxed));
    sleep(Duration::from_secs(120)).await;
    assert_eq!(b.subvolumes(1, 2).list(SubvolumeKind::Round).ok(), rounds.ok());
    assert!(a.net.sent_bytes.load(Ordering::Relaxed) - bytes < 120 * 50);
    assert_eq!(a.volumes.report(), None);
    assert!(b.volumes.replication.lag_ms(&b.copy_dir(1, 2)).is_some_and(|age_ms| age_ms < 15_000));
}

#[tokio::test(start_paused = true)]
async fn final_round_waits_for_container_and_includes_last_write() {
    let ReplicatedPair { a, b, root: _root, .. } = synced_pair().await;
    a.attach(1, &[1], 1);
    let container = async {
        sleep(Duration::from_secs(61)).await;
        a.write(1, 1, "written during the grace period");
        a.volumes.attachments.detach(TaskId(1));
    };
    tokio::join!(a.replication.send_final_rounds(pending()), container);
    assert_eq!(b.read_replica(1, 2).as_deref(), Some("written during the grace period"));
    assert_eq!(a.volumes.report(), None, "the copy stays current");
}

#[tokio::test(start_paused = true)]
async fn copy_that_misses_final_round_is_reported_late() {
    let ReplicatedPair { a, b, root: _root, .. } = synced_pair().await;
    b.stop();
    a.write(1, 1, "acknowledged");
    let started = Instant::now();
    a.replication.send_final_rounds(pending()).await;
    assert!(started.elapsed() < Duration::from_secs(20), "its age alone would have made it late");
    assert_eq!(a.status(12).map(|status| status.state()), Some(State::Late));
}

#[tokio::test(start_paused = true)]
async fn aborted_final_round_leaves_copy_late() {
    let ReplicatedPair { a, b: _b, root: _root, .. } = synced_pair().await;
    a.attach(1, &[1], 1);
    a.replication.send_final_rounds(sleep(Duration::from_secs(5))).await;
    assert_eq!(a.status(12).map(|status| status.state()), Some(State::Late));
}

#[tokio::test(start_paused = true)]
async fn restarted_worker_waits_for_orders_before_final_round() {
    let ReplicatedPair { a, b, ship, root: _root, .. } = synced_pair().await;
    let a = a.restart();
    a.write(1, 1, "acknowledged");
    let manager = async {
        sleep(Duration::from_secs(3)).await;
        a.set_primary_orders(&[ship]);
    };
    let stop = async {
        a.replication.send_final_rounds(pending()).await;
        b.read_replica(1, 2)
    };
    assert_eq!(tokio::join!(stop, manager).0.as_deref(), Some("acknowledged"));
}

#[tokio::test(start_paused = true)]
async fn takeover_stops_heartbeat_responses_and_waits_for_lease() {
    let ReplicatedPair { a, b, hold, root: _root, .. } = synced_pair().await;
    sleep(LEASE_EXPIRY * 2).await;
    let started = Instant::now();
    b.set_secondary_orders(&[with_takeover(&hold)]);
    a.write(1, 1, "too late");
    a.wait_for_error(12, "takes over").await;
    assert_eq!(
        b.wait_for_takeover().await,
        pb::ReadyPart { takeover: 7, copy: pb_copy(1, 2), ..Default::default() }
    );
    let waited = started.elapsed();
    assert!(
        LEASE_EXPIRY - Duration::from_secs(4) <= waited
            && waited < LEASE_EXPIRY + Duration::from_secs(1)
    );
    assert_eq!(b.read(1, 2), "first");
}

/// Returns whether `a` gets a lease from a copy on `b` and its replacement on `c`, if only the nodes in `responding`
/// respond.
async fn gets_lease(is_replacement_leased: bool, responding: &[&str]) -> bool {
    let (root, net) = (tempfile::tempdir().expect("a directory"), Arc::default());
    let [a, b, c] = ["a", "b", "c"].map(|id| TestWorker::start(id, root.path(), &net, false));
    let (second, replacement) =
        (replication_orders(1, ("a", 1), ("b", 2)), replication_orders(1, ("a", 1), ("c", 3)));
    for (worker, hold) in [(&b, second.1), (&c, replacement.1)] {
        let responds = responding.contains(&worker.volumes.node.id.as_str());
        worker.set_secondary_orders(&[if responds { hold } else { with_takeover(&hold) }]);
    }
    a.write(1, 1, "first");
    a.set_primary_orders(&[
        second.0,
        pb::ShipPart { leased: is_replacement_leased, ..replacement.0 },
    ]);
    sleep(LEASE_EXPIRY).await;
    [&a, &b, &c].into_iter().for_each(TestWorker::stop);
    a.volumes.leases.is_armed(&decode_required_copy(&pb_copy(1, 1)).expect("a copy"))
}

#[tokio::test(start_paused = true)]
async fn lease_requires_responses_from_exactly_the_leased_copies() {
    assert!(gets_lease(true, &["b", "c"]).await);
    assert!(!gets_lease(true, &["b"]).await, "the replacement was promoted and takes over");
    assert!(!gets_lease(true, &["c"]).await, "the second copy takes over");
    assert!(gets_lease(false, &["b"]).await);
    assert!(!gets_lease(false, &["c"]).await);
}

#[tokio::test(start_paused = true)]
async fn restarted_secondary_waits_full_lease_and_stays_late() {
    let ReplicatedPair { a, b, hold, root: _root, .. } = synced_pair().await;
    a.net.stalled.send_replace(true);
    a.write(1, 1, "stuck");
    a.wait_for_state(12, State::Late).await;
    assert!(a.status(12).is_some_and(|late| (30_000..31_000).contains(&late.age_ms)));
    sleep(Duration::from_secs(1)).await;

    let b = b.restart();
    a.wait_for_error(12, "have not assigned").await;
    let started = Instant::now();
    b.set_secondary_orders(&[with_takeover(&hold)]);
    assert!(b.wait_for_takeover().await.late && started.elapsed() >= LEASE_EXPIRY);
}

#[tokio::test(start_paused = true)]
async fn restart_of_either_worker_keeps_copy_current() {
    let ReplicatedPair { a, b, ship, hold, root: _root } = synced_pair().await;
    let a = a.restart();
    a.set_primary_orders(&[ship]);
    for _ in 0..100 {
        sleep(Duration::from_millis(100)).await;
        assert_eq!(a.volumes.report(), None);
    }
    a.stop();
    let b = b.restart();
    b.set_secondary_orders(&[pb::HoldPart { home_has_stopped: true, ..with_takeover(&hold) }]);
    let started = Instant::now();
    assert!(!b.wait_for_takeover().await.late && started.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn unannounced_primary_operation_id_or_epoch_is_rejected() {
    let ReplicatedPair { a, b, ship, hold, root: _root } = synced_pair().await;
    for mismatched_order in [
        pb::HoldPart { from_node_id: "c".into(), ..hold.clone() },
        pb::HoldPart { ticket: 5, ..hold.clone() },
        pb::HoldPart { copy: pb_copy(1, 3), ..hold.clone() },
    ] {
        b.set_secondary_orders(&[mismatched_order]);
        a.set_primary_orders(&[]);
        sleep(Duration::from_secs(1)).await;
        a.write(1, 1, "refused");
        a.set_primary_orders(std::slice::from_ref(&ship));
        a.wait_for_error(12, "have not assigned").await;
        sleep(LEASE_EXPIRY).await;
        assert_eq!((b.read_replica(1, 2).as_deref(), b.read_replica(1, 3)), (Some("first"), None));
    }
}

#[tokio::test(start_paused = true)]
async fn primary_with_missing_data_sends_no_empty_copy() {
    let ReplicatedPair { a, b, root: _root, .. } = synced_pair().await;
    fs::write(a.copy_dir(1, 1).join(FAILED_MARKER), "").expect("written");
    a.wait_for_error(12, "I/O errors").await;
    sleep(LEASE_EXPIRY * 2).await;
    assert!(
        a.status(12).is_some_and(|status| status.home_failed && status.state() == State::Current)
    );

    fs::remove_dir_all(a.copy_dir(1, 1).parent().expect("a volume")).expect("removed");
    a.wait_for_error(12, "1-1.img is not there").await;
    assert!(a.status(12).is_some_and(|status| status.home_failed));
    assert_eq!(b.read_replica(1, 2).as_deref(), Some("first"));
}

#[tokio::test(start_paused = true)]
async fn rolled_back_primary_does_not_overwrite_the_newer_copy() {
    let ReplicatedPair { a, b, ship, root, .. } = synced_pair().await;
    let (parts, backup) = (a.volumes.node.dirs.parts_dir(), root.path().join("backup"));
    let copied = std::process::Command::new("cp").arg("-a").args([&parts, &backup]).status();
    assert!(copied.expect("cp runs").success());
    a.write(1, 1, "second");
    b.wait_for_replica(1, 2, "second").await;
    a.stop();
    sleep(LEASE_EXPIRY * 4).await;
    fs::remove_dir_all(&parts).expect("removed");
    fs::rename(&backup, &parts).expect("restored");

    let a = a.restart();
    a.set_primary_orders(&[ship]);
    a.wait_for_error(12, "older snapshot").await;
    sleep(LEASE_EXPIRY).await;
    let status = a.status(12).expect("a status");
    assert!(status.home_failed && status.state() == State::Current, "{status:?}");
    assert_eq!(b.read_replica(1, 2).as_deref(), Some("second"));
}

#[tokio::test(start_paused = true)]
async fn lost_second_copy_refuses_takeover_and_is_resynced() {
    let ReplicatedPair { a, b, hold, root: _root, .. } = synced_pair().await;
    a.net.stalled.send_replace(true);
    fs::remove_dir_all(b.copy_dir(1, 2).parent().expect("a volume")).expect("removed");
    b.set_secondary_orders(&[with_takeover(&hold)]);
    assert!(b.wait_for_takeover().await.error.contains("missing"));
    b.set_secondary_orders(&[hold]);
    a.wait_for_state(12, State::Filling).await;
    a.net.stalled.send_replace(false);
    a.wait_for_state(12, State::Current).await;
    assert_eq!(b.read_replica(1, 2).as_deref(), Some("first"));
}

#[tokio::test(start_paused = true)]
async fn volumes_of_one_container_take_over_at_same_round() {
    let ReplicatedPair { a, b, ship, hold, root: _root } = synced_pair().await;
    let (other_ship, other_hold) = replication_orders(2, ("a", 1), ("b", 2));
    a.write(2, 1, "log");
    a.attach(1, &[1, 2], 1);
    a.set_primary_orders(&[ship, other_ship]);
    b.set_secondary_orders(&[hold.clone(), other_hold.clone()]);
    a.wait_for_state(22, State::Current).await;
    let newest_round = |volume| b.subvolumes(volume, 2).newest_complete_round().expect("listed");
    assert_eq!(newest_round(1), newest_round(2));
    a.volumes.attachments.detach(TaskId(1));
    a.write(2, 1, "more log");
    b.wait_for_replica(2, 2, "more log").await;
    assert_eq!(newest_round(1), newest_round(2), "the group outlives its container");

    // Simulate a worker that died after committing only one of the two parts.
    a.stop();
    let (round, other_dir) = (newest_round(2).expect("a round"), b.copy_dir(2, 2));
    let snapshot_path = |dir: &str, round: u64| other_dir.join(format!("{dir}/{round}"));
    SimulatedFileSystems
        .snapshot(&snapshot_path("shipped", round), &snapshot_path("shipped", 1), false)
        .expect("created");
    SimulatedFileSystems
        .snapshot(&snapshot_path("shipped", round), &snapshot_path("incoming", u64::MAX), false)
        .expect("created");
    fs::rename(snapshot_path("shipped", round), snapshot_path("incoming", round)).expect("moved");
    let restarted = b.restart();
    restarted.set_secondary_orders(&[with_takeover(&hold), with_takeover(&other_hold)]);
    wait_until(|| {
        restarted.volumes.report().filter(|report| report.ready.len() == 2).ok_or("both")
    })
    .await;
    assert_eq!((newest_round(1), newest_round(2)), (Some(round), Some(round)));
}

#[tokio::test(start_paused = true)]
async fn former_primary_waits_for_container_and_sets_data_aside() {
    let ReplicatedPair { a, b, root: _root, .. } = synced_pair().await;
    a.attach(1, &[1], 1);
    let (ship, hold) = replication_orders(1, ("b", 2), ("a", 3));
    a.set_secondary_orders(&[pb::HoldPart { continues: vec![1], set_aside: 4, ..hold.clone() }]);
    b.set_primary_orders(&[ship]);
    b.write(1, 2, "new home");
    sleep(LEASE_EXPIRY * 2).await;
    b.wait_for_state(13, State::Filling).await;
    a.write(1, 1, "last words");
    a.volumes.attachments.detach(TaskId(1));
    b.wait_for_state(13, State::Current).await;
    let aside = fs::read_to_string(a.copy_dir(1, 3).join("aside/4/file")).expect("kept");
    assert_eq!((aside.as_str(), a.read_replica(1, 3).as_deref()), ("last words", Some("new home")));
    assert!(!a.copy_dir(1, 1).exists());

    a.set_secondary_orders(&[pb::HoldPart { removed_asides: vec![4], ..hold }]);
    let aside = a.copy_dir(1, 3).join("aside/4");
    wait_until(|| (!aside.exists()).then_some(()).ok_or("the removed data is still there")).await;
}

#[tokio::test(start_paused = true)]
async fn copy_in_use_rejects_rounds() {
    let ReplicatedPair { a, b, root: _root, .. } = synced_pair().await;
    b.write(1, 2, "its own");
    a.write(1, 1, "second");
    a.wait_for_error(12, "in use as the part").await;
    assert_eq!(b.read(1, 2), "its own");
}

#[tokio::test(start_paused = true)]
async fn move_to_second_copy_includes_last_write() {
    let ReplicatedPair { a, b, hold, root: _root, .. } = synced_pair().await;
    let (send, receive) = move_orders(("a", 1), ("b", 2));
    b.volumes.set_desired(pb::VolumeWork {
        hold: vec![hold],
        receive: vec![receive],
        ..Default::default()
    });
    a.attach(1, &[1], 1);
    a.replication.primaries.migrate(&send).await.expect("copied");
    let stop_task = async {
        sleep(LEASE_EXPIRY).await;
        a.write(1, 1, "last");
        a.volumes.attachments.detach(TaskId(1));
    };
    let last_transfer = pb::SendPart { last: true, ..send };
    tokio::join!(a.replication.primaries.migrate(&last_transfer), stop_task).0.expect("copied");
    assert_eq!(b.read(1, 2), "last");
}

#[tokio::test(start_paused = true)]
async fn unused_rounds_are_deleted_after_ttl() {
    let ReplicatedPair { a, root: _root, .. } = synced_pair().await;
    let sizes = vec![pb::SizedPart { copy: pb_copy(1, 1), ..Default::default() }];
    a.volumes.set_desired(pb::VolumeWork { sizes, ..Default::default() });
    let rounds = || a.subvolumes(1, 1).list(SubvolumeKind::Round).expect("listed").len();
    sleep(Duration::from_secs(3000)).await;
    assert_eq!(rounds(), 1);
    sleep(Duration::from_secs(700)).await;
    assert_eq!(rounds(), 0);
}
