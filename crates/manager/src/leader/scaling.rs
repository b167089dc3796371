//! The autoscaler loop: adjusts the replica counts of services to their in-flight requests.
//!
//! Followers run it on the leader's totals and discard the result, so that the next leader knows the history of the demand.

use std::time::{Duration, Instant};

use cluster_model::ingress::IngressChange;
use cluster_model::{Command, Service};
use cluster_planner::scale::RequestAutoscaler;
use tokio::time::{sleep, timeout_at};

use crate::context::ManagerContext;

/// Interval between evaluations. It is short compared with the one second between a worker's reports.
const EVALUATION_INTERVAL: Duration = Duration::from_millis(250);
/// Limits how often the reports of a large cluster are summed between two evaluations.
const ACTIVATION_DEBOUNCE: Duration = Duration::from_millis(10);
const FIRST_REPORTS_TIME: Duration = Duration::from_secs(2);

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let (mut scaler, started) = (RequestAutoscaler::default(), Instant::now());
    let mut applied_states = context.raft.subscribe_applied();
    let mut activations = context.dispatch.request_loads.watch_activations();
    loop {
        // Most clusters use no autoscaling, so their leader sleeps until the state changes.
        let uses_autoscaling = |state: &cluster_model::State| {
            state.routed_services().any(|service| service.scaling().is_some())
        };
        if !uses_autoscaling(&context.raft.view().state) {
            applied_states.changed().await?;
        }
        let next_tick = context.clock.next_tick(EVALUATION_INTERVAL);
        // A request that waits for a sleeping service must not wait for the next tick too.
        let is_waited_for = || {
            let state = context.raft.view().state;
            let mut in_use = context.dispatch.request_loads.cluster_totals().into_keys();
            in_use.any(|id| state.service(id).is_some_and(Service::is_asleep))
        };
        while timeout_at(next_tick, activations.changed()).await.is_ok()
            && !is_waited_for()
            && tokio::time::Instant::now() < next_tick
        {
            sleep(ACTIVATION_DEBOUNCE).await;
        }
        let uptime_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let (loads, is_leader) = (&context.dispatch.request_loads, context.is_leader());
        let Some(requests) =
            is_leader.then(|| loads.cluster_totals()).or_else(|| loads.leader_totals())
        else {
            scaler = RequestAutoscaler::default();
            continue;
        };
        let mut changes =
            scaler.plan(&context.raft.view().state, &requests, uptime_ms, context.clock.now_ms());
        // A new leader lacks the followers' requests at first, so it would take a busy service for an idle one.
        let is_informed =
            context.health.leader_since().is_some_and(|since| since.elapsed() > FIRST_REPORTS_TIME);
        changes.retain(|change| {
            is_informed
                || is_leader && matches!(change, IngressChange::Scale { from, to, .. } if to > from)
        });
        let proposals =
            changes.into_iter().map(|change| context.propose(Command::ChangeIngress(change)));
        for failure in
            futures::future::join_all(proposals).await.into_iter().filter_map(Result::err)
        {
            tracing::debug!(reason = %failure, "failed to scale a service");
        }
    }
}
