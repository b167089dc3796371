//! Tests of pre-update snapshots on real btrfs images.

use std::fs::{self, File};
use std::io::Read as _;

use super::*;
use crate::storage::image_files::fixture::{VolumeFixture, pb_copy};

/// Simulates a container of the service `db` that starts and writes its revision to a file.
fn start_container(part: &CopySubvolumes, revision: u32, exclusive: bool) {
    let writer = ServiceRevision { service: "db".into(), revision };
    let next =
        NextWriter { writer: &writer, at_ms: unix_time_ms(), snapshots_enabled: true, exclusive };
    record_writer(part, &next).expect("writer is recorded");
    fs::write(part.data_path().join("rows"), revision.to_string()).expect("written");
}

/// Describes each snapshot by its number, the revisions before and after it, and the revision that wrote its data.
fn describe_snapshots(part: &CopySubvolumes) -> Vec<String> {
    let describe = |info: SnapshotInfo| {
        let rows =
            fs::read_to_string(part.path(SubvolumeKind::PreUpdate, info.number).join("rows"));
        let (from_revision, to_revision) = (info.written_by.revision, info.before_revision);
        format!("{}: {from_revision} to {to_revision} has {}", info.number, rows.expect("exists"))
    };
    list_snapshots(part).expect("listed").into_iter().map(describe).collect()
}

fn part_keeping(snapshots: u32) -> pb::SizedPart {
    pb::SizedPart { copy: Some(pb_copy(1)), size_bytes: 1, snapshots, ..Default::default() }
}

#[test]
fn snapshot_is_taken_only_between_revisions_of_one_service() {
    let fixture = VolumeFixture::new();
    let part = fixture.btrfs_copy(1);
    start_container(&part, 1, true);
    start_container(&part, 1, true);
    let other_service = ServiceRevision { service: "import".into(), revision: 9 };
    record_writer(
        &part,
        &NextWriter { writer: &other_service, at_ms: 0, snapshots_enabled: true, exclusive: true },
    )
    .expect("writer is recorded");
    assert_eq!(describe_snapshots(&part), [""; 0]);
    // Simulate a reboot of the host.
    fixture.file_systems.unmount(part.copy_dir()).expect("not in use");
    fixture.btrfs_copy(1);
    for revision in [2, 2, 3] {
        start_container(&part, revision, true);
    }
    assert_eq!(describe_snapshots(&part), ["1: 1 to 2 has 1", "2: 2 to 3 has 2"]);
    // Roll back to revision 1 with its data. Later snapshots do not reuse numbers.
    part.replace(&part.path(SubvolumeKind::PreUpdate, 1), 5).expect("replaced");
    prune(&part, &part_keeping(0), &[]).expect("pruned");
    start_container(&part, 1, true);
    start_container(&part, 4, true);
    assert_eq!(describe_snapshots(&part), ["3: 1 to 4 has 1"]);
}

#[test]
fn alternating_replicas_keep_the_pre_update_snapshot() {
    let fixture = VolumeFixture::new();
    let part = fixture.btrfs_copy(1);
    for revision in [1, 2, 1, 2, 1, 2] {
        start_container(&part, revision, false);
    }
    assert_eq!(describe_snapshots(&part), ["1: 1 to 2 has 1", "2: 2 to 1 has 2"]);
}

#[test]
fn pruning_deletes_oldest_snapshots_except_restore_sources() {
    let fixture = VolumeFixture::new();
    let part = fixture.btrfs_copy(1);
    (1..=5).for_each(|revision| start_container(&part, revision, true));
    part.replace(&part.path(SubvolumeKind::PreUpdate, 4), 8).expect("replaced");
    assert!(!prune(&part, &part_keeping(2), &[1]).expect("pruned").pruned_for_space);
    assert_eq!(part.list(SubvolumeKind::PreUpdate).expect("listed"), [1, 3, 4]);
    assert_eq!(
        part.list(SubvolumeKind::SetAside).expect("listed"),
        [8],
        "unlisted, but not yet expired"
    );
}

#[test]
fn removed_set_aside_data_is_deleted_with_nested_subvolumes() {
    let fixture = VolumeFixture::new();
    let part = fixture.btrfs_copy(1);
    start_container(&part, 1, true);
    part.snapshot(SubvolumeKind::SetAside, 2).expect("created");
    let inner = part.data_path().join("directory/inner");
    fs::create_dir(part.data_path().join("directory")).expect("created");
    fixture.file_systems.create_subvolume(&inner).expect("created");
    fixture.file_systems.snapshot(&inner, &inner.join("read-only"), false).expect("created");
    let mut file = File::create(inner.join("large")).expect("created");
    io::copy(&mut io::repeat(7).take(40 << 20), &mut file).expect("written");
    file.sync_all().expect("synced");
    drop(file);
    // Set the data aside (keep it under a number), as happens after a failover to the volume's replica.
    part.set_aside(3).expect("set aside");
    let free_before = part.space().expect("measured").free_bytes;

    let desired = pb::SizedPart { asides: vec![2], removed_asides: vec![3], ..part_keeping(2) };
    prune(&part, &desired, &[]).expect("pruned");
    assert_eq!(part.list(SubvolumeKind::SetAside).expect("listed"), [2]);
    assert!(part.space().expect("measured").free_bytes > free_before + (20 << 20));
}

#[test]
fn last_snapshot_is_deleted_only_if_that_frees_space() {
    let fixture = VolumeFixture::new();
    let part = fixture.btrfs_copy_without_reserve();
    let fill = |name: &str, mebibytes: u64| {
        let mut file = File::create(part.data_path().join(name)).expect("created");
        io::copy(&mut io::repeat(7).take(mebibytes << 20), &mut file).expect("written");
        file.sync_all().expect("synced");
    };
    start_container(&part, 1, true);
    fill("table", 40);
    start_container(&part, 2, true);
    fill("runaway", 68);
    assert!(part.space().expect("measured").is_nearly_full());
    let state = prune(&part, &part_keeping(2), &[]).expect("pruned");
    assert_eq!((state.snapshots.len(), state.pruned_for_space), (1, false));

    fs::remove_file(part.data_path().join("table")).expect("removed");
    let state = prune(&part, &part_keeping(2), &[]).expect("pruned");
    assert_eq!((state.snapshots.len(), state.pruned_for_space), (0, true));
}

#[test]
fn pre_update_snapshot_outlives_snapshot_of_the_revert() {
    let fixture = VolumeFixture::new();
    let part = fixture.btrfs_copy(1);
    for revision in [1, 2, 1] {
        start_container(&part, revision, true);
    }
    prune(&part, &part_keeping(1), &[]).expect("pruned");
    assert_eq!(describe_snapshots(&part), ["1: 1 to 2 has 1"]);

    // The update is resumed twice, on data that its first attempt has changed.
    for revision in [2, 1, 2] {
        start_container(&part, revision, true);
    }
    prune(&part, &part_keeping(2), &[]).expect("pruned");
    assert_eq!(describe_snapshots(&part), ["1: 1 to 2 has 1", "5: 1 to 2 has 1"]);

    // After a rollback with data, the next attempt counts as a new update.
    part.replace(&part.path(SubvolumeKind::PreUpdate, 1), 9).expect("replaced");
    start_container(&part, 2, true);
    prune(&part, &part_keeping(1), &[]).expect("pruned");
    assert_eq!(describe_snapshots(&part), ["6: 1 to 2 has 1"]);
}

#[tokio::test(start_paused = true)]
async fn snapshots_pruned_for_space_are_reported_to_managers() {
    let fixture = VolumeFixture::new();
    let (part, volumes) =
        (fixture.btrfs_copy_without_reserve(), fixture.volumes(fixture.file_systems.clone()));
    let fill = |name: &str| {
        let mut file = File::create(part.data_path().join(name)).expect("created");
        io::copy(&mut io::repeat(7).take(54 << 20), &mut file).expect("written");
        file.sync_all().expect("written");
    };
    start_container(&part, 1, true);
    fill("old");
    start_container(&part, 2, true);
    fs::remove_file(part.data_path().join("old")).expect("removed");
    start_container(&part, 3, true);
    let send_orders = async |known_snapshots: &[u64]| {
        let part = pb::SizedPart { known_snapshots: known_snapshots.to_vec(), ..part_keeping(3) };
        volumes.set_desired(pb::VolumeWork { sizes: vec![part], ..Default::default() });
        tokio::time::sleep(SPACE_POLL_INTERVAL * 2).await;
    };
    // Returns the reported snapshot numbers, and whether snapshots were pruned for space (`for_room`).
    let reported = || {
        let numbers = |state: &pb::KeptSnapshots| {
            state.snapshots.iter().map(|snapshot| snapshot.number).collect()
        };
        let report = volumes.report()?;
        Some((numbers(&report.snapshots[0]), report.snapshots[0].for_room))
    };
    let managers = async {
        send_orders(&[]).await;
        assert_eq!(reported(), Some((vec![1, 2], false)));
        send_orders(&[1, 2]).await;
        assert_eq!(reported(), None);
        fill("new");
        tokio::time::sleep(SPACE_POLL_INTERVAL * 2).await;
        assert_eq!(reported(), Some((vec![2], true)));
        send_orders(&[1, 2]).await;
        assert_eq!(reported(), Some((vec![2], true)), "the report is repeated");
        send_orders(&[2]).await;
        assert_eq!(reported(), None);
    };
    tokio::select! {
        () = run(&volumes) => unreachable!("the loop never returns"),
        () = managers => assert!(!part.space().expect("succeeds").is_nearly_full()),
    }
}
