//! The access log of a host: each node that serves routes has a part of it, and stands in the place of a task.

use std::collections::HashMap;
use std::sync::Arc;

use cluster_model::NodeId;
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;

use super::{LineLabel, LogRequests, LogSources, OVERLAP_MS, interrupt};

impl LogRequests {
    /// As [`LogRequests::collect`]. Any new session here ends a followed stream, and the reader asks again.
    pub(super) async fn collect_access(
        self: Arc<Self>,
        request: control::LogsRequest,
        lines: LogSources,
    ) {
        let mut opened = self.sessions.watch_opened();
        opened.mark_unchanged();
        self.ask_ingress_nodes(&request, &lines);
        if request.follow {
            tokio::select! {
                _ = opened.changed() => interrupt(&lines.open(), "a worker is here again".to_owned()).await,
                () = lines.closed() => {}
            }
        }
    }

    fn ask_ingress_nodes(self: &Arc<Self>, request: &control::LogsRequest, lines: &LogSources) {
        let state = self.raft.view().state;
        let read_ms =
            |it: &control::LogPosition| Some((it.task_id.parse().ok()?, it.unix_nanos / 1_000_000));
        let read_ms: HashMap<NodeId, u64> = request.after.iter().filter_map(read_ms).collect();
        for node in state.nodes().filter(|node| state.serves_routes(node)) {
            let Some(mailbox) = self.sessions.get(node.id) else { continue };
            let (tail, since_ms) = match read_ms.get(&node.id) {
                Some(last_ms) => (None, last_ms.saturating_sub(OVERLAP_MS)),
                None => (request.tail, request.since_ms),
            };
            let (route, follow) = (request.route.clone(), request.follow);
            let label = LineLabel { service_name: route.clone(), slot: 0 };
            let labels = HashMap::from([(node.id.to_string(), label)]);
            let request = pb::LogRequest { route, follow, tail, since_ms, ..Default::default() };
            self.ask_worker(&state, node.id, &mailbox.requests, labels, request, lines);
        }
    }
}
