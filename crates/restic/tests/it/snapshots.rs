//! Tests of backup, restore, retention and password management.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};

use cluster_restic::{NewSnapshotMetadata, ResticError, SnapshotRetention};

use crate::{METADATA, init_repository, read_dump};

#[tokio::test]
async fn restore_preserves_owners_modes_links_and_xattrs() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("1-7");
    fs::create_dir_all(source.join("empty")).unwrap();
    fs::write(source.join("file"), "rows").unwrap();
    fs::hard_link(source.join("file"), source.join("same")).unwrap();
    symlink("/etc/passwd", source.join("link")).unwrap();
    xattr::set(source.join("file"), "user.note", b"kept").unwrap();
    for (path, mode) in [(source.clone(), 0o700), (source.join("file"), 0o4750)] {
        chown(&path, Some(70), Some(71)).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    }
    let repository = init_repository(dir.path()).await.with_low_priority();
    let metadata = NewSnapshotMetadata { method: "in-use", ..METADATA };
    let id = repository.store_dir(metadata, &source, 4).await.unwrap();
    let [listed] = &repository.snapshots().await.unwrap()[..] else {
        panic!("expected one snapshot")
    };
    assert_eq!(
        (&listed.id, &*listed.method, listed.bytes, &*listed.host),
        (&id, "in-use", 4, "db-1")
    );

    repository.restore(&id, &dir.path().join("out")).await.unwrap();
    let restored_dir = dir.path().join("out/data");
    let ownership = |name: &str| {
        let file = restored_dir.join(name).symlink_metadata().unwrap();
        (file.uid(), file.gid(), file.mode() & 0o7777)
    };
    assert_eq!([ownership(""), ownership("file")], [(70, 71, 0o700), (70, 71, 0o4750)]);
    assert_eq!(fs::read(restored_dir.join("same")).unwrap(), b"rows");
    assert_eq!(restored_dir.join("file").metadata().unwrap().nlink(), 2);
    assert_eq!(fs::read_link(restored_dir.join("link")).unwrap().to_str(), Some("/etc/passwd"));
    assert_eq!(xattr::get(restored_dir.join("file"), "user.note").unwrap().unwrap(), b"kept");
    assert!(restored_dir.join("empty").is_dir());
}

#[tokio::test]
async fn backup_tolerates_vanishing_files() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("from");
    fs::create_dir(&source).unwrap();
    fs::write(source.join("stays"), "rows").unwrap();
    let repository = init_repository(dir.path()).await;
    let churn = async {
        for number in 0..u64::MAX {
            fs::write(source.join((number + 200).to_string()), [1; 1000]).unwrap();
            let _ = fs::remove_file(source.join(number.to_string()));
            tokio::task::yield_now().await;
        }
    };
    let id = tokio::select! {
        stored = repository.store_dir(METADATA, &source, 0) => stored.unwrap(),
        () = churn => unreachable!(),
    };
    let mut contents = Vec::new();
    repository.dump(&id, "data/stays", &mut contents).await.unwrap();
    assert_eq!(contents, b"rows");
}

#[tokio::test]
async fn retention_forgets_only_routine_snapshots_of_host() {
    let dir = tempfile::tempdir().unwrap();
    let repository = init_repository(dir.path()).await;
    let mut ids = Vec::new();
    let set_aside = NewSnapshotMetadata { is_set_aside: true, ..METADATA };
    for (metadata, name) in [
        (NewSnapshotMetadata { host: "db-0", ..METADATA }, "dump"),
        (set_aside, "dump"),
        (METADATA, "old"),
    ] {
        ids.push(repository.store_bytes(metadata, name, name.as_bytes()).await.unwrap());
    }
    let stored = repository.store_stream(METADATA, "dump", &b"newest"[..], async { Ok(()) });
    let (newest, bytes) = stored.await.unwrap();
    assert!(!repository.forget("db-1", SnapshotRetention::default()).await.unwrap());
    assert!(
        repository
            .forget("db-1", SnapshotRetention { last: 1, ..SnapshotRetention::default() })
            .await
            .unwrap()
    );
    repository.prune().await.unwrap();
    let remaining = repository.snapshots().await.unwrap();
    let summary: Vec<_> = remaining
        .iter()
        .map(|snapshot| (&snapshot.id, snapshot.bytes, snapshot.is_set_aside))
        .collect();
    assert_eq!(summary, [(&ids[0], 4, false), (&ids[1], 4, true), (&newest, bytes, false)]);
    assert_eq!(read_dump(&repository, &newest).await, b"newest");
}

#[tokio::test]
async fn check_and_restore_detect_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("from");
    fs::create_dir(&source).unwrap();
    let numbers: String = (0..20_000u64).map(|n| (n * n).to_string()).collect();
    // The file name appears in restic's output, and must not be mistaken for the cause of the error.
    fs::write(source.join("timeout"), numbers).unwrap();
    let repository = init_repository(dir.path()).await;
    let id = repository.store_dir(METADATA, &source, 0).await.unwrap();
    repository.check(1, 1).await.unwrap();
    let pack_dirs = fs::read_dir(dir.path().join("repository/data")).unwrap();
    let packs = pack_dirs.flat_map(|dir| fs::read_dir(dir.unwrap().path()).unwrap());
    let pack = packs.map(Result::unwrap).max_by_key(|pack| pack.metadata().unwrap().len());
    let pack = pack.unwrap().path();
    let mut bytes = fs::read(&pack).unwrap();
    bytes[100] ^= 1;
    fs::write(&pack, bytes).unwrap();
    let checked = repository.check(1, 1).await;
    assert!(matches!(checked, Err(ResticError::Damaged { .. })), "{checked:?}");
    let restored = repository.restore(&id, &dir.path().join("out")).await;
    assert!(matches!(restored, Err(ResticError::Damaged { .. })), "{restored:?}");
}

#[tokio::test]
async fn passwords_are_added_once_and_can_be_removed() {
    let dir = tempfile::tempdir().unwrap();
    let old_handle = init_repository(dir.path()).await;
    let new_handle = old_handle.with_password("second");
    assert!(old_handle.add_password("second").await.unwrap());
    assert!(!old_handle.add_password("second").await.unwrap());
    new_handle.remove_password(crate::PASSWORD).await.unwrap();
    new_handle.snapshots().await.unwrap();
    assert!(matches!(old_handle.snapshots().await, Err(ResticError::WrongPassword { .. })));
}

#[tokio::test]
async fn bandwidth_limit_applies_only_with_low_priority() {
    let dir = tempfile::tempdir().unwrap();
    let (program, log) = (dir.path().join("restic"), dir.path().join("restic.log"));
    fs::write(&program, "#!/bin/sh\necho \"$@\" >>\"$0.log\"\nexec restic \"$@\"\n").unwrap();
    fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    let repository =
        init_repository(dir.path()).await.with_program(program).with_bandwidth_limit(Some(512));
    let is_limited = || fs::read_to_string(&log).unwrap().contains("--limit-upload=512");
    repository.snapshots().await.unwrap();
    assert!(!is_limited());
    repository.with_low_priority().snapshots().await.unwrap();
    assert!(is_limited());
}

#[tokio::test]
async fn cache_drops_the_snapshots_that_another_machine_forgot() {
    let dir = tempfile::tempdir().unwrap();
    let source = dir.path().join("1-7");
    fs::create_dir(&source).unwrap();
    let repository = init_repository(dir.path()).await;
    let forgotten = repository.store_dir(METADATA, &source, 0).await.unwrap();
    let kept = repository.store_dir(METADATA, &source, 0).await.unwrap();
    let is_cached = |id: &str| {
        let mut caches = fs::read_dir(dir.path().join("work/cache")).unwrap().flatten();
        let cache = caches.find(|entry| entry.path().is_dir()).unwrap().path();
        let mut files = fs::read_dir(cache.join("snapshots").join(&id[..2])).unwrap().flatten();
        files.any(|file| file.file_name().to_string_lossy().starts_with(id))
    };
    let other_machine = repository.clone().with_work_dir(dir.path().join("other"));
    other_machine.forget_by_id(std::slice::from_ref(&forgotten)).await.unwrap();
    assert!(is_cached(&forgotten));
    assert_eq!(repository.snapshots().await.unwrap().len(), 1);
    assert_eq!((is_cached(&forgotten), is_cached(&kept)), (false, true));
}
