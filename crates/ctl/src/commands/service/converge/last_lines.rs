//! Why a program fails is mostly in the last that it wrote.

use std::time::Duration;

use cluster_client::Client;
use cluster_input::quote::one_line;
use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::types::v1 as pb;
use cluster_wire::states::{HasState, Observed};

use crate::invocation::Invocation;

/// Lines that are shown.
const LAST_LINES: u64 = 10;
/// Nobody waits longer for them: there is an error to tell.
const PATIENCE: Duration = Duration::from_secs(5);

/// The last lines of the task that began last, if it is of the newest revision.
pub async fn show(service: &str, client: &mut Client, invocation: &mut Invocation) {
    let Ok(Some(lines)) = tokio::time::timeout(PATIENCE, read(service, client)).await else {
        return;
    };
    for line in lines {
        let text = one_line(&String::from_utf8_lossy(&line.text));
        invocation.printer.say(&format!("  {}.{} | {text}", line.service_name, line.slot));
    }
}

async fn read(service: &str, client: &mut Client) -> Option<Vec<control::LogLine>> {
    let request = control::ListTasksRequest { service: service.to_owned(), ..Default::default() };
    let tasks = client.list_tasks(request).await.ok()?.tasks;
    let request = control::LogsRequest {
        task: speaker(&tasks)?.id.clone(),
        tail: Some(LAST_LINES),
        ..Default::default()
    };
    let mut stream = client.logs(request).await.ok()?;
    let mut lines = Vec::new();
    while let Ok(Some(response)) = stream.message().await {
        lines.extend(match response.item {
            Some(Item::Line(line)) => Some(line),
            Some(Item::Notice(_)) | None => None,
        });
    }
    Some(lines)
}

/// Whether the task's program ran. A task that never passed its probes has no start time.
pub(super) fn has_started(task: &pb::Task) -> bool {
    task.started_at_ms > 0
        || task.is_any(&[Observed::Starting, Observed::Failed, Observed::Complete])
}

fn speaker(tasks: &[pb::Task]) -> Option<&pb::Task> {
    let newest = tasks.iter().map(|task| task.revision).max()?;
    let spoke = tasks.iter().filter(|task| task.revision == newest && has_started(task));
    // One that failed has more to say than others that run.
    spoke.max_by_key(|task| {
        (task.is_any(&[Observed::Failed, Observed::Complete]), task.started_at_ms)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_that_failed_speaks() {
        let task = |id: &str, revision, state: &str, started_at_ms| pb::Task {
            id: id.into(),
            revision,
            observed_state: state.into(),
            started_at_ms,
            ..Default::default()
        };
        let id = |tasks: &[pb::Task]| speaker(tasks).map(|task| task.id.clone());
        let old = task("old", 1, "running", 5);
        let waits = task("waits", 2, "ready", 0);
        assert_eq!(id(&[old.clone(), waits.clone()]), None);
        let (first, last) = (task("first", 2, "failed", 6), task("last", 2, "failed", 7));
        let up = task("up", 2, "running", 8);
        assert_eq!(id(&[old, first, last, up.clone(), waits]).as_deref(), Some("last"));
        assert_eq!(id(&[up]).as_deref(), Some("up"));
    }
}
