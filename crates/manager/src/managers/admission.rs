//! Taking a manager into the group, or noting where one is now that is in it.
//!
//! *Guarantees:* safe to repeat. A member keeps its vote; it gets one only if it asks for more than a
//! spare's place.
//!
//! A leader goes on sending to where a manager was when it began to lead. So only the leader notes that one has
//! moved, and lets another lead then, who finds it. Before that it looks whether the manager answers there: settings
//! may name an address that it had long ago.

use std::time::Duration;

use cluster_daemon::chain;
use cluster_identity::TlsClient;
use cluster_model::{Command, Manager, NodeId, State};
use cluster_wire::{Code, Failure};

use super::handover;
use crate::context::Context;

/// How long a manager may take to respond at its new address.
const ANSWER: Duration = Duration::from_secs(3);

/// A manager that asks, for itself.
#[derive(Debug)]
pub struct Newcomer {
    pub id: NodeId,
    pub name: String,
    /// Where others reach it, IP:PORT.
    pub address: String,
    /// It asks for no vote.
    pub spare: bool,
}

/// Has the leader do it; any manager may, but for a member that moved.
pub async fn admit(context: &Context, newcomer: Newcomer) -> Result<(), Failure> {
    let Newcomer { id, name, address, spare } = newcomer;
    cluster_model::validate::name("name", &name)?;
    if address.parse::<std::net::SocketAddr>().is_err() {
        let problem = "is not an IP address and port";
        return Err(Failure::invalid_field("address", problem));
    }
    let view = context.read(false).await?;
    if view.state.is_revoked(id) {
        let message = format!("manager {id} was removed from the cluster");
        return Err(Failure::new(Code::Removed, message));
    }
    let known = check(&view.state, id, &name, &address)?;
    let from = known.as_ref().map(|known| &known.address).filter(|from| **from != address).cloned();
    if from.is_some() && !context.raft.leadership().borrow().this_node_leads_and_caught_up {
        let message = "only the leader notes that a manager has moved: ask the others";
        return Err(Failure::new(Code::NoLeader, message));
    }
    if let Some(from) = &from {
        check_place(context, id, from, &address).await?;
    }
    let failed = |error| Failure::new(Code::NoLeader, chain(&error));
    context.raft.add_manager(id, &address, spare).await.map_err(failed)?;
    match &from {
        Some(from) => tracing::info!(node_id = %id, name, from, address, "manager moved"),
        None => tracing::info!(node_id = %id, name, address, spare, "manager joined"),
    }
    let joined_at_ms = known.map_or_else(|| context.clock.now_ms(), |known| known.joined_at_ms);
    let manager = Manager { name, address, joined_at_ms };
    context.propose(Command::PutManager { id, manager }).await?;
    if from.is_some() && id != context.node_id {
        handover::to_another(context).await;
    }
    Ok(())
}

/// Refuses a manager that would take another's name or address; answers what is known of it.
fn check(state: &State, id: NodeId, name: &str, address: &str) -> Result<Option<Manager>, Failure> {
    let Some(cluster) = state.cluster() else { return Ok(None) };
    for (_, other) in cluster.managers.iter().filter(|(other, _)| **other != id) {
        if other.name == name {
            let message = format!("manager name `{name}` is already taken");
            return Err(Failure::new(Code::NameTaken, message));
        }
        if other.address == address {
            let message = format!("address {address} is that of manager `{}`", other.name);
            return Err(Failure::new(Code::NameTaken, message));
        }
    }
    Ok(cluster.managers.get(&id).cloned())
}

/// Refuses an address at which this very manager does not answer: the others would lose it.
async fn check_place(
    context: &Context,
    id: NodeId,
    from: &str,
    address: &str,
) -> Result<(), Failure> {
    let client = TlsClient::manager_node(&context.identity, &id.to_string());
    let Err(error) = client.dial(address, ANSWER).await else { return Ok(()) };
    // On some networks a machine cannot reach itself: then this manager cannot check its own addresses.
    if id == context.node_id && client.dial(from, ANSWER).await.is_err() {
        return Ok(());
    }
    let problem = format!(
        "the manager does not answer there ({}), so the others go on using {from}; give it the \
         address at which they reach it (--advertise, CLUSTER_MANAGER_ADVERTISE)",
        chain(&error)
    );
    Err(Failure::invalid_field("address", problem))
}
