//! Tests which backups are kept when data is missing, the target is full or the repository is damaged.

use super::*;

#[test]
fn missing_data_evicts_no_backup_and_checks_remove_scratch() {
    with_real_host(async |mut host| {
        let (scope, node) = host.start_with_node().await;
        let leftover = node.data.volumes().backups_dir().join("scratch/9");
        fs::create_dir_all(&leftover).unwrap();
        let backups = BackupFixture::start(&node);
        fs::write(backups.mount_copy(1, PLAIN_DIR).join("file"), "rows").unwrap();
        let stopped_request = pb::BackUpPart {
            stopped: true,
            ..backups.backup_request(1, stored_copy(1, PLAIN_DIR))
        };
        assert_eq!(backups.run_backup(stopped_request).await.backup.unwrap().method, "stopped");
        fs::write(backups.mount_copy(2, EXT4).join("file"), "more rows").unwrap();
        assert_eq!(
            backups.run_backup(backups.backup_request(2, stored_copy(2, EXT4))).await.error,
            ""
        );
        let missing = backups.run_backup(backups.backup_request(3, stored_copy(3, BTRFS))).await;
        assert!(missing.error.starts_with("its data is missing"), "{missing:?}");
        assert_eq!(backups.list_backups().await, [("in-use".to_owned(), 9)]);
        for (operation_id, work) in [(4, Work::Check), (5, Work::Verify)] {
            let request = pb::BackUpPart {
                work: work.into(),
                subset: 1,
                ..backups.backup_request(operation_id, None)
            };
            assert_eq!(backups.run_backup(request).await.error, "");
        }
        assert_eq!(fs::read_dir(leftover.parent().unwrap()).unwrap().count(), 0);

        // First the target lacks a backup that the managers know of. Then the whole target is missing.
        let with_unknown_backup = |operation_id, work: Work| pb::BackUpPart {
            work: work.into(),
            newest: "0123abcd".into(),
            ..backups.backup_request(operation_id, stored_copy(2, EXT4))
        };
        let verify_error = backups.run_backup(with_unknown_backup(6, Work::Verify)).await.error;
        assert!(verify_error.contains("no backup 0123abcd"), "{verify_error}");
        let target = PathBuf::from(backups.repository().address);
        fs::remove_dir_all(&target).unwrap();
        let backup_error = backups.run_backup(with_unknown_backup(7, Work::Backup)).await.error;
        assert!(backup_error.contains("mount that storage") && !target.exists(), "{backup_error}");
        backups.destroy_copy(2);
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn recovered_cluster_reads_original_backups_with_separate_retention() {
    with_real_host(async |mut host| {
        let (scope, node) = host.start_with_node().await;
        let backups = BackupFixture::start(&node);
        fs::write(backups.mount_copy(1, PLAIN_DIR).join("file"), "rows").unwrap();
        let recovered_repo = pb::Repository { host: "db-1@7".into(), ..backups.repository() };
        let recovered_request = |operation_id, work: Work| pb::BackUpPart {
            work: work.into(),
            repository: Some(recovered_repo.clone()),
            ..backups.backup_request(operation_id, stored_copy(1, PLAIN_DIR))
        };
        assert_eq!(
            backups.run_backup(backups.backup_request(1, stored_copy(1, PLAIN_DIR))).await.error,
            ""
        );
        assert_eq!(backups.run_backup(recovered_request(2, Work::Verify)).await.error, "");
        let recovered_id =
            backups.run_backup(recovered_request(3, Work::Backup)).await.backup.unwrap().id;
        assert_eq!(
            backups.run_backup(backups.backup_request(4, stored_copy(1, PLAIN_DIR))).await.error,
            ""
        );
        let (listed, foreign_ids) =
            backup::list(&backups.volumes.node, &backups.repository()).await.unwrap();
        assert_eq!((listed.len(), foreign_ids), (2, vec![recovered_id]));
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn retention_frees_a_full_target_and_keeps_the_newest_backup() {
    with_real_host(async |mut host| {
        let (scope, node) = host.start_with_node().await;
        let backups = BackupFixture::start(&node);
        let data_dir = backups.mount_copy(1, PLAIN_DIR);
        // The target is a file system with space for two backups of 9 MiB.
        let disk = backups.mount_copy(2, StorageFormat { size_bytes: 48 << 20, btrfs: false });
        let space = nix::sys::statvfs::statvfs(&disk).unwrap();
        let surplus = space.blocks_available() * space.fragment_size() - (23 << 20);
        fs::write(disk.join("ballast"), vec![1; surplus as usize]).unwrap();
        let target = PathBuf::from(backups.repository().address);
        std::os::unix::fs::symlink(&disk, &target).unwrap();
        let back_up = async |operation_id: u64, mebibytes: u64, keep_last: u32| {
            let mut random = fs::File::open("/dev/urandom").unwrap().take(mebibytes << 20);
            io::copy(&mut random, &mut fs::File::create(data_dir.join("file")).unwrap()).unwrap();
            let keep = Some(pb::KeepBackups { last: keep_last, ..Default::default() });
            let request = pb::BackUpPart {
                keep,
                ..backups.backup_request(operation_id, stored_copy(1, PLAIN_DIR))
            };
            backups.run_backup(request).await.error
        };
        assert_eq!(back_up(1, 9, 5).await, "");
        assert_eq!(back_up(2, 9, 5).await, "");
        assert_eq!(back_up(3, 10, 1).await, "");
        let error = back_up(4, ONE_PACK_MIB, 1).await;
        assert!(error.ends_with("enlarge the target, or lower --backup-keep"), "{error}");
        assert_eq!(backups.list_backups().await, [("in-use".to_owned(), 10 << 20)]);
        backups.destroy_copy(2);
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn corruption_suspends_retention_until_repository_is_repaired() {
    with_real_host(async |mut host| {
        let (scope, node) = host.start_with_node().await;
        let backups = BackupFixture::start(&node);
        let mut random = fs::File::open("/dev/urandom").unwrap().take(1 << 20);
        let mut file = fs::File::create(backups.mount_copy(1, PLAIN_DIR).join("file")).unwrap();
        io::copy(&mut random, &mut file).unwrap();
        let run = async |operation_id: u64, work: Work| {
            let request = backups.backup_request(operation_id, stored_copy(1, PLAIN_DIR));
            backups.run_backup(pb::BackUpPart { work: work.into(), ..request }).await
        };
        assert_eq!(run(1, Work::Backup).await.error, "");
        let target = PathBuf::from(backups.repository().address);
        let dirs = fs::read_dir(target.join("data")).unwrap();
        let packs = dirs.flat_map(|dir| fs::read_dir(dir.unwrap().path()).unwrap());
        let pack = packs.map(Result::unwrap).max_by_key(|pack| pack.metadata().unwrap().len());
        let pack = pack.unwrap().path();
        let flip_a_bit = || {
            let mut bytes = fs::read(&pack).unwrap();
            bytes[100] ^= 1;
            fs::write(&pack, bytes).unwrap();
        };
        flip_a_bit();
        let remedy = "then run `clusterctl volume backup db/1`";
        let error = run(2, Work::Verify).await.error;
        assert!(error.contains(remedy), "{error}");
        let unverified = run(3, Work::Backup).await;
        assert!(unverified.backup.is_none() && unverified.error.contains(remedy), "{unverified:?}");
        assert_eq!(
            backups.list_backups().await.len(),
            2,
            "retention would have kept only one backup"
        );

        flip_a_bit();
        assert_eq!(run(4, Work::Verify).await.error, "");
        assert_eq!(run(5, Work::Backup).await.error, "");
        assert_eq!(backups.list_backups().await.len(), 1);
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn verify_clears_damage_marker_although_newest_backup_is_gone() {
    with_real_host(async |mut host| {
        let (scope, node) = host.start_with_node().await;
        let backups = BackupFixture::start(&node);
        fs::write(backups.mount_copy(1, PLAIN_DIR).join("file"), "rows").unwrap();
        let target =
            cluster_restic::RepositoryTarget::new(&backups.repository().address, b"").unwrap();
        let repository = cluster_restic::ResticRepository::new(target, "key");
        Box::pin(repository.open_or_init()).await.unwrap();
        let marker = cluster_restic::NewSnapshotMetadata {
            host: "damaged",
            method: "damaged",
            is_set_aside: false,
        };
        Box::pin(repository.store_bytes(marker, "damaged", b"report")).await.unwrap();

        let verify = pb::BackUpPart {
            work: Work::Verify.into(),
            newest: "0123abcd".into(),
            ..backups.backup_request(1, stored_copy(1, PLAIN_DIR))
        };
        let error = backups.run_backup(verify).await.error;
        assert!(error.contains("no backup 0123abcd"), "{error}");
        assert_eq!(
            backups.run_backup(backups.backup_request(2, stored_copy(1, PLAIN_DIR))).await.error,
            ""
        );
        assert_eq!(backups.list_backups().await.len(), 1);
        host.stop_worker(scope).await;
        host
    });
}
