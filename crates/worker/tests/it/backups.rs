//! Backups and restores with the real restic, real file systems, and dumps in real containers.

mod isolation;
mod locks;
mod sets;

use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::back_up_part::Work;
use cluster_volume::storage::file_systems::Form;
use cluster_volume::storage::image_files;
use cluster_volume::storage::subvolumes::Shelf;
use cluster_volume::{Volumes, backup};
use cluster_worker::node::Node;
use tokio::task::JoinSet;

use crate::machine::{on_a_machine, processes, script};
use crate::site::id;

const FOLDER: Form = Form { size_bytes: 0, btrfs: false };
/// Backups that overflow their target are smaller than restic's pack size of 16 MiB, because restic 0.14 can deadlock
/// if an upload fails while it queues the last pack.
const ONE_PACK_MIB: u64 = 15;
const EXT4: Form = Form { size_bytes: 16 << 20, btrfs: false };
const BTRFS: Form = Form { size_bytes: 128 << 20, btrfs: true };

/// The part of a worker that makes backups. Dropping it is that worker's death.
struct Backups {
    volumes: Arc<Volumes>,
    _running: JoinSet<()>,
}

impl Backups {
    fn start(node: &Arc<Node>) -> Self {
        let (volumes, mut running) = (Arc::new(cluster_worker::volumes::new(node)), JoinSet::new());
        running.spawn(backup::run(volumes.clone()));
        Self { volumes, _running: running }
    }

    fn repository(&self) -> pb::Repository {
        let address = self.volumes.node.data.root().join("target").display().to_string();
        pb::Repository {
            address,
            password: "key".into(),
            host: "db-1".into(),
            credentials: Vec::new(),
        }
    }

    fn copy(&self, epoch: u64) -> PathBuf {
        self.volumes.node.data.parts().join(format!("db-1/1-{epoch}"))
    }

    /// As for a task.
    fn open(&self, epoch: u64, form: Form) -> PathBuf {
        let claim = self.volumes.claims.claim(self.copy(epoch), 0);
        let data = image_files::open(&self.volumes.node.file_systems, &claim, form).unwrap();
        image_files::make_empty(&data).unwrap();
        data
    }

    fn close(&self, epoch: u64) {
        self.volumes.node.file_systems.close(&self.copy(epoch)).unwrap();
    }

    fn backup(&self, ticket: u64, from: Option<pb::StoredCopy>) -> pb::BackUpPart {
        let keep = Some(pb::KeepBackups { last: 1, ..Default::default() });
        pb::BackUpPart {
            ticket,
            from,
            keep,
            repository: Some(self.repository()),
            ..Default::default()
        }
    }

    fn dump(&self, ticket: u64, command: &str) -> pb::BackUpPart {
        pb::BackUpPart { command: command.into(), task_id: id(1), ..self.backup(ticket, None) }
    }

    fn restore(
        &self,
        ticket: u64,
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
            id: String::new(),
            partners: Default::default(),
        };
        let source = Some(pb::restore_part::Source::Backup(from));
        let restore = vec![pb::RestorePart { ticket, to, source, set_aside: 0 }];
        pb::VolumeWork { restore, ..Default::default() }
    }

    async fn run(&self, item: pb::BackUpPart) -> pb::FinishedWork {
        self.finish(pb::VolumeWork { back_up: vec![item], ..Default::default() }).await
    }

    async fn finish(&self, work: pb::VolumeWork) -> pb::FinishedWork {
        self.volumes.follow(work);
        loop {
            if let Some(finished) =
                self.volumes.report().and_then(|mut report| report.finished.pop())
            {
                return finished;
            }
            self.volumes.news.notified().await;
        }
    }

    async fn listed(&self) -> Vec<(String, u64)> {
        let listed = backup::list(&self.volumes.node, &self.repository()).await.unwrap().0;
        listed.into_iter().map(|backup| (backup.method, backup.bytes)).collect()
    }
}

fn stored(epoch: u64, form: Form) -> Option<pb::StoredCopy> {
    let copy = pb::PartCopy { volume: "db".into(), volume_id: 1, part: "1".into(), epoch };
    Some(pb::StoredCopy { copy: Some(copy), size_bytes: form.size_bytes, btrfs: form.btrfs })
}

async fn until(is_so: impl Fn() -> bool) {
    while !is_so() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn a_snapshot_comes_back_into_every_kind_of_copy_and_only_once() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let backups = Backups::start(&node);
        let data = backups.open(1, BTRFS);
        fs::write(data.join("file"), "rows").unwrap();
        chown(&data, Some(70), Some(70)).unwrap();
        let made = backups.run(backups.backup(1, stored(1, BTRFS))).await;
        let backup = made.backup.expect(&made.error);
        assert_eq!((&*backup.method, backup.bytes), ("snapshot", 4));
        assert!(
            backups.volumes.subvolumes(&backups.copy(1)).list(Shelf::Backup).unwrap().is_empty()
        );

        // As a second copy has it: the newest backup, and so the restores below, come from its round.
        let second = backups.volumes.subvolumes(&backups.copy(1));
        second.snapshot(Shelf::Shipped, 1).unwrap();
        second.drop_data().unwrap();
        assert_eq!(backups.run(backups.backup(9, stored(1, BTRFS))).await.error, "");
        assert!(!second.data().exists(), "it stays a second copy");

        for (epoch, form) in [(2, FOLDER), (3, EXT4), (4, BTRFS)] {
            fs::write(backups.open(epoch, form).join("of an earlier try"), "").unwrap();
            let restored =
                backups.finish(backups.restore(epoch, stored(epoch, form), ["", ""])).await;
            assert_eq!(restored.error, "");
            let data = backups.open(epoch, form);
            assert_eq!(fs::read_dir(&data).unwrap().count(), 1, "{form:?}");
            assert_eq!(fs::read(data.join("file")).unwrap(), b"rows");
            assert_eq!(data.metadata().unwrap().uid(), 70);
        }
        backups
            .volumes
            .subvolumes(&backups.copy(4))
            .snapshot(Shelf::Snapshots, 1)
            .expect("a subvolume");

        drop(backups);
        let backups = Backups::start(&node);
        fs::write(backups.copy(2).join("file"), "newer rows").unwrap();
        assert_eq!(backups.finish(backups.restore(2, stored(2, FOLDER), ["", ""])).await.error, "");
        assert_eq!(fs::read(backups.copy(2).join("file")).unwrap(), b"newer rows");
        [1, 3, 4].into_iter().for_each(|epoch| backups.close(epoch));
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn missing_data_pushes_no_backup_out_and_checks_leave_nothing() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let left = node.data.volumes().backups().join("scratch/9");
        fs::create_dir_all(&left).unwrap();
        let backups = Backups::start(&node);
        fs::write(backups.open(1, FOLDER).join("file"), "rows").unwrap();
        let stopped = pb::BackUpPart { stopped: true, ..backups.backup(1, stored(1, FOLDER)) };
        assert_eq!(backups.run(stopped).await.backup.unwrap().method, "stopped");
        fs::write(backups.open(2, EXT4).join("file"), "more rows").unwrap();
        assert_eq!(backups.run(backups.backup(2, stored(2, EXT4))).await.error, "");
        let missing = backups.run(backups.backup(3, stored(3, BTRFS))).await;
        assert!(missing.error.starts_with("its data is missing"), "{missing:?}");
        assert_eq!(backups.listed().await, [("in-use".to_owned(), 9)]);
        for (ticket, work) in [(4, Work::Check), (5, Work::Verify)] {
            let item =
                pb::BackUpPart { work: work.into(), subset: 1, ..backups.backup(ticket, None) };
            assert_eq!(backups.run(item).await.error, "");
        }
        assert_eq!(fs::read_dir(left.parent().unwrap()).unwrap().count(), 0);

        // The managers know of a backup that the target lacks; then the target is gone.
        let knowing = |ticket, work: Work| pb::BackUpPart {
            work: work.into(),
            newest: "0123abcd".into(),
            ..backups.backup(ticket, stored(2, EXT4))
        };
        let other = backups.run(knowing(6, Work::Verify)).await.error;
        assert!(other.contains("no backup 0123abcd"), "{other}");
        let target = PathBuf::from(backups.repository().address);
        fs::remove_dir_all(&target).unwrap();
        let gone = backups.run(knowing(7, Work::Backup)).await.error;
        assert!(gone.contains("mount that storage") && !target.exists(), "{gone}");
        backups.close(2);
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn recovered_cluster_reads_the_backups_of_the_original_and_has_its_own_retention() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let backups = Backups::start(&node);
        fs::write(backups.open(1, FOLDER).join("file"), "rows").unwrap();
        let recovered = pb::Repository { host: "db-1@7".into(), ..backups.repository() };
        let of_recovered = |ticket, work: Work| pb::BackUpPart {
            work: work.into(),
            repository: Some(recovered.clone()),
            ..backups.backup(ticket, stored(1, FOLDER))
        };
        assert_eq!(backups.run(backups.backup(1, stored(1, FOLDER))).await.error, "");
        assert_eq!(backups.run(of_recovered(2, Work::Verify)).await.error, "");
        let practice = backups.run(of_recovered(3, Work::Backup)).await.backup.unwrap().id;
        assert_eq!(backups.run(backups.backup(4, stored(1, FOLDER))).await.error, "");
        let (listed, foreign) =
            backup::list(&backups.volumes.node, &backups.repository()).await.unwrap();
        assert_eq!((listed.len(), foreign), (2, vec![practice]));
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn retention_frees_a_full_target_and_keeps_the_newest_backup() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let backups = Backups::start(&node);
        let data = backups.open(1, FOLDER);
        // The target is a file system with space for two backups of 9 MiB.
        let disk = backups.open(2, Form { size_bytes: 48 << 20, btrfs: false });
        let space = nix::sys::statvfs::statvfs(&disk).unwrap();
        let surplus = space.blocks_available() * space.fragment_size() - (23 << 20);
        fs::write(disk.join("ballast"), vec![1; surplus as usize]).unwrap();
        let target = PathBuf::from(backups.repository().address);
        std::os::unix::fs::symlink(&disk, &target).unwrap();
        let back_up = async |ticket: u64, mebibytes: u64, last: u32| {
            let mut random = fs::File::open("/dev/urandom").unwrap().take(mebibytes << 20);
            io::copy(&mut random, &mut fs::File::create(data.join("file")).unwrap()).unwrap();
            let keep = Some(pb::KeepBackups { last, ..Default::default() });
            let item = pb::BackUpPart { keep, ..backups.backup(ticket, stored(1, FOLDER)) };
            backups.run(item).await.error
        };
        assert_eq!(back_up(1, 9, 5).await, "");
        assert_eq!(back_up(2, 9, 5).await, "");
        assert_eq!(back_up(3, 10, 1).await, "");
        let error = back_up(4, ONE_PACK_MIB, 1).await;
        assert!(error.ends_with("enlarge the target, or lower --backup-keep"), "{error}");
        assert_eq!(backups.listed().await, [("in-use".to_owned(), 10 << 20)]);
        backups.close(2);
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn damage_suspends_the_retention_until_the_repository_is_repaired() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let backups = Backups::start(&node);
        let mut random = fs::File::open("/dev/urandom").unwrap().take(1 << 20);
        let mut file = fs::File::create(backups.open(1, FOLDER).join("file")).unwrap();
        io::copy(&mut random, &mut file).unwrap();
        let run = async |ticket: u64, work: Work| {
            let item = backups.backup(ticket, stored(1, FOLDER));
            backups.run(pb::BackUpPart { work: work.into(), ..item }).await
        };
        assert_eq!(run(1, Work::Backup).await.error, "");
        let target = PathBuf::from(backups.repository().address);
        let folders = fs::read_dir(target.join("data")).unwrap();
        let packs = folders.flat_map(|folder| fs::read_dir(folder.unwrap().path()).unwrap());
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
        let untrusted = run(3, Work::Backup).await;
        assert!(untrusted.backup.is_none() && untrusted.error.contains(remedy), "{untrusted:?}");
        assert_eq!(backups.listed().await.len(), 2, "the retention keeps only one");

        flip_a_bit();
        assert_eq!(run(4, Work::Verify).await.error, "");
        assert_eq!(run(5, Work::Backup).await.error, "");
        assert_eq!(backups.listed().await.len(), 1);
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn verify_removes_the_damage_marker_after_a_repair_that_removed_the_newest_backup() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let backups = Backups::start(&node);
        fs::write(backups.open(1, FOLDER).join("file"), "rows").unwrap();
        let target = cluster_restic::Target::new(&backups.repository().address, b"").unwrap();
        let repository = cluster_restic::Repository::new(target, "key");
        Box::pin(repository.open()).await.unwrap();
        let marker =
            cluster_restic::Label { host: "damaged", method: "damaged", is_set_aside: false };
        Box::pin(repository.store_bytes(marker, "damaged", b"report")).await.unwrap();

        let verify = pb::BackUpPart {
            work: Work::Verify.into(),
            newest: "0123abcd".into(),
            ..backups.backup(1, stored(1, FOLDER))
        };
        let error = backups.run(verify).await.error;
        assert!(error.contains("no backup 0123abcd"), "{error}");
        assert_eq!(backups.run(backups.backup(2, stored(1, FOLDER))).await.error, "");
        assert_eq!(backups.listed().await.len(), 1);
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn backup_and_verify_report_files_that_would_not_fit_the_volume() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let backups = Backups::start(&node);
        let data = backups.open(1, BTRFS);
        fs::write(data.join("file"), vec![7; 45 << 20]).unwrap();
        for clone in ["second", "third"] {
            let mut cp = std::process::Command::new("cp");
            cp.args(["--reflink=always", "file", clone]).current_dir(&data);
            assert!(cp.status().unwrap().success());
        }
        let made = backups.run(backups.backup(1, stored(1, BTRFS))).await;
        assert!(made.backup.is_some() && made.error.contains("--size 184M db`"), "{made:?}");
        let verify =
            pb::BackUpPart { work: Work::Verify.into(), ..backups.backup(2, stored(1, BTRFS)) };
        let error = backups.run(verify).await.error;
        assert!(error.contains("is intact, but") && error.contains("--size"), "{error}");
        assert_eq!(backups.run(backups.backup(3, stored(1, BTRFS))).await.error, "");
        backups.close(1);
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn backup_of_files_in_use_makes_the_next_one_read_recent_files_again() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let backups = Backups::start(&node);
        let directory = backups.open(1, FOLDER).join("base");
        let file = directory.join("mapped");
        fs::create_dir(&directory).unwrap();
        fs::write(&file, "rows").unwrap();
        let before = file.metadata().unwrap();
        assert_eq!(backups.run(backups.backup(1, stored(1, FOLDER))).await.error, "");
        let after = file.metadata().unwrap();
        // restic compares the ctime with the one in the previous backup.
        assert_ne!((before.ctime(), before.ctime_nsec()), (after.ctime(), after.ctime_nsec()));
        assert_eq!(before.modified().unwrap(), after.modified().unwrap());
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn a_dump_that_fails_or_is_called_off_leaves_no_backup() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let (mut session, _) = machine.manager.session().await;
        session.assign(10, true, vec![script(1, "", |_| {})]).await;
        session.recorded(&id(1), "running").await;
        let backups = Backups::start(&node);
        let failed =
            backups.run(backups.dump(1, "(seq 100000; echo broken >&2; exit 3) | cat")).await;
        assert_eq!(
            (&*failed.error, failed.backup),
            ("the backup command ended with code 3: broken", None)
        );

        let back_up = vec![backups.dump(2, "seq 100000; sleep 7701; true")];
        backups.volumes.follow(pb::VolumeWork { back_up, ..Default::default() });
        until(|| processes("sleep 7701") == 1).await;
        backups.volumes.follow(pb::VolumeWork::default());
        until(|| processes("sleep 7701") == 0).await;

        let killed = backups.run(backups.dump(3, "seq 100000; kill -9 $$")).await;
        assert!(killed.backup.is_none() && !killed.error.is_empty(), "{killed:?}");
        assert_eq!(backups.listed().await, []);
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn a_dump_is_read_after_one_of_what_is_there_and_never_twice() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let (mut session, _) = machine.manager.session().await;
        session.assign(10, true, vec![script(1, "", |_| {})]).await;
        session.recorded(&id(1), "running").await;
        let backups = Backups::start(&node);
        assert_eq!(backups.run(backups.dump(1, "seq 100000")).await.error, "");
        let restored =
            backups.finish(backups.restore(2, None, ["cat >> /tmp/rows", "echo present"])).await;
        assert_eq!(restored.error, "");
        assert_eq!(machine.shell(1, "seq 100000 | cmp - /tmp/rows && echo same").await, "same\n");
        assert_eq!(
            backups.listed().await,
            [("dump".to_owned(), 588_895), ("set-aside".to_owned(), 8)]
        );
        let refused = backups.finish(backups.restore(3, None, ["echo no >&2; exit 2", ""])).await;
        assert!(
            refused.error.starts_with("the restore command ended with code 2: no"),
            "{refused:?}"
        );

        let slow = backups.restore(4, None, ["cat >> /tmp/rows; sleep 7702; true", ""]);
        backups.volumes.follow(slow.clone());
        until(|| processes("sleep 7702") == 1).await;
        drop(backups);
        until(|| processes("sleep 7702") == 0).await;
        let again = Backups::start(&node).finish(slow).await;
        assert!(again.error.starts_with("it was cut off"), "{again:?}");
        assert_eq!(machine.shell(1, "wc -l < /tmp/rows").await.trim(), "200000");
        machine.stop(scope).await;
        machine
    });
}
