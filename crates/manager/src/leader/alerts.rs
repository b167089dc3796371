//! Evaluates alerts every second, records their messages, and runs a sender for each alert target.
//!
//! The planner decides which messages go to which target. A message is stored in the state before it is sent, and stays
//! there until its delivery is recorded. The next leader therefore sends undelivered messages, and any duplicate has
//! the same id. Nothing runs in a cluster without an alert target.
//!
//! Followers evaluate too, and discard the result, so that a change of the leader restarts no delay.

pub mod channel;
mod last_lines;
mod mail;
mod render;
mod sender;
mod webhook;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_model::alerts::{AlertChange, ClusterWarning};
use cluster_model::monitoring::MonitoringChange;
use cluster_model::{Command, State};
use cluster_planner::PlanTime;
use cluster_planner::alerts::AlertEvaluator;
use cluster_wire::ApiError;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use self::channel::DeliveryConfig;
use self::last_lines::LastLinesCache;
use self::sender::AlertSender;
use crate::context::ManagerContext;
use crate::ids::random_id;
use crate::warnings::{self, WorkerMeasurements};

pub use render::Notification;

const EVALUATION_INTERVAL: Duration = Duration::from_secs(1);
/// Warnings are gathered less often: they raise an alert only after a minute, and are more expensive to compute.
const WARNINGS_INTERVAL: Duration = Duration::from_secs(5);
/// Measurements are requested from the workers once in this many warning intervals.
const INTERVALS_PER_MEASUREMENT: u32 = 3;

/// Owns the alert loop. Dropping it stops the loop and its senders.
#[derive(Default)]
pub struct AlertLoop(JoinSet<()>);

impl AlertLoop {
    /// Starts the loop if there are targets and it is not running. Call this about every second.
    pub fn ensure_running(&mut self, context: &ManagerContext, state: &State) {
        if let Some(Err(error)) = self.0.try_join_next() {
            tracing::error!(%error, "the alert loop failed; restarting it");
        }
        if self.0.is_empty() && !state.monitoring().alerts.targets.is_empty() {
            self.0.spawn(run(context.clone()));
        }
    }
}

/// Proposes a change to the alert state, and waits until it is applied.
pub async fn propose_change(context: &ManagerContext, change: AlertChange) -> Result<(), ApiError> {
    let (change, at_ms) = (MonitoringChange::Alerts(change), context.clock.now_ms());
    context.propose(Command::ChangeMonitoring { change, at_ms }).await.map(drop)
}

/// Returns the current time as the planner needs it. This works on any manager.
pub fn planner_now(context: &ManagerContext) -> PlanTime {
    let leader_since = context.health.leader_since().unwrap_or_else(Instant::now);
    context.clock.reading().plan_time(context.clock.wall_clock_ms(), leader_since)
}

/// Runs until the last target is removed.
async fn run(context: ManagerContext) {
    // Warnings are gathered concurrently, so that a slow worker does not delay an alert about a service.
    let (sender, warnings) = watch::channel(Arc::default());
    tokio::select! {
        () = gather_warnings(&context, sender) => {}
        () = evaluate(context.clone(), warnings) => {}
    }
}

async fn gather_warnings(
    context: &ManagerContext,
    sender: watch::Sender<Arc<Vec<ClusterWarning>>>,
) {
    let mut measurements = WorkerMeasurements::default();
    loop {
        measurements.refresh(context).await;
        for _ in 0..INTERVALS_PER_MEASUREMENT {
            match warnings::gather_from_leader(context, &measurements).await {
                // Without a leader some warnings are unknown, which must not reset their delays.
                Ok(None) => {}
                Ok(Some(gathered)) => drop(sender.send_replace(Arc::new(gathered))),
                Err(failure) => tracing::error!(reason = %failure, "failed to compute warnings"),
            }
            sleep(WARNINGS_INTERVAL).await;
        }
    }
}

async fn evaluate(context: ManagerContext, warnings: watch::Receiver<Arc<Vec<ClusterWarning>>>) {
    let started = Instant::now();
    let (mut evaluator, mut senders) = (AlertEvaluator::default(), AlertSenders::default());
    loop {
        let warnings = warnings.borrow().clone();
        let (state, now) = (context.raft.view().state, planner_now(&context));
        if state.monitoring().alerts.targets.is_empty() {
            return;
        }
        let uptime_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let evaluation = context.background_executor.run(move || {
            let record = evaluator.plan(&state, &warnings, now, uptime_ms, &mut random_id);
            (evaluator, record)
        });
        let record;
        (evaluator, record) = evaluation.await.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to evaluate alerts");
            Default::default()
        });
        if let Some(record) = record.filter(|_| context.is_leader())
            && let Err(failure) =
                propose_change(&context, AlertChange::Record(Box::new(record))).await
        {
            tracing::warn!(reason = %failure, "failed to record alerts");
        }
        if context.is_leader() {
            senders.reconcile(&context);
        } else {
            senders = AlertSenders::default();
        }
        tokio::time::sleep_until(context.clock.next_tick(EVALUATION_INTERVAL)).await;
    }
}

#[derive(Default)]
struct AlertSenders {
    tasks: JoinSet<()>,
    /// The running senders, by target name.
    running: BTreeMap<String, (DeliveryConfig, AbortHandle)>,
    log_lines: LastLinesCache,
    wake: watch::Sender<()>,
}

impl AlertSenders {
    /// Starts and stops senders to match the targets. A target whose settings changed gets a new sender, which retries
    /// immediately.
    fn reconcile(&mut self, context: &ManagerContext) {
        while self.tasks.try_join_next().is_some() {}
        let state = context.raft.view().state;
        let alerts = &state.monitoring().alerts;
        self.log_lines.prefetch(context, alerts, &mut self.tasks);
        let mut previous = std::mem::take(&mut self.running);
        for (name, target) in &alerts.targets {
            let config = DeliveryConfig::from_spec(&state, &target.spec);
            let is_reusable =
                |(old, task): &(DeliveryConfig, AbortHandle)| *old == config && !task.is_finished();
            let reused = previous
                .get(name)
                .is_some_and(is_reusable)
                .then(|| previous.remove(name))
                .flatten();
            let running = reused.unwrap_or_else(|| {
                let sender = AlertSender::new(context.clone(), name.clone(), config.clone());
                let future = sender.run(self.log_lines.clone(), self.wake.subscribe());
                (config, self.tasks.spawn(future))
            });
            self.running.insert(name.clone(), running);
        }
        previous.values().for_each(|(_, task)| task.abort());
        if !alerts.outbox.is_empty() {
            self.wake.send_replace(());
        }
    }
}
