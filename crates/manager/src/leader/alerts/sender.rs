//! Delivers the messages of one alert target, in order and one at a time, and records the results. A *round* tries each
//! pending message once.
//!
//! *On failure* the sender retries with a back-off from 1 s to 5 min, or after the target's `Retry-After`. The planner
//! drops a message after an hour.

mod rounds;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::Backoff;
use cluster_model::alerts::{AlertChange, AlertMessage};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use self::rounds::DeliveryRounds;
use super::channel::{AlertChannel, DeliveryConfig, DeliveryError, DeliveryErrorScope};
use super::last_lines::LastLinesCache;
use super::{Notification, propose_change};
use crate::context::ManagerContext;

const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5 * 60);
/// Upper limit for a target's `Retry-After`. After this time the message has been dropped anyway.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);
const ALIVE_PING_INTERVAL: Duration = Duration::from_secs(60);

pub struct AlertSender {
    context: ManagerContext,
    target_name: String,
    config: DeliveryConfig,
    /// The channel is opened when the first message is sent.
    channel: Option<AlertChannel>,
    backoff: Backoff,
}

impl AlertSender {
    pub fn new(context: ManagerContext, target_name: String, config: DeliveryConfig) -> Self {
        Self {
            context,
            target_name,
            config,
            channel: None,
            backoff: Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY),
        }
    }

    pub async fn run(mut self, lines_cache: LastLinesCache, mut wake: watch::Receiver<()>) {
        if self.config.is_dead_mans_switch() {
            return self.run_alive_pings().await;
        }
        let mut rounds = DeliveryRounds::new(self.config.recipients());
        let mut round_backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        let mut next_round_at = None;
        loop {
            let (pending, max_lines) = self.pending_messages();
            let ids: Vec<u64> = pending.iter().map(|message| message.id).collect();
            if let Some((id, skipped)) = rounds.next_attempt(&ids)
                && let Some(message) = pending.iter().find(|message| message.id == id)
            {
                let lines = if max_lines > 0 {
                    lines_cache.get_or_fetch(&self.context, message).await
                } else {
                    Arc::default()
                };
                let lines = &lines[lines.len().saturating_sub(max_lines)..];
                let notification = self
                    .context
                    .raft
                    .with_view(|view| Notification::new(&view.state, message, lines));
                self.try_deliver(&notification, &skipped, &mut rounds).await;
                continue;
            }
            self.backoff.reset();
            let woken = if pending.is_empty() {
                round_backoff.reset();
                wake.changed().await
            } else {
                let delay = || Instant::now() + round_backoff.next_delay().max(MIN_RETRY_DELAY);
                match timeout_at(*next_round_at.get_or_insert_with(delay), wake.changed()).await {
                    // A new message joins the current round.
                    Ok(Ok(())) => continue,
                    other => other.unwrap_or(Ok(())),
                }
            };
            if woken.is_err() {
                return;
            }
            next_round_at = None;
            rounds.begin_next_round();
        }
    }

    /// Returns the target's pending messages, and the maximum number of log lines per message.
    fn pending_messages(&self) -> (Vec<Arc<AlertMessage>>, usize) {
        self.context.raft.with_view(|view| {
            let alerts = &view.state.monitoring().alerts;
            let max_lines =
                alerts.targets.get(&self.target_name).map_or(0, |target| target.spec.lines);
            (alerts.pending_messages(&self.target_name).cloned().collect(), max_lines as usize)
        })
    }

    /// Sends a message and records the result. If the whole target needs a back-off, also waits for it.
    async fn try_deliver(
        &mut self,
        notification: &Notification,
        skipped: &BTreeSet<String>,
        rounds: &mut DeliveryRounds,
    ) {
        let id = notification.message.id;
        let Err(error) = self.send(notification, skipped).await else {
            if rounds.record_success(id) {
                self.record_delivery(Some(id)).await;
            }
            return;
        };
        match &error.scope {
            DeliveryErrorScope::Target => {}
            DeliveryErrorScope::Message => rounds.postpone(id),
            DeliveryErrorScope::Recipients { accepted, rejected } => {
                if rounds.record_recipients(id, accepted, rejected) {
                    tracing::warn!(
                        reason = error.reason,
                        "an alert reached only some of its recipients"
                    );
                    return self.record_delivery(Some(id)).await;
                }
            }
        }
        let needs_backoff =
            matches!(error.scope, DeliveryErrorScope::Target) || error.retry_after.is_some();
        let wait = self.record_failure(error).await;
        if needs_backoff {
            sleep(wait).await;
        }
    }

    /// Pings a dead man's switch, which is a target that raises an alarm when the pings stop.
    async fn run_alive_pings(mut self) {
        loop {
            // This read fails on a leader that has lost its quorum. The pings then stop, so that the target raises its
            // alarm.
            let Ok(view) = self.context.read(false).await else {
                sleep(MIN_RETRY_DELAY).await;
                continue;
            };
            let is_failing = self.stored_failure_reason().is_some();
            let notification =
                Notification::new_test(&view.state, &self.target_name, self.context.clock.now_ms());
            drop(view);
            let wait = match self.send(&notification, &BTreeSet::new()).await {
                Ok(()) => {
                    if is_failing {
                        self.record_delivery(None).await;
                    }
                    self.backoff.reset();
                    ALIVE_PING_INTERVAL
                }
                Err(error) => self.record_failure(error).await.min(ALIVE_PING_INTERVAL),
            };
            sleep(wait).await;
        }
    }

    async fn send(
        &mut self,
        notification: &Notification,
        skipped: &BTreeSet<String>,
    ) -> Result<(), DeliveryError> {
        let channel = match self.channel.take() {
            Some(channel) => channel,
            None => AlertChannel::open(self.config.clone()).await?,
        };
        self.channel.insert(channel).send(notification, skipped).await
    }

    fn stored_failure_reason(&self) -> Option<String> {
        self.context.raft.with_view(|view| {
            let target = view.state.monitoring().alerts.targets.get(&self.target_name)?;
            Some(target.failure.as_ref()?.reason.clone())
        })
    }

    /// Records a delivery and retries until that succeeds, so that the message is not sent again. The sender is
    /// cancelled when its target is removed or the term ends.
    async fn record_delivery(&mut self, message_id: Option<u64>) {
        tracing::debug!(name = self.target_name, "an alert was delivered");
        self.backoff.reset();
        let delivered =
            AlertChange::Delivered { target: self.target_name.clone(), message: message_id };
        while propose_change(&self.context, delivered.clone()).await.is_err() {
            sleep(MIN_RETRY_DELAY).await;
        }
    }

    /// Records a delivery failure, and returns the delay before the next attempt.
    async fn record_failure(&mut self, error: DeliveryError) -> Duration {
        let DeliveryError { reason, retry_after, scope } = error;
        // A rate limit response is recorded as a failure only if the previous attempt failed too.
        let is_throttled = retry_after.is_some() && matches!(scope, DeliveryErrorScope::Target);
        let is_failure = !is_throttled || self.backoff.attempts() > 0;
        if is_failure && self.stored_failure_reason().as_ref() != Some(&reason) {
            tracing::warn!(name = self.target_name, reason, "failed to deliver to an alert target");
            // If this proposal fails, the next attempt records the failure.
            let _ = propose_change(
                &self.context,
                AlertChange::Failed { target: self.target_name.clone(), reason },
            )
            .await;
        }
        let requested = retry_after.unwrap_or_default().clamp(MIN_RETRY_DELAY, MAX_RETRY_AFTER);
        self.backoff.next_delay().max(requested)
    }
}
