//! On real images.

use std::fs::{self, File};
use std::io::Read as _;

use super::*;
use crate::storage::image_files::fixture::{Bench, copy};

/// A container of the service `db` starts, and writes its revision.
fn start(part: &Subvolumes, revision: u32, alone: bool) {
    let writer = Writer { service: "db".into(), revision };
    let turn = Turn { writer: &writer, at_ms: date_ms(), is_wanted: true, alone };
    hand_over(part, &turn).expect("handed over");
    fs::write(part.data().join("rows"), revision.to_string()).expect("written");
}

/// Number, revision before and after, and the revision that wrote what is in it.
fn listed(part: &Subvolumes) -> Vec<String> {
    let describe = |note: SnapshotNote| {
        let rows = fs::read_to_string(part.path(Shelf::Snapshots, note.number).join("rows"));
        let (of, before) = (note.of.revision, note.before_revision);
        format!("{}: {of} to {before} has {}", note.number, rows.expect("there"))
    };
    notes(part).expect("listed").into_iter().map(describe).collect()
}

fn keeping(snapshots: u32) -> pb::SizedPart {
    pb::SizedPart { copy: Some(copy(1)), size_bytes: 1, snapshots, ..Default::default() }
}

#[test]
fn a_snapshot_is_made_only_between_two_revisions_of_one_service() {
    let bench = Bench::new();
    let part = bench.btrfs(1);
    start(&part, 1, true);
    start(&part, 1, true);
    let other = Writer { service: "import".into(), revision: 9 };
    hand_over(&part, &Turn { writer: &other, at_ms: 0, is_wanted: true, alone: true })
        .expect("handed over");
    assert_eq!(listed(&part), [""; 0]);
    // The machine starts again.
    bench.file_systems.unmount(part.copy()).expect("free");
    bench.btrfs(1);
    for revision in [2, 2, 3] {
        start(&part, revision, true);
    }
    assert_eq!(listed(&part), ["1: 1 to 2 has 1", "2: 2 to 3 has 2"]);
    // Back to revision 1 with its data; then on, with numbers that were never used.
    part.replace(&part.path(Shelf::Snapshots, 1), 5).expect("replaced");
    prune(&part, &keeping(0), &[]).expect("pruned");
    start(&part, 1, true);
    start(&part, 4, true);
    assert_eq!(listed(&part), ["3: 1 to 4 has 1"]);
}

#[test]
fn replicas_that_take_turns_do_not_hide_the_snapshot_from_before_their_update() {
    let bench = Bench::new();
    let part = bench.btrfs(1);
    for revision in [1, 2, 1, 2, 1, 2] {
        start(&part, revision, false);
    }
    assert_eq!(listed(&part), ["1: 1 to 2 has 1", "2: 2 to 1 has 2"]);
}

#[test]
fn the_oldest_snapshots_go_but_none_that_a_restore_reads() {
    let bench = Bench::new();
    let part = bench.btrfs(1);
    (1..=5).for_each(|revision| start(&part, revision, true));
    part.replace(&part.path(Shelf::Snapshots, 4), 8).expect("replaced");
    assert!(!prune(&part, &keeping(2), &[1]).expect("pruned").for_room);
    assert_eq!(part.list(Shelf::Snapshots).expect("listed"), [1, 3, 4]);
    assert_eq!(part.list(Shelf::Aside).expect("listed"), [8], "not named, but young");
}

#[test]
fn removed_aside_is_deleted_at_once_with_its_nested_subvolumes() {
    let bench = Bench::new();
    let part = bench.btrfs(1);
    start(&part, 1, true);
    part.snapshot(Shelf::Aside, 2).expect("created");
    let inner = part.data().join("directory/inner");
    fs::create_dir(part.data().join("directory")).expect("created");
    bench.file_systems.create(&inner).expect("created");
    bench.file_systems.snapshot(&inner, &inner.join("read-only"), false).expect("created");
    let mut file = File::create(inner.join("large")).expect("created");
    io::copy(&mut io::repeat(7).take(40 << 20), &mut file).expect("written");
    file.sync_all().expect("synced");
    drop(file);
    // As after a takeover.
    part.set_aside(3).expect("set aside");
    let before = part.space().expect("measured").free_bytes;

    let wanted = pb::SizedPart { asides: vec![2], removed_asides: vec![3], ..keeping(2) };
    prune(&part, &wanted, &[]).expect("pruned");
    assert_eq!(part.list(Shelf::Aside).expect("listed"), [2]);
    assert!(part.space().expect("measured").free_bytes > before + (20 << 20));
}

#[test]
fn newest_snapshot_of_a_full_volume_is_deleted_only_if_that_frees_space() {
    let bench = Bench::new();
    let part = bench.btrfs(1);
    let fill = |name: &str, mebibytes: u64| {
        let mut file = File::create(part.data().join(name)).expect("created");
        io::copy(&mut io::repeat(7).take(mebibytes << 20), &mut file).expect("written");
        file.sync_all().expect("synced");
    };
    start(&part, 1, true);
    fill("table", 40);
    start(&part, 2, true);
    fill("runaway", 68);
    assert!(part.space().expect("measured").is_tight());
    let kept = prune(&part, &keeping(2), &[]).expect("pruned");
    assert_eq!((kept.notes.len(), kept.for_room), (1, false));

    fs::remove_file(part.data().join("table")).expect("removed");
    let kept = prune(&part, &keeping(2), &[]).expect("pruned");
    assert_eq!((kept.notes.len(), kept.for_room), (0, true));
}

#[test]
fn snapshot_from_before_a_reverted_update_outlasts_that_of_the_revert() {
    let bench = Bench::new();
    let part = bench.btrfs(1);
    for revision in [1, 2, 1] {
        start(&part, revision, true);
    }
    prune(&part, &keeping(1), &[]).expect("pruned");
    assert_eq!(listed(&part), ["1: 1 to 2 has 1"]);

    // The update is resumed twice, on data that its first attempt has changed.
    for revision in [2, 1, 2] {
        start(&part, revision, true);
    }
    prune(&part, &keeping(2), &[]).expect("pruned");
    assert_eq!(listed(&part), ["1: 1 to 2 has 1", "5: 1 to 2 has 1"]);

    // After a rollback with data, the next attempt is the first again.
    part.replace(&part.path(Shelf::Snapshots, 1), 9).expect("replaced");
    start(&part, 2, true);
    prune(&part, &keeping(1), &[]).expect("pruned");
    assert_eq!(listed(&part), ["6: 1 to 2 has 1"]);
}

#[tokio::test(start_paused = true)]
async fn snapshots_make_room_for_the_writer_and_the_managers_hear_why() {
    let bench = Bench::new();
    let (part, volumes) = (bench.btrfs(1), bench.volumes(bench.file_systems.clone()));
    let fill = |name: &str| {
        let mut file = File::create(part.data().join(name)).expect("made");
        io::copy(&mut io::repeat(7).take(54 << 20), &mut file).expect("written");
        file.sync_all().expect("written");
    };
    start(&part, 1, true);
    fill("old");
    start(&part, 2, true);
    fs::remove_file(part.data().join("old")).expect("removed");
    start(&part, 3, true);
    let told = async |known_snapshots: &[u64]| {
        let part = pb::SizedPart { known_snapshots: known_snapshots.to_vec(), ..keeping(3) };
        volumes.follow(pb::VolumeWork { sizes: vec![part], ..Default::default() });
        tokio::time::sleep(WATCHING * 2).await;
    };
    let reported = || {
        let numbers =
            |kept: &pb::KeptSnapshots| kept.snapshots.iter().map(|it| it.number).collect();
        let report = volumes.report()?;
        Some((numbers(&report.snapshots[0]), report.snapshots[0].for_room))
    };
    let managers = async {
        told(&[]).await;
        assert_eq!(reported(), Some((vec![1, 2], false)));
        told(&[1, 2]).await;
        assert_eq!(reported(), None);
        fill("new");
        tokio::time::sleep(WATCHING * 2).await;
        assert_eq!(reported(), Some((vec![2], true)));
        told(&[1, 2]).await;
        assert_eq!(reported(), Some((vec![2], true)), "it is repeated");
        told(&[2]).await;
        assert_eq!(reported(), None);
    };
    tokio::select! {
        () = run(&volumes) => unreachable!("it does not end"),
        () = managers => assert!(!part.space().expect("known").is_tight()),
    }
}
