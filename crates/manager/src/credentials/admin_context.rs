//! Keeps `admin.json` in the data directory of every manager, so that root on any of them can get in when all other contexts
//! are lost or have expired. The file gives away nothing, because root can read the CA's key there anyway.
//!
//! That is not true of a locked directory. Under autolock, a manager therefore deletes the file that it has created by itself.
//! The file of a bootstrap or a recovery may be the owner's only context, so it stays until the owner removes it.

use std::fs;
use std::path::Path;

use anyhow::Context as _;
use cluster_daemon::fs_util;
use cluster_identity::{Context as ContextFile, Role, Subject, now_unix, renew_at};
use cluster_model::{NodeId, State};

use super::ADMIN_CONTEXT_FILE;
use super::certificates::{is_up_to_date, issue, manager_addresses};
use crate::ids::random_id;

/// An empty file, which marks the context file as one that neither a bootstrap nor a recovery has written.
pub const GENERATED_MARKER: &str = "admin.generated";

/// Creates, renews or deletes the file. `is_locked` is whether the directory is locked, or must be.
pub(super) fn reconcile(data_dir: &Path, state: &State, is_locked: bool) {
    let (path, marker) = (data_dir.join(ADMIN_CONTEXT_FILE), data_dir.join(GENERATED_MARKER));
    let reconciled = match (path.exists(), is_locked) {
        (false, true) => Ok(()),
        (true, true) if marker.exists() => fs::remove_file(&path).map_err(Into::into),
        (false, false) => create(&path, &marker, state),
        (true, _) => renew(&path, state),
    };
    if let Err(error) = reconciled {
        tracing::warn!(path = %path.display(), error = format!("{error:#}"), "cannot update the context file");
    }
}

fn create(path: &Path, marker: &Path, state: &State) -> anyhow::Result<()> {
    let cluster = state.cluster().context("there is no cluster")?;
    // Until a user revokes the shared administrator, any id is valid for it.
    let id = state.shared_admin().map_or_else(|| NodeId(random_id()), |shared| shared.id);
    let subject =
        Subject { role: Role::Admin, node_id: id.to_string(), cluster_id: cluster.id.to_string() };
    fs_util::write_atomic(marker, b"", 0o600)?;
    ContextFile::new(&cluster.name, manager_addresses(state), &issue(state, &subject)?)?
        .save(path)?;
    Ok(())
}

fn renew(path: &Path, state: &State) -> anyhow::Result<()> {
    let mut context = ContextFile::load(path)?;
    let identity = context.identity()?;
    let leaf = identity.leaf()?;
    if leaf.user.is_some() {
        // A user replaced the file with a personal context.
        return Ok(());
    }
    let now = now_unix();
    let is_due = now >= renew_at(leaf.not_before, leaf.not_after, 0.0);
    let managers = manager_addresses(state);
    // The shared administrator gets a new id when a user revokes it, and the file's certificate must then be
    // reissued for that id.
    let shared = state.shared_admin().map(|shared| shared.id.to_string());
    let is_replaced = shared.as_ref().is_some_and(|id| *id != identity.node_id);
    let is_current = is_up_to_date(&identity, &leaf, state, now) && !is_due && !is_replaced;
    if is_current && context.managers == managers {
        return Ok(());
    }
    if !is_current {
        let mut subject = identity.subject();
        subject.node_id = shared.unwrap_or(subject.node_id);
        let fresh = issue(state, &subject)?;
        context.ca_pem.clone_from(&fresh.ca_pem);
        context.chain_pem.clone_from(&fresh.chain_pem);
        context.key_pem = fresh.key_pem;
    }
    context.managers = managers;
    context.save(path)?;
    tracing::info!(path = %path.display(), "context file renewed");
    Ok(())
}
