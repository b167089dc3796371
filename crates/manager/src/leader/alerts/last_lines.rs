//! Fetches the last log lines of the task that an alert message names, in the same way as `service logs`. The lines are
//! fetched once for all targets.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::TaskId;
use cluster_model::alerts::target::MAX_ALERT_LINES;
use cluster_model::alerts::{AlertMessage, AlertState};
use cluster_pb::control::v1::LogsRequest;
use cluster_pb::control::v1::logs_response::Item;
use futures::StreamExt as _;
use tokio::sync::OnceCell;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::render::sanitize_line;
use crate::api::control::logs;
use crate::context::ManagerContext;

/// Timeout for fetching the lines, because a message without lines is better than a late one. It is longer than the log
/// request's own timeout for another manager, so that a dead manager does not consume all of it.
const FETCH_TIMEOUT: Duration = Duration::from_millis(2500);

type LinesCell = Arc<OnceCell<Arc<[String]>>>;

/// Caches log lines by the id of the message in the outbox. Clones share the cache.
#[derive(Clone, Default)]
pub struct LastLinesCache(Arc<Mutex<BTreeMap<u64, LinesCell>>>);

impl LastLinesCache {
    /// Starts fetching the lines of all new messages immediately, because a crash-looping service soon pushes its tasks
    /// out of the task history. Also evicts the lines of messages that have left the outbox.
    pub fn prefetch(&self, context: &ManagerContext, alerts: &AlertState, tasks: &mut JoinSet<()>) {
        let mut cached = lock(&self.0);
        cached.retain(|id, _| alerts.outbox.iter().any(|outgoing| outgoing.message.id == *id));
        for outgoing in alerts.outbox.iter().filter(|outgoing| outgoing.message.task.is_some()) {
            let mut targets = outgoing.targets.iter().filter_map(|name| alerts.targets.get(name));
            if !cached.contains_key(&outgoing.message.id)
                && targets.any(|target| target.spec.lines > 0)
            {
                cached.insert(outgoing.message.id, LinesCell::default());
                let (cache, context, message) =
                    (self.clone(), context.clone(), outgoing.message.clone());
                tasks.spawn(async move { drop(cache.get_or_fetch(&context, &message).await) });
            }
        }
    }

    pub async fn get_or_fetch(
        &self,
        context: &ManagerContext,
        message: &AlertMessage,
    ) -> Arc<[String]> {
        let Some(task) = message.task else { return Arc::default() };
        let cell = lock(&self.0).entry(message.id).or_default().clone();
        let init = async || {
            let mut lines = VecDeque::new();
            // On timeout, use the lines that have arrived so far.
            let _ = timeout(FETCH_TIMEOUT, fetch(context, task, &mut lines)).await;
            lines.into_iter().collect()
        };
        cell.get_or_init(init).await.clone()
    }
}

async fn fetch(context: &ManagerContext, task: TaskId, lines: &mut VecDeque<String>) {
    let logs_stay_on_node = context.raft.with_view(|view| {
        let task = view.state.task(task)?;
        let spec = view.state.service(task.service)?.task_spec(task.revision)?;
        Some(spec.container.options.log.keep_off)
    });
    if logs_stay_on_node != Some(false) {
        return;
    }
    let request = LogsRequest {
        task: task.to_string(),
        tail: Some(MAX_ALERT_LINES.into()),
        ..Default::default()
    };
    let Ok(responses) = logs::run(context, request).await else { return };
    let mut responses = pin!(responses);
    while let Some(Ok(response)) = responses.next().await {
        let Some(Item::Line(line)) = response.item else { continue };
        if lines.len() == MAX_ALERT_LINES as usize {
            lines.pop_front();
        }
        lines.push_back(sanitize_line(&line.text));
    }
}
