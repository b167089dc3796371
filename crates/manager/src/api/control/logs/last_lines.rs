//! Serves the logs of tasks whose node is down or removed. Other workers, the keepers, hold a copy of each task's last
//! lines. This module fetches these lines, and adds notices about their origin for the client.
//!
//! A node may have had several keepers in succession. Each new keeper first receives all of the node's last lines, so
//! for each task only the response of the keeper that has its newest line is used.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::{Duration, UNIX_EPOCH};

use cluster_daemon::merge_sorted;
use cluster_model::{NodeId, NodeState, State, TaskId};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::peer::v1::CollectLogsRequest;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use prost::Message as _;

use super::open_peer_stream;
use crate::context::ManagerContext;
use crate::dispatch::logs::{
    LogItem, LogSender, LogSources, LogStream, LogSubject, item_timestamp, notice,
};

/// Maximum number of nodes whose keepers are queried for one request. Nodes with the newest tasks come first.
const NODES_MAX: usize = 16;
const TASKS_MAX: usize = 1000;
/// Maximum total size of all keepers' responses.
const BYTES_MAX: usize = 64 << 20;
const KEEPER_TIMEOUT: Duration = Duration::from_secs(3);
const DAY_MS: u64 = 24 * 3600 * 1000;

/// A task whose node is down or was removed.
struct OfflineTask {
    task: TaskId,
    node: NodeId,
    /// The node's name, or `None` if the node was removed.
    node_name: Option<String>,
    has_started: bool,
}

/// Log lines keyed by task id. The node name in each line is the keeper's.
type LinesByTask = BTreeMap<String, Vec<pb::LogLine>>;

/// Forwards the lines from the tasks' own workers, and merges in the last lines of tasks on offline nodes.
pub async fn merge_last_lines(
    context: ManagerContext,
    subject: LogSubject,
    request: pb::LogsRequest,
    mut live_lines: LogStream,
    sender: LogSender,
) {
    let mut offline = offline_tasks(&context.raft.view().state, &subject);
    let requested: HashSet<String> = offline.iter().map(|entry| entry.task.to_string()).collect();
    let follow = request.follow;
    let work = async {
        let mut merged = if follow {
            let cached = async move {
                let cached = fetch_from_keepers(&context, &request, &offline).await;
                stream::iter(to_log_items(&offline, cached, context.clock.wall_clock_ms()))
            };
            stream::select(live_lines, stream::once(cached).flatten()).boxed()
        } else {
            // The first item arrives when every worker has responded or timed out.
            let (first, mut cached) =
                tokio::join!(live_lines.next(), fetch_from_keepers(&context, &request, &offline));
            // Also cover the nodes that went down during that wait.
            let mut newly_offline = offline_tasks(&context.raft.view().state, &subject);
            newly_offline.retain(|entry| !requested.contains(&entry.task.to_string()));
            cached.extend(fetch_from_keepers(&context, &request, &newly_offline).await);
            offline.extend(newly_offline);
            let cached =
                stream::iter(to_log_items(&offline, cached, context.clock.wall_clock_ms()));
            let sources = [stream::iter(first).chain(live_lines).boxed(), cached.boxed()];
            merge_sorted(stream::iter(sources).boxed(), item_timestamp, None)
        };
        // A node that is marked down may still respond. Its lines then precede the keeper's copies, which are dropped.
        let mut live_tasks = HashSet::new();
        while let Some(item) = merged.next().await {
            if let Ok(pb::LogsResponse { item: Some(Item::Line(line)) }) = &item {
                // `kept_until_unix_nanos` is nonzero if the line is a keeper's copy.
                match (line.kept_until_unix_nanos > 0, live_tasks.contains(&line.task_id)) {
                    (true, true) => continue,
                    (false, false) if !follow || requested.contains(&line.task_id) => {
                        live_tasks.insert(line.task_id.clone());
                    }
                    _ => {}
                }
            }
            // The client may have disconnected.
            let _ = sender.send(item).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = sender.closed() => {}
    }
}

/// Returns the subject's tasks whose node is down or removed, newest first.
fn offline_tasks(state: &State, subject: &LogSubject) -> Vec<OfflineTask> {
    let mut tasks = subject.tasks(state);
    tasks.retain(|task| {
        task.node.is_some_and(|id| state.node(id).is_none_or(|node| node.state != NodeState::Ready))
    });
    tasks.sort_by_key(|task| std::cmp::Reverse(task.created_at_ms));
    let offline = tasks.into_iter().filter_map(|task| {
        let node = task.node?;
        let node_name = state.node(node).map(|node| node.name.clone());
        Some(OfflineTask { task: task.id, node, node_name, has_started: task.has_started() })
    });
    offline.collect()
}

/// Queries the keepers through all managers. A keeper or manager that does not respond contributes no lines.
async fn fetch_from_keepers(
    context: &ManagerContext,
    request: &pb::LogsRequest,
    offline: &[OfflineTask],
) -> LinesByTask {
    let logs = &context.dispatch.logs;
    let mut nodes = BTreeSet::new();
    let requested = offline.iter().filter(|entry| {
        nodes.contains(&entry.node) || (nodes.len() < NODES_MAX && nodes.insert(entry.node))
    });
    let tasks: Vec<TaskId> = requested.take(TASKS_MAX).map(|entry| entry.task).collect();
    if nodes.iter().all(|node| logs.keepers.possible_keepers(*node).is_empty()) {
        return LinesByTask::new();
    }
    // An unresponsive keeper must not delay the other keepers, so their lines are merged as in follow mode.
    let (sender, mut responses) = LogSources::new(true);
    logs.collect_last_lines(&tasks, request, &sender);
    let request = CollectLogsRequest {
        request: Some(request.clone()),
        kept_task_ids: tasks.iter().map(ToString::to_string).collect(),
        ..Default::default()
    };
    let state = context.raft.view().state;
    let peer_fetches = context.peers.other_managers(&state).map(|manager| {
        let (address, request, sender) = (manager.address.clone(), &request, sender.add_source());
        async move {
            let Some(response) = open_peer_stream(context, &address, request).await else { return };
            let mut stream = response.into_inner();
            while let Ok(Some(response)) = stream.message().await
                && sender.send(Ok(response)).await.is_ok()
            {}
        }
    });
    let peer_fetches = join_all(peer_fetches.collect::<Vec<_>>());
    drop(sender);
    let mut by_keeper: BTreeMap<(String, String), Vec<pb::LogLine>> = BTreeMap::new();
    let gather = async {
        let mut bytes = 0;
        while let Some(response) = responses.next().await {
            let Ok(pb::LogsResponse { item: Some(Item::Line(line)) }) = response else { continue };
            let key = (line.task_id.clone(), line.node_name.clone());
            // Lines of a new (task, keeper) pair are accepted only up to half of `BYTES_MAX`, so that the pairs that
            // are already being received can finish. The size of each pair is bounded, because it holds the last lines
            // of only one task.
            let limit = if by_keeper.contains_key(&key) { BYTES_MAX } else { BYTES_MAX / 2 };
            if bytes < limit {
                bytes += size_of_val(&line) + line.encoded_len();
                by_keeper.entry(key).or_default().push(line);
            }
        }
    };
    let _ =
        tokio::time::timeout(KEEPER_TIMEOUT, async { tokio::join!(peer_fetches, gather) }).await;
    let mut cached = LinesByTask::new();
    for ((task, _), lines) in by_keeper {
        let best = cached.entry(task).or_default();
        if (newest_kept_line_nanos(&lines), lines.len())
            > (newest_kept_line_nanos(best), best.len())
        {
            *best = lines;
        }
    }
    cached
}

fn newest_kept_line_nanos(lines: &[pb::LogLine]) -> u64 {
    lines.first().map_or(0, |line| line.kept_until_unix_nanos)
}

/// Returns the notices, followed by the lines in time order. Each line gets the name of its task's node.
fn to_log_items(offline: &[OfflineTask], mut cached: LinesByTask, now_ms: u64) -> Vec<LogItem> {
    // For each offline node, its keepers and the time of their newest line.
    let mut nodes: BTreeMap<(Option<&str>, NodeId), BTreeMap<String, u64>> = BTreeMap::new();
    let (mut lines, mut lost_tasks) = (Vec::new(), 0);
    for entry in offline {
        let keepers = nodes.entry((entry.node_name.as_deref(), entry.node)).or_default();
        let task_lines = cached.remove(&entry.task.to_string()).unwrap_or_default();
        let Some(first) = task_lines.first() else {
            lost_tasks += usize::from(entry.node_name.is_none() && entry.has_started);
            continue;
        };
        let until_nanos = keepers.entry(first.node_name.clone()).or_default();
        *until_nanos = first.kept_until_unix_nanos.max(*until_nanos);
        let name = entry.node_name.clone().unwrap_or_else(|| entry.node.to_string());
        lines.extend(
            task_lines.into_iter().map(|line| pb::LogLine { node_name: name.clone(), ..line }),
        );
    }
    let mut notices = Vec::new();
    for ((name, id), keepers) in nodes {
        let prefix = match name {
            Some(name) => format!("worker {name} is down"),
            None => format!("node {id} was removed"),
        };
        if keepers.is_empty() && name.is_some() {
            notices.push(format!("{prefix}: its lines are missing"));
        }
        notices.extend(keepers.iter().map(|(keeper, until_nanos)| {
            format!(
                "{prefix}: these lines are from {keeper}, up to {}",
                format_time(*until_nanos, now_ms)
            )
        }));
    }
    notices.extend(match lost_tasks {
        0 => None,
        1 => Some("a task ran on a node that was removed: its lines are missing".to_owned()),
        _ => Some(format!(
            "{lost_tasks} tasks ran on nodes that were removed: their lines are missing"
        )),
    });
    lines.sort_by_key(|line| line.unix_nanos);
    let lines = lines.into_iter().map(|line| Ok(pb::LogsResponse { item: Some(Item::Line(line)) }));
    notices.into_iter().map(notice).chain(lines).collect()
}

/// Formats a timestamp in UTC, with the date only if it is not today.
fn format_time(unix_nanos: u64, now_ms: u64) -> String {
    let text = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(unix_nanos));
    let text = text.to_string();
    let (date, time) = text.trim_end_matches('Z').split_once('T').unwrap_or_default();
    if unix_nanos / 1_000_000 / DAY_MS == now_ms / DAY_MS {
        format!("{time} UTC")
    } else {
        format!("{date} {time} UTC")
    }
}
