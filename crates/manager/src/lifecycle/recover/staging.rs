//! Builds the recovered manager's files in a staging directory, and then swaps them into the data directory.
//!
//! All new files are written to `recovering`, which is then renamed to `recovered`. That rename is the commit point,
//! and each later step of the swap is idempotent. Existing files are renamed, never removed.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use cluster_archive::state_hash;
use cluster_daemon::{fs_util, unix_time_ms};
use cluster_identity::{ClusterCa, DEFAULT_VALIDITY, Role, SecretPem, Subject, now_unix};
use cluster_model::{ManagerMember, State};
use cluster_raft::offline;
use serde::{Deserialize, Serialize};

use super::source::RecoverySource;
use crate::cli::RecoverArgs;
use crate::credentials::ADMIN_CONTEXT_FILE;
use crate::credentials::admin_context::GENERATED_MARKER;
use crate::credentials::keys::KeyStore;
use crate::lifecycle::raft_dir;

const STAGING_DIR: &str = "recovering";
const STAGED_DIR: &str = "recovered";
const PENDING_FILE: &str = "recovery.json";

/// The data for the entry that the first start after a recovery has to commit.
#[derive(Debug, Serialize, Deserialize)]
pub struct PendingRecovery {
    /// Version of the cluster object in the recovered state. Older files call it `version`, which in other files means
    /// the format version.
    #[serde(alias = "version")]
    pub cluster_version: u64,
    pub manager: ManagerMember,
    /// The value of `--wait-for-workers`.
    #[serde(default)]
    pub awaited_workers: usize,
}

pub fn pending_path(data_dir: &Path) -> PathBuf {
    data_dir.join(PENDING_FILE)
}

/// Returns the recovery whose first entry is not committed yet, if any.
pub fn load_pending(data_dir: &Path) -> anyhow::Result<Option<PendingRecovery>> {
    let path = pending_path(data_dir);
    match fs::read(&path) {
        Ok(bytes) => {
            let damaged = || format!("{} is damaged; recover again", path.display());
            Ok(Some(serde_json::from_slice(&bytes).with_context(damaged)?))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Stages the new manager's log, certificate and context file, and verifies the written state by reading it back.
pub fn stage(cli: &RecoverArgs, source: &RecoverySource, state: &State) -> anyhow::Result<()> {
    let data_dir = &cli.data_dir;
    let staging = data_dir.join(STAGING_DIR);
    // `finish_swap` has already removed the leftovers of an earlier recovery.
    fs::create_dir(&staging).with_context(|| format!("cannot create {}", staging.display()))?;
    let RecoverySource { cluster_id, node_id, manager, log_start, .. } = source;
    let cluster = state.cluster().context("there is no cluster in the state")?;
    let raft_path = raft_dir(&staging);
    // Autolock encrypts the keys with an unlock key. After a recovery from a snapshot, it is applied only once the
    // manager runs and has loaded the state.
    let keys = KeyStore::open(&staging, None)?;
    keys.persist()?;
    if source.unlock_key.is_some() {
        keys.set_lock(source.unlock_key.clone(), 0, 0)?;
    }
    let keyring = Some(keys.keyring());
    let voter = (*node_id, manager.address.as_str());
    offline::create(&raft_path, *cluster_id, voter, state, *log_start, keyring.clone())
        .with_context(|| format!("cannot write {}", raft_path.display()))?;
    let written = offline::read(&raft_path, *cluster_id, *node_id, keyring)?;
    if state_hash(&written.state)? != state_hash(state)? {
        bail!(
            "the state that was written to {} differs when it is read again",
            raft_path.display()
        );
    }
    let key = SecretPem::new(cluster.ca_key.expose());
    let ca = ClusterCa::from_pem(&cluster.ca_certificate, &key)
        .context("cannot read the cluster's CA")?;
    let issue = |role, node_id: String| {
        let subject = Subject { role, node_id, cluster_id: cluster_id.to_string() };
        ca.issue(&subject, now_unix(), DEFAULT_VALIDITY)
    };
    keys.store_identity(&issue(Role::Manager, node_id.to_string())?)?;
    // Reuse the id of the shared administrator, the user of `admin.json`: if copies of the old context file were
    // revoked, any other id would be rejected too.
    let shared = state.shared_admin().map(|shared| shared.id);
    let admin_id = shared.unwrap_or_else(|| cluster_model::NodeId(crate::ids::random_id()));
    let admin = issue(Role::Admin, admin_id.to_string())?;
    let context_path = staging.join(ADMIN_CONTEXT_FILE);
    cluster_identity::Context::new(&cluster.name, vec![manager.address.clone()], &admin)
        .and_then(|file| file.save(&context_path))
        .with_context(|| format!("cannot write {}", context_path.display()))?;
    let pending = PendingRecovery {
        cluster_version: cluster.version,
        manager: manager.clone(),
        awaited_workers: cli.wait_for_workers.unwrap_or(0),
    };
    fs_util::write_atomic(&staging.join(PENDING_FILE), &serde_json::to_vec(&pending)?, 0o600)?;
    fs_util::sync_dir(&staging)?;
    let staged = data_dir.join(STAGED_DIR);
    fs::rename(&staging, &staged)
        .with_context(|| format!("cannot rename the staging directory to {}", staged.display()))?;
    Ok(fs_util::sync_dir(data_dir)?)
}

/// Moves the staged files into the data directory. Returns whether there was a recovery to finish.
pub fn finish_swap(data_dir: &Path) -> anyhow::Result<bool> {
    // Remove the staging directory of a recovery that never reached its commit point: it may hold an unencrypted state.
    let staging = data_dir.join(STAGING_DIR);
    if staging.exists() {
        fs::remove_dir_all(&staging)
            .with_context(|| format!("cannot remove {}", staging.display()))?;
    }
    let staged = data_dir.join(STAGED_DIR);
    if !staged.is_dir() {
        return Ok(false);
    }
    let timestamp = unix_time_ms();
    // These files belong to the manager that used this directory before.
    for name in ["removed.json", "founding.json", GENERATED_MARKER] {
        rename_old_file(data_dir, name, timestamp)?;
    }
    for name in ["raft", "keys.json", "identity.json", ADMIN_CONTEXT_FILE, PENDING_FILE] {
        let (from, to) = (staged.join(name), data_dir.join(name));
        if !from.exists() {
            continue;
        }
        rename_old_file(data_dir, name, timestamp)?;
        fs::rename(&from, &to)
            .with_context(|| format!("cannot move {} into the data directory", from.display()))?;
    }
    fs_util::sync_dir(data_dir)?;
    fs::remove_dir_all(&staged).with_context(|| format!("cannot remove {}", staged.display()))?;
    fs_util::sync_dir(data_dir)?;
    Ok(true)
}

/// Renames a file or directory if it exists, so that nothing is lost.
fn rename_old_file(data_dir: &Path, name: &str, timestamp: u64) -> anyhow::Result<()> {
    let path = data_dir.join(name);
    if !path.exists() {
        return Ok(());
    }
    let new_path = data_dir.join(format!("{name}.before-recovery-{timestamp}"));
    fs::rename(&path, &new_path).with_context(|| format!("cannot rename {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_recovery_of_older_release_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let file =
            r#"{"version":7,"manager":{"name":"m1","address":"127.0.0.1:1","joined_at_ms":3}}"#;
        fs::write(pending_path(dir.path()), file).unwrap();
        let pending = load_pending(dir.path()).unwrap().unwrap();
        assert_eq!((pending.cluster_version, pending.manager.joined_at_ms), (7, 3));
    }
}
