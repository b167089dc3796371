//! Commands for the traffic process of this node, which outlives its worker.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use cluster_daemon::{DataDirLock, LockError};
use cluster_setup::command::say;
use tokio::runtime::Builder;
use tokio::time::timeout;

use super::setup::DATA_DIR;
use crate::traffic;

/// Scripts run the command again and again; they must not pile up behind a process that hangs.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

/// End the process that serves this node's published ports and names, and cut its connections.
///
/// That process outlives the worker, so it must be ended before a release without one can open the ports. The
/// worker must be stopped first: it would start the process again. Containers run on.
#[derive(Debug, Args)]
pub(super) struct StopTrafficArgs {
    /// Where this node keeps everything.
    #[arg(long, value_name = "DIR", env = "CLUSTER_WORKER_DATA_DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    #[command(flatten)]
    run: RunDir,
}

/// Print the metrics of this node's published ports, in Prometheus' text format.
#[derive(Debug, Args)]
pub(super) struct MetricsArgs {
    #[command(flatten)]
    run: RunDir,
}

#[derive(Debug, Args)]
struct RunDir {
    /// The worker's folder for sockets.
    #[arg(long, default_value = "/run/cluster-worker", env = "CLUSTER_WORKER_RUN_DIR")]
    run_dir: PathBuf,
}

pub(super) fn stop(args: &StopTrafficArgs) -> anyhow::Result<()> {
    let data_dir = &args.data_dir;
    // Taking the lock would create a folder that is not there.
    let _lock = match data_dir.exists().then(|| DataDirLock::acquire(data_dir)).transpose() {
        Err(LockError::InUse { .. }) => bail!(
            "a worker runs on {} and would start the traffic process again: stop it first, with `systemctl \
             stop cluster-worker`",
            data_dir.display()
        ),
        locked => locked?,
    };
    let run_dir = &args.run.run_dir;
    match block_on(traffic::stop(run_dir))? {
        0 => say(&format!("no traffic process has a socket in {}", run_dir.display())),
        _ => say("the traffic process has stopped"),
    }
    Ok(())
}

pub(super) fn metrics(args: &MetricsArgs) -> anyhow::Result<()> {
    let request = async { timeout(METRICS_TIMEOUT, traffic::metrics(&args.run.run_dir)).await? };
    let text = block_on(request)?.context("reading the metrics of the traffic process")?;
    Ok(std::io::stdout().write_all(text.as_bytes())?)
}

fn block_on<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build();
    Ok(runtime.context("starting the async runtime")?.block_on(work))
}
