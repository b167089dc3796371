use super::*;

fn copy(epoch: u64) -> pb::PartCopy {
    pb::PartCopy { volume: "db".into(), volume_id: 7, part: "1".into(), epoch }
}

fn named(epoch: u64) -> PartCopy {
    copy_from_pb(copy(epoch)).unwrap()
}

fn work(parts: &[(u64, bool)]) -> pb::VolumeWork {
    let ship =
        |&(epoch, leased)| pb::ShipPart { from: Some(copy(epoch)), leased, ..Default::default() };
    pb::VolumeWork { ship: parts.iter().map(ship).collect(), ..Default::default() }
}

fn lease(leases: &Leases, epoch: u64) -> Lease {
    Lease { files: vec![leases.file(&named(epoch))], kill_after_ms: LEASE_KILL_MS }
}

fn fresh() -> (tempfile::TempDir, Leases) {
    let folder = tempfile::tempdir().unwrap();
    let leases = Leases::load(folder.path().join("leases"));
    (folder, leases)
}

#[test]
fn it_is_armed_by_a_recent_answer_and_lifted_by_the_managers() {
    let (folder, leases) = fresh();
    let (first, second) = (lease(&leases, 1), lease(&leases, 2));
    assert!(!leases.lets_begin(&second), "nobody has said whether it has a lease");
    leases.renew_all(Moment::ago(ARMING_AGE_MS + 1));
    leases.follow(&work(&[(1, true), (2, false)]));
    assert!(!leases.is_armed(&named(1)) && !leases.lets_begin(&first));
    assert!(leases.lets_begin(&second));
    leases.renew(&named(1), Moment::now());
    leases.renew(&named(2), Moment::now());
    assert!(leases.is_armed(&named(1)) && leases.lets_begin(&first));
    assert!(folder.path().join("leases/db-7-1-1").exists());
    assert!(!leases.is_armed(&named(2)) && !second.files[0].exists());
    leases.renew_all(Moment::now());
    leases.follow(&work(&[(2, true)]));
    assert!(!leases.is_armed(&named(1)) && !first.files[0].exists());
    assert!(leases.is_armed(&named(2)), "at once, after a recent heartbeat");
}

#[test]
fn a_release_affects_only_leased_copies_and_renewals_go_on() {
    let (_folder, leases) = fresh();
    let (leased, unleased) = (lease(&leases, 1), lease(&leases, 2));
    leases.follow(&work(&[(1, true), (2, false)]));
    assert!(!leases.is_released(&leased));
    leases.release();
    assert!(leases.is_released(&leased) && !leases.is_released(&unleased));
    leases.renew_all(Moment::now());
    assert!(leases.is_armed(&named(1)));
}

#[test]
fn a_restarted_worker_goes_on_from_the_files() {
    let (folder, leases) = fresh();
    let lease = lease(&leases, 1);
    file::write(&lease.files[0], Moment::ago(LEASE_STOP_MS).since_boot_ms()).unwrap();
    let leases = Leases::load(folder.path().join("leases"));
    assert!(leases.silence_ms(&lease) >= LEASE_STOP_MS);
    // Before the managers have said what they want.
    leases.renew_all(Moment::now());
    assert!(leases.silence_ms(&lease) < LEASE_STOP_MS);
    leases.renew_all(Moment::ago(LEASE_KILL_MS));
    assert!(lease.next_look().is_some(), "older news change nothing");

    let leases = Leases::load(folder.path().join("leases"));
    leases.follow(&work(&[(1, true)]));
    assert!(leases.is_armed(&named(1)));
    assert!(!leases.lets_begin(&lease), "nobody has answered this process");
    leases.renew(&named(1), Moment::now());
    assert!(leases.lets_begin(&lease));
}

#[test]
fn a_damaged_file_is_a_lease_that_has_ended() {
    let (folder, leases) = fresh();
    let lease = lease(&leases, 1);
    file::write(&lease.files[0], u64::MAX).unwrap();
    let leases = Leases::load(folder.path().join("leases"));
    assert!(leases.has_killed(&lease));
    leases.renew_all(Moment::now());
    assert!(lease.next_look().is_some());
    assert!(leases.has_killed(&lease), "a supervisor may see the kill only now");
}

#[test]
fn one_that_cannot_be_written_is_not_armed() {
    let (folder, leases) = fresh();
    fs::write(folder.path().join("leases"), "in the way").unwrap();
    leases.follow(&work(&[(1, true)]));
    leases.renew_all(Moment::now());
    assert!(!leases.is_armed(&named(1)) && !leases.lets_begin(&lease(&leases, 1)));
}
