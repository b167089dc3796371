//! S3 by moto and SFTP by OpenSSH, which the suite `data` sets up.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cluster_restic::{Error, Repository};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::{LABEL, at, dumped};

pub const KEYS: &str = "AWS_ACCESS_KEY_ID=testing-id\nAWS_SECRET_ACCESS_KEY=testing-secret\n";

async fn round_trip(repository: &Repository) {
    assert_eq!(repository.open().await.unwrap(), []);
    let id = repository.store_bytes(LABEL, "dump", b"rows").await.unwrap();
    assert_eq!(dumped(repository, &id).await, b"rows");
}

fn is_there(program: &Path) -> bool {
    if !program.exists() {
        eprintln!("SKIPPED: {} is not installed", program.display());
    }
    program.exists()
}

#[tokio::test]
async fn a_bucket_is_made_and_used_and_missed_when_it_is_away() {
    let python = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("tools/moto/bin/python");
    if !is_there(&python) {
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
    let repository = at(&format!("s3:{url}/backups/volumes/db/1"), KEYS);
    round_trip(&repository).await;
    let beside = at(&format!("s3:{url}/backups/state"), KEYS).snapshots().await;
    assert!(matches!(beside, Err(Error::Missing { .. })), "{beside:?}");
    moto.kill().await.unwrap();
    let away = repository.open().await;
    assert!(matches!(away, Err(Error::Unreachable { .. })), "{away:?}");
}

fn key(folder: &Path, name: &str) -> PathBuf {
    let path = folder.join(name);
    let mut keygen = std::process::Command::new("ssh-keygen");
    assert!(
        keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(&path).status().unwrap().success()
    );
    path
}

#[tokio::test]
async fn sftp_takes_its_keys_from_the_credentials_and_refuses_another_host() {
    if cluster_test_programs::find_or_skip("sshd").is_none() {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (host, user) = (key(folder.path(), "host"), key(folder.path(), "user"));
    let settings = folder.path().join("sshd_config");
    let (host_key, user_key) = (host.display(), user.display());
    let text = format!(
        "HostKey {host_key}\nAuthorizedKeysFile {user_key}.pub\nStrictModes no\nPasswordAuthentication no\n\
         KbdInteractiveAuthentication no\nSubsystem sftp internal-sftp\n"
    );
    fs::write(&settings, text).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = listener.local_addr().unwrap();
    let serving = tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let stream = std::os::fd::OwnedFd::from(stream.into_std().unwrap());
            let mut sshd = Command::new("unshare");
            sshd.args(["--mount", "sh", "-c", &cluster_test_programs::sshd_script(), "sshd"]);
            sshd.arg("-i").arg("-f").arg(&settings).stdin(stream.try_clone().unwrap());
            sshd.stdout(stream).spawn().unwrap();
        }
    });
    let address = format!("sftp://root@{server}/{}/volumes/db/1", folder.path().display());
    let with = |private: &Path, known: &Path| {
        let private = STANDARD.encode(fs::read(private).unwrap());
        let known = fs::read_to_string(known.with_extension("pub")).unwrap();
        at(&address, &format!("SSH_PRIVATE_KEY={private}\nSSH_HOST_KEY={known}"))
    };
    round_trip(&with(&user, &host)).await;
    assert!(folder.path().join("volumes/db/1/config").exists());
    for wrong in [with(&user, &user), with(&host, &host)] {
        let opened = wrong.open().await;
        assert!(matches!(opened, Err(Error::Denied { .. })), "{opened:?}");
    }
    serving.abort();
    serving.await.unwrap_err();
    let away = with(&user, &host).open().await;
    assert!(matches!(away, Err(Error::Unreachable { .. })), "{away:?}");
}
