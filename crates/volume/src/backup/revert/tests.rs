//! With plain folders; real images are behind the tests of [`Subvolumes`].

use std::path::Path;
use std::time::Duration;

use cluster_model::TaskId;

use super::*;
use crate::storage::file_systems::plain::PlainFolders;
use crate::storage::image_files;
use crate::storage::image_files::fixture::{BTRFS, Bench, copy};

/// A copy whose data has this text.
fn make(volumes: &Volumes, epoch: u64, form: Form, text: &str) -> Subvolumes {
    let folder = volumes.node.data.part(&named(&Some(copy(epoch))).expect("named"));
    let claim = volumes.claims.claim(folder, 1);
    let data = image_files::open(&volumes.node.file_systems, &claim, form).expect("made");
    image_files::make_empty(&data)
        .and_then(|()| fs::write(data.join("rows"), text))
        .expect("written");
    volumes.subvolumes(claim.copy())
}

fn read(folder: &Path) -> String {
    fs::read_to_string(folder.join("rows")).expect("there")
}

fn item(to: u64, from: &[u64], snapshot: u64, set_aside: u64) -> pb::RestorePart {
    let copies = from.iter().copied().map(copy).collect();
    pb::RestorePart {
        ticket: 77,
        to: Some(pb::StoredCopy { copy: Some(copy(to)), size_bytes: 1, btrfs: true }),
        source: Some(pb::restore_part::Source::Copy(pb::FromCopy { copies, snapshot, set_aside })),
        set_aside: if from.contains(&to) { 9 } else { 0 },
    }
}

/// The error that a worker reports which has just started; none: it still waits.
async fn ask(volumes: &Arc<Volumes>, item: pb::RestorePart) -> Option<String> {
    volumes.follow(pb::VolumeWork::default());
    let sizes = vec![pb::SizedPart { copy: Some(copy(1)), ..Default::default() }];
    volumes.follow(pb::VolumeWork { restore: vec![item], sizes, ..Default::default() });
    tokio::time::timeout(Duration::from_secs(5), run(volumes)).await.expect_err("it does not end");
    Some(volumes.report()?.finished.pop()?.error)
}

#[tokio::test(start_paused = true)]
async fn a_part_goes_back_once_and_only_when_no_container_has_it() {
    let bench = Bench::new();
    let volumes = bench.volumes(Arc::new(PlainFolders));
    let part = make(&volumes, 1, BTRFS, "good");
    part.snapshot(Shelf::Snapshots, 4).expect("made");
    make(&volumes, 1, BTRFS, "damaged");
    let label = serde_json::json!({"slot": "db.1", "copies": [part.copy()], "alone": true});
    let label = label.to_string();
    volumes.holds.adopt(TaskId(1), Some(&label));
    assert_eq!(ask(&volumes, item(1, &[1], 4, 0)).await, None);
    assert_eq!(read(&part.data()), "damaged");
    volumes.holds.give_back(TaskId(1));
    for _ in 0..2 {
        assert_eq!(ask(&volumes, item(1, &[1], 4, 0)).await.as_deref(), Some(""));
        assert_eq!([read(&part.data()), read(&part.path(Shelf::Aside, 9))], ["good", "damaged"]);
    }
}

#[tokio::test(start_paused = true)]
async fn what_was_set_aside_is_found_in_each_of_its_forms() {
    let bench = Bench::new();
    let volumes = bench.volumes(Arc::new(PlainFolders));
    make(&volumes, 2, Form::default(), "a whole folder");
    make(&volumes, 3, Form { btrfs: false, ..BTRFS }, "a whole image");
    let second = make(&volumes, 4, BTRFS, "a second copy");
    second.snapshot(Shelf::Shipped, 1).and_then(|_| second.drop_data()).expect("made");
    make(&volumes, 5, BTRFS, "a subvolume").set_aside(6).expect("set aside");
    make(&volumes, 5, BTRFS, "what came after it");
    let forms = ["a whole folder", "a whole image", "a second copy", "a subvolume"];
    for (epoch, text) in (2..).zip(forms) {
        // Its node has not given it its newest name yet.
        assert_eq!(ask(&volumes, item(20, &[10, epoch], 0, 6)).await.as_deref(), Some(""));
        assert_eq!(read(&bench.copy(20).join("data")), text);
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_else_is_restored_in_the_place_of_what_is_missing() {
    let bench = Bench::new();
    let volumes = bench.volumes(Arc::new(PlainFolders));
    let part = make(&volumes, 1, BTRFS, "today's");
    fs::create_dir(bench.copy(2)).expect("an image was mounted there");
    for item in
        [item(1, &[1], 4, 0), item(20, &[1], 0, 4), item(20, &[2], 0, 4), item(20, &[3], 4, 0)]
    {
        let error = ask(&volumes, item).await.expect("it ended");
        assert!(error.ends_with(" 4 is no longer on its node"), "{error}");
    }
    assert_eq!(read(&part.data()), "today's");
    assert!(!bench.copy(20).exists() && !bench.copy(3).exists());
}
