//! Streams the access log of one host name to a manager, for a user who requested it. The sandboxed ingress process
//! writes the files, so they are read as untrusted input.

use std::time::{Duration, SystemTime};

use cluster_ingress::access_log::{AccessLogLine, AccessLogReader};
use cluster_pb::dispatcher::v1 as pb;
use futures::stream::{self, BoxStream, StreamExt as _};

use super::LOG_DIR;
use crate::node::Node;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub fn stream_lines(node: &Node, request: &pb::LogRequest) -> BoxStream<'static, pb::LogLine> {
    let since = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(request.since_ms));
    let reader =
        AccessLogReader::new(&node.data.ingress_dir().join(LOG_DIR), &request.route, since);
    let tail = request.tail.map(|tail| usize::try_from(tail).unwrap_or(usize::MAX));
    let (follow, node_id) = (request.follow, node.id.clone());
    let next = move |(mut reader, is_first): (AccessLogReader, bool)| async move {
        match (is_first, follow) {
            (true, _) => {}
            (false, true) => tokio::time::sleep(POLL_INTERVAL).await,
            (false, false) => return None,
        }
        let read = move || (reader.read(tail.filter(|_| is_first)), reader);
        let (lines, reader) = cluster_daemon::run_blocking(read).await.ok()?;
        let lines =
            lines.inspect_err(|error| tracing::warn!(%error, "reading the access log failed"));
        Some((stream::iter(lines.ok()?), (reader, false)))
    };
    stream::unfold((reader, true), next).flatten().map(move |line| to_pb(&node_id, line)).boxed()
}

fn to_pb(node_id: &str, line: AccessLogLine) -> pb::LogLine {
    let since_epoch = line.time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    pb::LogLine {
        // An access log belongs to no task, so the node ID identifies the origin of the line.
        task_id: node_id.to_owned(),
        stream: "stdout".to_owned(),
        unix_nanos: u64::try_from(since_epoch.as_nanos()).unwrap_or(u64::MAX),
        text: line.json.into_bytes(),
        ..Default::default()
    }
}
