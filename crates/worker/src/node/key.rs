//! This node's private key for encrypted networks. Managers and other workers know its public one only.
//!
//! It is made once, and again when the clock was set back: other machines begin a session only with a message that was
//! written later than the last one with the same key, by its sender's clock.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use cluster_network::router::PrivateKey;
use serde::{Deserialize, Serialize};

use super::data_dir::DataDir;
use super::durable;

const VERSION: u32 = 1;
/// As long as a session of WireGuard lives: a step back by less is mostly over before a new one has to begin.
const STEP_MIN: Duration = Duration::from_secs(180);

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    File(#[from] durable::Error),
    #[error("making a key for encrypted networks")]
    Make(#[source] std::io::Error),
    #[error("encoding the key for encrypted networks")]
    Encode(#[source] serde_json::Error),
    #[error(
        "the file {} has version {found}, and this program knows version {VERSION}: start the newer \
         cluster-worker that wrote this folder",
        path.display()
    )]
    UnknownVersion { path: PathBuf, found: u32 },
}

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    private_key: String,
}

/// The kept key. A new one will do in place of one that is lost or damaged: others learn of it with this node's next
/// hello.
pub fn load_or_make(dir: &DataDir) -> Result<PrivateKey, Error> {
    let path = dir.wireguard();
    if let Some(bytes) = durable::read(&path)? {
        if let Some(found) = durable::version(&bytes).ok().filter(|found| *found > VERSION) {
            return Err(Error::UnknownVersion { path, found });
        }
        let stored = serde_json::from_slice::<Stored>(&bytes).ok();
        let used = fs::metadata(&path).and_then(|file| file.modified());
        let is_early = used.is_ok_and(|used| is_set_back(used, SystemTime::now()));
        match stored.and_then(|stored| stored.private_key.parse().ok()) {
            Some(key) if !is_early => return Ok(key),
            Some(_) => {
                tracing::warn!("the clock was set back: making a new key for encrypted networks")
            }
            None => {
                tracing::warn!(path = %path.display(), "a damaged key for encrypted networks is replaced");
            }
        }
    }
    renew(dir)
}

/// Makes another key and keeps it.
pub fn renew(dir: &DataDir) -> Result<PrivateKey, Error> {
    let key = PrivateKey::generate().map_err(Error::Make)?;
    store(dir, &key)?;
    Ok(key)
}

/// Whether the clock shows so much less than before that others would refuse messages with the same key.
pub fn is_set_back(before: SystemTime, now: SystemTime) -> bool {
    before.duration_since(now).is_ok_and(|step| step > STEP_MIN)
}

/// Notes that the key is in use now, for the next start: as the time at which its file was changed.
pub fn note_use(dir: &DataDir) -> io::Result<()> {
    File::options().write(true).open(dir.wireguard())?.set_modified(SystemTime::now())
}

pub(crate) fn store(dir: &DataDir, key: &PrivateKey) -> Result<(), Error> {
    let stored = Stored { version: VERSION, private_key: key.expose() };
    let bytes = serde_json::to_vec_pretty(&stored).map_err(Error::Encode)?;
    Ok(durable::replace(&dir.wireguard(), &bytes)?)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn small_steps_of_the_clock_change_no_key() {
        let now = SystemTime::now();
        assert!(!is_set_back(now + Duration::from_secs(10), now));
        assert!(!is_set_back(now - Duration::from_secs(7200), now));
        assert!(is_set_back(now + Duration::from_secs(181), now));
    }

    #[test]
    fn a_key_is_made_once_and_for_its_owner_only() {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::new(root.path());
        let key = load_or_make(&dir).unwrap();
        assert_eq!(load_or_make(&dir).unwrap(), key);
        let mode = std::fs::metadata(dir.wireguard()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        for damaged in ["", "{", r#"{"version":1,"private_key":"00"}"#] {
            std::fs::write(dir.wireguard(), damaged).unwrap();
            let new = load_or_make(&dir).unwrap();
            assert_ne!(new, key);
            assert_eq!(load_or_make(&dir).unwrap(), new);
        }
        // In use until two hours from now: the clock has been set back since.
        let key = load_or_make(&dir).unwrap();
        note_use(&dir).unwrap();
        assert_eq!(load_or_make(&dir).unwrap(), key);
        let later = SystemTime::now() + Duration::from_secs(7200);
        let file = File::options().write(true).open(dir.wireguard()).unwrap();
        file.set_modified(later).unwrap();
        let new = load_or_make(&dir).unwrap();
        assert_ne!(new, key);
        assert_eq!(load_or_make(&dir).unwrap(), new);
        std::fs::write(dir.wireguard(), r#"{"version":2}"#).unwrap();
        let error = load_or_make(&dir).unwrap_err().to_string();
        assert!(error.contains("wireguard.json has version 2"), "{error}");
    }
}
