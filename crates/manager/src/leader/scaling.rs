//! The autoscaler loop: adjusts the replica counts of services to their in-flight requests.

use std::time::{Duration, Instant};

use cluster_model::Command;
use cluster_planner::scale::RequestAutoscaler;

use crate::context::ManagerContext;

/// Interval between evaluations. It is short compared with the one second between a worker's reports.
const EVALUATION_INTERVAL: Duration = Duration::from_millis(250);

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let (mut scaler, started) = (RequestAutoscaler::default(), Instant::now());
    let mut applied_states = context.raft.subscribe_applied();
    loop {
        // Most clusters use no autoscaling, so their leader sleeps until the state changes.
        let uses_autoscaling = |state: &cluster_model::State| {
            state.routed_services().any(|service| service.scaling().is_some())
        };
        if !uses_autoscaling(&context.raft.view().state) {
            applied_states.changed().await?;
        }
        tokio::time::sleep_until(context.clock.next_tick(EVALUATION_INTERVAL)).await;
        let uptime_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let (requests, at_ms) =
            (context.dispatch.request_loads.cluster_totals(), context.clock.now_ms());
        let changes = scaler.plan(&context.raft.view().state, &requests, uptime_ms, at_ms);
        let proposals =
            changes.into_iter().map(|change| context.propose(Command::ChangeIngress(change)));
        for failure in
            futures::future::join_all(proposals).await.into_iter().filter_map(Result::err)
        {
            tracing::debug!(reason = %failure, "failed to scale a service");
        }
    }
}
