//! Tests the errors that the worker binary reports before it changes anything on the host. Needs root, like the worker.

use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use cluster_daemon::DataDirLock;
use cluster_identity::Role;

use crate::mock_manager::MockManager;

async fn run_worker(data_dir: &Path, args: &[&str]) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cluster-worker"));
    command.arg("--data-dir").arg(data_dir).args(args);
    // If a validation is missing, the invalid bridge name still keeps the worker from changing the host's network.
    command.args(["--bridge", "a-name-that-is-far-too-long"]);
    let output: Output =
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    (output.status.code().unwrap(), stderr)
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_the_field_and_the_fix() {
    let manager = MockManager::start().await;
    let other_cluster = MockManager::start().await;
    let dir = tempfile::tempdir().unwrap();
    let address = manager.address();
    let valid_token = manager.token(Role::Worker);
    let non_tls_server = TcpListener::bind("127.0.0.1:0").unwrap();
    let non_tls_address = non_tls_server.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        while let Ok((mut stream, _)) = non_tls_server.accept() {
            // The client may have disconnected already.
            let _ = stream.write_all(b"SSH-2.0-something\r\n");
        }
    });
    let cases: [(&[&str], i32, &str); 9] = [
        (&[], 1, "--join and --token"),
        (&["--system-reserve", "cpu=9999"], 1, "field `--system-reserve`: cpu=9999"),
        (&["--generic-resource", "a=1", "--generic-resource", "a=2"], 1, "given twice"),
        (&["--join", &address, "--token", "nonsense"], 1, "not a join token"),
        (&["--join", &address, "--token", &manager.token(Role::Manager)], 1, "--role worker"),
        (
            &["--join", &address, "--token", &other_cluster.token(Role::Worker)],
            1,
            "another cluster",
        ),
        (&["--join", &non_tls_address, "--token", &valid_token], 1, "does not speak TLS"),
        (&["--join", &address, "--token", &valid_token, "--name", "a b"], 1, "field `--name`"),
        (
            &["--join", "127.0.0.1:9", "--token", &valid_token, "--join-timeout", "1"],
            3,
            "no manager could be reached at 127.0.0.1:9",
        ),
    ];
    for (args, expected_code, expected_text) in cases {
        let (exit_code, stderr) = run_worker(dir.path(), args).await;
        assert_eq!(exit_code, expected_code, "{args:?}: {stderr}");
        let last_line = stderr.lines().last().unwrap_or_default();
        assert!(
            last_line.starts_with("error: ") && last_line.contains(expected_text),
            "{args:?}: {stderr}"
        );
        assert!(!stderr.contains(&valid_token), "the token was printed");
    }
    assert!(!dir.path().join("identity.json").exists(), "the worker must not have joined");
}

#[tokio::test(flavor = "multi_thread")]
async fn locked_data_dir_error_names_the_lock_holder() {
    let dir = tempfile::tempdir().unwrap();
    let _lock = DataDirLock::acquire(dir.path()).unwrap();
    let (code, stderr) = run_worker(dir.path(), &[]).await;
    assert_eq!(code, 1);
    assert!(stderr.contains(&format!("another process (pid {})", std::process::id())), "{stderr}");
}

/// The sandbox is needed because a container may replace a directory with a symlink just after rsync has checked it.
#[test]
fn rsync_sandbox_exposes_only_binaries_and_volume_data() {
    let dir = tempfile::tempdir().unwrap();
    let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
    for path in [&from, &to] {
        fs::create_dir(path).unwrap();
    }
    fs::write(from.join("kept"), "data").unwrap();
    fs::write(dir.path().join("secret"), "of the machine").unwrap();
    symlink(dir.path(), from.join("link")).unwrap();
    // rsync and the C library change a socket's mode through /proc.
    let socket = UnixListener::bind(from.join("socket")).unwrap();
    fs::set_permissions(from.join("socket"), Permissions::from_mode(0o666)).unwrap();
    let rsync = |args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cluster-worker"));
        command.arg("volume-rsync").arg(dir.path()).arg("--from").arg(&from).arg("--to").arg(&to);
        command.arg("--").args(args).output().unwrap()
    };
    let list_dir = |path: &str| -> Vec<String> {
        let listed = String::from_utf8(rsync(&["--list-only", path]).stdout).unwrap();
        let names = listed.lines().filter_map(|line| line.split_whitespace().nth(4));
        names.map(str::to_owned).collect()
    };
    let contains = |names: &[String], name: &str| names.iter().any(|entry| entry == name);
    let root = list_dir("/");
    assert!(["from", "to", "usr"].iter().all(|name| contains(&root, name)), "{root:?}");
    assert!(!["home", "root", "var"].iter().any(|name| contains(&root, name)), "{root:?}");
    let (processes, own_pid) = (list_dir("/proc/"), std::process::id().to_string());
    assert!(contains(&processes, "1"), "{processes:?}");
    assert!(!["sys", &own_pid].iter().any(|name| contains(&processes, name)), "{processes:?}");
    assert!(!rsync(&["--archive", "/from/link/", "/to/"]).status.success());
    let copied = rsync(&["--archive", "/from/", "/to/"]);
    assert!(copied.status.success() && copied.stderr.is_empty(), "{copied:?}");
    assert_eq!(fs::read_to_string(to.join("kept")).unwrap(), "data");
    let mode = fs::symlink_metadata(to.join("socket")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o666);
    drop(socket);
    assert!(!to.join("secret").exists());
    assert!(
        !rsync(&["--archive", "/to/", "/from/other/"]).status.success(),
        "the source is read-only"
    );
}

/// The worker runs its own binary as the traffic process, which inherits the systemd unit's settings in the
/// environment.
#[test]
fn daemon_environment_does_not_break_subcommands() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_cluster-worker"));
    command.args(["image", "ls", "--data-dir"]).arg(dir.path());
    let output = command.env("CLUSTER_WORKER_LOG_FORMAT", "journal").output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("is not a worker's data directory"), "{stderr}");
}

#[test]
fn rsync_exits_with_its_parent_process() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_cluster-worker"));
    command.arg("volume-rsync").arg(dir.path()).arg("--to").arg(dir.path());
    command.args(["--", "--server", "-l", ".", "/to/"]);
    let mut rsync = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let (stdin, mut stdout) = (rsync.stdin.take(), rsync.stdout.take().unwrap());
    // rsync sends its greeting first, and then waits for the peer.
    stdout.read_exact(&mut [0; 4]).unwrap();
    rsync.kill().unwrap();
    rsync.wait().unwrap();
    // This blocks while any process still holds the write end of the pipe.
    stdout.read_to_end(&mut Vec::new()).unwrap();
    drop(stdin);
}
