//! Tests against real servers: moto for S3 and OpenSSH for SFTP. The `data` test suite sets them up.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cluster_restic::{ResticError, ResticRepository};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::{METADATA, read_dump, repository_at};

pub const S3_CREDENTIALS: &str =
    "AWS_ACCESS_KEY_ID=testing-id\nAWS_SECRET_ACCESS_KEY=testing-secret\n";

async fn round_trip(repository: &ResticRepository) {
    assert_eq!(repository.open_or_init().await.unwrap(), []);
    let id = repository.store_bytes(METADATA, "dump", b"rows").await.unwrap();
    assert_eq!(read_dump(repository, &id).await, b"rows");
}

fn is_installed(program: &Path) -> bool {
    if !program.exists() {
        eprintln!("SKIPPED: {} is not installed", program.display());
    }
    program.exists()
}

#[tokio::test]
async fn s3_round_trips_and_reports_unreachable_server() {
    let python = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools/moto/bin/python");
    if !is_installed(&python) {
        return;
    }
    let mut moto = Command::new(python);
    moto.args(["-m", "moto.server", "-H", "127.0.0.1", "-p", "0"]).kill_on_drop(true);
    let mut moto = moto.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut log = BufReader::new(moto.stderr.take().unwrap()).lines();
    let url = loop {
        if let Some((_, url)) = log.next_line().await.unwrap().unwrap().split_once("Running on ") {
            break url.to_owned();
        }
    };
    tokio::spawn(async move { while let Ok(Some(_)) = log.next_line().await {} });
    let repository = repository_at(&format!("s3:{url}/backups/volumes/db/1"), S3_CREDENTIALS);
    round_trip(&repository).await;
    let sibling =
        repository_at(&format!("s3:{url}/backups/state"), S3_CREDENTIALS).snapshots().await;
    assert!(matches!(sibling, Err(ResticError::Missing { .. })), "{sibling:?}");
    moto.kill().await.unwrap();
    let unreachable = repository.open_or_init().await;
    assert!(matches!(unreachable, Err(ResticError::Unreachable { .. })), "{unreachable:?}");
}

fn generate_ssh_key(dir: &Path, name: &str) -> PathBuf {
    let path = dir.join(name);
    let mut keygen = std::process::Command::new("ssh-keygen");
    assert!(
        keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&path).status().unwrap().success()
    );
    path
}

#[tokio::test]
async fn sftp_uses_credentials_and_rejects_wrong_keys() {
    if cluster_test_programs::find_or_skip("sshd").is_none() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let (host_key_file, user_key_file) =
        (generate_ssh_key(dir.path(), "host"), generate_ssh_key(dir.path(), "user"));
    let config = dir.path().join("sshd_config");
    let (host_key, user_key) = (host_key_file.display(), user_key_file.display());
    let text = format!(
        "HostKey {host_key}\nAuthorizedKeysFile {user_key}.pub\nStrictModes no\nPasswordAuthentication no\n\
         KbdInteractiveAuthentication no\nSubsystem sftp internal-sftp\n"
    );
    fs::write(&config, text).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = listener.local_addr().unwrap();
    let server_task = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let stream = std::os::fd::OwnedFd::from(stream.into_std().unwrap());
            let mut sshd = Command::new("unshare");
            sshd.args(["--mount", "sh", "-c", &cluster_test_programs::sshd_script(), "sshd"]);
            sshd.arg("-i").arg("-f").arg(&config).stdin(stream.try_clone().unwrap());
            sshd.stdout(stream).spawn().unwrap();
        }
    });
    let address = format!("sftp://root@{server}/{}/volumes/db/1", dir.path().display());
    let with_keys = |private_key: &Path, known_host: &Path| {
        let private_key = STANDARD.encode(fs::read(private_key).unwrap());
        let known_host = fs::read_to_string(known_host.with_extension("pub")).unwrap();
        repository_at(
            &address,
            &format!("SSH_PRIVATE_KEY={private_key}\nSSH_HOST_KEY={known_host}"),
        )
    };
    round_trip(&with_keys(&user_key_file, &host_key_file)).await;
    assert!(dir.path().join("volumes/db/1/config").exists());
    for wrong in
        [with_keys(&user_key_file, &user_key_file), with_keys(&host_key_file, &host_key_file)]
    {
        let opened = wrong.open_or_init().await;
        assert!(matches!(opened, Err(ResticError::Denied { .. })), "{opened:?}");
    }
    server_task.abort();
    server_task.await.unwrap_err();
    let unreachable = with_keys(&user_key_file, &host_key_file).open_or_init().await;
    assert!(matches!(unreachable, Err(ResticError::Unreachable { .. })), "{unreachable:?}");
}
