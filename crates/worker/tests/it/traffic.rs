//! The commands for the traffic process, on real processes with sockets in folders of the test.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use cluster_daemon::DataDirLock;
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::time::{sleep, timeout};

const PROGRAM: &str = env!("CARGO_BIN_EXE_cluster-worker");
const PATIENCE: Duration = Duration::from_secs(20);

/// Starts a traffic process, and returns when it listens.
async fn process(socket: &Path) -> Child {
    let mut command = tokio::process::Command::new(PROGRAM);
    command.arg("traffic").arg(socket).stdin(Stdio::null()).kill_on_drop(true);
    let child = command.spawn().unwrap();
    let listens = async {
        while UnixStream::connect(socket).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, listens).await.expect("it listens");
    child
}

/// Exit code, stdout and stderr of a command for a worker that has everything in `folder`.
fn run(verb: &str, folder: &Path) -> (i32, String, String) {
    let mut command = Command::new(PROGRAM);
    command.arg(verb).env("CLUSTER_WORKER_DATA_DIR", folder).env("CLUSTER_WORKER_RUN_DIR", folder);
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

#[tokio::test]
async fn stop_traffic_ends_the_processes_of_one_stopped_worker_and_no_others() {
    let (ours, theirs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut current = process(&ours.path().join("traffic.sock")).await;
    let mut replaced = process(&ours.path().join("traffic-1.sock")).await;
    let mut other = process(&theirs.path().join("traffic.sock")).await;

    let worker = DataDirLock::acquire(ours.path()).unwrap();
    let (code, _, error) = run("stop-traffic", ours.path());
    assert!(code == 1 && error.contains("stop it first"), "{code}: {error}");
    assert!(current.try_wait().unwrap().is_none());
    drop(worker);

    assert_eq!(run("stop-traffic", ours.path()).0, 0);
    for stopped in [&mut current, &mut replaced] {
        assert!(timeout(PATIENCE, stopped.wait()).await.unwrap().unwrap().success());
    }
    assert!(other.try_wait().unwrap().is_none());
    let (code, _, note) = run("stop-traffic", ours.path());
    assert!(code == 0 && note.contains("no traffic process"), "{code}: {note}");
}
