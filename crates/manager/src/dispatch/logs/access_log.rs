//! Collects the access log of a route's host from the ingress nodes, each of which logs the requests that it served.
//! These lines belong to no task, so their task id field holds the node id.

use std::collections::HashMap;
use std::sync::Arc;

use cluster_model::NodeId;
use cluster_pb::control::v1 as control;
use cluster_pb::dispatcher::v1 as pb;

use super::{LineLabel, LogRequests, LogSources, RESUME_OVERLAP_MS, interrupt};

impl LogRequests {
    /// Like [`LogRequests::collect`]. Any new session on this manager ends a followed stream, so that the reader
    /// retries.
    pub(super) async fn collect_access_log(
        self: Arc<Self>,
        request: control::LogsRequest,
        sources: LogSources,
    ) {
        let mut session_opened = self.sessions.watch_opened();
        session_opened.mark_unchanged();
        self.query_ingress_nodes(&request, &sources);
        if request.follow {
            tokio::select! {
                _ = session_opened.changed() => interrupt(&sources.add_source(), "a worker has reconnected".to_owned()).await,
                () = sources.closed() => {}
            }
        }
    }

    fn query_ingress_nodes(self: &Arc<Self>, request: &control::LogsRequest, sources: &LogSources) {
        let state = self.raft.view().state;
        let parse_position = |position: &control::LogPosition| {
            Some((position.task_id.parse().ok()?, position.unix_nanos / 1_000_000))
        };
        let positions_ms: HashMap<NodeId, u64> =
            request.after.iter().filter_map(parse_position).collect();
        for node in state.nodes().filter(|node| state.serves_routes(node)) {
            let Some(mailbox) = self.sessions.get(node.id) else { continue };
            let (tail, since_ms) = match positions_ms.get(&node.id) {
                Some(last_ms) => (None, last_ms.saturating_sub(RESUME_OVERLAP_MS)),
                None => (request.tail, request.since_ms),
            };
            let (route, follow) = (request.route.clone(), request.follow);
            let label = LineLabel { service_name: route.clone(), slot: 0 };
            let labels = HashMap::from([(node.id.to_string(), label)]);
            let request = pb::LogRequest { route, follow, tail, since_ms, ..Default::default() };
            self.send_request(&state, node.id, &mailbox.requests, labels, request, sources);
        }
    }
}
