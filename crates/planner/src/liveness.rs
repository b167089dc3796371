//! Node liveness: a ready node whose lease has expired is declared down.
//!
//! Nodes that become unreachable together are declared down together, although their leases expire up to one heartbeat
//! and a pause allowance apart. Otherwise the tasks of the first node would be replaced before the outage is recognized as a *storm*: an
//! outage of many nodes at once, during which replacements are held back.

use std::collections::BTreeMap;

use cluster_model::{Node, NodeId, NodeState, PlanStep, State};

use crate::{ReconcilePlan, earliest, storm};

/// Minimum number of nodes with late heartbeats that may indicate the start of a storm.
const MIN_LATE_NODES: usize = 3;

/// The arrival time of a node's last heartbeat, in milliseconds of any clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeLease {
    pub last_heartbeat_ms: u64,
    /// The start of the lease. It is later than `last_heartbeat_ms` if the lease was extended because the missing
    /// heartbeats may not be the node's fault.
    pub start_ms: u64,
    /// The part of the node's pause allowance that is left at the start of the lease.
    pub allowance_ms: u64,
}

impl From<u64> for NodeLease {
    fn from(last_heartbeat_ms: u64) -> Self {
        Self { last_heartbeat_ms, start_ms: last_heartbeat_ms, allowance_ms: 0 }
    }
}

/// Declares the nodes down whose lease has expired.
///
/// `leases` uses the same clock as `now_ms`. A node without a lease is skipped, so a new leader first grants every
/// ready node a fresh lease.
pub fn plan<L: Into<NodeLease>>(
    view: &State,
    leases: &impl Fn(NodeId) -> Option<L>,
    lease_ms: u64,
    now_ms: u64,
) -> ReconcilePlan {
    let mut plan = ReconcilePlan::default();
    let ready = view.nodes().filter(|node| node.state == NodeState::Ready);
    let leased: Vec<(&Node, NodeLease)> =
        ready.filter_map(|node| Some((node, leases(node.id)?.into()))).collect();
    let suspect_zones = possible_storm_zones(view, &leased, lease_ms, now_ms);
    for (node, lease) in &leased {
        let age_ms = now_ms.saturating_sub(lease.start_ms);
        let own_timeout_ms = lease_ms.saturating_add(lease.allowance_ms);
        // The wait for the other nodes of a zone is limited to their allowances and about one heartbeat.
        let timeout_ms =
            suspect_zones.get(storm::node_zone(node)).map_or(own_timeout_ms, |allowance_ms| {
                lease_ms.saturating_add(lease_ms / 3).saturating_add(*allowance_ms)
            });
        if age_ms > timeout_ms {
            plan.changes.push(PlanStep::NodeDown {
                node: node.id,
                version: node.version,
                message: format!(
                    "no heartbeat for {} s",
                    now_ms.saturating_sub(lease.last_heartbeat_ms).saturating_add(500) / 1000
                )
                .into(),
            });
        } else {
            let limit_ms = if age_ms > own_timeout_ms { timeout_ms } else { own_timeout_ms };
            let remaining_ms = limit_ms.saturating_sub(age_ms).saturating_add(1);
            plan.wake_at_ms = earliest(plan.wake_at_ms, Some(now_ms.saturating_add(remaining_ms)));
        }
    }
    plan
}

/// Returns the zones in which so many nodes are late that a storm may be starting, and in which not all of their leases
/// have expired. Each has the largest allowance of its late nodes.
fn possible_storm_zones<'a>(
    view: &'a State,
    leased: &[(&'a Node, NodeLease)],
    lease_ms: u64,
    now_ms: u64,
) -> BTreeMap<&'a str, u64> {
    let mut zones: BTreeMap<&str, (usize, bool, u64)> = BTreeMap::new();
    for (node, lease) in leased {
        let age_ms = now_ms.saturating_sub(lease.start_ms);
        // A healthy node sends more than two heartbeats within one lease.
        if age_ms > lease_ms / 2 && storm::counts_for_storms(node) {
            let (count, has_unexpired, allowance_ms) =
                zones.entry(storm::node_zone(node)).or_default();
            *count += 1;
            *has_unexpired |= age_ms <= lease_ms.saturating_add(lease.allowance_ms);
            *allowance_ms = lease.allowance_ms.max(*allowance_ms);
        }
    }
    zones.retain(|_, (count, has_unexpired, _)| *has_unexpired && *count >= MIN_LATE_NODES);
    // The size of a zone is computed only for the remaining candidates.
    let zone_size = |zone: &str| {
        view.nodes()
            .filter(|node| storm::counts_for_storms(node) && storm::node_zone(node) == zone)
            .count()
    };
    zones
        .into_iter()
        .filter(|(zone, (count, ..))| count * 2 > zone_size(zone))
        .map(|(zone, (.., allowance_ms))| (zone, allowance_ms))
        .collect()
}
