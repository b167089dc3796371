//! Where others reach this manager: it reports a changed address to its group.
//!
//! *Flow:* the address of the settings, or the one that the machine has now, is compared with the state and the list
//! of members. A different one is sent to all other managers in turn, until the leader has recorded it. The leader
//! itself, and a manager that is alone, records it without asking.
//! *Guarantees:* safe to repeat; name and vote stay as they are. An address at which it does not answer replaces none.
//! *On failure:* it tries again for as long as it runs. Managers that moved at the same time do not find each
//! other: docs/recovery.md says what to do when most have.

use std::net::SocketAddr;
use std::time::Duration;

use cluster_daemon::{Backoff, blocking};
use cluster_model::{NodeId, State};
use cluster_pb::peer::v1::JoinGroupRequest;
use cluster_raft::Member;
use cluster_wire::error::code_of;
use cluster_wire::{Code, Failure};

use super::admission::{Newcomer, admit};
use crate::context::Context;

const LOOK_PERIOD: Duration = Duration::from_secs(5);
/// How long one manager may take: a spare is brought up to date first.
const PATIENCE: Duration = Duration::from_secs(20);
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Where others reach this manager.
#[derive(Clone, Copy, Debug)]
pub struct OwnAddress {
    /// From the settings.
    pub advertised: SocketAddr,
    /// Nobody chose that address: it is the machine's, which may have another now.
    pub was_found: bool,
}

impl OwnAddress {
    /// Where it is now; none when the machine has no address that others could reach.
    async fn now(self, others: Vec<String>) -> Option<SocketAddr> {
        let Self { advertised, was_found } = self;
        if !was_found {
            return Some(advertised);
        }
        let find = move || cluster_setup::address::now(advertised.ip(), &others);
        let ip = blocking(find).await.ok().flatten()?;
        Some(SocketAddr::new(ip, advertised.port()))
    }
}

/// Keeps the group informed for as long as the manager runs.
pub async fn run(context: Context, place: OwnAddress) {
    let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
    // A machine that is starting may have only some of its addresses: one that was found counts when seen twice.
    let mut seen = place.advertised;
    loop {
        let others = others(&context);
        let now = place.now(others.clone()).await;
        let steady = now.filter(|now| std::mem::replace(&mut seen, *now) == *now);
        let state = context.raft.view().state;
        let moved = steady.map(|at| at.to_string()).and_then(|address| {
            let name = outdated(&state, &context.raft.members(), context.node_id, &address)?;
            Some((name.to_owned(), address))
        });
        let Some((name, address)) = moved else {
            backoff.reset();
            tokio::time::sleep(LOOK_PERIOD).await;
            continue;
        };
        match report(&context, &others, &name, &address).await {
            Ok(()) => tracing::info!(address, "the managers know the new address of this one"),
            Err(failure) => {
                if backoff.attempts().is_power_of_two() {
                    tracing::warn!(
                        address,
                        reason = failure.message,
                        "the managers do not take this address for this one"
                    );
                }
            }
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// The name of a member whose group looks for it elsewhere.
fn outdated<'a>(
    state: &'a State,
    members: &[Member],
    own: NodeId,
    address: &str,
) -> Option<&'a str> {
    let known = state.cluster()?.managers.get(&own)?;
    // Started again without --advertise, it may listen for a proxy on this machine.
    if is_local(address) && !is_local(&known.address) {
        return None;
    }
    let member = members.iter().find(|member| member.id == own);
    let is_known = known.address == address && member.is_none_or(|m| m.address == address);
    (!is_known).then_some(known.name.as_str())
}

fn is_local(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
}

/// Where the other managers were last.
fn others(context: &Context) -> Vec<String> {
    let others = context.raft.members().into_iter().filter(|member| member.id != context.node_id);
    others.map(|member| member.address).collect()
}

async fn report(
    context: &Context,
    others: &[String],
    name: &str,
    address: &str,
) -> Result<(), Failure> {
    let (id, name, address) = (context.node_id, name.to_owned(), address.to_owned());
    if context.raft.leadership().borrow().this_node_leads_and_caught_up {
        return admit(context, Newcomer { id, name, address, spare: true }).await;
    }
    let request = JoinGroupRequest { node_id: id.to_string(), name, address, spare: true };
    let mut last = Failure::new(Code::NoLeader, "nobody leads yet");
    for other in others {
        let Err(Failure { code, message, .. }) = ask(context, other, request.clone()).await else {
            return Ok(());
        };
        last = Failure::new(code, format!("{other}: {message}"));
        // The others only reply that they do not lead.
        if !code.is_retryable() {
            break;
        }
    }
    Err(last)
}

async fn ask(context: &Context, other: &str, request: JoinGroupRequest) -> Result<(), Failure> {
    let unheard = |why: &str| Failure::new(Code::NoLeader, why);
    let mut peer = context.peers.shared(other).map_err(|failure| unheard(&failure.message))?;
    match tokio::time::timeout(PATIENCE, peer.join_group(request)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => {
            let code = code_of(&status).unwrap_or(Code::NoLeader);
            Err(Failure::new(code, status.message()))
        }
        Err(_) => Err(unheard("no answer")),
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::{Command, Manager, apply, testing};

    use super::*;

    #[test]
    fn a_member_is_outdated_where_state_or_group_know_another_address() {
        let (own, old, new) = (NodeId(1), "10.0.0.1:7100", "10.0.0.9:7100");
        let mut cluster = testing::cluster(7);
        let manager = Manager { name: "m1".into(), address: old.into(), joined_at_ms: 1 };
        cluster.managers.insert(own, manager);
        let mut state = State::default();
        apply(&mut state, 1, &Command::Bootstrap(Box::new(cluster)));
        let look = |own: NodeId, member: &str, address: &str| {
            let member = Member { id: own, address: member.into(), voter: true, matched: None };
            outdated(&state, &[member], own, address).map(str::to_owned)
        };
        assert_eq!(look(own, old, old), None);
        assert_eq!(look(own, old, new), Some("m1".to_owned()));
        assert_eq!(look(own, new, old), Some("m1".to_owned()), "a change that was cut off");
        assert_eq!(look(own, old, "127.0.0.1:7100"), None, "nobody else could reach that");
        assert_eq!(look(NodeId(2), old, new), None, "not a member");
    }
}
