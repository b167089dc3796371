//! Tracks, for one `Logs` request, whether the managers that responded have the sessions of all relevant workers. If
//! they do, no lines are lost when another manager is unresponsive, so the client neither waits for that manager nor
//! gets a warning.

use std::collections::BTreeSet;

use cluster_model::NodeId;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;

/// The response header of `CollectLogs` that lists the workers which the responding manager queries. Release 0.3.0 does
/// not send it.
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
    uncovered_workers: BTreeSet<NodeId>,
    awaited_managers: usize,
}

impl WorkerCoverage {
    /// `uncovered_workers` have no session on this manager, and `awaited_managers` is the number of other managers.
    pub fn new(uncovered_workers: BTreeSet<NodeId>, awaited_managers: usize) -> Self {
        Self(watch::Sender::new(PendingCoverage { uncovered_workers, awaited_managers }))
    }

    /// Records the response headers of one manager, or `None` if it did not respond.
    pub fn record_response(&self, metadata: Option<&MetadataMap>) {
        let ids = metadata
            .and_then(|headers| headers.get(WORKERS_HEADER)?.to_str().ok())
            .unwrap_or_default();
        self.0.send_modify(|pending| {
            pending.awaited_managers = pending.awaited_managers.saturating_sub(1);
            for id in ids.split(',').filter_map(|id| id.parse::<NodeId>().ok()) {
                pending.uncovered_workers.remove(&id);
            }
        });
    }

    /// Waits until it is known whether all workers are covered.
    pub async fn covers_all_workers(&self) -> bool {
        let mut receiver = self.0.subscribe();
        let result = receiver
            .wait_for(|pending| {
                pending.uncovered_workers.is_empty() || pending.awaited_managers == 0
            })
            .await;
        result.is_ok_and(|pending| pending.uncovered_workers.is_empty())
    }
}
