//! Failures produce specific errors and leave no snapshot.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cluster_restic::{ResticError, ResticRepository, SnapshotRetention};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{Signal, raise};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt as _, repeat};
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use crate::servers::S3_CREDENTIALS;
use crate::{METADATA, init_repository, read_dump, repository_at};

#[tokio::test]
async fn missing_binary_missing_repository_and_wrong_password_differ() {
    let dir = tempfile::tempdir().unwrap();
    let missing = repository_at(dir.path().join("nowhere").to_str().unwrap(), "");
    assert!(matches!(missing.snapshots().await, Err(ResticError::Missing { .. })));
    let no_binary = missing.with_program(dir.path().join("restic"));
    assert!(matches!(no_binary.open_or_init().await, Err(ResticError::NotInstalled { .. })));
    let wrong_password =
        ResticRepository::new(init_repository(dir.path()).await.target().clone(), "another");
    assert!(matches!(wrong_password.open_or_init().await, Err(ResticError::WrongPassword { .. })));
}

#[tokio::test]
async fn old_restic_runs_and_errors_include_version() {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("restic");
    let script = "#!/bin/sh
case $* in
version) echo restic 0.12.1 compiled with go1.18.1 on linux/amd64 ;;
*snapshots*) echo '[]' ;;
*) echo 'Fatal: unsupported repository version' >&2; exit 1 ;;
esac
";
    // A child process writes the script, because a write descriptor of this process could leak into another test's fork
    // and make the script's execution fail with ETXTBSY.
    let mut write_script = std::process::Command::new("sh");
    write_script
        .args(["-c", r#"printf %s "$1" >"$0" && chmod 700 "$0""#])
        .arg(&program)
        .arg(script);
    assert!(write_script.status().unwrap().success());
    let repository =
        repository_at(dir.path().join("backups").to_str().unwrap(), "").with_program(program);
    assert!(repository.snapshots().await.unwrap().is_empty());
    let error = repository.prune().await.unwrap_err().to_string();
    let expected = "repository version; restic 0.12.1 is too old: install 0.14 or later";
    assert!(error.contains(expected), "{error}");
}

#[tokio::test]
async fn failed_empty_or_cancelled_stream_leaves_no_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let repository = init_repository(dir.path()).await;
    // The data exceeds the pipe buffer, so restic must have started reading, and therefore holds its lock.
    let rows = || repeat(b'x').take(1 << 20);
    let failed = repository.store_stream(METADATA, "dump", rows(), async { Err("code 1".into()) });
    assert_eq!(failed.await.unwrap_err().to_string(), "code 1");
    let empty = repository.store_stream(METADATA, "dump", &b""[..], async { Ok(()) }).await;
    assert!(matches!(empty, Err(ResticError::Stream(_))), "{empty:?}");
    let (consumed_tx, consumed_rx) = oneshot::channel();
    let endless = async {
        consumed_tx.send(()).unwrap();
        std::future::pending().await
    };
    tokio::select! {
        result = repository.store_stream(METADATA, "dump", rows(), endless) => panic!("{result:?}"),
        _ = consumed_rx => {}
    }
    assert_eq!(count_locks(dir.path()), 1);
    repository
        .forget("db-1", SnapshotRetention { last: 1, ..SnapshotRetention::default() })
        .await
        .unwrap();
    assert_eq!((count_locks(dir.path()), repository.snapshots().await.unwrap()), (0, Vec::new()));
}

#[tokio::test]
async fn killed_parent_leaves_no_partial_snapshot() {
    const CHILD_DIR_ENV: &str = "RESTIC_TEST_CHILD_DIR";
    if let Some(dir) = std::env::var_os(CHILD_DIR_ENV) {
        let dir = Path::new(&dir);
        let repository = init_repository(dir).await;
        let kill_self = async {
            fs::write(dir.join("restic"), fs::read("/proc/thread-self/children").unwrap()).unwrap();
            raise(Signal::SIGKILL).map_err(|errno| errno.to_string())
        };
        let stored =
            repository.store_stream(METADATA, "dump", repeat(b'x').take(1 << 20), kill_self).await;
        panic!("still alive: {stored:?}");
    }
    // As a subreaper, this process adopts the orphaned restic and can wait for it.
    set_child_subreaper(true).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap());
    let killed = child
        .arg("killed_parent_leaves_no_partial_snapshot")
        .env(CHILD_DIR_ENV, dir.path())
        .output()
        .unwrap();
    assert_eq!(killed.status.signal(), Some(Signal::SIGKILL as i32), "{killed:?}");
    let restic_pid = fs::read_to_string(dir.path().join("restic")).unwrap();
    let status = waitpid(Pid::from_raw(restic_pid.trim().parse().unwrap()), None).unwrap();
    assert!(matches!(status, WaitStatus::Signaled(_, Signal::SIGKILL, _)), "{status:?}");
    assert_eq!(fs::read_dir(dir.path().join("repository/snapshots")).unwrap().count(), 0);
}

#[tokio::test]
async fn process_with_reused_pid_is_not_signaled() {
    let dir = tempfile::tempdir().unwrap();
    let repository = init_repository(dir.path()).await;
    // A renamed restic holds a lock, and so looks like an unrelated process that reused the lock's pid. A wrapper
    // script records each `unlock`, which would signal that process.
    let (program, unlock_marker) = (dir.path().join("program"), dir.path().join("unlock-called"));
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *unlock) touch {};; esac\nexec restic \"$@\"\n",
        unlock_marker.display()
    );
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
    let path = std::env::var_os("PATH").unwrap();
    let restic =
        std::env::split_paths(&path).map(|entry| entry.join("restic")).find(|entry| entry.exists());
    let renamed_restic = dir.path().join("database");
    symlink(restic.unwrap(), &renamed_restic).unwrap();
    let (lock_owner, repository) =
        (repository.clone().with_program(renamed_restic), repository.with_program(program));
    let store = || repository.store_stream(METADATA, "dump", &b"rows"[..], async { Ok(()) });

    let concurrent_backup = async {
        store().await.unwrap();
        Err("given up".to_owned())
    };
    lock_owner
        .store_stream(METADATA, "dump", repeat(b'x').take(1 << 20), concurrent_backup)
        .await
        .unwrap_err();
    assert_eq!((unlock_marker.exists(), count_locks(dir.path())), (false, 1));
    store().await.unwrap();
    assert_eq!(
        (unlock_marker.exists(), count_locks(dir.path())),
        (true, 0),
        "the pid is no longer in use"
    );
}

fn count_locks(dir: &Path) -> usize {
    fs::read_dir(dir.join("repository/locks")).unwrap().count()
}

#[tokio::test]
async fn full_target_is_reported_and_stays_readable() {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let disk = dir.path().join("repository");
    fs::create_dir(&disk).unwrap();
    mount(Some("small"), &disk, Some("tmpfs"), MsFlags::empty(), Some("size=1m")).unwrap();
    let repository = init_repository(dir.path()).await;
    let id = repository.store_bytes(METADATA, "dump", b"rows").await.unwrap();
    fs::write(disk.join("ballast"), vec![1; 1 << 20]).unwrap_err();
    let more = repository.store_bytes(METADATA, "dump", b"more").await;
    assert!(matches!(more, Err(ResticError::Full { .. })), "{more:?}");
    assert_eq!(read_dump(&repository, &id).await, b"rows");
    umount2(&disk, MntFlags::MNT_DETACH).unwrap();
}

#[tokio::test]
async fn unresponsive_server_causes_stall_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("s3:http://{}/bucket", listener.local_addr().unwrap());
    let opened = repository_at(&address, S3_CREDENTIALS)
        .with_stall_timeout(Duration::from_secs(1))
        .open_or_init()
        .await;
    assert!(matches!(opened, Err(ResticError::Stalled { .. })), "{opened:?}");
}
