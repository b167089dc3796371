//! Reconciles this manager's certificate and keys with the cluster state.
//!
//! *Flow*: on every state change, and when a renewal is due, the loop reads the trusted CAs, the removed nodes, the
//! certificate validity and the lock of the data directory, and corrects any difference. Every manager has the CA's key
//! in its state and signs its own certificate.
//! *Guarantees*: files are complete after a crash, and the next start resumes an interrupted change.
//! *On failure*: the loop is restarted with back-off.

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use cluster_daemon::error_chain;
use cluster_identity::{
    ClusterCa, Identity, KeyAndCsr, LeafCertificate, SecretPem, Subject, TlsIdentity, UnlockKey,
    now_unix, renew_at,
};
use cluster_model::{CaPhase, Command, SecurityCommand, State};
use cluster_raft::StateView;
use cluster_wire::{ApiError, Code};
use tokio::time::Instant;

use crate::context::ManagerContext;
use crate::credentials::admin_context;
use crate::credentials::keys::KeyStore;

/// Interval at which the wall clock is checked. The check detects that the host was suspended, or that the manager
/// signed its own certificate while its clock was wrong. No peer would accept such a certificate.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum interval between checks of the administrator's context file. The sleep time of the reconciliation loop is
/// used if it is shorter.
const ADMIN_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which data keys that no file needs are removed.
const KEY_SWEEP_INTERVAL: Duration = Duration::from_secs(300);
/// Time that a manager with an expired certificate waits for its own log to be applied.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(20);
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Signs a certificate request with the current CA. During a CA rotation, the result includes the chain to the old CA.
pub fn sign(state: &State, csr: &[u8], subject: &Subject) -> Result<String, ApiError> {
    sign_with_validity(state, csr, subject, None, state.cert_validity_s())
}

/// Like [`sign`], with an optional user name and an explicit validity in seconds.
pub fn sign_with_validity(
    state: &State,
    csr: &[u8],
    subject: &Subject,
    user: Option<&str>,
    validity_s: u64,
) -> Result<String, ApiError> {
    let internal_error =
        |error: &dyn std::error::Error| ApiError::new(Code::Internal, error_chain(error));
    let cluster = state
        .cluster()
        .ok_or_else(|| ApiError::new(Code::Bootstrapped, "the cluster is not bootstrapped yet"))?;
    let key = SecretPem::new(cluster.ca_key.expose());
    let ca = ClusterCa::from_pem(&cluster.ca_certificate, &key)
        .map_err(|error| internal_error(&error))?;
    let validity = Duration::from_secs(validity_s);
    let chain_pem = ca.sign_for_user(csr, subject, user, now_unix(), validity);
    let mut chain_pem =
        chain_pem.map_err(|error| ApiError::invalid_field("csr", error_chain(&error)))?;
    if let Some(rotation) = state.ca_rotation().filter(|current| current.phase == CaPhase::Reissue)
    {
        chain_pem.push_str(&rotation.cross_certificate);
        chain_pem.push_str(&rotation.old_certificate);
    }
    Ok(chain_pem)
}

pub(super) fn issue(state: &State, subject: &Subject) -> anyhow::Result<Identity> {
    let key = KeyAndCsr::generate()?;
    let chain_pem = sign(state, key.csr_pem.as_bytes(), subject)?;
    Ok(Identity::new(chain_pem, key.key_pem, state.trusted_cas())?)
}

/// Whether an identity matches the state's CAs and validity setting. A due renewal is not considered.
pub(super) fn is_up_to_date(
    identity: &Identity,
    leaf: &LeafCertificate,
    state: &State,
    now: u64,
) -> bool {
    let Some(cluster) = state.cluster() else { return true };
    identity.ca_pem == state.trusted_cas()
        && identity.is_issued_by(&cluster.ca_certificate)
        && has_acceptable_validity(leaf, state, now)
}

/// Whether the certificate does not start in the future, and does not expire later than the configured validity allows.
fn has_acceptable_validity(leaf: &LeafCertificate, state: &State, now: u64) -> bool {
    now >= leaf.not_before && leaf.expires_within(state.cert_validity_s(), now)
}

/// Reissues this manager's certificate if it expired while the manager was off, or if it starts in the future. The
/// local state must list the manager as a member. Self-signing grants nothing new, because the manager has the CA's key
/// anyway.
pub async fn reissue_if_invalid(context: &ManagerContext, keys: &KeyStore) -> anyhow::Result<()> {
    let leaf = context.identity.leaf();
    if leaf.is_valid_at(now_unix()) {
        return Ok(());
    }
    let membership = async {
        loop {
            let state = context.raft.view().state;
            if state.is_member(context.node_id) && !state.is_revoked(context.node_id) {
                return Some(state);
            }
            // The wall clock was wrong and has been corrected.
            if leaf.is_valid_at(now_unix()) {
                return None;
            }
            tokio::time::sleep(MEMBERSHIP_POLL_INTERVAL).await;
        }
    };
    let state = match tokio::time::timeout(MEMBERSHIP_TIMEOUT, membership).await {
        Ok(Some(state)) => state,
        Ok(None) => return Ok(()),
        Err(_) if now_unix() < leaf.not_before => match context.raft.view().state {
            // The clock was set back during the join. The manager has the log, but its certificate is not valid yet, so
            // it cannot complete the join without a new one.
            state if state.cluster().is_some() && !state.is_revoked(context.node_id) => state,
            // The clock may be behind for a while after a boot.
            _ => return Ok(()),
        },
        Err(_) => bail!(
            "this manager's certificate expired at {}, and its own log does not say that it is a \
             member of the cluster: join again with an empty data directory (--join, --token)",
            cluster_identity::format_date(leaf.not_after)
        ),
    };
    let identity = issue(&state, &context.identity.identity().subject())?;
    keys.store_identity(&identity)?;
    context.identity.replace(identity)?;
    let LeafCertificate { not_before, not_after, .. } = leaf;
    tracing::warn!(
        not_before,
        not_after,
        "the certificate had expired or was not yet valid; issued a new one"
    );
    Ok(())
}

/// Reconciles the certificate and keys for as long as the manager runs.
pub async fn run(
    context: ManagerContext,
    keys: Arc<KeyStore>,
    data_dir: impl AsRef<Path>,
) -> anyhow::Result<()> {
    let mut feed = context.raft.subscribe_applied();
    feed.mark_changed();
    let (mut last_trust_version, mut last_managers) = (None, Vec::new());
    let mut sweep_at = Instant::now() + KEY_SWEEP_INTERVAL;
    let (mut admin_check_at, mut was_locked) = (Instant::now(), false);
    let jitter = rand::random::<f64>();
    loop {
        let leaf = context.identity.leaf();
        let renewal_time = renew_at(leaf.not_before, leaf.not_after, jitter);
        // Sleep in short steps, so that the loop notices the time that passed while the host was suspended.
        let delay = Duration::from_secs(renewal_time.saturating_sub(now_unix()).max(1))
            .min(CLOCK_CHECK_INTERVAL);
        tokio::select! {
            changed = feed.changed() => changed?,
            () = tokio::time::sleep(delay) => {}
        }
        let view = context.raft.view();
        let state = view.state.clone();
        // A manager that is not a member yet, or was removed, has nothing to reconcile.
        if !state.is_member(context.node_id) {
            continue;
        }
        let trust_version = state.security().map_or(0, |security| security.trust_version);
        let now = now_unix();
        let is_due = now >= renewal_time;
        if last_trust_version != Some(trust_version)
            || is_due
            || !has_acceptable_validity(&leaf, &state, now)
        {
            reconcile_certificate(&context, &keys, &state, is_due)?;
        }
        // The context file has its own expiry, and lists all managers.
        let managers = manager_addresses(&state);
        // The state of a joining manager may be older than its lock.
        let is_locked = keys.unlock_key().is_some()
            || state.security().is_some_and(|security| security.unlock_key.is_some());
        if last_trust_version != Some(trust_version)
            || last_managers != managers
            || was_locked != is_locked
            || Instant::now() >= admin_check_at
        {
            admin_check_at = Instant::now() + ADMIN_CHECK_INTERVAL.min(delay);
            admin_context::reconcile(data_dir.as_ref(), &state, is_locked);
        }
        (last_trust_version, last_managers, was_locked) =
            (Some(trust_version), managers, is_locked);
        reconcile_lock(&context, &keys, &view).await?;
        confirm_ca_rotation(&context, &state).await?;
        if Instant::now() >= sweep_at {
            sweep_at = Instant::now() + KEY_SWEEP_INTERVAL;
            sweep_data_keys(&context, &keys)?;
        }
    }
}

/// Puts the removed nodes on the TLS deny list, so that they are rejected from now on.
pub fn deny_removed(tls: &TlsIdentity, state: &State) {
    let revoked = state.security().into_iter().flat_map(|security| security.revoked.keys());
    tls.set_denied_nodes(revoked.map(ToString::to_string).collect::<HashSet<_>>());
}

fn reconcile_certificate(
    context: &ManagerContext,
    keys: &KeyStore,
    state: &State,
    is_due: bool,
) -> anyhow::Result<()> {
    let tls: &TlsIdentity = &context.identity;
    deny_removed(tls, state);
    let now = now_unix();
    if is_up_to_date(&tls.identity(), &tls.leaf(), state, now) && !is_due {
        return Ok(());
    }
    let identity = issue(state, &tls.identity().subject())?;
    let not_after = identity.not_after()?;
    // Persist first, so that a crash in between cannot lose a certificate that is already in use.
    keys.store_identity(&identity)?;
    tls.replace(identity)?;
    tracing::info!(not_after, "certificate renewed");
    Ok(())
}

pub(super) fn manager_addresses(state: &State) -> Vec<String> {
    let managers = state.cluster().into_iter().flat_map(|cluster| cluster.managers.values());
    managers.map(|manager| manager.address.clone()).collect()
}

/// Locks or unlocks the data directory, changes its unlock key, and rotates the data key, as the state requires.
async fn reconcile_lock(
    context: &ManagerContext,
    keys: &KeyStore,
    view: &StateView,
) -> anyhow::Result<()> {
    let (security, index) = (view.state.security(), view.applied_index);
    let unlock_key = security.and_then(|security| security.unlock_key.as_ref());
    let unlock_key = unlock_key.map(|key| UnlockKey::parse(key.expose())).transpose();
    let unlock_key = unlock_key.context("the unlock key in the state cannot be read")?;
    let rotation_index = security.map_or(0, |security| security.key_rotation_index);
    // After a power loss, the first view may be older than the state that the key store has already applied.
    if index < keys.lock_index() {
        return Ok(());
    }
    let lock_matches = keys.is_locked_with(unlock_key.as_ref());
    if lock_matches && keys.rotation_index() >= rotation_index && keys.is_lock_change_complete() {
        return Ok(());
    }
    let locked = unlock_key.is_some();
    if lock_matches && keys.is_lock_change_complete() {
        keys.rotate(rotation_index)?;
        tracing::info!("data key rotated");
    } else {
        // After a crash between these two steps, the next run only stores the identity.
        if !lock_matches {
            // Finish an interrupted change first, because the key store retains only one previous sealing key.
            if !keys.is_lock_change_complete() {
                keys.store_identity(&context.identity.identity())?;
            }
            keys.set_lock(unlock_key, rotation_index, index)?;
        }
        keys.store_identity(&context.identity.identity())?;
        tracing::info!(locked, "data directory locked or unlocked to match the cluster's setting");
    }
    // The snapshot makes the older log segments obsolete, which removes the data that was encrypted with older keys.
    context.raft.write_snapshot().await;
    Ok(())
}

/// Confirms that this manager has completed the current phase of a CA rotation.
async fn confirm_ca_rotation(context: &ManagerContext, state: &State) -> anyhow::Result<()> {
    let Some(rotation) = state.ca_rotation() else { return Ok(()) };
    if rotation.confirmed.get(&context.node_id) >= Some(&rotation.phase) {
        return Ok(());
    }
    let (tls, now) = (&context.identity, now_unix());
    if !is_up_to_date(&tls.identity(), &tls.leaf(), state, now) {
        return Ok(());
    }
    let (node, started_at_ms, phase) = (context.node_id, rotation.started_at_ms, rotation.phase);
    let confirm = SecurityCommand::ConfirmCa { node, started_at_ms, phase };
    context.propose(Command::Secure(confirm)).await?;
    Ok(())
}

fn sweep_data_keys(context: &ManagerContext, keys: &KeyStore) -> anyhow::Result<()> {
    if keys.keyring().all().len() > 1 {
        let removed = keys.remove_unused_keys(&context.raft.key_ids()?)?;
        if removed > 0 {
            tracing::info!(count = removed, "removed unused data keys");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
