//! The forwarding loop of one target: read a batch, send it, save the checkpoint, wait.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{Backoff, run_blocking};
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::log_target::filter_from_pb;
use tokio::sync::watch;
use tokio::task::JoinError;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::LogForwarder;
use super::batch::LogBatch;
use super::client::TargetClient;
use super::delivery::BatchDelivery;
use super::outcome::SendError;
use super::reader::TargetReader;

const BATCH_BYTES_MAX: usize = 1 << 20;
/// Minimum batch size. Batches shrink when a target rejects them as too large, and grow back slowly.
const BATCH_BYTES_MIN: usize = 16 << 10;
const BATCH_GROWTH_BYTES: usize = 4 << 10;
/// Interval between batches that are not full. Tests use a shorter one to run faster.
const INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 20 } else { 1000 });
/// Maximum back-off, in intervals.
const MAX_BACKOFF_INTERVALS: u32 = 15;
/// Maximum `Retry-After` delay that is honoured, in intervals.
const MAX_RETRY_AFTER_INTERVALS: u32 = 120;
/// Number of intervals between reports, unless the target starts or stops failing.
const REPORT_INTERVALS: u32 = 5;
/// Time that a stopping worker waits for a pending response, so that it does not have to resend the batch.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

pub struct TargetSender {
    forwarder: Arc<LogForwarder>,
    dir: PathBuf,
    own_address: IpAddr,
    /// The client, or `None` if it has not been created yet or its creation failed.
    client: Option<TargetClient>,
    batch_bytes: usize,
    backoff: Backoff,
    progress: pb::LogProgress,
    reported_at: Option<Instant>,
}

impl TargetSender {
    pub fn new(forwarder: &Arc<LogForwarder>, dir: PathBuf, own_address: IpAddr) -> Self {
        Self {
            forwarder: forwarder.clone(),
            dir,
            own_address,
            client: None,
            batch_bytes: BATCH_BYTES_MAX,
            backoff: Backoff::new(INTERVAL, INTERVAL * MAX_BACKOFF_INTERVALS),
            progress: pb::LogProgress::default(),
            reported_at: None,
        }
    }

    pub async fn run(mut self, mut config: watch::Receiver<pb::LogOrder>, stop: CancellationToken) {
        while let Err(error) = self.forward(&mut config, &stop).await {
            tracing::error!(%error, "log forwarding failed; restarting from the checkpoint");
            if stop.run_until_cancelled(sleep(INTERVAL * MAX_BACKOFF_INTERVALS)).await.is_none() {
                return;
            }
        }
    }

    async fn forward(
        &mut self,
        config_updates: &mut watch::Receiver<pb::LogOrder>,
        stop: &CancellationToken,
    ) -> Result<(), JoinError> {
        let (dir, containers) = (self.dir.clone(), self.forwarder.data.containers_dir());
        let created_at_ms = config_updates.borrow().created_at_ms;
        let mut reader = run_blocking(move || {
            let mut reader = TargetReader::open(dir, containers, created_at_ms);
            // Create the target's directory now, for the logs of removed containers. The loop below reports any error.
            let _ = reader.save_and_prune();
            reader
        })
        .await?;
        loop {
            let started = Instant::now();
            // Read the assignments before the config. If the target runs as a service of the cluster, the filter
            // excludes that service before its tasks are assigned, so in this order no such task is seen with an
            // outdated filter.
            let assigned = self.forwarder.assigned_tasks.borrow().clone();
            let config = self.apply_config(config_updates.borrow_and_update());
            let (forwarder, max_bytes) = (self.forwarder.clone(), self.batch_bytes);
            let filter = filter_from_pb(config.filter.clone());
            let batch;
            (reader, batch) = run_blocking(move || {
                reader.discover_tasks(&assigned, &forwarder.node_name, &filter);
                let batch = Arc::new(reader.read(max_bytes));
                (reader, batch)
            })
            .await?;
            let mut delivery = self.deliver(&config, &batch, stop).await?;
            let next_send = self.schedule_next(&batch, &delivery, started);
            let failure = delivery.failure.take().map(|failure| failure.reason);
            let error = failure.or_else(|| batch.read_error.clone());
            if let Some(refusal) = delivery.last_rejection.take() {
                self.progress.refusal = refusal;
            }
            let stored;
            (reader, stored) = run_blocking(move || {
                reader.commit(&batch, &delivery);
                let stored = reader.save_and_prune().map_err(|error| error.to_string());
                (reader, stored)
            })
            .await?;
            self.report(&config, &reader, error.or(stored.err()).unwrap_or_default());
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Ok(()) = config_updates.changed() => config_updates.mark_changed(),
                () = sleep_until(next_send) => {}
            }
        }
    }

    /// Returns the current config. After a change, such as a new secret or port, the client is recreated and the
    /// back-off is reset.
    fn apply_config(&mut self, config: watch::Ref<'_, pb::LogOrder>) -> pb::LogOrder {
        if config.has_changed() {
            self.client = None;
            self.backoff.reset();
        }
        config.clone()
    }

    async fn deliver(
        &mut self,
        config: &pb::LogOrder,
        batch: &Arc<LogBatch>,
        stop: &CancellationToken,
    ) -> Result<BatchDelivery, JoinError> {
        let mut delivery = BatchDelivery::default();
        if self.client.is_none() {
            let (config, own_address) = (config.clone(), self.own_address);
            match run_blocking(move || TargetClient::new(&config, own_address)).await? {
                Ok(client) => self.client = Some(client),
                Err(error) => delivery.failure = Some(SendError::new(error.to_string())),
            }
        }
        if let Some(client) = &self.client {
            let grace_expired = async {
                stop.cancelled().await;
                sleep(SHUTDOWN_GRACE).await;
            };
            tokio::select! {
                () = delivery.run(client, batch) => {}
                () = grace_expired => {}
            }
        }
        Ok(delivery)
    }

    /// Adjusts the batch size, and returns the time at which to send the next batch.
    fn schedule_next(
        &mut self,
        batch: &LogBatch,
        delivery: &BatchDelivery,
        started: Instant,
    ) -> Instant {
        let has_more =
            batch.bytes >= self.batch_bytes || delivery.completed_entries < batch.entries.len();
        let bytes = match delivery.oversized_entry_count {
            Some(entry_count) => batch.bytes / batch.entries.len() * entry_count / 2,
            None => self.batch_bytes + BATCH_GROWTH_BYTES,
        };
        self.batch_bytes = bytes.clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX);
        if let Some(failure) = &delivery.failure {
            let retry_after = failure.retry_after.min(INTERVAL * MAX_RETRY_AFTER_INTERVALS);
            return Instant::now() + retry_after.max(INTERVAL / 2) + self.backoff.next_delay();
        }
        self.backoff.reset();
        if has_more { started } else { started + INTERVAL }
    }

    fn report(&mut self, config: &pb::LogOrder, reader: &TargetReader, error: String) {
        let (name, checkpoint) = (&config.name, &reader.checkpoint);
        let health_changed = self.progress.error.is_empty() != error.is_empty();
        if health_changed && error.is_empty() {
            tracing::info!(name, "log target recovered");
        } else if health_changed {
            tracing::warn!(name, error, "failed to send to a log target; retrying");
        }
        self.progress = pb::LogProgress {
            id: config.id,
            error,
            sent_lines: checkpoint.sent_lines,
            lost_lines: checkpoint.lost_lines,
            uncounted_gaps: checkpoint.uncounted_gaps,
            refusal: std::mem::take(&mut self.progress.refusal),
        };
        if !health_changed
            && self.reported_at.is_some_and(|at| at.elapsed() < INTERVAL * REPORT_INTERVALS)
        {
            return;
        }
        let has_changed = self.forwarder.report.send_if_modified(|report| {
            let is_new = !report.targets.contains(&self.progress);
            if is_new {
                report.targets.retain(|target| target.id != config.id);
                report.targets.push(self.progress.clone());
            }
            is_new
        });
        if has_changed {
            self.reported_at = Some(Instant::now());
        }
    }
}
