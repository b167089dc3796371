//! Warnings that name the cause of delays: a slow disk, a server that pauses, and frequent elections.

use std::collections::BTreeMap;

use cluster_client::describe::format_bytes;
use cluster_model::alerts::{ClusterWarning, WarningKind as Kind};
use cluster_model::{Node, NodeId, ServiceId, State};
use cluster_pb::control::v1::{HostDelays, ManagerStatus};
use cluster_pb::dispatcher::v1::Usage;

use super::carry_over_warning;

/// A single pause may be a provider's maintenance.
const MIN_PAUSES: u32 = 2;
/// The time after which a manager without an allowance counts as failed.
const MANAGER_TIMEOUT_MS: u64 = 800;
/// A round trip that is worth naming as a cause of elections.
const LONG_ROUND_TRIP_MS: u64 = 50;
/// A write rate, in bytes a second, that is worth naming as a cause of slow fsyncs.
const HIGH_WRITE_RATE: u64 = 1 << 20;

pub(super) fn warnings(
    state: &State,
    managers: &[ManagerStatus],
    usage: &BTreeMap<NodeId, Usage>,
    now_ms: u64,
) -> Vec<ClusterWarning> {
    let managers_delays = managers.iter().map(|manager| {
        let timeout_ms = MANAGER_TIMEOUT_MS + manager.pause_allowance_ms;
        (manager.name.as_str(), manager.delays.as_ref(), timeout_ms, None)
    });
    let of_worker = |node: &Node| {
        let usage = usage.get(&node.id);
        let timeout_ms = state.cluster().map_or(0, |cluster| {
            cluster.lease_ms.saturating_add(cluster.node_allowance_ms(node, now_ms))
        });
        (usage.and_then(|usage| usage.delays.as_ref()), timeout_ms, usage)
    };
    let workers_delays = state.nodes().map(|node| {
        let (delays, timeout_ms, usage) = of_worker(node);
        (node.name.as_str(), delays, timeout_ms, usage)
    });
    // A server that is manager and worker gets one warning of each kind, and the worker knows more.
    let mut by_server = BTreeMap::new();
    for (name, delays, timeout_ms, usage) in managers_delays.chain(workers_delays) {
        let Some(delays) = delays else {
            for kind in [Kind::DiskSlow, Kind::ServerPauses] {
                if let Some(open) = carry_over_warning(state, kind, name) {
                    by_server.entry((kind, name)).or_insert(open);
                }
            }
            continue;
        };
        let writer = usage.and_then(|usage| describe_busiest_writer(state, usage));
        let found = [slow_disk(name, delays, writer), pauses(name, delays, timeout_ms)];
        by_server
            .extend(found.into_iter().flatten().map(|warning| ((warning.kind, name), warning)));
    }
    by_server.into_values().chain(unstable_leader(managers)).collect()
}

fn slow_disk(name: &str, delays: &HostDelays, writer: Option<String>) -> Option<ClusterWarning> {
    (delays.slow_fsync_ms > 0).then(|| {
        let place = match delays.data_directory.as_str() {
            "" => String::new(),
            directory => format!(" to {directory}"),
        };
        let (time, writer) = (format_seconds(delays.slow_fsync_ms), writer.unwrap_or_default());
        let text = format!("the disk of {name} is slow: writes{place} took up to {time}{writer}");
        ClusterWarning::new(Kind::DiskSlow, name, text)
    })
}

fn describe_busiest_writer(state: &State, usage: &Usage) -> Option<String> {
    let rates = usage.services.iter().filter_map(|sum| Some((sum.in_use?.write_rate, sum.id)));
    let (rate, id) = rates.max().filter(|(rate, _)| *rate >= HIGH_WRITE_RATE)?;
    let name = &state.service(ServiceId(id))?.spec.name;
    Some(format!("; service {name} writes {} a second there", format_bytes(rate)))
}

fn pauses(name: &str, delays: &HostDelays, timeout_ms: u64) -> Option<ClusterWarning> {
    (delays.pauses >= MIN_PAUSES).then(|| {
        let text = format!(
            "{name} paused {} times in the last hour, for up to {} (CPU steal {} %); its failure is now noticed after {}",
            delays.pauses,
            format_seconds(delays.longest_pause_ms),
            delays.steal_percent,
            format_seconds(timeout_ms)
        );
        ClusterWarning::new(Kind::ServerPauses, name, text)
    })
}

fn unstable_leader(managers: &[ManagerStatus]) -> Option<ClusterWarning> {
    let counts = managers.iter().filter_map(|manager| Some(manager.delays.as_ref()?.elections));
    let elections = counts.max().filter(|count| *count > 0)?;
    let mut text = format!("the leader changed {elections} times in the last hour");
    let farthest = managers.iter().max_by_key(|manager| manager.round_trip_ms);
    if let Some(manager) = farthest.filter(|manager| manager.round_trip_ms > LONG_ROUND_TRIP_MS) {
        text += &format!("; the round trip to {} is {} ms", manager.name, manager.round_trip_ms);
    }
    Some(ClusterWarning::new(Kind::LeaderUnstable, "", text))
}

fn format_seconds(ms: u64) -> String {
    format!("{} s", (ms as f64 / 100.0).round() / 10.0)
}
