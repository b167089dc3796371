//! This node's WireGuard private key for encrypted networks. Managers and other workers receive only the public key.
//!
//! The key is generated once, and again if the clock is set back. Peers accept a handshake only if the sender's
//! timestamp is later than in the previous handshake with the same key. After a backward step they would therefore
//! reject the old key until the clock has caught up.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use cluster_network::router::PrivateKey;
use serde::{Deserialize, Serialize};

use super::atomic_file;
use super::data_dir::DataDir;

const VERSION: u32 = 1;
/// The largest backward clock step that keeps the key. It equals the lifetime of a WireGuard session, so after a
/// smaller step the clock usually catches up before the next handshake.
const MAX_TOLERATED_CLOCK_STEP: Duration = Duration::from_secs(180);

#[derive(Debug, thiserror::Error)]
pub enum KeyFileError {
    #[error(transparent)]
    File(#[from] atomic_file::FileError),
    #[error("generating a key for encrypted networks")]
    Generate(#[source] std::io::Error),
    #[error("encoding the key for encrypted networks")]
    Encode(#[source] serde_json::Error),
    #[error(
        "the file {} has version {found}, and this program knows version {VERSION}: start the newer \
         cluster-worker that wrote this directory",
        path.display()
    )]
    UnknownVersion { path: PathBuf, found: u32 },
}

#[derive(Serialize, Deserialize)]
struct KeyFile {
    version: u32,
    private_key: String,
}

/// Loads the stored key, or generates a new key if the stored key is missing or damaged or the clock was set back.
/// Replacing the key is safe, because the new public key is announced when the next session opens.
pub fn load_or_generate(dir: &DataDir) -> Result<PrivateKey, KeyFileError> {
    let path = dir.wireguard_key_file();
    if let Some(bytes) = atomic_file::read(&path)? {
        if let Some(found) =
            atomic_file::parse_version(&bytes).ok().filter(|found| *found > VERSION)
        {
            return Err(KeyFileError::UnknownVersion { path, found });
        }
        let stored = serde_json::from_slice::<KeyFile>(&bytes).ok();
        let last_used = fs::metadata(&path).and_then(|file| file.modified());
        let is_stale =
            last_used.is_ok_and(|last_used| is_clock_set_back(last_used, SystemTime::now()));
        match stored.and_then(|stored| stored.private_key.parse().ok()) {
            Some(key) if !is_stale => return Ok(key),
            Some(_) => {
                tracing::warn!(
                    "the clock was set back: generating a new key for encrypted networks"
                )
            }
            None => {
                tracing::warn!(path = %path.display(), "replacing a damaged key for encrypted networks");
            }
        }
    }
    rotate(dir)
}

/// Generates and stores a new key.
pub fn rotate(dir: &DataDir) -> Result<PrivateKey, KeyFileError> {
    let key = PrivateKey::generate().map_err(KeyFileError::Generate)?;
    store(dir, &key)?;
    Ok(key)
}

/// Returns whether the clock was set back so far that peers would reject handshakes with the same key.
pub fn is_clock_set_back(before: SystemTime, now: SystemTime) -> bool {
    before.duration_since(now).is_ok_and(|step| step > MAX_TOLERATED_CLOCK_STEP)
}

/// Sets the key file's mtime to now, so that the next start can detect a clock that was set back.
pub fn record_use(dir: &DataDir) -> io::Result<()> {
    File::options().write(true).open(dir.wireguard_key_file())?.set_modified(SystemTime::now())
}

pub(crate) fn store(dir: &DataDir, key: &PrivateKey) -> Result<(), KeyFileError> {
    let stored = KeyFile { version: VERSION, private_key: key.to_secret_hex() };
    let bytes = serde_json::to_vec_pretty(&stored).map_err(KeyFileError::Encode)?;
    Ok(atomic_file::replace(&dir.wireguard_key_file(), &bytes)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn small_clock_steps_keep_the_key() {
        let now = SystemTime::now();
        assert!(!is_clock_set_back(now + Duration::from_secs(10), now));
        assert!(!is_clock_set_back(now - Duration::from_secs(7200), now));
        assert!(is_clock_set_back(now + Duration::from_secs(181), now));
    }

    #[test]
    fn key_is_private_and_replaced_only_when_unusable() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::new(root.path());
        let key = load_or_generate(&dir).unwrap();
        assert_eq!(load_or_generate(&dir).unwrap(), key);
        let mode = std::fs::metadata(dir.wireguard_key_file()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        for damaged in ["", "{", r#"{"version":1,"private_key":"00"}"#] {
            std::fs::write(dir.wireguard_key_file(), damaged).unwrap();
            let new_key = load_or_generate(&dir).unwrap();
            assert_ne!(new_key, key);
            assert_eq!(load_or_generate(&dir).unwrap(), new_key);
        }
        // A last use two hours in the future means that the clock has been set back since.
        let key = load_or_generate(&dir).unwrap();
        record_use(&dir).unwrap();
        assert_eq!(load_or_generate(&dir).unwrap(), key);
        let later = SystemTime::now() + Duration::from_secs(7200);
        let file = File::options().write(true).open(dir.wireguard_key_file()).unwrap();
        file.set_modified(later).unwrap();
        let new_key = load_or_generate(&dir).unwrap();
        assert_ne!(new_key, key);
        assert_eq!(load_or_generate(&dir).unwrap(), new_key);
        std::fs::write(dir.wireguard_key_file(), r#"{"version":2}"#).unwrap();
        let error = load_or_generate(&dir).unwrap_err().to_string();
        assert!(error.contains("wireguard.json has version 2"), "{error}");
    }
}
