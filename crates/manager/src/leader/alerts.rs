//! Looks for troubles every second, records the messages about them, and has a courier for each target.
//!
//! The planner decides what is said to whom. A message is in the state before it is sent and until its delivery is
//! recorded, so the next leader sends what this one did not, or repeats it under the same id. In a cluster without a
//! target nothing runs.

pub mod channel;
mod courier;
mod lines;
mod mail;
mod render;
mod webhook;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_model::alerts::{AlertChange, Warning};
use cluster_model::monitoring::MonitoringChange;
use cluster_model::{Command, State};
use cluster_planner::Now;
use cluster_planner::alerts::Lookout;
use cluster_wire::Failure;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use self::channel::Route;
use self::courier::Courier;
use self::lines::Lines;
use crate::context::Context;
use crate::ids::mint;
use crate::warnings::{self, Measurements};

pub use render::Letter;

const PERIOD: Duration = Duration::from_secs(1);
/// Warnings count after a minute, and take longer to gather.
const WARNINGS_PERIOD: Duration = Duration::from_secs(5);
/// Workers are asked for measurements once in this many periods.
const PERIODS_PER_MEASUREMENT: u32 = 3;

/// Of one term of leadership. Dropping it ends the loop and its couriers.
#[derive(Default)]
pub struct Alerting(JoinSet<()>);

impl Alerting {
    /// Starts the loop if there are targets and it does not run. To be called about every second.
    pub fn look(&mut self, context: &Context, state: &State) {
        if let Some(Err(error)) = self.0.try_join_next() {
            tracing::error!(%error, "the loop of alerts begins anew");
        }
        if self.0.is_empty() && !state.monitoring().alerts.targets.is_empty() {
            self.0.spawn(run(context.clone()));
        }
    }
}

pub async fn change(context: &Context, change: AlertChange) -> Result<(), Failure> {
    let (change, at_ms) = (MonitoringChange::Alerts(change), context.clock.now_ms());
    context.propose(Command::ChangeMonitoring { change, at_ms }).await.map(drop)
}

/// For the planner, on any manager.
pub fn now(context: &Context) -> Now {
    let clock = context.clock.reading();
    let leads_since = context.wellbeing.leads_since().unwrap_or_else(Instant::now);
    let (date_ms, leads_since_ms) = (context.clock.date_ms(), clock.at_ms(leads_since));
    Now { ms: clock.now_ms(), date_ms, leads_since_ms, set: clock.set }
}

/// Ends with the last target.
async fn run(context: Context) {
    // A worker that is slow to answer must not delay the alert about a service.
    let (sender, warnings) = watch::channel(Arc::default());
    tokio::select! {
        () = gather_warnings(&context, sender) => {}
        () = evaluate(context.clone(), warnings) => {}
    }
}

async fn gather_warnings(context: &Context, sender: watch::Sender<Arc<Vec<Warning>>>) {
    let mut measurements = Measurements::default();
    loop {
        measurements.refresh(context).await;
        for _ in 0..PERIODS_PER_MEASUREMENT {
            match warnings::gather(context, &measurements, false).await {
                Ok(gathered) => drop(sender.send_replace(Arc::new(gathered))),
                Err(failure) => tracing::error!(reason = %failure, "failed to compute warnings"),
            }
            sleep(WARNINGS_PERIOD).await;
        }
    }
}

async fn evaluate(context: Context, warnings: watch::Receiver<Arc<Vec<Warning>>>) {
    let began = Instant::now();
    let (mut lookout, mut couriers) = (Lookout::default(), Couriers::default());
    loop {
        let warnings = warnings.borrow().clone();
        let (state, now) = (context.raft.view().state, now(&context));
        if state.monitoring().alerts.targets.is_empty() {
            return;
        }
        let uptime_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let looking = context.background.run(move || {
            let record = lookout.plan(&state, &warnings, now, uptime_ms, &mut mint);
            (lookout, record)
        });
        let record;
        (lookout, record) = looking.await.unwrap_or_else(|error| {
            tracing::error!(%error, "troubles were not looked for");
            Default::default()
        });
        if let Some(record) = record
            && let Err(failure) = change(&context, AlertChange::Record(Box::new(record))).await
        {
            tracing::warn!(reason = %failure, "troubles are not recorded yet");
        }
        couriers.follow(&context);
        sleep(PERIOD).await;
    }
}

#[derive(Default)]
struct Couriers {
    tasks: JoinSet<()>,
    /// By target.
    running: BTreeMap<String, (Route, AbortHandle)>,
    lines: Lines,
    wake: watch::Sender<()>,
}

impl Couriers {
    /// A target whose settings were mended gets a new courier, which tries at once.
    fn follow(&mut self, context: &Context) {
        while self.tasks.try_join_next().is_some() {}
        let state = context.raft.view().state;
        let alerts = &state.monitoring().alerts;
        self.lines.follow(context, alerts, &mut self.tasks);
        let mut before = std::mem::take(&mut self.running);
        for (name, target) in &alerts.targets {
            let route = Route::of(&state, &target.spec);
            let is_same = |(old, task): &(Route, AbortHandle)| *old == route && !task.is_finished();
            let kept = before.get(name).is_some_and(is_same).then(|| before.remove(name)).flatten();
            let running = kept.unwrap_or_else(|| {
                let courier = Courier::new(context.clone(), name.clone(), route.clone());
                let running = courier.run(self.lines.clone(), self.wake.subscribe());
                (route, self.tasks.spawn(running))
            });
            self.running.insert(name.clone(), running);
        }
        before.values().for_each(|(_, task)| task.abort());
        if !alerts.outbox.is_empty() {
            self.wake.send_replace(());
        }
    }
}
