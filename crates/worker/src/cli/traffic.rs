//! Commands for the traffic and ingress processes of this node, which outlive its worker.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use cluster_daemon::{DataDirLock, LockError};
use cluster_setup::command::print_stderr;
use tokio::runtime::Builder;
use tokio::time::timeout;

use super::setup::DATA_DIR;
use crate::{ingress, traffic};

/// Timeout for reading metrics. Scripts run the command repeatedly, and must not pile up behind a hung process.
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

/// Stop the processes that serve this node's published ports, DNS and routes, and close their connections.
///
/// They outlive the worker, so they must be stopped before a release without them can open the ports. Stop the worker
/// first: it would restart them. Containers keep running.
#[derive(Debug, Args)]
pub(super) struct StopTrafficArgs {
    /// Directory for this node's state.
    #[arg(long, value_name = "DIR", env = "CLUSTER_WORKER_DATA_DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    #[command(flatten)]
    run: RunDirArgs,
}

/// Print the metrics of this node's published ports and routes, in Prometheus' text format.
#[derive(Debug, Args)]
pub(super) struct MetricsArgs {
    #[command(flatten)]
    run: RunDirArgs,
}

#[derive(Debug, Args)]
struct RunDirArgs {
    /// The worker's directory for sockets.
    #[arg(long, default_value = "/run/cluster-worker", env = "CLUSTER_WORKER_RUN_DIR")]
    run_dir: PathBuf,
}

pub(super) fn stop(args: &StopTrafficArgs) -> anyhow::Result<()> {
    let data_dir = &args.data_dir;
    // Taking the lock would create the directory if it does not exist.
    let _lock = match data_dir.exists().then(|| DataDirLock::acquire(data_dir)).transpose() {
        Err(LockError::InUse { .. }) => bail!(
            "a worker runs on {} and would start the traffic process again: stop it first, with `systemctl \
             stop cluster-worker`",
            data_dir.display()
        ),
        locked => locked?,
    };
    let run_dir = &args.run.run_dir;
    if block_on(ingress::stop(run_dir))? > 0 {
        print_stderr("the ingress process has stopped");
    }
    match block_on(traffic::stop(run_dir))? {
        0 => print_stderr(&format!("no traffic process has a socket in {}", run_dir.display())),
        _ => print_stderr("the traffic process has stopped"),
    }
    Ok(())
}

pub(super) fn print_metrics(args: &MetricsArgs) -> anyhow::Result<()> {
    let run_dir = &args.run.run_dir;
    let request = async {
        let traffic_text = timeout(METRICS_TIMEOUT, traffic::metrics(run_dir)).await??;
        let ingress_text = timeout(METRICS_TIMEOUT, ingress::metrics::render(run_dir)).await;
        anyhow::Ok(traffic_text + &ingress_text.unwrap_or_default())
    };
    let text = block_on(request)?.context("reading the metrics of the traffic process")?;
    Ok(std::io::stdout().write_all(text.as_bytes())?)
}

fn block_on<T>(future: impl Future<Output = T>) -> anyhow::Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build();
    Ok(runtime.context("starting the async runtime")?.block_on(future))
}
