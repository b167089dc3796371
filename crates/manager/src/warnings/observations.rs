//! Collects the inputs of warnings that are not in the replicated state.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_model::{NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::{LogReport, Usage};
use cluster_pb::peer::v1::CollectUsageRequest;
use cluster_planner::Now;

use super::log_targets::Losses;
use crate::api::control::{log_targets, volumes};
use crate::context::Context;
use crate::dispatch::volumes::{Measured, measure_sized};
use crate::usage;

/// What the workers report. A worker that does not answer in time is left out.
#[derive(Clone, Default)]
pub struct Measurements {
    pub(super) usage: BTreeMap<NodeId, Usage>,
    pub(super) parts: Arc<Measured>,
    /// By the name of the node.
    pub(super) log_reports: BTreeMap<String, LogReport>,
    pub(super) log_losses: Losses,
}

impl Measurements {
    pub async fn take(context: &Context) -> Self {
        let mut measurements = Self::default();
        measurements.refresh(context).await;
        measurements
    }

    pub async fn refresh(&mut self, context: &Context) {
        let state = context.raft.view().state;
        let reporting = || state.nodes().filter(|it| usage::reports(it)).map(|it| it.id);
        let request = CollectUsageRequest {
            node_ids: reporting().map(|id| id.0).collect(),
            ..Default::default()
        };
        let log_reports = async {
            match state.monitoring().log_targets.is_empty() {
                true => BTreeMap::new(),
                false => log_targets::reports(context, &state).await,
            }
        };
        let (usage, parts, log_reports) = futures::join!(
            Box::pin(usage::gather(context, &state, &request)),
            Box::pin(measure_sized(&context.dispatch.images, &state)),
            Box::pin(log_reports),
        );
        self.usage = reporting().filter_map(|id| Some((id, usage.of(id)?.clone()))).collect();
        self.parts = Arc::new(parts);
        self.log_reports =
            log_reports.into_iter().map(|(node, it)| (node.to_owned(), it)).collect();
        self.log_losses.update(&state, &self.log_reports, context.clock.now_ms());
    }
}

pub(super) struct Observations {
    pub managers: pb::ListManagersResponse,
    pub settings: pb::GetDataSettingsResponse,
    pub volumes: Vec<pb::Volume>,
    pub measurements: Measurements,
    pub now: Now,
}

impl Observations {
    pub fn new(
        state: &State,
        managers: pb::ListManagersResponse,
        measurements: Measurements,
        now: Now,
    ) -> Self {
        let settings = volumes::backups::data_settings(state);
        let volumes = volumes::with_possible_warnings(state, &measurements.parts, now.ms);
        Self { managers, settings, volumes, measurements, now }
    }
}
