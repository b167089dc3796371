//! Fetches the last log lines of failed tasks from the workers, because events do not contain them.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_client::Client;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::control::v1::{ClusterEvent, LogsRequest};

/// Maximum number of failures whose logs are fetched, newest first. Workers drop the logs of old tasks anyway.
const MAX_FAILURES: usize = 10;
/// Timeout for fetching all logs, so that a slow worker does not delay the events.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the last `line_count` log lines of each failed task, keyed by event cursor. Unavailable logs are omitted.
pub async fn fetch(
    client: &mut Client,
    events: &[ClusterEvent],
    line_count: u64,
) -> BTreeMap<String, Vec<String>> {
    let mut logs = BTreeMap::new();
    let is_task_exit = |event: &&ClusterEvent| {
        line_count > 0
            && event.kind == "task"
            && matches!(event.action.as_str(), "failed" | "ended" | "out-of-memory")
    };
    let fetch_all = async {
        for event in events.iter().rev().filter(is_task_exit).take(MAX_FAILURES) {
            let request = LogsRequest {
                task: event.task_id.clone(),
                tail: Some(line_count),
                ..Default::default()
            };
            let Ok(mut stream) = client.logs(request).await else { continue };
            let lines: &mut Vec<String> = logs.entry(event.cursor.clone()).or_default();
            while let Ok(Some(response)) = stream.message().await {
                if let Some(Item::Line(line)) = response.item {
                    lines.push(String::from_utf8_lossy(&line.text).trim_end().to_owned());
                }
            }
        }
    };
    tokio::time::timeout(FETCH_TIMEOUT, fetch_all).await.unwrap_or_default();
    logs
}
