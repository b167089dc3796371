//! Unlocking of a manager with autolock. A locked manager serves only a Unix socket in its data directory until it
//! receives the unlock key.
//!
//! Only root and the manager's own user can use the socket. A wrong key is rejected and changes nothing, so the client
//! may retry.

use std::io::{BufRead as _, BufReader, IsTerminal as _, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use cluster_daemon::{error_chain, systemd};
use cluster_identity::UnlockKey;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use crate::cli::{ManagerArgs, UnlockArgs};
use crate::credentials::keys::{KeyStore, KeyStoreError};

const SOCKET_NAME: &str = "unlock.sock";
/// Maximum length of the input that contains the key. A valid key is far shorter.
const MAX_LINE_BYTES: u64 = 512;
/// Time limit for a client to send the key, and for the manager to respond.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens the key store of a manager that is not running. A locked store requires `key_file`.
pub fn open_offline(dir: &Path, key_file: Option<&Path>) -> anyhow::Result<KeyStore> {
    match (KeyStore::open(dir, None), key_file) {
        (Err(KeyStoreError::Locked { .. }), Some(path)) => {
            Ok(KeyStore::open(dir, Some(&read_key(path)?))?)
        }
        (Err(locked_error @ KeyStoreError::Locked { .. }), None) => {
            Err(locked_error).context("give the unlock key with --unlock-key-file")
        }
        (result, _) => Ok(result?),
    }
}

/// Opens the key store at start-up. If it is locked, reads the unlock key from `--unlock-key-file` or waits until a
/// client sends it.
pub async fn open_key_store(cli: &ManagerArgs) -> anyhow::Result<KeyStore> {
    let locked = match KeyStore::open(&cli.data_dir, None) {
        Err(locked @ KeyStoreError::Locked { .. }) => locked,
        result => return Ok(result?),
    };
    let Some(path) = &cli.unlock_key_file else {
        tracing::debug!(reason = %locked, "waiting for the unlock key");
        return wait_for_key(&cli.data_dir).await;
    };
    Ok(KeyStore::open(&cli.data_dir, Some(&read_key(path)?))?)
}

async fn wait_for_key(dir: &Path) -> anyhow::Result<KeyStore> {
    let path = dir.join(SOCKET_NAME);
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot remove {}", path.display()));
        }
        _ => {}
    }
    let listener = UnixListener::bind(&path).with_context(|| {
        format!(
            "this manager is locked, and cannot listen on {} for the unlock key; give it with \
             --unlock-key-file",
            path.display()
        )
    })?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))
        .with_context(|| format!("cannot set the permissions of {}", path.display()))?;
    tracing::warn!(
        data_dir = %dir.display(),
        "this manager is locked and serves nothing: run `cluster-manager unlock --data-dir DIR` on \
         this machine and give it the key that `clusterctl cluster unlock-key` prints on another one"
    );
    // Report readiness now, so that systemd does not wait for an operator.
    systemd::notify_ready("locked: waiting for the unlock key, see `cluster-manager unlock`");
    let store = loop {
        let (stream, _) = listener.accept().await.context("cannot accept an unlock key")?;
        match tokio::time::timeout(UNLOCK_TIMEOUT, handle_client(stream, dir)).await {
            Ok(Ok(Some(store))) => break store,
            Ok(Ok(None)) => {}
            Ok(Err(error)) => tracing::info!(%error, "unlock client disconnected"),
            Err(_) => tracing::info!("timed out reading the unlock key from a client"),
        }
    };
    // If the removal fails, the next start removes the stale socket.
    let _ = std::fs::remove_file(&path);
    tracing::info!("unlocked");
    systemd::notify_status("unlocked: starting");
    Ok(store)
}

/// Handles one unlock attempt. Returns the key store if the client sent the correct key.
async fn handle_client(mut stream: UnixStream, dir: &Path) -> std::io::Result<Option<KeyStore>> {
    let (own_uid, peer_uid) = (nix::unistd::geteuid().as_raw(), stream.peer_cred()?.uid());
    if peer_uid != 0 && peer_uid != own_uid {
        stream.write_all(b"error: only root may unlock\n").await?;
        return Ok(None);
    }
    let mut line = String::new();
    tokio::io::BufReader::new((&mut stream).take(MAX_LINE_BYTES)).read_line(&mut line).await?;
    let result = match UnlockKey::parse(&line) {
        Ok(key) => KeyStore::open(dir, Some(&key)).map_err(|error| error_chain(&error)),
        Err(error) => Err(error_chain(&error)),
    };
    match result {
        Ok(store) => {
            stream.write_all(b"unlocked\n").await?;
            Ok(Some(store))
        }
        Err(reason) => {
            tracing::warn!(reason, "refused an unlock key");
            stream.write_all(format!("error: {reason}\n").as_bytes()).await?;
            Ok(None)
        }
    }
}

fn read_key(path: &Path) -> anyhow::Result<UnlockKey> {
    let text = std::fs::File::open(path)
        .and_then(|file| cluster_input::text::read(file, MAX_LINE_BYTES))
        .with_context(|| format!("cannot read the unlock key from {}", path.display()))?;
    UnlockKey::parse(&text).with_context(|| format!("cannot use {}", path.display()))
}

/// `cluster-manager unlock`: sends the unlock key to the manager that uses the data directory.
#[expect(clippy::print_stderr, reason = "the prompt and the result of an interactive command")]
pub fn send_key(cli: &UnlockArgs) -> anyhow::Result<()> {
    let path: PathBuf = cli.data_dir.join(SOCKET_NAME);
    let mut stream = StdUnixStream::connect(&path).with_context(|| {
        format!(
            "no locked manager waits at {}: start it first, or it is unlocked already",
            path.display()
        )
    })?;
    let key = match &cli.key_file {
        Some(path) => read_key(path)?,
        None => {
            if std::io::stdin().is_terminal() {
                eprint!("Unlock key: ");
            }
            let mut text = String::new();
            std::io::stdin()
                .lock()
                .take(MAX_LINE_BYTES)
                .read_line(&mut text)
                .context("cannot read the unlock key from standard input")?;
            UnlockKey::parse(&text)?
        }
    };
    stream.set_read_timeout(Some(UNLOCK_TIMEOUT))?;
    stream
        .write_all(format!("{}\n", key.expose()).as_bytes())
        .context("cannot send the key to the manager")?;
    let mut response = String::new();
    BufReader::new(stream).read_line(&mut response).context("the manager did not answer")?;
    match response.trim() {
        "unlocked" => {
            eprintln!("unlocked");
            Ok(())
        }
        "" => bail!("the manager closed the connection; try again"),
        other => bail!("{}", other.trim_start_matches("error: ")),
    }
}
