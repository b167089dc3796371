//! The storm guard. A *storm* is the simultaneous loss of most nodes of a zone. A network failure is then more likely
//! than so many host failures, and restarting all tasks on the few remaining nodes would overload them too. So no task
//! of that zone is replaced until its nodes return.
//!
//! A zone consists of the nodes with the same `zone` label. Nodes without the label form one zone.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::OnceLock;

use cluster_model::{Node, NodeAvailability, NodeState, State};

use crate::now::upcoming_deadline;

/// The label that assigns nodes to zones.
pub const ZONE_LABEL: &str = "zone";
/// Minimum number of unreachable nodes in a storm.
const MIN_DOWN_NODES: usize = 3;
/// In a storm, at least [`MIN_DOWN_NODES`] nodes went down within this time of each other.
const STORM_WINDOW_MS: u64 = 5_000;
/// After some nodes have returned, the others get this much time to return before their tasks are replaced.
pub const RETURN_GRACE_MS: u64 = 5_000;

/// A storm in progress, for logs and the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StormReport {
    /// The zones in which no task is replaced. The empty name stands for the nodes without a zone.
    pub zones: Vec<String>,
    /// The number of nodes in these zones that are down, out of `total`.
    pub down: usize,
    pub total: usize,
    /// A message for users that describes the effect and the remedy.
    pub text: String,
}

/// Returns the current storm, if there is one. A storm ends when at most half of each zone is down, because nodes
/// returned (and the grace period of the others has elapsed), or were drained or removed.
pub fn detect(state: &State, now_ms: u64) -> Option<StormReport> {
    let zones = storm_zones(state, now_ms);
    if zones.is_empty() {
        return None;
    }
    let (down, total) =
        zones.values().fold((0, 0), |(down, total), zone| (down + zone.down, total + zone.total));
    let names: Vec<String> = zones.keys().map(|zone| display_name(zone)).collect();
    let text = format!(
        "storm guard: {down} of {total} nodes of {} went silent at once, so their tasks are not \
         replaced; this ends by itself when at most half are down. Mend the network or the \
         machines; for machines that will not return: clusterctl node rm NODE",
        names.join(", ")
    );
    Some(StormReport { zones: zones.into_keys().collect(), down, total, text })
}

/// The zones that have a storm. They are computed when the first unreachable node is encountered, so that a pass
/// without such nodes pays nothing.
pub(crate) struct StormGuard {
    state: State,
    now_ms: u64,
    zones: OnceLock<BTreeMap<String, ZoneStorm>>,
}

/// The storm that prevents the replacement of a node's tasks.
pub(crate) struct StormHold<'a> {
    zone: &'a str,
    down: usize,
    total: usize,
    /// The time at which the hold ends if nothing else changes.
    pub ends_ms: Option<u64>,
}

impl fmt::Display for StormHold<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (down, total, zone) = (self.down, self.total, display_name(self.zone));
        write!(
            f,
            "{down} of the {total} nodes of {zone}; nothing is replaced until at most half are \
             (storm guard)"
        )
    }
}

#[derive(Clone, Copy, Debug)]
struct ZoneStorm {
    down: usize,
    total: usize,
    /// The time at which the storm ends if nothing else changes.
    ends_ms: Option<u64>,
}

impl StormGuard {
    pub fn new(state: &State, now_ms: u64) -> Self {
        Self { state: state.clone(), now_ms, zones: OnceLock::new() }
    }

    /// Returns the storm that prevents the replacement of an unreachable node's tasks, if there is one.
    pub fn blocking_storm(&self, node: &Node) -> Option<StormHold<'_>> {
        let zones = self.zones.get_or_init(|| storm_zones(&self.state, self.now_ms));
        if zones.is_empty() || !counts_for_storms(node) {
            return None;
        }
        let (name, zone) = zones.get_key_value(node_zone(node))?;
        Some(StormHold { zone: name, down: zone.down, total: zone.total, ends_ms: zone.ends_ms })
    }
}

fn storm_zones(state: &State, now_ms: u64) -> BTreeMap<String, ZoneStorm> {
    let mut zones: BTreeMap<&str, Vec<&Node>> = BTreeMap::new();
    for node in state.nodes().filter(|node| counts_for_storms(node)) {
        zones.entry(node_zone(node)).or_default().push(node);
    }
    let stormy = zones
        .into_iter()
        .filter_map(|(zone, nodes)| Some((zone.to_owned(), ZoneStorm::detect(&nodes, now_ms)?)));
    stormy.collect()
}

impl ZoneStorm {
    /// Returns `None` if the zone has no storm.
    fn detect(nodes: &[&Node], now_ms: u64) -> Option<Self> {
        let total = nodes.len();
        let is_down = |node: &&&Node| node.state == NodeState::Down;
        let down = nodes.iter().filter(is_down).count();
        if down == 0 {
            return None;
        }
        let is_storm = |down_times_ms: &mut Vec<u64>| {
            down_times_ms.sort_unstable();
            let spread_ms = |window: &[u64]| window[MIN_DOWN_NODES - 1] - window[0];
            let failed_together = down_times_ms
                .windows(MIN_DOWN_NODES)
                .any(|window| spread_ms(window) <= STORM_WINDOW_MS);
            failed_together && down_times_ms.len() * 2 > total
        };
        let mut down_times_ms: Vec<u64> =
            nodes.iter().filter(is_down).map(|node| node.last_down_ms).collect();
        if is_storm(&mut down_times_ms) {
            return Some(Self { down, total, ends_ms: None });
        }
        // Some nodes have returned, so the others get a grace period.
        let has_returned = |node: &&&Node| {
            node.state == NodeState::Ready
                && node.last_down_ms > 0
                && upcoming_deadline(now_ms, node.state_since_ms, RETURN_GRACE_MS).is_some()
        };
        down_times_ms.extend(nodes.iter().filter(has_returned).map(|node| node.last_down_ms));
        let last_return_ms =
            nodes.iter().filter(has_returned).map(|node| node.state_since_ms).max()?;
        let ends_ms = Some(last_return_ms.saturating_add(RETURN_GRACE_MS));
        is_storm(&mut down_times_ms).then_some(Self { down, total, ends_ms })
    }
}

/// Returns whether the node counts for storm detection. An operator took drained nodes out of service, and unknown
/// nodes never were in service.
pub(crate) fn counts_for_storms(node: &Node) -> bool {
    node.spec.availability != NodeAvailability::Drain && node.state != NodeState::Unknown
}

pub(crate) fn node_zone(node: &Node) -> &str {
    node.spec.labels.get(ZONE_LABEL).map_or("", String::as_str)
}

fn display_name(zone: &str) -> String {
    if zone.is_empty() { "the cluster".to_owned() } else { format!("zone {zone}") }
}
