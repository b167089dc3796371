//! Tests of subvolume operations on real btrfs images. A *second copy* is a replica, a *round* is one replicated
//! snapshot, and data that is *set aside* is kept after it was replaced.

use super::*;
use crate::storage::image_files::fixture::{BTRFS, VolumeFixture};
use crate::storage::image_files::open;

fn write(subvolume: &Path, text: &str) {
    fs::write(subvolume.join("rows"), text).expect("written");
}

fn read(subvolume: &Path) -> String {
    fs::read_to_string(subvolume.join("rows")).expect("exists")
}

#[test]
fn second_copy_is_promoted_from_newest_complete_round() {
    let fixture = VolumeFixture::new();
    let subvolumes = fixture.btrfs_copy(1);
    for round in [9, 10] {
        write(&subvolumes.data_path(), &format!("round {round}"));
        subvolumes.snapshot(SubvolumeKind::Round, round).expect("created");
    }
    fixture
        .file_systems
        .create_subvolume(&subvolumes.path(SubvolumeKind::Round, 11))
        .expect("an incomplete round is created");
    write(&subvolumes.data_path(), "never sent");
    for _ in 0..2 {
        subvolumes.set_aside(3).expect("set aside");
    }
    fixture.file_systems.mount(&fixture.mount_ref(1), BTRFS).expect("maintained");
    assert!(!subvolumes.data_path().exists());
    let data = open(&fixture.file_systems, &fixture.mount_ref(1), BTRFS).expect("opened");
    assert_eq!(read(&data), "round 10");
    assert_eq!(read(&subvolumes.path(SubvolumeKind::SetAside, 3)), "never sent");
    write(&data, "goes on");
    subvolumes.set_aside(3).expect_err("the number is taken");
    assert_eq!(
        read(&open(&fixture.file_systems, &fixture.mount_ref(1), BTRFS).expect("opened")),
        "goes on"
    );
}

#[test]
fn interrupted_replace_can_be_repeated() {
    let fixture = VolumeFixture::new();
    let subvolumes = fixture.btrfs_copy(1);
    write(&subvolumes.data_path(), "good");
    let good_snapshot = subvolumes.snapshot(SubvolumeKind::PreUpdate, 1).expect("created");
    // Create the leftovers of an attempt that was interrupted before the exchange.
    subvolumes.snapshot(SubvolumeKind::SetAside, 7).expect("created");
    fixture
        .file_systems
        .snapshot(&good_snapshot, &subvolumes.copy_dir().join(STAGING_NAME), true)
        .expect("created");
    write(&subvolumes.data_path(), "damaged");
    subvolumes
        .replace(&subvolumes.path(SubvolumeKind::PreUpdate, 2), 7)
        .expect_err("the source is missing");
    assert_eq!(read(&subvolumes.data_path()), "damaged");
    subvolumes.replace(&good_snapshot, 7).expect("replaced");
    assert_eq!(read(&subvolumes.data_path()), "good");
    write(&subvolumes.data_path(), "good, and more");
    subvolumes.replace(&good_snapshot, 7).expect("done already");
    assert_eq!(read(&subvolumes.data_path()), "good, and more");
    assert_eq!(read(&subvolumes.path(SubvolumeKind::SetAside, 7)), "damaged");
    assert!(subvolumes.set_aside_age(7).expect("succeeds") < Duration::from_secs(60));
    assert!(!subvolumes.copy_dir().join(STAGING_NAME).exists());
}

#[test]
fn data_in_full_image_can_be_replaced() {
    let fixture = VolumeFixture::new();
    let subvolumes = fixture.btrfs_copy(1);
    write(&subvolumes.data_path(), "good");
    let good_snapshot = subvolumes.snapshot(SubvolumeKind::PreUpdate, 1).expect("created");
    let mut file = File::create(subvolumes.data_path().join("large")).expect("created");
    let error = io::copy(&mut io::repeat(7), &mut file).expect_err("the image fills up");
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    drop(file);
    assert!(subvolumes.space().expect("succeeds").is_nearly_full());
    subvolumes.replace(&good_snapshot, 2).expect("replaced");
    subvolumes
        .delete(SubvolumeKind::SetAside, 2)
        .and_then(|()| subvolumes.reclaim_space())
        .expect("deleted");
    assert!(!subvolumes.space().expect("succeeds").is_nearly_full());
}

#[test]
fn data_with_a_nested_subvolume_is_not_replaced() {
    let fixture = VolumeFixture::new();
    let subvolumes = fixture.btrfs_copy(1);
    write(&subvolumes.data_path(), "good");
    let good_snapshot = subvolumes.snapshot(SubvolumeKind::PreUpdate, 1).expect("created");
    write(&subvolumes.data_path(), "damaged");
    fixture.file_systems.create_subvolume(&subvolumes.data_path().join("inner")).expect("created");
    let error = subvolumes.replace(&good_snapshot, 2).expect_err("refused").to_string();
    assert!(error.starts_with("`inner` in it is a btrfs subvolume"), "{error}");
    assert_eq!(read(&subvolumes.data_path()), "damaged");
    fixture.file_systems.delete_subvolume(&subvolumes.data_path().join("inner")).expect("deleted");
    subvolumes.replace(&good_snapshot, 3).expect("replaced");
    assert_eq!(read(&subvolumes.data_path()), "good");
}

#[test]
fn data_with_nested_subvolume_is_deleted() {
    let fixture = VolumeFixture::new();
    let subvolumes = fixture.btrfs_copy(1);
    fixture.file_systems.create_subvolume(&subvolumes.data_path().join("inner")).expect("created");
    for _ in 0..2 {
        subvolumes.delete_data().expect("dropped");
        assert!(!subvolumes.data_path().exists());
    }
}
