//! Chooses the *public nodes*, to which the DNS records of routed hosts lead. [`records`] compares them with a zone.
//!
//! A failed node is withdrawn after a short wait, and returns after a long one, so that a slow server does not flap.
//! The last addresses are never withdrawn, because resolvers cache a missing name for much longer than a wrong address.

pub mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use cluster_model::ingress::dns::{DnsProvider, PublicNode, RouteDns};
use cluster_model::{Node, NodeAvailability, NodeId, NodeState, State};

use crate::storm;

/// Time for which a node must be down before it is withdrawn.
const WITHDRAWAL_DELAY_MS: u64 = 10_000;
/// Time for which a node must be ready before it is added. It doubles with each further failure.
const RETURN_DELAY_MS: u64 = 60_000;
const MAX_DOUBLINGS: u32 = 4;
/// A node's failures are forgotten after this time without one.
const FAILURE_MEMORY_MS: u64 = 3_600_000;
/// With more records, a response would no longer fit into one UDP packet.
const MAX_PUBLIC_NODES: usize = 16;

pub fn plan_nodes(state: &State, now_ms: u64) -> BTreeMap<NodeId, PublicNode> {
    let previous = &state.dns_status().nodes;
    let is_storm = storm::detect(state, now_ms).is_some();
    let mut nodes = BTreeMap::new();
    // The working nodes that are not public, each with the time from which it may be.
    let mut waiting: Vec<(&Node, u64)> = Vec::new();
    for node in state.nodes().filter(|node| is_eligible(state, node)) {
        let mut entry = previous.get(&node.id).cloned().unwrap_or_default();
        if now_ms.saturating_sub(entry.failed_at_ms) >= FAILURE_MEMORY_MS {
            (entry.failures, entry.failed_at_ms) = (0, 0);
        }
        let has_error = state.ingress_errors().contains_key(&node.id);
        let is_ready = node.state == NodeState::Ready;
        let is_long_down =
            !is_ready && now_ms.saturating_sub(node.state_since_ms) >= WITHDRAWAL_DELAY_MS;
        if entry.addresses.is_empty() {
            let delay_ms = RETURN_DELAY_MS << entry.failures.saturating_sub(1).min(MAX_DOUBLINGS);
            let due_ms = node.state_since_ms.max(entry.failed_at_ms).saturating_add(delay_ms);
            waiting.extend((is_ready && !has_error).then_some((node, due_ms)));
        } else if has_error || is_long_down && !is_storm {
            entry = PublicNode {
                addresses: Vec::new(),
                failures: entry.failures + 1,
                failed_at_ms: now_ms,
            };
        } else {
            entry.addresses = node.public_addresses();
        }
        nodes.extend((entry != PublicNode::default()).then_some((node.id, entry)));
    }
    let count = nodes.values().filter(|entry| !entry.addresses.is_empty()).count();
    if count == 0 && waiting.is_empty() {
        return previous.clone();
    }
    let due = waiting.into_iter().filter(|(_, due_ms)| count == 0 || *due_ms <= now_ms);
    for (node, _) in due.take(MAX_PUBLIC_NODES.saturating_sub(count)) {
        nodes.entry(node.id).or_default().addresses = node.public_addresses();
    }
    nodes
}

/// Returns the addresses of the public nodes after all waits, if no node changes.
pub fn expected_addresses(state: &State, now_ms: u64) -> BTreeSet<IpAddr> {
    let nodes = plan_nodes(state, now_ms.saturating_add(RETURN_DELAY_MS << MAX_DOUBLINGS));
    nodes.into_values().flat_map(|node| node.addresses).collect()
}

fn is_eligible(state: &State, node: &Node) -> bool {
    node.spec.availability != NodeAvailability::Drain
        && state.serves_routes(node)
        && !node.public_addresses().is_empty()
}

/// Returns the routed names in the provider's zones. A hook without zones gets all routed names.
pub fn routed_hosts(state: &State) -> BTreeMap<String, RouteDns> {
    let settings = &state.ingress_settings().dns;
    let takes_all = settings.provider == DnsProvider::Hook && settings.zones.is_empty();
    let is_name = |host: &str| host.contains('.') && host.parse::<IpAddr>().is_err();
    let mut hosts = BTreeMap::new();
    for (route, _) in state.routes() {
        if takes_all && is_name(&route.host) || settings.zone_of(&route.host).is_some() {
            let mode: &mut RouteDns = hosts.entry(route.host.clone()).or_default();
            *mode = route.dns.max(*mode);
        }
    }
    hosts
}
