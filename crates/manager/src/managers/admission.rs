//! Adds a manager to the Raft group, or records the new address of an existing member.
//!
//! *Guarantees:* admission is idempotent. A voter remains a voter, and a manager becomes a voter only if it does not
//! request to be a spare.
//!
//! A leader keeps sending to the address that a member had at the start of the leader's term. Therefore only the leader
//! records an address change, and it then transfers leadership to a manager that will use the new address. It first
//! verifies that the member responds at the new address, because the member's settings may contain a stale one.

use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_identity::TlsClient;
use cluster_model::{ClusterVersion, Command, ManagerMember, NodeId, State};
use cluster_wire::{ApiError, Code};

use super::handover;
use crate::context::ManagerContext;

/// Timeout for connecting to a manager to verify its address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A manager's request to join the group or to update its own address.
#[derive(Debug)]
pub struct AdmissionRequest {
    pub id: NodeId,
    pub name: String,
    /// The advertised address, as IP:PORT.
    pub address: String,
    /// Whether the manager joins as a spare (a non-voting member).
    pub spare: bool,
    /// The cluster version that the manager's binary supports, or 0 for releases that do not report it.
    pub version: ClusterVersion,
}

/// Admits a manager through the leader. Any manager may handle a join, but only the leader handles an address change.
pub async fn admit(context: &ManagerContext, request: AdmissionRequest) -> Result<(), ApiError> {
    let AdmissionRequest { id, name, address, spare, version } = request;
    cluster_model::validate::name("name", &name)?;
    if address.parse::<std::net::SocketAddr>().is_err() {
        let problem = "is not an IP address and port";
        return Err(ApiError::invalid_field("address", problem));
    }
    let view = context.read(false).await?;
    if view.state.is_revoked(id) {
        let message = format!("manager {id} was removed from the cluster");
        return Err(ApiError::new(Code::Removed, message));
    }
    // An older binary would stop at the first log entry that it cannot read, possibly before it reports its version.
    if version < view.state.version().max(ClusterVersion::PREVIOUS) {
        let message = format!(
            "manager {id} runs an older program than the others; upgrade it and join again"
        );
        return Err(ApiError::new(Code::NotNow, message));
    }
    let existing = check_conflicts(&view.state, id, &name, &address)?;
    // `from` is the manager's old address, and is set only if the address has changed.
    let from = existing
        .as_ref()
        .map(|existing| &existing.address)
        .filter(|from| **from != address)
        .cloned();
    if from.is_some() && !context.raft.leadership().borrow().this_node_leads_and_caught_up {
        let message = "only the leader notes that a manager has moved: ask the others";
        return Err(ApiError::new(Code::NoLeader, message));
    }
    if let Some(from) = &from {
        verify_address(context, id, from, &address).await?;
    }
    let to_api_error = |error| ApiError::managers_not_changed(error_chain(&error));
    context.raft.add_manager(id, &address, spare).await.map_err(to_api_error)?;
    match &from {
        Some(from) => tracing::info!(node_id = %id, name, from, address, "manager moved"),
        None => tracing::info!(node_id = %id, name, address, spare, "manager joined"),
    }
    let joined_at_ms =
        existing.map_or_else(|| context.clock.now_ms(), |existing| existing.joined_at_ms);
    let manager = ManagerMember { name, address, joined_at_ms };
    context.propose(Command::PutManager { id, manager }).await?;
    if from.is_some() && id != context.node_id {
        handover::transfer_leadership(context).await;
    }
    Ok(())
}

/// Rejects a name or address that belongs to another manager. Returns the existing record of manager `id`, if any.
fn check_conflicts(
    state: &State,
    id: NodeId,
    name: &str,
    address: &str,
) -> Result<Option<ManagerMember>, ApiError> {
    let Some(cluster) = state.cluster() else { return Ok(None) };
    for (_, other) in cluster.managers.iter().filter(|(other, _)| **other != id) {
        if other.name == name {
            let message = format!("manager name `{name}` is already taken");
            return Err(ApiError::new(Code::NameTaken, message));
        }
        if other.address == address {
            let message = format!("address {address} is that of manager `{}`", other.name);
            return Err(ApiError::new(Code::NameTaken, message));
        }
    }
    Ok(cluster.managers.get(&id).cloned())
}

/// Checks that manager `id` responds at its new `address`, because the other managers would otherwise lose contact with
/// it. `from` is its old address.
async fn verify_address(
    context: &ManagerContext,
    id: NodeId,
    from: &str,
    address: &str,
) -> Result<(), ApiError> {
    let client = TlsClient::for_manager(&context.identity, &id.to_string());
    let Err(error) = client.dial(address, PROBE_TIMEOUT).await else { return Ok(()) };
    // On some networks a host cannot reach itself. If this manager cannot reach its own old address either, the probe
    // proves nothing, so the new address is accepted.
    if id == context.node_id && client.dial(from, PROBE_TIMEOUT).await.is_err() {
        return Ok(());
    }
    let problem = format!(
        "the manager does not answer there ({}), so the others go on using {from}; give it the \
         address at which they reach it (--advertise, CLUSTER_MANAGER_ADVERTISE)",
        error_chain(&error)
    );
    Err(ApiError::invalid_field("address", problem))
}
