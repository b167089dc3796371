//! Tests backups and restores with real restic, real file systems, and dumps in real containers.
//!
//! A *copy* is a volume's data on one node, and its *epoch* distinguishes it from other copies of the same data. The
//! *target* is the storage that holds the restic repository, and a *dump* is a backup of a command's output.

mod dumps;
mod isolation;
mod locks;
mod retention;
mod sets;

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::PathBuf;
use std::sync::Arc;

use cluster_daemon::wait::wait_until;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::back_up_part::Work;
use cluster_volume::storage::file_systems::StorageFormat;
use cluster_volume::storage::image_files;
use cluster_volume::storage::subvolumes::SubvolumeKind;
use cluster_volume::{LocalVolumes, backup};
use cluster_worker::node::Node;
use tokio::task::JoinSet;

use crate::real_host::{count_processes, script_task, with_real_host};
use crate::simulated_host::id;

const PLAIN_DIR: StorageFormat = StorageFormat { size_bytes: 0, btrfs: false };
/// Size of the backups that overflow their target. It is below restic's pack size of 16 MiB, because restic 0.14 can
/// deadlock if an upload fails while it queues the last pack.
const ONE_PACK_MIB: u64 = 15;
const EXT4: StorageFormat = StorageFormat { size_bytes: 16 << 20, btrfs: false };
const BTRFS: StorageFormat = StorageFormat { size_bytes: 128 << 20, btrfs: true };

/// The backup subsystem of a worker. Dropping it simulates a worker crash.
struct BackupFixture {
    volumes: Arc<LocalVolumes>,
    _running: JoinSet<()>,
}

impl BackupFixture {
    fn start(node: &Arc<Node>) -> Self {
        let (volumes, mut running) = (Arc::new(cluster_worker::volumes::new(node)), JoinSet::new());
        running.spawn(backup::run(volumes.clone()));
        Self { volumes, _running: running }
    }

    fn repository(&self) -> pb::Repository {
        let address = self.volumes.node.dirs.root().join("target").display().to_string();
        pb::Repository {
            address,
            password: "key".into(),
            host: "db-1".into(),
            credentials: Vec::new(),
        }
    }

    fn copy_path(&self, epoch: u64) -> PathBuf {
        self.volumes.node.dirs.parts_dir().join(format!("db-1/1-{epoch}"))
    }

    /// Mounts a volume copy as for a task, and returns its data directory.
    fn mount_copy(&self, epoch: u64, format: StorageFormat) -> PathBuf {
        let mount_ref = self.volumes.mount_refs.acquire(self.copy_path(epoch), 0);
        let data_dir =
            image_files::open(&self.volumes.node.file_systems, &mount_ref, format).unwrap();
        image_files::ensure_data_dir(&data_dir).unwrap();
        data_dir
    }

    fn destroy_copy(&self, epoch: u64) {
        self.volumes.node.file_systems.destroy(&self.copy_path(epoch)).unwrap();
    }

    fn backup_request(&self, operation_id: u64, from: Option<pb::StoredCopy>) -> pb::BackUpPart {
        let keep = Some(pb::KeepBackups { last: 1, ..Default::default() });
        pb::BackUpPart {
            ticket: operation_id,
            from,
            keep,
            repository: Some(self.repository()),
            ..Default::default()
        }
    }

    fn dump_request(&self, operation_id: u64, command: &str) -> pb::BackUpPart {
        pb::BackUpPart {
            command: command.into(),
            task_id: id(1),
            ..self.backup_request(operation_id, None)
        }
    }

    /// Returns a request to restore the newest backup. For a dump, `commands` holds the restore command and the command
    /// that first backs up the current data.
    fn restore_work(
        &self,
        operation_id: u64,
        to: Option<pb::StoredCopy>,
        commands: [&str; 2],
    ) -> pb::VolumeWork {
        let [command, backup_command] = commands.map(str::to_owned);
        let repository = Some(self.repository());
        let from = pb::FromBackup {
            repository,
            command,
            backup_command,
            task_id: id(1),
            ..Default::default()
        };
        let source = Some(pb::restore_part::Source::Backup(from));
        let restore = vec![pb::RestorePart { ticket: operation_id, to, source, set_aside: 0 }];
        pb::VolumeWork { restore, ..Default::default() }
    }

    async fn run_backup(&self, request: pb::BackUpPart) -> pb::FinishedWork {
        self.run_work(pb::VolumeWork { back_up: vec![request], ..Default::default() }).await
    }

    async fn run_work(&self, work: pb::VolumeWork) -> pb::FinishedWork {
        self.volumes.set_desired(work);
        loop {
            if let Some(finished) =
                self.volumes.report().and_then(|mut report| report.finished.pop())
            {
                return finished;
            }
            self.volumes.report_pending.notified().await;
        }
    }

    /// Returns the method and the size in bytes of each backup.
    async fn list_backups(&self) -> Vec<(String, u64)> {
        let listed = backup::list(&self.volumes.node, &self.repository()).await.unwrap().0;
        listed.into_iter().map(|backup| (backup.method, backup.bytes)).collect()
    }
}

fn stored_copy(epoch: u64, format: StorageFormat) -> Option<pb::StoredCopy> {
    let copy = pb::PartCopy { volume: "db".into(), volume_id: 1, part: "1".into(), epoch };
    Some(pb::StoredCopy { copy: Some(copy), size_bytes: format.size_bytes, btrfs: format.btrfs })
}

#[test]
fn snapshot_restores_once_into_every_storage_format() {
    with_real_host(async |mut host| {
        let (scope, node) = host.start_with_node().await;
        let backups = BackupFixture::start(&node);
        let data_dir = backups.mount_copy(1, BTRFS);
        fs::write(data_dir.join("file"), "rows").unwrap();
        chown(&data_dir, Some(70), Some(70)).unwrap();
        let result = backups.run_backup(backups.backup_request(1, stored_copy(1, BTRFS))).await;
        let backup = result.backup.expect(&result.error);
        assert_eq!((&*backup.method, backup.bytes), ("snapshot", 4));
        assert!(
            backups
                .volumes
                .subvolumes(&backups.copy_path(1))
                .list(SubvolumeKind::Backup)
                .unwrap()
                .is_empty()
        );

        // Turn the copy into a second copy, which has only replicated snapshots. The newest backup, and therefore the
        // restores below, come from such a snapshot.
        let secondary = backups.volumes.subvolumes(&backups.copy_path(1));
        secondary.snapshot(SubvolumeKind::Round, 1).unwrap();
        secondary.delete_data().unwrap();
        assert_eq!(
            backups.run_backup(backups.backup_request(9, stored_copy(1, BTRFS))).await.error,
            ""
        );
        assert!(!secondary.data_path().exists(), "the backup must not promote the second copy");

        for (epoch, format) in [(2, PLAIN_DIR), (3, EXT4), (4, BTRFS)] {
            fs::write(backups.mount_copy(epoch, format).join("of an earlier try"), "").unwrap();
            let restored = backups
                .run_work(backups.restore_work(epoch, stored_copy(epoch, format), ["", ""]))
                .await;
            assert_eq!(restored.error, "");
            let data_dir = backups.mount_copy(epoch, format);
            assert_eq!(fs::read_dir(&data_dir).unwrap().count(), 1, "{format:?}");
            assert_eq!(fs::read(data_dir.join("file")).unwrap(), b"rows");
            assert_eq!(data_dir.metadata().unwrap().uid(), 70);
        }
        backups
            .volumes
            .subvolumes(&backups.copy_path(4))
            .snapshot(SubvolumeKind::PreUpdate, 1)
            .expect("the restored copy is a subvolume");

        // A restarted worker does not repeat a finished restore.
        drop(backups);
        let backups = BackupFixture::start(&node);
        fs::write(backups.copy_path(2).join("file"), "newer rows").unwrap();
        assert_eq!(
            backups
                .run_work(backups.restore_work(2, stored_copy(2, PLAIN_DIR), ["", ""]))
                .await
                .error,
            ""
        );
        assert_eq!(fs::read(backups.copy_path(2).join("file")).unwrap(), b"newer rows");
        [1, 3, 4].into_iter().for_each(|epoch| backups.destroy_copy(epoch));
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn backup_and_verify_report_data_larger_than_volume() {
    with_real_host(async |mut host| {
        let (scope, node) = host.start_with_node().await;
        let backups = BackupFixture::start(&node);
        let data_dir = backups.mount_copy(1, BTRFS);
        fs::write(data_dir.join("file"), vec![7; 45 << 20]).unwrap();
        for clone in ["second", "third"] {
            let mut cp = std::process::Command::new("cp");
            cp.args(["--reflink=always", "file", clone]).current_dir(&data_dir);
            assert!(cp.status().unwrap().success());
        }
        let result = backups.run_backup(backups.backup_request(1, stored_copy(1, BTRFS))).await;
        assert!(result.backup.is_some() && result.error.contains("--size 184M db`"), "{result:?}");
        let verify = pb::BackUpPart {
            work: Work::Verify.into(),
            ..backups.backup_request(2, stored_copy(1, BTRFS))
        };
        let error = backups.run_backup(verify).await.error;
        assert!(error.contains("is intact, but") && error.contains("--size"), "{error}");
        assert_eq!(
            backups.run_backup(backups.backup_request(3, stored_copy(1, BTRFS))).await.error,
            ""
        );
        backups.destroy_copy(1);
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn in_use_backup_forces_rereading_of_recent_files() {
    with_real_host(async |mut host| {
        let (scope, node) = host.start_with_node().await;
        let backups = BackupFixture::start(&node);
        let directory = backups.mount_copy(1, PLAIN_DIR).join("base");
        let file = directory.join("mapped");
        fs::create_dir(&directory).unwrap();
        fs::write(&file, "rows").unwrap();
        let before = file.metadata().unwrap();
        assert_eq!(
            backups.run_backup(backups.backup_request(1, stored_copy(1, PLAIN_DIR))).await.error,
            ""
        );
        let after = file.metadata().unwrap();
        // The backup must have changed the file's ctime: restic compares it with the previous backup's, and so reads
        // the file again next time.
        assert_ne!((before.ctime(), before.ctime_nsec()), (after.ctime(), after.ctime_nsec()));
        assert_eq!(before.modified().unwrap(), after.modified().unwrap());
        host.stop_worker(scope).await;
        host
    });
}
