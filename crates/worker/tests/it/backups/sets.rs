//! Backup sets. Two copies stand for the volumes `db` and `log`, each with its own repository.

use cluster_pb::control::v1::Backup;

use super::*;

fn log_repository(backups: &Backups) -> pb::Repository {
    let own = backups.repository();
    pb::Repository { address: format!("{}-log", own.address), ..own }
}

/// `db` is on btrfs, and `log` is a folder whose task was stopped.
fn members(backups: &Backups, ticket: u64) -> Vec<pb::BackUpPart> {
    let db = pb::BackUpPart {
        set: vec!["db/1".into(), "log/1".into()],
        keep: Some(pb::KeepBackups { last: 5, ..Default::default() }),
        stopped: true,
        ..backups.backup(ticket, stored(1, BTRFS))
    };
    let (from, repository) = (stored(2, FOLDER), Some(log_repository(backups)));
    vec![db.clone(), pb::BackUpPart { ticket: ticket + 1, from, repository, ..db }]
}

/// Returns the error of each member.
async fn run(backups: &Backups, back_up: Vec<pb::BackUpPart>) -> Vec<String> {
    let count = back_up.len();
    backups.volumes.follow(pb::VolumeWork { back_up, ..Default::default() });
    let finished = || backups.volumes.report().unwrap_or_default().finished;
    until(|| finished().len() == count).await;
    finished().into_iter().map(|finished| finished.error).collect()
}

async fn listed(backups: &Backups, repository: pb::Repository) -> Vec<Backup> {
    backup::list(&backups.volumes.node, &repository).await.unwrap().0
}

#[test]
fn members_share_their_time_and_a_restore_skips_an_incomplete_set() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let backups = Backups::start(&node);
        let folders = [backups.open(1, BTRFS), backups.open(2, FOLDER)];
        for (ticket, rows) in [(10, "first"), (20, "second")] {
            for folder in &folders {
                fs::write(folder.join("file"), rows).unwrap();
            }
            assert_eq!(run(&backups, members(&backups, ticket)).await, ["", ""]);
        }
        let db = listed(&backups, backups.repository()).await;
        let log = listed(&backups, log_repository(&backups)).await;
        assert_eq!((db[1].at_ms, &db[1].set), (log[1].at_ms, &log[1].set));
        assert_eq!(db[1].set, ["db/1", "log/1"]);
        assert_eq!([&db[1].method, &log[1].method], ["snapshot", "stopped"]);
        let snapshots = backups.volumes.subvolumes(&backups.copy(1)).list(Shelf::Backup);
        assert!(snapshots.unwrap().is_empty());

        // This is what the target holds if the machine is lost between the two uploads.
        let index = PathBuf::from(log_repository(&backups).address).join("snapshots");
        let mut files = fs::read_dir(index).unwrap().flatten();
        let newest = files.find(|file| file.file_name().to_string_lossy().starts_with(&log[1].id));
        fs::remove_file(newest.unwrap().path()).unwrap();
        let mut work = backups.restore(30, stored(3, FOLDER), ["", ""]);
        let Some(pb::restore_part::Source::Backup(from)) = &mut work.restore[0].source else {
            panic!("it restores a backup");
        };
        from.partners.insert("log/1".into(), log_repository(&backups));
        assert_eq!(backups.finish(work).await.error, "");
        assert_eq!(fs::read(backups.copy(3).join("file")).unwrap(), b"first");
        backups.close(1);
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn a_set_that_fails_leaves_no_member() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let backups = Backups::start(&node);
        fs::write(backups.open(1, BTRFS).join("file"), "rows").unwrap();
        // The second member is larger than the disk of its repository.
        let mut random = fs::File::open("/dev/urandom").unwrap().take(ONE_PACK_MIB << 20);
        let mut file = fs::File::create(backups.open(2, FOLDER).join("file")).unwrap();
        io::copy(&mut random, &mut file).unwrap();
        let disk = backups.open(3, EXT4);
        std::os::unix::fs::symlink(disk, log_repository(&backups).address).unwrap();

        let mut opening = members(&backups, 10);
        opening.iter_mut().for_each(|item| item.set_work(Work::Open));
        assert_eq!(run(&backups, opening).await, ["", ""]);
        let errors = run(&backups, members(&backups, 20)).await;
        assert!(errors.iter().all(|error| error.contains("enlarge the target")), "{errors:?}");
        let errors = run(&backups, members(&backups, 30)[..1].to_vec()).await;
        assert!(errors[0].contains("called off"), "{errors:?}");
        assert_eq!(backups.listed().await, []);
        [1, 3].into_iter().for_each(|epoch| backups.close(epoch));
        machine.stop(scope).await;
        machine
    });
}
