//! Tracks whether the managers that responded have the sessions of all relevant workers. If they do, an unresponsive
//! manager hides no lines, so the client neither waits for it nor gets a warning.

use std::collections::BTreeSet;

use cluster_model::NodeId;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;

/// The response header of `CollectLogs` that lists the workers which the manager queries. 0.3.0 does not send it.
const WORKERS_HEADER: &str = "cluster-log-workers";
/// Maximum number of workers in the header. Further workers count as possibly missing.
const HEADER_WORKERS_MAX: usize = 256;

pub fn write_workers_header(metadata: &mut MetadataMap, workers: &[NodeId]) {
    let ids: Vec<_> = workers.iter().take(HEADER_WORKERS_MAX).map(NodeId::to_string).collect();
    if let Ok(value) = ids.join(",").parse() {
        metadata.insert(WORKERS_HEADER, value);
    }
}

#[derive(Clone)]
pub struct WorkerCoverage(watch::Sender<PendingCoverage>);

/// The workers that no manager has listed yet, and the number of managers whose result is outstanding.
struct PendingCoverage {
    workers: BTreeSet<NodeId>,
    managers: usize,
}

impl WorkerCoverage {
    /// `workers` are the workers without a session on this manager, and `managers` is the number of other managers.
    pub fn new(workers: BTreeSet<NodeId>, managers: usize) -> Self {
        Self(watch::Sender::new(PendingCoverage { workers, managers }))
    }

    /// Records the response headers of one manager, or `None` if it did not respond.
    pub fn record_response(&self, metadata: Option<&MetadataMap>) {
        let ids = metadata
            .and_then(|headers| headers.get(WORKERS_HEADER)?.to_str().ok())
            .unwrap_or_default();
        self.0.send_modify(|pending| {
            pending.managers = pending.managers.saturating_sub(1);
            for id in ids.split(',').filter_map(|id| id.parse::<NodeId>().ok()) {
                pending.workers.remove(&id);
            }
        });
    }

    /// Waits until it is known whether all workers are covered.
    pub async fn covers_all_workers(&self) -> bool {
        let mut receiver = self.0.subscribe();
        let result =
            receiver.wait_for(|pending| pending.workers.is_empty() || pending.managers == 0).await;
        result.is_ok_and(|pending| pending.workers.is_empty())
    }
}
