//! What goes wrong is named, and leaves no snapshot.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use cluster_restic::{Error, Keep, Repository};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{Signal, raise};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt as _, repeat};
use tokio::net::TcpListener;
use tokio::sync::oneshot;

use crate::servers::KEYS;
use crate::{LABEL, at, dumped, made};

#[tokio::test]
async fn a_missing_program_a_missing_repository_and_another_key_are_told_apart() {
    let folder = tempfile::tempdir().unwrap();
    let nowhere = at(folder.path().join("nowhere").to_str().unwrap(), "");
    assert!(matches!(nowhere.snapshots().await, Err(Error::Missing { .. })));
    let without = nowhere.with_program(folder.path().join("restic"));
    assert!(matches!(without.open().await, Err(Error::NotInstalled { .. })));
    let others = Repository::new(made(folder.path()).await.target().clone(), "another");
    assert!(matches!(others.open().await, Err(Error::WrongPassword { .. })));
}

#[tokio::test]
async fn an_old_restic_is_used_and_its_failures_name_the_version() {
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("restic");
    let script = "#!/bin/sh
case $* in
version) echo restic 0.12.1 compiled with go1.18.1 on linux/amd64 ;;
*snapshots*) echo '[]' ;;
*) echo 'Fatal: unsupported repository version' >&2; exit 1 ;;
esac
";
    // A child process writes it: a descriptor of this process could leak into another test's fork and cause ETXTBSY.
    let mut write = std::process::Command::new("sh");
    write.args(["-c", r#"printf %s "$1" >"$0" && chmod 700 "$0""#]).arg(&program).arg(script);
    assert!(write.status().unwrap().success());
    let repository = at(folder.path().join("backups").to_str().unwrap(), "").with_program(program);
    assert!(repository.snapshots().await.unwrap().is_empty());
    let error = repository.prune().await.unwrap_err().to_string();
    let expected = "repository version; restic 0.12.1 is too old: install 0.14 or later";
    assert!(error.contains(expected), "{error}");
}

#[tokio::test]
async fn a_stream_that_fails_is_empty_or_is_given_up_leaves_no_snapshot_and_no_lasting_lock() {
    let folder = tempfile::tempdir().unwrap();
    let repository = made(folder.path()).await;
    // More than a pipe holds: restic has begun to read, and so has its lock.
    let rows = || repeat(b'x').take(1 << 20);
    let failed = repository.store_stream(LABEL, "dump", rows(), async { Err("code 1".into()) });
    assert_eq!(failed.await.unwrap_err().to_string(), "code 1");
    let empty = repository.store_stream(LABEL, "dump", &b""[..], async { Ok(()) }).await;
    assert!(matches!(empty, Err(Error::Stream(_))), "{empty:?}");
    let (read, is_read) = oneshot::channel();
    let endless = async {
        read.send(()).unwrap();
        std::future::pending().await
    };
    tokio::select! {
        ended = repository.store_stream(LABEL, "dump", rows(), endless) => panic!("{ended:?}"),
        _ = is_read => {}
    }
    assert_eq!(locks(folder.path()), 1);
    repository.forget("db-1", Keep { last: 1, ..Keep::default() }).await.unwrap();
    assert_eq!((locks(folder.path()), repository.snapshots().await.unwrap()), (0, Vec::new()));
}

#[tokio::test]
async fn a_process_that_is_killed_takes_restic_along_before_that_stores_half_a_stream() {
    const FOLDER: &str = "FOLDER_OF_THE_KILLED";
    if let Some(folder) = std::env::var_os(FOLDER) {
        let folder = Path::new(&folder);
        let repository = made(folder).await;
        let die = async {
            fs::write(folder.join("restic"), fs::read("/proc/thread-self/children").unwrap())
                .unwrap();
            raise(Signal::SIGKILL).map_err(|errno| errno.to_string())
        };
        let stored = repository.store_stream(LABEL, "dump", repeat(b'x').take(1 << 20), die).await;
        panic!("still alive: {stored:?}");
    }
    // Its orphans are ours then, and can be waited for.
    set_child_subreaper(true).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let mut again = Command::new(std::env::current_exe().unwrap());
    let killed = again.arg("a_process_that_is_killed").env(FOLDER, folder.path()).output().unwrap();
    assert_eq!(killed.status.signal(), Some(Signal::SIGKILL as i32), "{killed:?}");
    let restic = fs::read_to_string(folder.path().join("restic")).unwrap();
    let ended = waitpid(Pid::from_raw(restic.trim().parse().unwrap()), None).unwrap();
    assert!(matches!(ended, WaitStatus::Signaled(_, Signal::SIGKILL, _)), "{ended:?}");
    assert_eq!(fs::read_dir(folder.path().join("repository/snapshots")).unwrap().count(), 0);
}

#[tokio::test]
async fn a_process_that_got_the_number_of_a_dead_restic_gets_no_signal() {
    let folder = tempfile::tempdir().unwrap();
    let repository = made(folder.path()).await;
    // A restic under another name stands for that process. Each `unlock`, which would signal it, is noted.
    let (program, asked) = (folder.path().join("program"), folder.path().join("asked"));
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *unlock) touch {};; esac\nexec restic \"$@\"\n",
        asked.display()
    );
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
    let path = std::env::var_os("PATH").unwrap();
    let restic = std::env::split_paths(&path).map(|it| it.join("restic")).find(|it| it.exists());
    let database = folder.path().join("database");
    symlink(restic.unwrap(), &database).unwrap();
    let (owner, repository) =
        (repository.clone().with_program(database), repository.with_program(program));
    let store = || repository.store_stream(LABEL, "dump", &b"rows"[..], async { Ok(()) });

    let meanwhile = async {
        store().await.unwrap();
        Err("given up".to_owned())
    };
    owner.store_stream(LABEL, "dump", repeat(b'x').take(1 << 20), meanwhile).await.unwrap_err();
    assert_eq!((asked.exists(), locks(folder.path())), (false, 1));
    store().await.unwrap();
    assert_eq!((asked.exists(), locks(folder.path())), (true, 0), "now its number is free");
}

fn locks(folder: &Path) -> usize {
    fs::read_dir(folder.join("repository/locks")).unwrap().count()
}

#[tokio::test]
async fn a_full_target_is_named_and_can_still_be_read() {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let disk = folder.path().join("repository");
    fs::create_dir(&disk).unwrap();
    mount(Some("small"), &disk, Some("tmpfs"), MsFlags::empty(), Some("size=1m")).unwrap();
    let repository = made(folder.path()).await;
    let id = repository.store_bytes(LABEL, "dump", b"rows").await.unwrap();
    fs::write(disk.join("ballast"), vec![1; 1 << 20]).unwrap_err();
    let more = repository.store_bytes(LABEL, "dump", b"more").await;
    assert!(matches!(more, Err(Error::Full { .. })), "{more:?}");
    assert_eq!(dumped(&repository, &id).await, b"rows");
    umount2(&disk, MntFlags::MNT_DETACH).unwrap();
}

#[tokio::test]
async fn a_server_that_never_answers_is_given_up() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("s3:http://{}/bucket", silent.local_addr().unwrap());
    let opened = at(&address, KEYS).with_patience(Duration::from_secs(1)).open().await;
    assert!(matches!(opened, Err(Error::Stalled { .. })), "{opened:?}");
}
