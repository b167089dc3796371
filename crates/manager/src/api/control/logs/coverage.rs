//! Tracks whether the managers that answered have the sessions of all wanted workers. If they do, a silent manager
//! hides no lines, so the reader neither waits for it nor is warned.

use std::collections::BTreeSet;

use cluster_model::NodeId;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;

/// The response header of `CollectLogs` that lists the workers which the manager asks. 0.3.0 does not send it.
const HEADER: &str = "cluster-log-workers";
/// Further workers are not listed, and so count as possibly missing.
const HEADER_WORKERS_MAX: usize = 256;

pub fn write_header(metadata: &mut MetadataMap, workers: &[NodeId]) {
    let ids: Vec<_> = workers.iter().take(HEADER_WORKERS_MAX).map(NodeId::to_string).collect();
    if let Ok(value) = ids.join(",").parse() {
        metadata.insert(HEADER, value);
    }
}

#[derive(Clone)]
pub struct Coverage(watch::Sender<Outstanding>);

struct Outstanding {
    workers: BTreeSet<NodeId>,
    managers: usize,
}

impl Coverage {
    /// `workers` are those without a session on this manager, and `managers` is the number of other managers.
    pub fn new(workers: BTreeSet<NodeId>, managers: usize) -> Self {
        Self(watch::Sender::new(Outstanding { workers, managers }))
    }

    /// Records the response headers of one manager, or that it did not answer.
    pub fn record(&self, metadata: Option<&MetadataMap>) {
        let ids = metadata.and_then(|it| it.get(HEADER)?.to_str().ok()).unwrap_or_default();
        self.0.send_modify(|outstanding| {
            outstanding.managers = outstanding.managers.saturating_sub(1);
            for id in ids.split(',').filter_map(|id| id.parse::<NodeId>().ok()) {
                outstanding.workers.remove(&id);
            }
        });
    }

    /// Waits until it is known whether all workers are covered.
    pub async fn is_complete(&self) -> bool {
        let mut receiver = self.0.subscribe();
        let known = receiver.wait_for(|it| it.workers.is_empty() || it.managers == 0).await;
        known.is_ok_and(|it| it.workers.is_empty())
    }
}
