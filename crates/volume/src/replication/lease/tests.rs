use super::*;

fn pb_copy(epoch: u64) -> pb::PartCopy {
    pb::PartCopy { volume: "db".into(), volume_id: 7, part: "1".into(), epoch }
}

fn part_copy(epoch: u64) -> PartCopy {
    copy_from_pb(pb_copy(epoch)).unwrap()
}

/// Builds the managers' replication orders from pairs of a copy's epoch and whether that copy has a lease.
fn work_orders(parts: &[(u64, bool)]) -> pb::VolumeWork {
    let ship = |&(epoch, leased)| pb::ShipPart {
        from: Some(pb_copy(epoch)),
        leased,
        ..Default::default()
    };
    pb::VolumeWork { ship: parts.iter().map(ship).collect(), ..Default::default() }
}

fn lease(leases: &VolumeLeases, epoch: u64) -> Lease {
    Lease { files: vec![leases.lease_file(&part_copy(epoch))], kill_after_ms: LEASE_KILL_MS }
}

fn empty_leases() -> (tempfile::TempDir, VolumeLeases) {
    let dir = tempfile::tempdir().unwrap();
    let leases = VolumeLeases::load(dir.path().join("leases"));
    (dir, leases)
}

#[test]
fn recent_heartbeat_arms_lease_and_managers_remove_it() {
    let (dir, leases) = empty_leases();
    let (first, second) = (lease(&leases, 1), lease(&leases, 2));
    assert!(!leases.allows_start(&second), "no work orders have arrived yet");
    leases.renew_all(BootInstant::ago(MAX_ARMING_AGE_MS + 1));
    leases.set_desired(&work_orders(&[(1, true), (2, false)]));
    assert!(!leases.is_armed(&part_copy(1)) && !leases.allows_start(&first));
    assert!(leases.allows_start(&second));
    leases.renew(&part_copy(1), BootInstant::now());
    leases.renew(&part_copy(2), BootInstant::now());
    assert!(leases.is_armed(&part_copy(1)) && leases.allows_start(&first));
    assert!(dir.path().join("leases/db-7-1-1").exists());
    assert!(!leases.is_armed(&part_copy(2)) && !second.files[0].exists());
    leases.renew_all(BootInstant::now());
    leases.set_desired(&work_orders(&[(2, true)]));
    assert!(!leases.is_armed(&part_copy(1)) && !first.files[0].exists());
    assert!(leases.is_armed(&part_copy(2)), "a recent heartbeat arms the lease immediately");
}

#[test]
fn shutdown_stops_only_leased_tasks_and_keeps_renewing() {
    let (_dir, leases) = empty_leases();
    let (leased, unleased) = (lease(&leases, 1), lease(&leases, 2));
    leases.set_desired(&work_orders(&[(1, true), (2, false)]));
    assert!(!leases.must_stop_for_shutdown(&leased));
    leases.begin_shutdown();
    assert!(leases.must_stop_for_shutdown(&leased) && !leases.must_stop_for_shutdown(&unleased));
    leases.renew_all(BootInstant::now());
    assert!(leases.is_armed(&part_copy(1)));
}

#[test]
fn restarted_worker_resumes_from_lease_files() {
    let (dir, leases) = empty_leases();
    let lease = lease(&leases, 1);
    file::write(&lease.files[0], BootInstant::ago(LEASE_STOP_MS).since_boot_ms()).unwrap();
    let leases = VolumeLeases::load(dir.path().join("leases"));
    assert!(leases.ms_since_renewal(&lease) >= LEASE_STOP_MS);
    // Heartbeats renew the lease even before work orders have arrived.
    leases.renew_all(BootInstant::now());
    assert!(leases.ms_since_renewal(&lease) < LEASE_STOP_MS);
    leases.renew_all(BootInstant::ago(LEASE_KILL_MS));
    assert!(lease.next_check_delay().is_some(), "an older heartbeat has no effect");

    let leases = VolumeLeases::load(dir.path().join("leases"));
    leases.set_desired(&work_orders(&[(1, true)]));
    assert!(leases.is_armed(&part_copy(1)));
    assert!(!leases.allows_start(&lease), "this process has not renewed the lease yet");
    leases.renew(&part_copy(1), BootInstant::now());
    assert!(leases.allows_start(&lease));
}

#[test]
fn corrupt_lease_file_counts_as_expired() {
    let (dir, leases) = empty_leases();
    let lease = lease(&leases, 1);
    file::write(&lease.files[0], u64::MAX).unwrap();
    let leases = VolumeLeases::load(dir.path().join("leases"));
    assert!(leases.has_recently_expired(&lease));
    leases.renew_all(BootInstant::now());
    assert!(lease.next_check_delay().is_some());
    assert!(leases.has_recently_expired(&lease), "a supervisor may see the kill only now");
}

#[test]
fn unwritable_lease_is_not_armed() {
    let (dir, leases) = empty_leases();
    fs::write(dir.path().join("leases"), "in the way").unwrap();
    leases.set_desired(&work_orders(&[(1, true)]));
    leases.renew_all(BootInstant::now());
    assert!(!leases.is_armed(&part_copy(1)) && !leases.allows_start(&lease(&leases, 1)));
}
