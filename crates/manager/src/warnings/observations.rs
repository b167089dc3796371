//! Collects the inputs that the evaluation of warnings needs in addition to the replicated state.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_model::{NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::{LogReport, Usage};
use cluster_pb::peer::v1::CollectUsageRequest;
use cluster_planner::PlanTime;

use super::log_targets::LogLossTracker;
use crate::api::control::{log_targets, volumes};
use crate::context::ManagerContext;
use crate::dispatch::volumes::{PartMeasurements, measure_size_limited_parts};
use crate::usage;

/// Measurements that the workers report. A worker that does not respond in time is omitted.
#[derive(Clone, Default)]
pub struct WorkerMeasurements {
    pub(super) usage: BTreeMap<NodeId, Usage>,
    pub(super) volume_parts: Arc<PartMeasurements>,
    /// Log forwarding reports, keyed by node name.
    pub(super) log_reports: BTreeMap<String, LogReport>,
    pub(super) log_losses: LogLossTracker,
}

impl WorkerMeasurements {
    pub async fn collect(context: &ManagerContext) -> Self {
        let mut measurements = Self::default();
        measurements.refresh(context).await;
        measurements
    }

    pub async fn refresh(&mut self, context: &ManagerContext) {
        let state = context.raft.view().state;
        let reporting_nodes =
            || state.nodes().filter(|worker| usage::reports_usage(worker)).map(|worker| worker.id);
        let request = CollectUsageRequest {
            node_ids: reporting_nodes().map(|id| id.0).collect(),
            ..Default::default()
        };
        let log_reports = async {
            if state.monitoring().log_targets.is_empty() {
                BTreeMap::new()
            } else {
                log_targets::gather_reports(context, &state).await
            }
        };
        let (usage, parts, log_reports) = futures::join!(
            Box::pin(usage::gather(context, &state, &request)),
            Box::pin(measure_size_limited_parts(&context.dispatch.images, &state)),
            Box::pin(log_reports),
        );
        self.usage =
            reporting_nodes().filter_map(|id| Some((id, usage.for_node(id)?.clone()))).collect();
        self.volume_parts = Arc::new(parts);
        self.log_reports =
            log_reports.into_iter().map(|(node, report)| (node.to_owned(), report)).collect();
        self.log_losses.update(&state, &self.log_reports, context.clock.now_ms());
    }
}

/// All inputs of one evaluation of the warnings, apart from the replicated state.
pub(super) struct WarningInputs {
    pub managers: pb::ListManagersResponse,
    pub settings: pb::GetDataSettingsResponse,
    pub volumes: Vec<pb::Volume>,
    pub measurements: WorkerMeasurements,
    pub now: PlanTime,
}

impl WarningInputs {
    pub fn new(
        state: &State,
        managers: pb::ListManagersResponse,
        measurements: WorkerMeasurements,
        now: PlanTime,
    ) -> Self {
        let settings = volumes::backups::data_settings(state);
        let volumes = volumes::volumes_that_may_warn(state, &measurements.volume_parts, now.ms);
        Self { managers, settings, volumes, measurements, now }
    }
}
