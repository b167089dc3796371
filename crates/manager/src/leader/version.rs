//! Raises the cluster's version once every manager runs this release. From then on the managers write only this
//! release's data format. It also warns about an upgrade that was not finished.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cluster_model::alerts::WarningKind;
use cluster_model::{ClusterVersion, Command};

use crate::context::ManagerContext;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RELEASES_INTERVAL: Duration = Duration::from_secs(60);
const MIXED_RELEASES_GRACE: Duration = Duration::from_secs(24 * 3600);

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    while context.raft.with_view(|view| view.state.version()) < ClusterVersion::CURRENT {
        // Every manager must report the version, including an unreachable one. No user requested this change, so it
        // must not lock out a manager that still runs an older release.
        if context.raft.all_report_version(ClusterVersion::CURRENT) {
            match context.propose(Command::RaiseVersion).await {
                Ok(_) => {
                    tracing::info!(version = %ClusterVersion::CURRENT, "raised the cluster version")
                }
                Err(failure) => {
                    tracing::debug!(reason = %failure, "failed to raise the cluster version")
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    std::future::pending().await
}

/// Warns once the servers have run different releases for a day. A new leader counts again, unless the alert is open.
pub async fn watch_releases(context: ManagerContext) {
    let mut differ_since = None;
    loop {
        tokio::time::sleep_until(context.clock.next_tick(RELEASES_INTERVAL)).await;
        let state = context.raft.view().state;
        let managers = state.cluster().into_iter().flat_map(|cluster| &cluster.managers).map(
            |(id, manager)| {
                let report = if *id == context.node_id {
                    context.health.own_report()
                } else {
                    context.health.peer_report(*id)
                };
                (report.version, &manager.name)
            },
        );
        let workers =
            state.nodes().map(|node| (node.description.agent_version.clone(), &node.name));
        let releases: BTreeMap<_, _> =
            managers.chain(workers).filter(|(release, _)| !release.is_empty()).collect();
        differ_since = (releases.len() > 1).then(|| differ_since.unwrap_or_else(Instant::now));
        let is_open =
            state.monitoring().alerts.open_warning(WarningKind::ReleasesDiffer, "").is_some();
        let text = differ_since.filter(|since| is_open || since.elapsed() >= MIXED_RELEASES_GRACE).map(|_| {
            let examples: Vec<String> = releases.iter().take(5).map(|(release, name)| format!("{name} runs {release}")).collect();
            format!("the releases have differed for more than a day ({}); run `clusterctl cluster upgrade`", examples.join(", "))
        });
        context.health.set_warning(WarningKind::ReleasesDiffer, text);
    }
}
