//! Raises the cluster's version once every manager runs this release. From then on the managers write only this
//! release's data format.

use std::time::Duration;

use cluster_model::{ClusterVersion, Command};

use crate::context::ManagerContext;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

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
