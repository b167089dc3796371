//! Determines why the worker is asked to exit: for a restart, or because its containers stop too.
//!
//! The difference matters for volumes that this node uses under a *lease* (a time-limited permission to write) and
//! replicates to another node (the *second copy*). The managers also wait longer for a worker that only restarts.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use cluster_daemon::shutdown::SignalListener;
use tokio::process::Command;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use crate::node::data_dir::DataDir;

/// Timeout for `systemctl list-jobs`. The query delays a restart of the worker, which must finish before the volume
/// leases expire, so the timeout is well below the duration of a lease.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopRequest {
    /// Only the worker exits. All tasks keep running, for as long as their leases last.
    WorkerOnly,
    /// The containers stop too, so second copies need the last changes of leased volumes.
    WholeNode,
}

/// Receives stop signals. The handlers are installed at construction, so that a signal during start-up is not lost.
pub(super) struct StopSignals {
    signals: SignalListener,
    sigusr1: unix::Signal,
}

impl StopSignals {
    pub fn listen() -> anyhow::Result<Self> {
        let sigusr1 = unix::signal(SignalKind::user_defined1());
        let sigusr1 = sigusr1.context("listening for SIGUSR1")?;
        Ok(Self { signals: SignalListener::listen()?, sigusr1 })
    }

    /// Waits for the next signal. SIGUSR1 announces a stop of the node, for init systems other than systemd.
    pub async fn recv(&mut self) -> StopRequest {
        tokio::select! {
            _ = self.signals.recv() => StopRequest::WorkerOnly,
            _ = self.sigusr1.recv() => StopRequest::WholeNode,
        }
    }
}

impl StopRequest {
    /// Returns whether the containers stop too. systemd sends the same signal for a restart and for a reboot, so its job
    /// queue is used to distinguish them.
    pub async fn stops_containers(self) -> bool {
        if self == Self::WholeNode {
            return true;
        }
        if std::env::var_os("NOTIFY_SOCKET").is_none() {
            return false;
        }
        list_jobs().await.map(|jobs| stops_containers(&jobs)).unwrap_or_else(|error| {
            // A needless restart of a task is better than the loss of its last writes.
            let error = format!("{error:#}");
            tracing::warn!(error, "failed to list systemd's jobs; assuming a shutdown");
            true
        })
    }
}

/// Returns whether a stop of the containers must replicate the last changes of volumes.
pub(super) fn has_leased_volumes(data: &DataDir) -> bool {
    std::fs::read_dir(data.volumes().leases_dir()).is_ok_and(|mut files| files.next().is_some())
}

async fn list_jobs() -> anyhow::Result<String> {
    let mut command = Command::new("systemctl");
    command.args(["list-jobs", "--no-legend", "--full"]).stdin(Stdio::null()).kill_on_drop(true);
    for name in cluster_daemon::systemd::NOTIFY_ENV_VARS {
        command.env_remove(name);
    }
    let output = timeout(SYSTEMCTL_TIMEOUT, command.output()).await??;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "systemctl failed: {}", error.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Returns whether the output of `systemctl list-jobs` has a job that stops the containers. Each line has the ID, unit,
/// type and state of a job. The stop job of cluster-containers.service stays queued until the worker has exited.
fn stops_containers(jobs: &str) -> bool {
    jobs.lines().any(|job| {
        matches!(
            job.split_whitespace().collect::<Vec<_>>()[..],
            [_, "cluster-containers.service", "stop" | "restart" | "try-restart", ..]
                | [_, "shutdown.target", "start", ..]
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_container_stop_or_shutdown_is_detected() {
        let worker = "41 cluster-worker.service stop running\n";
        let stops_with = |job: &str| stops_containers(&format!("{worker}{job}\n"));
        assert!(stops_with("40 cluster-containers.service stop    waiting"));
        assert!(stops_with("40 cluster-containers.service restart waiting"));
        assert!(stops_with("12 shutdown.target start waiting"));
        assert!(!stops_with("40 cluster-containers.service start waiting"));
        assert!(!stops_with("42 nftables.service stop running"));
        assert!(!stops_containers(""));
    }
}
