//! What is stored comes back, and what is forgotten.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};

use cluster_restic::{Error, Keep, Label};

use crate::{LABEL, dumped, made};

#[tokio::test]
async fn a_folder_comes_back_as_data_with_owners_modes_links_and_attributes() {
    let folder = tempfile::tempdir().unwrap();
    let from = folder.path().join("1-7");
    fs::create_dir_all(from.join("empty")).unwrap();
    fs::write(from.join("file"), "rows").unwrap();
    fs::hard_link(from.join("file"), from.join("same")).unwrap();
    symlink("/etc/passwd", from.join("link")).unwrap();
    xattr::set(from.join("file"), "user.note", b"kept").unwrap();
    for (path, mode) in [(from.clone(), 0o700), (from.join("file"), 0o4750)] {
        chown(&path, Some(70), Some(71)).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
    }
    let repository = made(folder.path()).await.stepping_back();
    let label = Label { method: "in-use", ..LABEL };
    let id = repository.store_folder(label, &from, 4).await.unwrap();
    let [listed] = &repository.snapshots().await.unwrap()[..] else { panic!("not one") };
    assert_eq!(
        (&listed.id, &*listed.method, listed.bytes, &*listed.host),
        (&id, "in-use", 4, "db-1")
    );

    repository.restore(&id, &folder.path().join("out")).await.unwrap();
    let to = folder.path().join("out/data");
    let facts = |name: &str| {
        let file = to.join(name).symlink_metadata().unwrap();
        (file.uid(), file.gid(), file.mode() & 0o7777)
    };
    assert_eq!([facts(""), facts("file")], [(70, 71, 0o700), (70, 71, 0o4750)]);
    assert_eq!(fs::read(to.join("same")).unwrap(), b"rows");
    assert_eq!(to.join("file").metadata().unwrap().nlink(), 2);
    assert_eq!(fs::read_link(to.join("link")).unwrap().to_str(), Some("/etc/passwd"));
    assert_eq!(xattr::get(to.join("file"), "user.note").unwrap().unwrap(), b"kept");
    assert!(to.join("empty").is_dir());
}

#[tokio::test]
async fn files_that_come_and_go_meanwhile_do_not_fail_a_backup() {
    let folder = tempfile::tempdir().unwrap();
    let from = folder.path().join("from");
    fs::create_dir(&from).unwrap();
    fs::write(from.join("stays"), "rows").unwrap();
    let repository = made(folder.path()).await;
    let churn = async {
        for number in 0u64.. {
            fs::write(from.join((number + 200).to_string()), [1; 1000]).unwrap();
            let _ = fs::remove_file(from.join(number.to_string()));
            tokio::task::yield_now().await;
        }
    };
    let id = tokio::select! {
        stored = repository.store_folder(LABEL, &from, 0) => stored.unwrap(),
        () = churn => unreachable!(),
    };
    let mut stayed = Vec::new();
    repository.dump(&id, "data/stays", &mut stayed).await.unwrap();
    assert_eq!(stayed, b"rows");
}

#[tokio::test]
async fn only_routine_snapshots_of_the_host_are_forgotten_whatever_their_paths() {
    let folder = tempfile::tempdir().unwrap();
    let repository = made(folder.path()).await;
    let mut ids = Vec::new();
    let aside = Label { is_set_aside: true, ..LABEL };
    for (label, name) in
        [(Label { host: "db-0", ..LABEL }, "dump"), (aside, "dump"), (LABEL, "old")]
    {
        ids.push(repository.store_bytes(label, name, name.as_bytes()).await.unwrap());
    }
    let stored = repository.store_stream(LABEL, "dump", &b"newest"[..], async { Ok(()) });
    let (newest, bytes) = stored.await.unwrap();
    assert!(!repository.forget("db-1", Keep::default()).await.unwrap());
    assert!(repository.forget("db-1", Keep { last: 1, ..Keep::default() }).await.unwrap());
    repository.prune().await.unwrap();
    let left = repository.snapshots().await.unwrap();
    let facts: Vec<_> = left.iter().map(|left| (&left.id, left.bytes, left.is_set_aside)).collect();
    assert_eq!(facts, [(&ids[0], 4, false), (&ids[1], 4, true), (&newest, bytes, false)]);
    assert_eq!(dumped(&repository, &newest).await, b"newest");
}

#[tokio::test]
async fn damage_is_found_by_a_check_and_by_a_restore() {
    let folder = tempfile::tempdir().unwrap();
    let from = folder.path().join("from");
    fs::create_dir(&from).unwrap();
    let numbers: String = (0..20_000u64).map(|n| (n * n).to_string()).collect();
    // The name appears in restic's output, and must not be taken for the cause.
    fs::write(from.join("timeout"), numbers).unwrap();
    let repository = made(folder.path()).await;
    let id = repository.store_folder(LABEL, &from, 0).await.unwrap();
    repository.check(1, 1).await.unwrap();
    let folders = fs::read_dir(folder.path().join("repository/data")).unwrap();
    let packs = folders.flat_map(|folder| fs::read_dir(folder.unwrap().path()).unwrap());
    let pack = packs.map(Result::unwrap).max_by_key(|pack| pack.metadata().unwrap().len());
    let pack = pack.unwrap().path();
    let mut bytes = fs::read(&pack).unwrap();
    bytes[100] ^= 1;
    fs::write(&pack, bytes).unwrap();
    let checked = repository.check(1, 1).await;
    assert!(matches!(checked, Err(Error::Damaged { .. })), "{checked:?}");
    let restored = repository.restore(&id, &folder.path().join("out")).await;
    assert!(matches!(restored, Err(Error::Damaged { .. })), "{restored:?}");
}

#[tokio::test]
async fn passwords_are_added_once_and_can_be_removed() {
    let folder = tempfile::tempdir().unwrap();
    let first = made(folder.path()).await;
    let second = first.with_password("second");
    assert!(first.add_password("second").await.unwrap());
    assert!(!first.add_password("second").await.unwrap());
    second.remove_password(crate::PASSWORD).await.unwrap();
    second.snapshots().await.unwrap();
    assert!(matches!(first.snapshots().await, Err(Error::WrongPassword { .. })));
}

#[tokio::test]
async fn bandwidth_limit_applies_only_with_low_priority() {
    let folder = tempfile::tempdir().unwrap();
    let (program, log) = (folder.path().join("restic"), folder.path().join("restic.log"));
    fs::write(&program, "#!/bin/sh\necho \"$@\" >>\"$0.log\"\nexec restic \"$@\"\n").unwrap();
    fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    let repository =
        made(folder.path()).await.with_program(program).with_bandwidth_limit(Some(512));
    let is_limited = || fs::read_to_string(&log).unwrap().contains("--limit-upload=512");
    repository.snapshots().await.unwrap();
    assert!(!is_limited());
    repository.stepping_back().snapshots().await.unwrap();
    assert!(is_limited());
}
