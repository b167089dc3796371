//! `cluster-worker stop-containers`: gracefully stops every container on this node.
//!
//! *Flow.* cluster-containers.service runs the command when the unit stops: at shutdown and reboot, and when the
//! package is removed. The worker has exited by then. All containers get their stop signals at the same time, and each
//! has its own grace period before it is killed. systemd kills any remaining processes. A stop marker file for each
//! task records that the host stopped it, so that no job counts as completed or failed because of the stop.
//!
//! *On failure*: if one container cannot be stopped, the other containers are still stopped.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use cluster_daemon::telemetry::{self, LogFormat};
use cluster_daemon::{DataDirLock, LockError, systemd};
use cluster_runtime::{
    ContainerExit, ContainerState, EmbeddedConfig, EmbeddedRuntime, ObservedContainer, Runtime,
    Signal,
};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use crate::node::data_dir::DataDir;
use crate::task::container::{STOP_GRACE_LABEL, STOP_SIGNAL_LABEL};
use crate::{ingress, traffic};

/// Grace period of a container that does not specify one.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Interval between requests to systemd to extend the stop timeout. Each request asks for `TIMEOUT_EXTENSION`.
const EXTENSION_INTERVAL: Duration = Duration::from_secs(5);
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(30);

/// Stop all containers of this node, each with its own stop signal and grace period.
///
/// cluster-containers.service runs this when the machine shuts down and when the package is removed. The
/// worker must be stopped first: it would start them again.
#[derive(Debug, Args)]
pub(super) struct StopContainersArgs {
    /// Directory for this node's state.
    #[arg(long, value_name = "DIR", env = "CLUSTER_WORKER_DATA_DIR")]
    data_dir: PathBuf,
    /// Directory with the sockets of the containers' shims, as given to the worker.
    #[arg(long, default_value = "/run/cluster-worker", env = "CLUSTER_WORKER_RUN_DIR")]
    run_dir: PathBuf,
    /// Parent cgroup of the containers, as given to the worker.
    #[arg(long, default_value = "/cluster", env = "CLUSTER_WORKER_CGROUP_PARENT")]
    cgroup_parent: PathBuf,
    /// Log format: text, json or journal.
    #[arg(long, default_value = "text", env = "CLUSTER_WORKER_LOG_FORMAT")]
    log_format: LogFormat,
}

pub(super) fn run(args: StopContainersArgs) -> anyhow::Result<()> {
    telemetry::init(args.log_format, "info")?;
    cluster_daemon::panics::record_in_data_dir(&args.data_dir, "worker");
    let data = DataDir::new(std::path::absolute(&args.data_dir)?);
    if !data.containers_dir().exists() {
        // No worker has ever run in this directory.
        return Ok(());
    }
    let _lock = match DataDirLock::acquire(data.root()) {
        Err(LockError::InUse { .. }) => bail!(
            "a worker runs on {} and would start the containers again: use `systemctl stop \
             cluster-containers` instead; without systemd, first stop the worker with SIGUSR1, so that it \
             sends the last changes to second copies",
            data.root().display()
        ),
        locked => locked?,
    };
    let config = EmbeddedConfig {
        state_dir: data.containers_dir(),
        run_dir: std::path::absolute(&args.run_dir)?.join("shim"),
        ..EmbeddedConfig::with_base_dir(data.root(), args.cgroup_parent.clone())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("starting the async runtime")?.block_on(async {
        let container_runtime = EmbeddedRuntime::open(config)?;
        tokio::select! {
            biased;
            never = extend_stop_timeout() => match never {},
            stopped = stop_all(&container_runtime, &data) => stopped?,
        }
        ingress::stop_and_clean_up(&args.run_dir, &args.cgroup_parent).await;
        traffic::stop(&args.run_dir).await;
        Ok(())
    })
}

/// Keeps extending systemd's stop timeout, so that a slow stop does not get this process killed.
pub(super) async fn extend_stop_timeout() -> ! {
    loop {
        systemd::extend_timeout(TIMEOUT_EXTENSION);
        tokio::time::sleep(EXTENSION_INTERVAL).await;
    }
}

async fn stop_all(runtime: &dyn Runtime, data: &DataDir) -> anyhow::Result<()> {
    let containers = runtime.recover().await.context("finding containers")?;
    let running =
        containers.iter().filter(|container| !matches!(container.state, ContainerState::Exited(_)));
    let mut stops: FuturesUnordered<_> = running
        .map(|container| async move {
            write_stop_marker(&data.halted_marker(container.id.as_str()));
            (container, stop_container(runtime, container).await)
        })
        .collect();
    tracing::info!(containers = stops.len(), "stopping all containers");
    let mut failed = 0;
    while let Some((container, result)) = stops.next().await {
        match result {
            Ok(exit) => tracing::info!(id = %container.id, code = exit.code, "container stopped"),
            Err(error) => {
                failed += 1;
                tracing::error!(id = %container.id, %error, "failed to stop a container");
            }
        }
    }
    match failed {
        0 => Ok(()),
        _ => bail!("{failed} containers could not be stopped"),
    }
}

/// Writes a task's stop marker. Without the marker, the task would appear to have exited by itself.
fn write_stop_marker(path: &Path) {
    let result =
        path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, ""));
    if let Err(error) = result {
        tracing::warn!(path = %path.display(), %error, "failed to write the task's stop marker");
    }
}

async fn stop_container(
    runtime: &dyn Runtime,
    container: &ObservedContainer,
) -> cluster_runtime::Result<ContainerExit> {
    let label = |name: &str| container.labels.get(name).map(String::as_str);
    let signal = label(STOP_SIGNAL_LABEL).and_then(|text| text.parse().ok());
    let grace =
        label(STOP_GRACE_LABEL).and_then(|text| text.parse().ok()).map(Duration::from_millis);
    runtime
        .stop(&container.id, signal.unwrap_or(Signal::TERM), grace.unwrap_or(DEFAULT_GRACE_PERIOD))
        .await
}
