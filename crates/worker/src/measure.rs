//! What containers and the machine use: as rates for managers, and as metrics under the names of cAdvisor and
//! node-exporter.
//!
//! *Flow*: [`Meter::run`] takes a round every 10 s, or 2 s while somebody watches, and publishes the [`Usage`] between
//! the last two. [`Meter::render`] reads the kernel anew: Prometheus dates each sample by its scrape, so counters of
//! an earlier round would make its rates jump.
//!
//! *On failure*: what cannot be read is left out, and nothing waits long for a mount or another process.

mod containers;
mod machine;
mod mounts;
mod oom_kills;
mod usage;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::metrics::Exposition;
use cluster_daemon::{blocking, chain, date_ms, lock, panics};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::node::Node;
use crate::task::roster::Roster;
use crate::{ingress, traffic};
use containers::Container;
use machine::Totals;
use mounts::Mounts;
use oom_kills::{OomKills, Reading};
use usage::Round;
pub use usage::{Io, NodeUsage, TaskUsage, Usage};

cluster_daemon::metrics! {
    /// Panics of the worker, its traffic and ingress processes and its shims, according to the node's panic record.
    PANICS: Counter "cluster_worker_panics_total" [];
}

pub const PERIOD: Duration = Duration::from_secs(10);
pub const WATCHED_PERIOD: Duration = Duration::from_secs(2);
const WATCH_MAX: Duration = Duration::from_secs(60);
/// How long a scrape waits for the traffic and ingress processes.
const COMPANION_TIMEOUT: Duration = Duration::from_secs(2);

/// Clones share it.
#[derive(Clone)]
pub struct Meter(Arc<Inner>);

struct Inner {
    node: Arc<Node>,
    roster: Roster,
    node_metrics: bool,
    usage: watch::Sender<Arc<Usage>>,
    watched_until: Mutex<Option<Instant>>,
    watched: Notify,
    mounts: Mounts,
    /// One scrape reads at a time.
    scraping: tokio::sync::Mutex<()>,
}

impl Meter {
    pub fn new(node: Arc<Node>, roster: Roster, node_metrics: bool) -> Self {
        Self(Arc::new(Inner {
            node,
            roster,
            node_metrics,
            usage: watch::Sender::default(),
            watched_until: Mutex::default(),
            watched: Notify::new(),
            mounts: Mounts::default(),
            scraping: tokio::sync::Mutex::default(),
        }))
    }

    /// Changes with each round but the first.
    pub fn usage(&self) -> watch::Receiver<Arc<Usage>> {
        self.0.usage.subscribe()
    }

    /// Rounds come every [`WATCHED_PERIOD`] for this long, a minute at most; the first at once if it is due.
    pub fn watch_for(&self, time: Duration) {
        let mut until = lock(&self.0.watched_until);
        *until = until.max(Some(Instant::now() + time.min(WATCH_MAX)));
        self.0.watched.notify_one();
    }

    /// Takes the rounds. Never ends.
    pub async fn run(self) {
        let mut last: Option<Round> = None;
        let mut kills = OomKills::default();
        loop {
            let began = Instant::now();
            if let Some(round) = self.round().await {
                let readings = round.containers.iter().map(|container| Reading {
                    task: container.task(),
                    started_ms: container.counters.started_unix_ms,
                    kills: container.counters.memory.oom_kills,
                });
                kills.record(readings, round.at_ms);
                if let Some(last) = &last {
                    self.0.usage.send_replace(Arc::new(round.since(last, &kills)));
                }
                last = Some(round);
            }
            loop {
                let is_watched = *lock(&self.0.watched_until) > Some(Instant::now());
                let is_first = self.0.usage.borrow().at_ms == 0;
                let period = if is_watched || is_first { WATCHED_PERIOD } else { PERIOD };
                tokio::select! {
                    () = sleep_until(began + period) => break,
                    () = self.0.watched.notified() => {}
                }
            }
        }
    }

    async fn round(&self) -> Option<Round> {
        let (at, at_ms) = (Instant::now(), date_ms());
        let containers = self.containers().await?;
        let inner = self.0.clone();
        let read =
            move || (Totals::read(Path::new("/")), inner.mounts.space(inner.node.data.root()));
        let (machine, space) = blocking(read).await.ok()?;
        Some(Round { at, at_ms, containers, machine, space })
    }

    /// The running containers of tasks, by task.
    async fn containers(&self) -> Option<Vec<Container>> {
        let counters = self.0.node.parts.runtime.counters().await;
        let failed =
            |error: &_| tracing::warn!(error = chain(error), "containers are not measured");
        let known =
            counters.inspect_err(|error| failed(error)).ok()?.into_iter().filter_map(|counters| {
                Some(Container::new(
                    self.0.roster.get(counters.id.as_str().parse().ok()?)?,
                    counters,
                ))
            });
        let mut containers: Vec<_> = known.collect();
        containers.sort_by_key(Container::task);
        Some(containers)
    }

    /// All metrics of this worker, in Prometheus' text format.
    pub async fn render(&self) -> String {
        let run_dir = self.0.node.data.memory();
        let (own, of_traffic, of_ingress) = tokio::join!(
            self.render_own(),
            timeout(COMPANION_TIMEOUT, traffic::metrics(run_dir)),
            timeout(COMPANION_TIMEOUT, ingress::metrics::render(run_dir)),
        );
        let of_traffic = of_traffic.ok().and_then(Result::ok);
        own + &of_traffic.unwrap_or_default() + &of_ingress.unwrap_or_default()
    }

    async fn render_own(&self) -> String {
        let _turn = self.0.scraping.lock().await;
        let (containers, inner) = (self.containers().await, self.0.clone());
        let write = move || {
            let (mut text, root) = (Exposition::default(), Path::new("/"));
            containers::write(&mut text, &inner.node, containers.as_deref(), &Totals::read(root));
            text.add(PANICS, &[], panics::recorded().len() as f64);
            if inner.node_metrics {
                machine::write(&mut text, root);
                inner.mounts.write(&mut text, &inner.node.data);
            }
            text.to_string()
        };
        blocking(write).await.unwrap_or_default()
    }
}

/// Prometheus knows only floats; they are exact up to 9 PB.
fn float(number: u64) -> f64 {
    number as f64
}
