//! Tasks whose nodes are away: their last lines from keepers, and what the reader is told about them.
//!
//! A node may have had several keepers in turn. Each got all last lines when it began, so the one with the newest line
//! of a task is believed.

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

use super::open_peer;
use crate::context::Context;
use crate::dispatch::logs::{
    LogItem, LogSender, LogSources, LogStream, LogSubject, notice, time_of,
};

/// Of so many nodes keepers are asked for one reader, those with the newest tasks first.
const NODES_MAX: usize = 16;
const TASKS_MAX: usize = 1000;
/// Of all answers together.
const BYTES_MAX: usize = 64 << 20;
const PATIENCE: Duration = Duration::from_secs(3);
const DAY_MS: u64 = 24 * 3600 * 1000;

/// A task whose node is down or was removed.
struct Away {
    task: TaskId,
    node: NodeId,
    /// None: it was removed.
    node_name: Option<String>,
    has_started: bool,
}

/// Lines by the id of their task, each named after its keeper.
type Kept = BTreeMap<String, Vec<pb::LogLine>>;

/// Passes on what the tasks' own workers send, and adds what those that are away cannot.
pub async fn add(
    context: Context,
    wanted: LogSubject,
    request: pb::LogsRequest,
    mut direct: LogStream,
    lines: LogSender,
) {
    let mut away = tasks_away(&context.raft.view().state, &wanted);
    let asked: HashSet<String> = away.iter().map(|it| it.task.to_string()).collect();
    let follow = request.follow;
    let work = async {
        let mut all = if follow {
            let kept = async move {
                let kept = fetch(&context, &request, &away).await;
                stream::iter(items(&away, kept, context.clock.date_ms()))
            };
            stream::select(direct, stream::once(kept).flatten()).boxed()
        } else {
            // The first item comes when every worker has answered or timed out.
            let (first, mut kept) = tokio::join!(direct.next(), fetch(&context, &request, &away));
            // Nodes that went down while their answer was awaited.
            let mut late = tasks_away(&context.raft.view().state, &wanted);
            late.retain(|it| !asked.contains(&it.task.to_string()));
            kept.extend(fetch(&context, &request, &late).await);
            away.extend(late);
            let kept = stream::iter(items(&away, kept, context.clock.date_ms()));
            let sources = [stream::iter(first).chain(direct).boxed(), kept.boxed()];
            merge_sorted(stream::iter(sources).boxed(), time_of, None)
        };
        // A node that counts as down may answer all the same. Its lines then precede their copies, which are dropped.
        let mut heard = HashSet::new();
        while let Some(item) = all.next().await {
            if let Ok(pb::LogsResponse { item: Some(Item::Line(line)) }) = &item {
                match (line.kept_until_unix_nanos > 0, heard.contains(&line.task_id)) {
                    (true, true) => continue,
                    (false, false) if !follow || asked.contains(&line.task_id) => {
                        heard.insert(line.task_id.clone());
                    }
                    _ => {}
                }
            }
            // The reader may have gone.
            let _ = lines.send(item).await;
        }
    };
    tokio::select! {
        () = work => {}
        () = lines.closed() => {}
    }
}

/// The newest first.
fn tasks_away(state: &State, wanted: &LogSubject) -> Vec<Away> {
    let mut tasks = wanted.tasks(state);
    tasks.retain(|task| {
        task.node.is_some_and(|id| state.node(id).is_none_or(|node| node.state != NodeState::Ready))
    });
    tasks.sort_by_key(|task| std::cmp::Reverse(task.created_at_ms));
    let away = tasks.into_iter().filter_map(|task| {
        let node = task.node?;
        let node_name = state.node(node).map(|node| node.name.clone());
        Some(Away { task: task.id, node, node_name, has_started: task.has_started() })
    });
    away.collect()
}

/// Asks keepers through all managers. Whoever does not answer has nothing.
async fn fetch(context: &Context, request: &pb::LogsRequest, away: &[Away]) -> Kept {
    let logs = &context.dispatch.logs;
    let mut nodes = BTreeSet::new();
    let asked = away.iter().filter(|it| {
        nodes.contains(&it.node) || (nodes.len() < NODES_MAX && nodes.insert(it.node))
    });
    let tasks: Vec<TaskId> = asked.take(TASKS_MAX).map(|it| it.task).collect();
    if nodes.iter().all(|node| logs.keepers.candidates(*node).is_empty()) {
        return Kept::new();
    }
    // A silent keeper must not delay the others, so their lines are merged as if they were followed.
    let (lines, mut answers) = LogSources::new(true);
    logs.collect_kept(&tasks, request, &lines);
    let request = CollectLogsRequest {
        request: Some(request.clone()),
        kept_task_ids: tasks.iter().map(ToString::to_string).collect(),
        ..Default::default()
    };
    let state = context.raft.view().state;
    let others = context.peers.others(&state).map(|manager| {
        let (address, request, lines) = (manager.address.clone(), &request, lines.open());
        async move {
            let Some(response) = open_peer(context, &address, request).await else { return };
            let mut stream = response.into_inner();
            while let Ok(Some(response)) = stream.message().await
                && lines.send(Ok(response)).await.is_ok()
            {}
        }
    });
    let others = join_all(others.collect::<Vec<_>>());
    drop(lines);
    let mut by_keeper: BTreeMap<(String, String), Vec<pb::LogLine>> = BTreeMap::new();
    let gather = async {
        let mut bytes = 0;
        while let Some(answer) = answers.next().await {
            let Ok(pb::LogsResponse { item: Some(Item::Line(line)) }) = answer else { continue };
            let key = (line.task_id.clone(), line.node_name.clone());
            // No keeper's answer is begun beyond the bound, and none is larger than a task's last lines.
            let most = if by_keeper.contains_key(&key) { BYTES_MAX } else { BYTES_MAX / 2 };
            if bytes < most {
                bytes += size_of_val(&line) + line.encoded_len();
                by_keeper.entry(key).or_default().push(line);
            }
        }
    };
    let _ = tokio::time::timeout(PATIENCE, async { tokio::join!(others, gather) }).await;
    let mut kept = Kept::new();
    for ((task, _), lines) in by_keeper {
        let best = kept.entry(task).or_default();
        if (kept_until(&lines), lines.len()) > (kept_until(best), best.len()) {
            *best = lines;
        }
    }
    kept
}

fn kept_until(lines: &[pb::LogLine]) -> u64 {
    lines.first().map_or(0, |line| line.kept_until_unix_nanos)
}

/// Notices, then the lines in the order of their times, named after their own nodes.
fn items(away: &[Away], mut kept: Kept, now_ms: u64) -> Vec<LogItem> {
    // For each node that is away, its keepers with the time of their newest line.
    let mut nodes: BTreeMap<(Option<&str>, NodeId), BTreeMap<String, u64>> = BTreeMap::new();
    let (mut lines, mut lost) = (Vec::new(), 0);
    for it in away {
        let keepers = nodes.entry((it.node_name.as_deref(), it.node)).or_default();
        let of_task = kept.remove(&it.task.to_string()).unwrap_or_default();
        let Some(first) = of_task.first() else {
            lost += usize::from(it.node_name.is_none() && it.has_started);
            continue;
        };
        let until = keepers.entry(first.node_name.clone()).or_default();
        *until = first.kept_until_unix_nanos.max(*until);
        let name = it.node_name.clone().unwrap_or_else(|| it.node.to_string());
        lines.extend(
            of_task.into_iter().map(|line| pb::LogLine { node_name: name.clone(), ..line }),
        );
    }
    let mut notices = Vec::new();
    for ((name, id), keepers) in nodes {
        let state = match name {
            Some(name) => format!("worker {name} is down"),
            None => format!("node {id} was removed"),
        };
        if keepers.is_empty() && name.is_some() {
            notices.push(format!("{state}: its lines are missing"));
        }
        notices.extend(keepers.iter().map(|(keeper, until)| {
            format!("{state}: these lines are from {keeper}, up to {}", moment(*until, now_ms))
        }));
    }
    notices.extend(match lost {
        0 => None,
        1 => Some("a task ran on a node that was removed: its lines are missing".to_owned()),
        _ => Some(format!("{lost} tasks ran on nodes that were removed: their lines are missing")),
    });
    lines.sort_by_key(|line| line.unix_nanos);
    let lines = lines.into_iter().map(|line| Ok(pb::LogsResponse { item: Some(Item::Line(line)) }));
    notices.into_iter().map(notice).chain(lines).collect()
}

/// With the date only if it is not today's.
fn moment(unix_nanos: u64, now_ms: u64) -> String {
    let text = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_nanos(unix_nanos));
    let text = text.to_string();
    let (date, time) = text.trim_end_matches('Z').split_once('T').unwrap_or_default();
    match unix_nanos / 1_000_000 / DAY_MS == now_ms / DAY_MS {
        true => format!("{time} UTC"),
        false => format!("{date} {time} UTC"),
    }
}
