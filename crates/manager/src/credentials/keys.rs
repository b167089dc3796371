//! Where a manager keeps its data keys: `keys.json` in its data folder.
//!
//! Without a lock the keys stand there as they are, and only root reads the folder. With one they
//! are sealed under the cluster's unlock key, and the manager's own private key is sealed with a
//! key from the same file. Locking, unlocking for good and a new unlock key each make a new data
//! key, so that a copy of the file from before does not open what is written afterwards; older
//! data keys stay for as long as a file needs them.
//!
//! The file is replaced in one step: a crash leaves the old one or the new one, and both open
//! everything that is on disk.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cluster_daemon::{fsx, lock};
use cluster_identity::{Identity, IdentityError, UnlockKey};
use serde::{Deserialize, Serialize};

use cluster_raft::{DataKey, KEY, Keyring};
use cluster_raft::{seal_small, unseal_small};

const FILE: &str = "keys.json";
const VERSION: u32 = 1;
/// Longer than any file is being written.
const GRACE: Duration = Duration::from_secs(3600);
const RING: &[u8] = b"cluster data keys";
const IDENTITY: &[u8] = b"cluster manager key";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{} is damaged; put it back from a backup of this manager, or join again with an empty data folder", path.display())]
    Damaged { path: PathBuf },
    #[error("{} has version {found}, and this program reads only version {VERSION}", path.display())]
    OtherVersion { path: PathBuf, found: u32 },
    #[error("{} is locked", path.display())]
    Locked { path: PathBuf },
    #[error(
        "the unlock key is not the one that {} is locked with; nothing was changed. A manager that \
         was away while the key was rotated needs the one from before",
        path.display()
    )]
    WrongKey { path: PathBuf },
    #[error("cannot keep the manager's certificate")]
    Identity(#[from] IdentityError),
    #[error("cannot encode the keys for {}", path.display())]
    Encode {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    #[error("cannot write {}", path.display())]
    Write {
        path: PathBuf,
        #[source]
        source: fsx::Error,
    },
}

#[derive(Serialize, Deserialize)]
struct File {
    version: u32,
    /// The wish of the state for new data keys that was followed last.
    #[serde(default)]
    epoch: u64,
    /// Log index of the state that the lock follows.
    #[serde(default, skip_serializing_if = "is_zero")]
    index: u64,
    /// In the clear, or sealed.
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<StoredKeys>,
    #[serde(skip_serializing_if = "Option::is_none")]
    locked: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct StoredKeys {
    /// The current one first.
    data: Vec<KeptKey>,
    /// What the manager's private key is sealed with.
    identity: String,
    /// What it was sealed with before, while it is being sealed anew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    identity_before: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct KeptKey {
    id: String,
    key: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it so")]
fn is_zero(index: &u64) -> bool {
    *index == 0
}

/// The keys of one data folder.
pub struct KeyStore {
    dir: PathBuf,
    ring: Keyring,
    now: Mutex<CurrentKeys>,
}

#[derive(Clone)]
struct CurrentKeys {
    lock: Option<UnlockKey>,
    identity: [u8; KEY],
    /// Until the private key is sealed with the new one.
    identity_before: Option<[u8; KEY]>,
    epoch: u64,
    index: u64,
    /// Keys that were current in this process, and since when they are not: a file may just be
    /// written with one.
    retired: HashMap<u64, Instant>,
}

impl KeyStore {
    /// Opens the folder's keys, making them if there are none; new ones are written down by
    /// [`KeyStore::keep`]. A locked file needs its key.
    pub fn open(dir: &Path, unlock: Option<&UnlockKey>) -> Result<Self, Error> {
        let path = dir.join(FILE);
        let damaged = || Error::Damaged { path: path.clone() };
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Self::make(dir));
            }
            Err(source) => return Err(Error::Read { path, source }),
        };
        let file: File = serde_json::from_slice(&text).map_err(|_| damaged())?;
        if file.version != VERSION {
            return Err(Error::OtherVersion { path, found: file.version });
        }
        let (kept, lock) = match (file.keys, file.locked) {
            (Some(kept), None) => (kept, None),
            (None, Some(sealed)) => {
                let Some(key) = unlock else { return Err(Error::Locked { path }) };
                let sealed = hex::decode(sealed).map_err(|_| damaged())?;
                let opened = unseal_small(key.as_bytes(), RING, &sealed);
                let opened = opened.ok_or_else(|| Error::WrongKey { path: path.clone() })?;
                let kept = serde_json::from_slice(&opened).map_err(|_| damaged())?;
                (kept, Some(key.clone()))
            }
            _ => return Err(damaged()),
        };
        let key = |text: &str| -> Option<[u8; KEY]> { hex::decode(text).ok()?.try_into().ok() };
        let mut keys = Vec::with_capacity(kept.data.len());
        for KeptKey { id, key: text } in &kept.data {
            let id = u64::from_str_radix(id, 16).map_err(|_| damaged())?;
            keys.push(DataKey::new(id, key(text).ok_or_else(damaged)?));
        }
        if keys.is_empty() {
            return Err(damaged());
        }
        let identity = key(&kept.identity).ok_or_else(damaged)?;
        let before = kept.identity_before.as_deref();
        let identity_before = before.map(|text| key(text).ok_or_else(damaged)).transpose()?;
        let current = keys.remove(0);
        let ring = Keyring::new(current, keys);
        let File { epoch, index, .. } = file;
        let retired = HashMap::new();
        let now = CurrentKeys { lock, identity, identity_before, epoch, index, retired };
        Ok(Self { dir: dir.to_owned(), ring, now: Mutex::new(now) })
    }

    fn make(dir: &Path) -> Self {
        let identity = *DataKey::generate().expose();
        let retired = HashMap::new();
        let now = CurrentKeys {
            lock: None,
            identity,
            identity_before: None,
            epoch: 0,
            index: 0,
            retired,
        };
        let ring = Keyring::new(DataKey::generate(), Vec::new());
        Self { dir: dir.to_owned(), ring, now: Mutex::new(now) }
    }

    /// Whether the folder has keys: one of an older program has none, and its files are in the clear.
    pub fn is_kept(&self) -> bool {
        self.dir.join(FILE).exists()
    }

    /// Writes keys that were made down, before anything is encrypted with them.
    pub fn keep(&self) -> Result<(), Error> {
        let now = self.now();
        if self.is_kept() {
            return Ok(());
        }
        self.write(&now, &self.ring.all())
    }

    /// What log and snapshots are encrypted with; follows changes made here.
    pub fn ring(&self) -> Keyring {
        self.ring.clone()
    }

    /// Whether the folder is locked with exactly this.
    pub fn has_lock(&self, wanted: Option<&UnlockKey>) -> bool {
        match (&self.now().lock, wanted) {
            (Some(ours), Some(wanted)) => ours.matches(wanted),
            (None, None) => true,
            _ => false,
        }
    }

    /// The wish for new data keys that was followed last.
    pub fn epoch(&self) -> u64 {
        self.now().epoch
    }

    /// What the folder is locked with.
    pub fn lock(&self) -> Option<UnlockKey> {
        self.now().lock.clone()
    }

    /// Log index of the state that the lock follows: what an older state asks for is ignored.
    pub fn index(&self) -> u64 {
        self.now().index
    }

    /// Locks the folder with a key, or with none, as the state of a log index wants it; makes a new
    /// data key, and a new one for the manager's private key, since copies of the old ones may exist.
    /// The lock is complete once [`KeyStore::store_identity`] has sealed the private key with it.
    pub fn set_lock(&self, lock: Option<UnlockKey>, epoch: u64, index: u64) -> Result<(), Error> {
        let mut now = self.now();
        let next = CurrentKeys {
            lock,
            identity: *DataKey::generate().expose(),
            identity_before: Some(now.identity),
            epoch,
            index,
            retired: now.retired.clone(),
        };
        *now = self.renew(next)?;
        Ok(())
    }

    /// Whether the private key is kept as the lock wants it.
    pub fn is_complete(&self) -> bool {
        self.now().identity_before.is_none()
    }

    /// Makes a new data key; what is written from now on uses it.
    pub fn rotate(&self, epoch: u64) -> Result<(), Error> {
        let mut now = self.now();
        let next = CurrentKeys { epoch, ..now.clone() };
        *now = self.renew(next)?;
        Ok(())
    }

    /// On disk first: a file under a key that nobody has would be lost.
    fn renew(&self, mut next: CurrentKeys) -> Result<CurrentKeys, Error> {
        let mut keys = vec![DataKey::generate()];
        keys.extend(self.ring.all());
        self.write(&next, &keys)?;
        next.retired.insert(keys[1].id(), Instant::now());
        let current = keys.remove(0);
        self.ring.replace(current, keys);
        Ok(next)
    }

    /// Forgets data keys that no file needs any more; returns how many.
    pub fn forget_unneeded(&self, needed: &BTreeSet<Option<u64>>) -> Result<usize, Error> {
        let now = self.now();
        let current = self.ring.current();
        let mut older = self.ring.all();
        older.remove(0);
        let before = older.len();
        let may_be_used = |id| now.retired.get(&id).is_some_and(|at| at.elapsed() < GRACE);
        older.retain(|key| needed.contains(&Some(key.id())) || may_be_used(key.id()));
        let forgotten = before - older.len();
        if forgotten > 0 {
            let all: Vec<_> = std::iter::once(&current).chain(&older).cloned().collect();
            self.write(&now, &all)?;
            self.ring.replace(current, older);
        }
        Ok(forgotten)
    }

    /// The manager's identity, whatever its age.
    pub fn load_identity(&self) -> Result<Identity, IdentityError> {
        let CurrentKeys { identity, identity_before, .. } = self.now().clone();
        Identity::load_sealed(&self.dir, |sealed| {
            let sealed = hex::decode(sealed).ok()?;
            let mut secrets = std::iter::once(identity).chain(identity_before);
            let opened = secrets.find_map(|secret| unseal_small(&secret, IDENTITY, &sealed))?;
            String::from_utf8(opened).ok()
        })
    }

    /// Keeps the manager's identity, its key sealed while the folder is locked.
    pub fn store_identity(&self, identity: &Identity) -> Result<(), Error> {
        let mut now = self.now();
        match now.lock {
            None => identity.store(&self.dir)?,
            Some(_) => identity.store_sealed(&self.dir, |pem| {
                hex::encode(seal_small(&now.identity, IDENTITY, pem.as_bytes()))
            })?,
        }
        if now.identity_before.is_some() {
            let next = CurrentKeys { identity_before: None, ..now.clone() };
            self.write(&next, &self.ring.all())?;
            *now = next;
        }
        Ok(())
    }

    fn write(&self, now: &CurrentKeys, keys: &[DataKey]) -> Result<(), Error> {
        let kept = StoredKeys {
            data: keys
                .iter()
                .map(|key| KeptKey {
                    id: format!("{:016x}", key.id()),
                    key: hex::encode(key.expose()),
                })
                .collect(),
            identity: hex::encode(now.identity),
            identity_before: now.identity_before.map(hex::encode),
        };
        let path = self.dir.join(FILE);
        let unencodable = |source| Error::Encode { path: path.clone(), source };
        let (version, epoch, index) = (VERSION, now.epoch, now.index);
        let file = match &now.lock {
            None => File { version, epoch, index, keys: Some(kept), locked: None },
            Some(key) => {
                let bytes = serde_json::to_vec(&kept).map_err(unencodable)?;
                let sealed = hex::encode(seal_small(key.as_bytes(), RING, &bytes));
                File { version, epoch, index, keys: None, locked: Some(sealed) }
            }
        };
        let bytes = serde_json::to_vec_pretty(&file).map_err(unencodable)?;
        fsx::write_atomic(&path, &bytes, 0o600).map_err(|source| Error::Write { path, source })
    }

    fn now(&self) -> MutexGuard<'_, CurrentKeys> {
        lock(&self.now)
    }
}

#[cfg(test)]
mod tests;
