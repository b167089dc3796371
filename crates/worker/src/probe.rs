//! Startup, liveness and readiness probes of tasks.
//!
//! *Flow*: [`plan`] determines which probes a task has, [`check`] runs a single check, and the pure [`state_machine`]
//! derives a [`ProbeStatus`] from the results and their times. [`ProbeRunner`] drives all this for one task. Only the
//! task's supervisor acts on the status.
//!
//! This module never stops a task and never reports to managers.

pub mod check;
pub mod plan;
pub mod state_machine;
pub mod tracker;

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use cluster_runtime::ContainerId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use check::CheckError;
pub use check::CheckExecutor;
pub use plan::ProbePlan;
pub use state_machine::{ProbeKind, ProbeStateMachine, ProbeStatus};

/// Runs the probes of one container. Dropping the runner stops them.
pub struct ProbeRunner {
    status: watch::Receiver<ProbeUpdate>,
    _driver: AbortOnDropHandle<()>,
}

/// A probe status and, if the task is still starting, an optional reason.
type ProbeUpdate = (ProbeStatus, Option<String>);

/// The container to probe.
pub struct ProbeTarget {
    pub id: ContainerId,
    /// The container's address; `None` if it no longer has a network.
    pub ip: Option<Ipv4Addr>,
    /// Time since the container started.
    pub age_ms: u64,
}

impl ProbeRunner {
    /// Starts probing, until the runner is dropped or the task is found unhealthy.
    pub fn start(
        executor: Arc<CheckExecutor>,
        target: ProbeTarget,
        machine: ProbeStateMachine,
    ) -> Self {
        let (updates, status) = watch::channel((machine.status(), None));
        let driver = tokio::spawn(drive(executor, target, machine, updates));
        Self { status, _driver: AbortOnDropHandle::new(driver) }
    }

    /// Waits until the status or its reason changes, and returns both.
    pub async fn changed(&mut self) -> (ProbeStatus, Option<String>) {
        if self.status.changed().await.is_err() {
            // The driver has finished, so the last status is final.
            std::future::pending::<()>().await;
        }
        self.status.borrow_and_update().clone()
    }
}

/// Runs the probes concurrently, with at most one check of each probe in progress.
async fn drive(
    executor: Arc<CheckExecutor>,
    target: ProbeTarget,
    mut machine: ProbeStateMachine,
    updates: watch::Sender<ProbeUpdate>,
) {
    let start = Instant::now();
    let now = || {
        let elapsed = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        target.age_ms.saturating_add(elapsed)
    };
    let mut running: Vec<ProbeKind> = Vec::new();
    let mut checks = FuturesUnordered::new();
    loop {
        for (kind, delay_ms) in machine.next_checks(now()) {
            if running.contains(&kind) {
                continue;
            }
            let Some(probe) = machine.probe(kind).cloned() else { continue };
            running.push(kind);
            let (executor, target) = (&executor, &target);
            checks.push(async move {
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                let timeout = Duration::from_millis(probe.timeout_ms);
                let result =
                    check::run(executor, &target.id, target.ip, &probe.check, timeout).await;
                (kind, result)
            });
        }
        let Some((kind, result)) = checks.next().await else { return };
        running.retain(|other| *other != kind);
        let result = match result {
            Ok(()) => Some(Ok(())),
            Err(CheckError::Container(error)) => {
                tracing::debug!(container = %target.id, probe = %kind, reason = error, "probe failed");
                Some(Err(error))
            }
            Err(CheckError::Node(error)) => {
                let container = &target.id;
                tracing::warn!(%container, probe = %kind, reason = error, "failed to run a probe");
                machine.record_missed(kind, &error);
                None
            }
        };
        if let Some(result) = result {
            machine.record_result(kind, now(), result);
        }
        updates.send_if_modified(|last| {
            let next = (machine.status(), machine.starting_reason());
            let changed = *last != next;
            *last = next;
            changed
        });
        if matches!(machine.status(), ProbeStatus::Unhealthy(_)) {
            return;
        }
    }
}
