//! `cluster-worker stop-containers`: every container of this node ends, each as it wants to.
//!
//! *Flow.* cluster-containers.service runs it when it is stopped: at shutdown and reboot, and when the
//! package is removed. The worker is gone by then. All containers get their stop signals at once, and each
//! has its own grace period before it is killed. systemd ends what is left afterwards. A file with each
//! task says that the machine stopped it, so that no job counts as done or failed for that.
//! *On failure* of one container the others are stopped all the same.

use std::convert::Infallible;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::Args;
use cluster_daemon::telemetry::{self, LogFormat};
use cluster_daemon::{DataDirLock, LockError, systemd};
use cluster_runtime::{EmbeddedConfig, EmbeddedRuntime, Exit, Observed, Runtime, Signal, State};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use crate::node::data_dir::DataDir;
use crate::task::container::{GRACE_LABEL, STOP_SIGNAL_LABEL};
use crate::{ingress, traffic};

/// Of a container that says nothing else.
const GRACE: Duration = Duration::from_secs(10);
/// How often the service manager is asked for more time, and for how much.
const EXTENSION_PERIOD: Duration = Duration::from_secs(5);
const EXTENSION: Duration = Duration::from_secs(30);

/// Stop all containers of this node, each with its own stop signal and grace period.
///
/// cluster-containers.service runs this when the machine shuts down and when the package is removed. The
/// worker must be stopped first: it would start them again.
#[derive(Debug, Args)]
pub(super) struct StopArgs {
    /// Where this node keeps everything.
    #[arg(long, value_name = "DIR", env = "CLUSTER_WORKER_DATA_DIR")]
    data_dir: PathBuf,
    /// Sockets of the containers' shims, as given to the worker.
    #[arg(long, default_value = "/run/cluster-worker", env = "CLUSTER_WORKER_RUN_DIR")]
    run_dir: PathBuf,
    /// Cgroup below which containers have theirs, as given to the worker.
    #[arg(long, default_value = "/cluster", env = "CLUSTER_WORKER_CGROUP_PARENT")]
    cgroup_parent: PathBuf,
    /// Form of the log: text, json or journal.
    #[arg(long, default_value = "text", env = "CLUSTER_WORKER_LOG_FORMAT")]
    log_format: LogFormat,
}

pub(super) fn run(args: StopArgs) -> anyhow::Result<()> {
    telemetry::init(args.log_format, "info")?;
    cluster_daemon::panics::record_in(&args.data_dir, "worker");
    let data = DataDir::new(std::path::absolute(&args.data_dir)?);
    if !data.containers().exists() {
        // Never a worker.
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
        state_dir: data.containers(),
        run_dir: std::path::absolute(&args.run_dir)?.join("shim"),
        ..EmbeddedConfig::below(data.root(), args.cgroup_parent.clone())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("starting the async runtime")?.block_on(async {
        let containers = EmbeddedRuntime::open(config)?;
        tokio::select! {
            biased;
            never = extend_stop_timeout() => match never {},
            stopped = stop_all(&containers, &data) => stopped?,
        }
        ingress::clear(&args.run_dir, &args.cgroup_parent).await;
        traffic::stop(&args.run_dir).await;
        Ok(())
    })
}

/// Keeps systemd from killing this process for a slow stop.
pub(super) async fn extend_stop_timeout() -> Infallible {
    loop {
        systemd::extend(EXTENSION);
        tokio::time::sleep(EXTENSION_PERIOD).await;
    }
}

async fn stop_all(runtime: &dyn Runtime, data: &DataDir) -> anyhow::Result<()> {
    let found = runtime.recover().await.context("finding containers")?;
    let living = found.iter().filter(|container| !matches!(container.state, State::Exited(_)));
    let mut ending: FuturesUnordered<_> = living
        .map(|container| async move {
            mark(&data.halted(container.id.as_str()));
            (container, stop(runtime, container).await)
        })
        .collect();
    tracing::info!(containers = ending.len(), "stopping all containers");
    let mut failed = 0;
    while let Some((container, ended)) = ending.next().await {
        match ended {
            Ok(exit) => tracing::info!(id = %container.id, code = exit.code, "container stopped"),
            Err(error) => {
                failed += 1;
                tracing::error!(id = %container.id, %error, "a container cannot be stopped");
            }
        }
    }
    match failed {
        0 => Ok(()),
        _ => bail!("{failed} containers could not be stopped"),
    }
}

/// Without the mark the task seems to have ended by itself.
fn mark(path: &Path) {
    let made = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(path, ""));
    if let Err(error) = made {
        tracing::warn!(path = %path.display(), %error, "it cannot be written down that a task is stopped");
    }
}

async fn stop(runtime: &dyn Runtime, container: &Observed) -> cluster_runtime::Result<Exit> {
    let label = |name: &str| container.labels.get(name).map(String::as_str);
    let signal = label(STOP_SIGNAL_LABEL).and_then(|text| text.parse().ok());
    let grace = label(GRACE_LABEL).and_then(|text| text.parse().ok()).map(Duration::from_millis);
    runtime.stop(&container.id, signal.unwrap_or(Signal::TERM), grace.unwrap_or(GRACE)).await
}
