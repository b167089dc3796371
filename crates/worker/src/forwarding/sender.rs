//! The loop of one target: read, send, write down, wait.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{Backoff, blocking};
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::log_target::filter_from_pb;
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::Forwarding;
use super::batch::Batch;
use super::delivery::Delivery;
use super::link::Link;
use super::outcome::Failure;
use super::reader::Reader;

const BATCH_BYTES_MAX: usize = 1 << 20;
/// Batches shrink when a target finds them too large, and grow back slowly.
const BATCH_BYTES_MIN: usize = 16 << 10;
const BATCH_GROWTH: usize = 4 << 10;
/// Between batches that are not full. Tests have no second to spare.
const PERIOD: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 1000 });
/// In periods: the longest back-off, the longest wait that a target may ask for, and the time between reports that
/// only say that more was sent.
const BACKOFF_MAX: u32 = 15;
const ASKED_WAIT_MAX: u32 = 120;
const REPORT_PERIOD: u32 = 5;
/// How long a worker that stops waits for an answer, so that it need not send that batch again.
const LAST_ANSWER: Duration = Duration::from_secs(2);

pub struct Sender {
    shared: Arc<Forwarding>,
    folder: PathBuf,
    own_address: IpAddr,
    /// None: not made yet, or that failed.
    link: Option<Link>,
    batch_bytes: usize,
    backoff: Backoff,
    progress: pb::LogProgress,
    reported: Option<Instant>,
}

impl Sender {
    pub fn new(shared: &Arc<Forwarding>, folder: PathBuf, own_address: IpAddr) -> Self {
        Self {
            shared: shared.clone(),
            folder,
            own_address,
            link: None,
            batch_bytes: BATCH_BYTES_MAX,
            backoff: Backoff::new(PERIOD, PERIOD * BACKOFF_MAX),
            progress: pb::LogProgress::default(),
            reported: None,
        }
    }

    pub async fn run(mut self, mut order: watch::Receiver<pb::LogOrder>, stop: CancellationToken) {
        while let Err(error) = self.forward(&mut order, &stop).await {
            tracing::error!(%error, "forwarding begins again at the place that was written down");
            if stop.run_until_cancelled(sleep(PERIOD * BACKOFF_MAX)).await.is_none() {
                return;
            }
        }
    }

    async fn forward(
        &mut self,
        orders: &mut watch::Receiver<pb::LogOrder>,
        stop: &CancellationToken,
    ) -> Result<(), JoinError> {
        let (folder, containers) = (self.folder.clone(), self.shared.data.containers());
        let created_at_ms = orders.borrow().created_at_ms;
        let mut reader = blocking(move || {
            let mut reader = Reader::open(folder, containers, created_at_ms);
            // Its folder has to be there for the logs of removed containers. Rounds report what fails.
            let _ = reader.finish_round();
            reader
        })
        .await?;
        loop {
            let began = Instant::now();
            // Before the order: a service is known as the target's own before its tasks are assigned.
            let assigned = self.shared.assigned.borrow().clone();
            let order = self.adopt(orders.borrow_and_update());
            let (shared, bytes) = (self.shared.clone(), self.batch_bytes);
            let filter = filter_from_pb(order.filter.clone());
            let batch;
            (reader, batch) = blocking(move || {
                reader.discover(&assigned, &shared.node_name, &filter);
                let batch = Arc::new(reader.read(bytes));
                (reader, batch)
            })
            .await?;
            let mut delivery = self.deliver(&order, &batch, stop).await?;
            let next = self.pace(&batch, &delivery, began);
            let failure = delivery.failure.take().map(|failure| failure.why);
            let error = failure.or_else(|| batch.unreadable.clone());
            if let Some(refusal) = delivery.refusal.take() {
                self.progress.refusal = refusal;
            }
            let stored;
            (reader, stored) = blocking(move || {
                reader.settle(&batch, &delivery);
                let stored = reader.finish_round().map_err(|error| error.to_string());
                (reader, stored)
            })
            .await?;
            self.report(&order, &reader, error.or(stored.err()).unwrap_or_default());
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Ok(()) = orders.changed() => orders.mark_changed(),
                () = sleep_until(next) => {}
            }
        }
    }

    /// A new secret or port gets a new link, and its first try at once.
    fn adopt(&mut self, order: watch::Ref<'_, pb::LogOrder>) -> pb::LogOrder {
        if order.has_changed() {
            self.link = None;
            self.backoff.reset();
        }
        order.clone()
    }

    async fn deliver(
        &mut self,
        order: &pb::LogOrder,
        batch: &Arc<Batch>,
        stop: &CancellationToken,
    ) -> Result<Delivery, JoinError> {
        let mut delivery = Delivery::default();
        if self.link.is_none() {
            let (order, own_address) = (order.clone(), self.own_address);
            match blocking(move || Link::new(&order, own_address)).await? {
                Ok(link) => self.link = Some(link),
                Err(error) => delivery.failure = Some(Failure::new(error.to_string())),
            }
        }
        if let Some(link) = &self.link {
            let stopped = async {
                stop.cancelled().await;
                sleep(LAST_ANSWER).await;
            };
            tokio::select! {
                () = delivery.run(link, batch) => {}
                () = stopped => {}
            }
        }
        Ok(delivery)
    }

    /// Sets the size of the next batch, and returns its time.
    fn pace(&mut self, batch: &Batch, delivery: &Delivery, began: Instant) -> Instant {
        let has_more = batch.bytes >= self.batch_bytes || delivery.settled < batch.entries.len();
        let bytes = match delivery.too_many {
            Some(entries) => batch.bytes / batch.entries.len() * entries / 2,
            None => self.batch_bytes + BATCH_GROWTH,
        };
        self.batch_bytes = bytes.clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX);
        if let Some(failure) = &delivery.failure {
            let asked = failure.retry_after.min(PERIOD * ASKED_WAIT_MAX);
            return Instant::now() + asked.max(PERIOD / 2) + self.backoff.next_delay();
        }
        self.backoff.reset();
        if has_more { began } else { began + PERIOD }
    }

    fn report(&mut self, order: &pb::LogOrder, reader: &Reader, error: String) {
        let (name, ledger) = (&order.name, &reader.ledger);
        let is_news = self.progress.error.is_empty() != error.is_empty();
        if is_news && error.is_empty() {
            tracing::info!(name, "a log target takes lines again");
        } else if is_news {
            tracing::warn!(name, error, "a log target gets no lines; trying again");
        }
        self.progress = pb::LogProgress {
            id: order.id,
            error,
            sent_lines: ledger.sent_lines,
            lost_lines: ledger.lost_lines,
            uncounted_gaps: ledger.uncounted_gaps,
            refusal: std::mem::take(&mut self.progress.refusal),
        };
        if !is_news && self.reported.is_some_and(|at| at.elapsed() < PERIOD * REPORT_PERIOD) {
            return;
        }
        let has_changed = self.shared.report.send_if_modified(|report| {
            let is_new = !report.targets.contains(&self.progress);
            if is_new {
                report.targets.retain(|target| target.id != order.id);
                report.targets.push(self.progress.clone());
            }
            is_new
        });
        if has_changed {
            self.reported = Some(Instant::now());
        }
    }
}
