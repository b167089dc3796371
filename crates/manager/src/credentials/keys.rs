//! Stores a manager's data keys, which encrypt its Raft log and snapshots, in `keys.json` in its data directory.
//!
//! Without a lock (the autolock setting), the keys are stored in plaintext, and only root can read the directory. With
//! a lock, they are sealed (encrypted) with the cluster's unlock key, and the manager's private key is sealed with a
//! key from the same file. Enabling the lock, disabling it and changing the unlock key each create a new data key, so
//! that an earlier copy of the file cannot decrypt later data. Older data keys are kept for as long as a file needs
//! them.
//!
//! The file is replaced atomically: a crash leaves the old or the new version, and both can decrypt everything on disk.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cluster_daemon::{fs_util, lock};
use cluster_identity::{Identity, IdentityError, UnlockKey};
use serde::{Deserialize, Serialize};

use cluster_raft::{DATA_KEY_LEN, DataKey, Keyring};
use cluster_raft::{seal_small, unseal_small};

const KEYS_FILE: &str = "keys.json";
const VERSION: u32 = 1;
/// Time for which a retired key is kept. It exceeds the time that writing any file takes.
const RETIRED_KEY_GRACE_PERIOD: Duration = Duration::from_secs(3600);
const KEYRING_SEAL_LABEL: &[u8] = b"cluster data keys";
const IDENTITY_SEAL_LABEL: &[u8] = b"cluster manager key";

#[derive(Debug, thiserror::Error)]
pub enum KeyStoreError {
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{} is damaged; put it back from a backup of this manager, or join again with an empty data directory", path.display())]
    Damaged { path: PathBuf },
    #[error("{} has version {found}, and this binary reads only version {VERSION}", path.display())]
    UnsupportedVersion { path: PathBuf, found: u32 },
    #[error("{} is locked", path.display())]
    Locked { path: PathBuf },
    #[error(
        "the unlock key is not the one that {} is locked with; nothing was changed. A manager that \
         was away while the key was rotated needs the one from before",
        path.display()
    )]
    WrongKey { path: PathBuf },
    #[error("cannot store the manager's certificate")]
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
        source: fs_util::FsError,
    },
}

#[derive(Serialize, Deserialize)]
struct KeyFile {
    version: u32,
    /// Log index of the last data key rotation request that was applied.
    #[serde(default)]
    #[serde(rename = "epoch")]
    rotation_index: u64,
    /// Log index of the state from which the lock was last set.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "index")]
    lock_index: u64,
    /// The keys in plaintext. In a locked file, `locked` holds them sealed instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<StoredKeys>,
    #[serde(skip_serializing_if = "Option::is_none")]
    locked: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct StoredKeys {
    /// The data keys, starting with the current key.
    data: Vec<StoredDataKey>,
    /// The key that seals the manager's private key.
    #[serde(rename = "identity")]
    sealing_key: String,
    /// The previous sealing key, kept until the private key has been sealed with the new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "identity_before")]
    previous_sealing_key: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct StoredDataKey {
    id: String,
    key: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn is_zero(index: &u64) -> bool {
    *index == 0
}

/// The keys of one data directory.
pub struct KeyStore {
    dir: PathBuf,
    ring: Keyring,
    inner: Mutex<KeyStoreInner>,
}

#[derive(Clone)]
struct KeyStoreInner {
    unlock_key: Option<UnlockKey>,
    sealing_key: [u8; DATA_KEY_LEN],
    /// The previous sealing key, kept until the private key has been sealed with the new one.
    previous_sealing_key: Option<[u8; DATA_KEY_LEN]>,
    rotation_index: u64,
    lock_index: u64,
    /// The data keys that this process has replaced, with the time of their replacement. A file may still be being
    /// written with such a key.
    retired: HashMap<u64, Instant>,
}

impl KeyStore {
    /// Opens the directory's keys, or generates them if there are none. Generated keys are written by
    /// [`KeyStore::persist`]. A locked file requires its unlock key.
    pub fn open(dir: &Path, unlock: Option<&UnlockKey>) -> Result<Self, KeyStoreError> {
        let path = dir.join(KEYS_FILE);
        let damaged = || KeyStoreError::Damaged { path: path.clone() };
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Ok(Self::generate(dir));
            }
            Err(source) => return Err(KeyStoreError::Read { path, source }),
        };
        let file: KeyFile = serde_json::from_slice(&text).map_err(|_| damaged())?;
        if file.version != VERSION {
            return Err(KeyStoreError::UnsupportedVersion { path, found: file.version });
        }
        let (stored, unlock_key) = match (file.keys, file.locked) {
            (Some(stored), None) => (stored, None),
            (None, Some(sealed)) => {
                let Some(key) = unlock else { return Err(KeyStoreError::Locked { path }) };
                let sealed = hex::decode(sealed).map_err(|_| damaged())?;
                let plaintext = unseal_small(key.as_bytes(), KEYRING_SEAL_LABEL, &sealed);
                let plaintext =
                    plaintext.ok_or_else(|| KeyStoreError::WrongKey { path: path.clone() })?;
                let stored = serde_json::from_slice(&plaintext).map_err(|_| damaged())?;
                (stored, Some(key.clone()))
            }
            _ => return Err(damaged()),
        };
        let decode_key =
            |text: &str| -> Option<[u8; DATA_KEY_LEN]> { hex::decode(text).ok()?.try_into().ok() };
        let mut keys = Vec::with_capacity(stored.data.len());
        for StoredDataKey { id, key: text } in &stored.data {
            let id = u64::from_str_radix(id, 16).map_err(|_| damaged())?;
            keys.push(DataKey::new(id, decode_key(text).ok_or_else(damaged)?));
        }
        if keys.is_empty() {
            return Err(damaged());
        }
        let sealing_key = decode_key(&stored.sealing_key).ok_or_else(damaged)?;
        let previous_hex = stored.previous_sealing_key.as_deref();
        let previous_sealing_key =
            previous_hex.map(|text| decode_key(text).ok_or_else(damaged)).transpose()?;
        let current = keys.remove(0);
        let ring = Keyring::new(current, keys);
        let KeyFile { rotation_index: epoch, lock_index: index, .. } = file;
        let retired = HashMap::new();
        let inner = KeyStoreInner {
            unlock_key,
            sealing_key,
            previous_sealing_key,
            rotation_index: epoch,
            lock_index: index,
            retired,
        };
        Ok(Self { dir: dir.to_owned(), ring, inner: Mutex::new(inner) })
    }

    fn generate(dir: &Path) -> Self {
        let sealing_key = *DataKey::generate().expose_secret();
        let retired = HashMap::new();
        let inner = KeyStoreInner {
            unlock_key: None,
            sealing_key,
            previous_sealing_key: None,
            rotation_index: 0,
            lock_index: 0,
            retired,
        };
        let ring = Keyring::new(DataKey::generate(), Vec::new());
        Self { dir: dir.to_owned(), ring, inner: Mutex::new(inner) }
    }

    /// Whether the directory has a key file. A directory of an older release has none, and its files are not encrypted.
    pub fn is_persisted(&self) -> bool {
        self.dir.join(KEYS_FILE).exists()
    }

    /// Writes newly generated keys to disk. This must happen before anything is encrypted with them.
    pub fn persist(&self) -> Result<(), KeyStoreError> {
        let inner = self.inner();
        if self.is_persisted() {
            return Ok(());
        }
        self.write(&inner, &self.ring.all())
    }

    /// Returns the keyring that encrypts the log and snapshots. It reflects later changes to this store.
    pub fn keyring(&self) -> Keyring {
        self.ring.clone()
    }

    /// Whether the directory is locked with exactly this key, or is unlocked if `desired` is `None`.
    pub fn is_locked_with(&self, desired: Option<&UnlockKey>) -> bool {
        match (&self.inner().unlock_key, desired) {
            (Some(current), Some(desired)) => current.matches(desired),
            (None, None) => true,
            _ => false,
        }
    }

    /// Returns the log index of the last data key rotation request that was applied.
    pub fn rotation_index(&self) -> u64 {
        self.inner().rotation_index
    }

    /// Returns the key with which the directory is locked.
    pub fn unlock_key(&self) -> Option<UnlockKey> {
        self.inner().unlock_key.clone()
    }

    /// Returns the log index of the state from which the lock was last set. The settings of older states are ignored.
    pub fn lock_index(&self) -> u64 {
        self.inner().lock_index
    }

    /// Locks the directory with a key, or unlocks it, as the state at `lock_index` requires. It also generates a new
    /// data key and a new sealing key for the manager's private key, because copies of the old keys may exist. The
    /// change is complete once [`KeyStore::store_identity`] has sealed the private key with the new key.
    pub fn set_lock(
        &self,
        unlock_key: Option<UnlockKey>,
        rotation_index: u64,
        lock_index: u64,
    ) -> Result<(), KeyStoreError> {
        let mut inner = self.inner();
        let next = KeyStoreInner {
            unlock_key,
            sealing_key: *DataKey::generate().expose_secret(),
            previous_sealing_key: Some(inner.sealing_key),
            rotation_index,
            lock_index,
            retired: inner.retired.clone(),
        };
        *inner = self.add_data_key(next)?;
        Ok(())
    }

    /// Whether the private key has been stored again since the last change of the lock.
    pub fn is_lock_change_complete(&self) -> bool {
        self.inner().previous_sealing_key.is_none()
    }

    /// Generates a new data key, which encrypts all data written from now on.
    pub fn rotate(&self, rotation_index: u64) -> Result<(), KeyStoreError> {
        let mut inner = self.inner();
        let next = KeyStoreInner { rotation_index, ..inner.clone() };
        *inner = self.add_data_key(next)?;
        Ok(())
    }

    /// Generates a data key and makes it current. It is persisted first, because a file that is encrypted with a lost
    /// key would be unreadable.
    fn add_data_key(&self, mut next: KeyStoreInner) -> Result<KeyStoreInner, KeyStoreError> {
        let mut keys = vec![DataKey::generate()];
        keys.extend(self.ring.all());
        self.write(&next, &keys)?;
        next.retired.insert(keys[1].id(), Instant::now());
        let current = keys.remove(0);
        self.ring.replace(current, keys);
        Ok(next)
    }

    /// Removes the data keys that no file needs any more, and returns their number.
    pub fn remove_unused_keys(
        &self,
        needed: &BTreeSet<Option<u64>>,
    ) -> Result<usize, KeyStoreError> {
        let inner = self.inner();
        let current = self.ring.current();
        let mut older = self.ring.all();
        older.remove(0);
        let count_before = older.len();
        let may_be_used =
            |id| inner.retired.get(&id).is_some_and(|at| at.elapsed() < RETIRED_KEY_GRACE_PERIOD);
        older.retain(|key| needed.contains(&Some(key.id())) || may_be_used(key.id()));
        let removed = count_before - older.len();
        if removed > 0 {
            let all: Vec<_> = std::iter::once(&current).chain(&older).cloned().collect();
            self.write(&inner, &all)?;
            self.ring.replace(current, older);
        }
        Ok(removed)
    }

    /// Loads the manager's identity, even if it has expired.
    pub fn load_identity(&self) -> Result<Identity, IdentityError> {
        let KeyStoreInner { sealing_key, previous_sealing_key, .. } = self.inner().clone();
        Identity::load_sealed(&self.dir, |sealed| {
            let sealed = hex::decode(sealed).ok()?;
            let mut sealing_keys = std::iter::once(sealing_key).chain(previous_sealing_key);
            let plaintext = sealing_keys
                .find_map(|secret| unseal_small(&secret, IDENTITY_SEAL_LABEL, &sealed))?;
            String::from_utf8(plaintext).ok()
        })
    }

    /// Stores the manager's identity. The private key is sealed while the directory is locked.
    pub fn store_identity(&self, identity: &Identity) -> Result<(), KeyStoreError> {
        let mut inner = self.inner();
        match inner.unlock_key {
            None => identity.store(&self.dir)?,
            Some(_) => identity.store_sealed(&self.dir, |pem| {
                hex::encode(seal_small(&inner.sealing_key, IDENTITY_SEAL_LABEL, pem.as_bytes()))
            })?,
        }
        if inner.previous_sealing_key.is_some() {
            let next = KeyStoreInner { previous_sealing_key: None, ..inner.clone() };
            self.write(&next, &self.ring.all())?;
            *inner = next;
        }
        Ok(())
    }

    fn write(&self, inner: &KeyStoreInner, keys: &[DataKey]) -> Result<(), KeyStoreError> {
        let stored = StoredKeys {
            data: keys
                .iter()
                .map(|key| StoredDataKey {
                    id: format!("{:016x}", key.id()),
                    key: hex::encode(key.expose_secret()),
                })
                .collect(),
            sealing_key: hex::encode(inner.sealing_key),
            previous_sealing_key: inner.previous_sealing_key.map(hex::encode),
        };
        let path = self.dir.join(KEYS_FILE);
        let encode_error = |source| KeyStoreError::Encode { path: path.clone(), source };
        let (version, rotation_index, lock_index) =
            (VERSION, inner.rotation_index, inner.lock_index);
        let file = match &inner.unlock_key {
            None => {
                KeyFile { version, rotation_index, lock_index, keys: Some(stored), locked: None }
            }
            Some(key) => {
                let bytes = serde_json::to_vec(&stored).map_err(encode_error)?;
                let sealed = hex::encode(seal_small(key.as_bytes(), KEYRING_SEAL_LABEL, &bytes));
                KeyFile { version, rotation_index, lock_index, keys: None, locked: Some(sealed) }
            }
        };
        let bytes = serde_json::to_vec_pretty(&file).map_err(encode_error)?;
        fs_util::write_atomic(&path, &bytes, 0o600)
            .map_err(|source| KeyStoreError::Write { path, source })
    }

    fn inner(&self) -> MutexGuard<'_, KeyStoreInner> {
        lock(&self.inner)
    }
}

#[cfg(test)]
mod tests;
