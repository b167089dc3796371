//! Tests of local restores, on simulated file systems. The tests of [`CopySubvolumes`] cover real disk images.

use std::path::Path;
use std::time::Duration;

use cluster_model::TaskId;

use super::*;
use crate::storage::file_systems::simulated::SimulatedFileSystems;
use crate::storage::image_files;
use crate::storage::image_files::fixture::{BTRFS, VolumeFixture, pb_copy};

/// Creates the copy (the volume's data on this node) with this epoch (generation number). Its data is one file with
/// this text.
fn create_copy(
    volumes: &LocalVolumes,
    epoch: u64,
    format: StorageFormat,
    text: &str,
) -> CopySubvolumes {
    let dir = volumes
        .node
        .dirs
        .copy_dir(&decode_required_copy(&Some(pb_copy(epoch))).expect("a valid copy"));
    let mount_ref = volumes.mount_refs.acquire(dir, 1);
    let data = image_files::open(&volumes.node.file_systems, &mount_ref, format).expect("created");
    image_files::ensure_data_dir(&data)
        .and_then(|()| fs::write(data.join("rows"), text))
        .expect("written");
    volumes.subvolumes(mount_ref.copy_dir())
}

fn read_rows(dir: &Path) -> String {
    fs::read_to_string(dir.join("rows")).expect("exists")
}

fn restore_item(
    to_epoch: u64,
    from_epochs: &[u64],
    snapshot: u64,
    set_aside: u64,
) -> pb::RestorePart {
    let copies = from_epochs.iter().copied().map(pb_copy).collect();
    pb::RestorePart {
        ticket: 77,
        to: Some(pb::StoredCopy { copy: Some(pb_copy(to_epoch)), size_bytes: 1, btrfs: true }),
        source: Some(pb::restore_part::Source::Copy(pb::FromCopy { copies, snapshot, set_aside })),
        set_aside: if from_epochs.contains(&to_epoch) { 9 } else { 0 },
    }
}

/// Runs the restore as a newly started worker would. Returns the reported error, or `None` if the restore is still
/// waiting.
async fn run_restore(volumes: &Arc<LocalVolumes>, item: pb::RestorePart) -> Option<String> {
    volumes.set_desired(pb::VolumeWork::default());
    let sizes = vec![pb::SizedPart { copy: Some(pb_copy(1)), ..Default::default() }];
    volumes.set_desired(pb::VolumeWork { restore: vec![item], sizes, ..Default::default() });
    tokio::time::timeout(Duration::from_secs(5), run(volumes))
        .await
        .expect_err("the loop never returns");
    Some(volumes.report()?.finished.pop()?.error)
}

#[tokio::test(start_paused = true)]
async fn revert_waits_for_containers_and_is_idempotent() {
    let fixture = VolumeFixture::new();
    let volumes = fixture.volumes(Arc::new(SimulatedFileSystems));
    let part = create_copy(&volumes, 1, BTRFS, "good");
    part.snapshot(SubvolumeKind::PreUpdate, 4).expect("created");
    create_copy(&volumes, 1, BTRFS, "damaged");
    let attachment_label =
        serde_json::json!({"slot": "db.1", "copies": [part.copy_dir()], "alone": true});
    let attachment_label = attachment_label.to_string();
    volumes.attachments.adopt(TaskId(1), Some(&attachment_label));
    assert_eq!(run_restore(&volumes, restore_item(1, &[1], 4, 0)).await, None);
    assert_eq!(read_rows(&part.data_path()), "damaged");
    volumes.attachments.detach(TaskId(1));
    for _ in 0..2 {
        assert_eq!(run_restore(&volumes, restore_item(1, &[1], 4, 0)).await.as_deref(), Some(""));
        assert_eq!(
            [read_rows(&part.data_path()), read_rows(&part.path(SubvolumeKind::SetAside, 9))],
            ["good", "damaged"]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn set_aside_data_is_found_in_every_format() {
    let fixture = VolumeFixture::new();
    let volumes = fixture.volumes(Arc::new(SimulatedFileSystems));
    create_copy(&volumes, 2, StorageFormat::default(), "a whole folder");
    create_copy(&volumes, 3, StorageFormat { btrfs: false, ..BTRFS }, "a whole image");
    let second_copy = create_copy(&volumes, 4, BTRFS, "a second copy");
    second_copy
        .snapshot(SubvolumeKind::Round, 1)
        .and_then(|_| second_copy.delete_data())
        .expect("created");
    create_copy(&volumes, 5, BTRFS, "a subvolume").set_aside(6).expect("set aside");
    create_copy(&volumes, 5, BTRFS, "what came after it");
    let contents = ["a whole folder", "a whole image", "a second copy", "a subvolume"];
    for (epoch, text) in (2..).zip(contents) {
        // The node has not yet renamed the copy to its newest epoch.
        assert_eq!(
            run_restore(&volumes, restore_item(20, &[10, epoch], 0, 6)).await.as_deref(),
            Some("")
        );
        assert_eq!(read_rows(&fixture.copy_dir(20).join("data")), text);
    }
}

#[tokio::test(start_paused = true)]
async fn missing_source_fails_without_restoring_other_data() {
    let fixture = VolumeFixture::new();
    let volumes = fixture.volumes(Arc::new(SimulatedFileSystems));
    let part = create_copy(&volumes, 1, BTRFS, "today's");
    fs::create_dir(fixture.copy_dir(2)).expect("an image was mounted there");
    for item in [
        restore_item(1, &[1], 4, 0),
        restore_item(20, &[1], 0, 4),
        restore_item(20, &[2], 0, 4),
        restore_item(20, &[3], 4, 0),
    ] {
        let error = run_restore(&volumes, item).await.expect("the restore finished");
        assert!(error.ends_with(" 4 is no longer on its node"), "{error}");
    }
    assert_eq!(read_rows(&part.data_path()), "today's");
    assert!(!fixture.copy_dir(20).exists() && !fixture.copy_dir(3).exists());
}
