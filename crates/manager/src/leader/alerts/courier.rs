//! Brings one target its messages, in order and one at a time, and records how that went.
//!
//! *On failure* it tries again after 1 s at first and 5 min at last, or when the target says. The planner gives a
//! message up after an hour.

mod rounds;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::Backoff;
use cluster_model::alerts::{AlertChange, Message};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use self::rounds::Rounds;
use super::channel::{Channel, RefusalScope, Refused, Route};
use super::lines::Lines;
use super::{Letter, change};
use crate::context::Context;

const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_LAST: Duration = Duration::from_secs(5 * 60);
/// By then the message is given up.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);
const ALIVE_PERIOD: Duration = Duration::from_secs(60);

pub struct Courier {
    context: Context,
    name: String,
    route: Route,
    /// Opened for the first message.
    channel: Option<Channel>,
    backoff: Backoff,
}

impl Courier {
    pub fn new(context: Context, name: String, route: Route) -> Self {
        Self { context, name, route, channel: None, backoff: Backoff::new(RETRY_FIRST, RETRY_LAST) }
    }

    pub async fn run(mut self, lines: Lines, mut wake: watch::Receiver<()>) {
        if self.route.is_alive_call() {
            return self.call_while_alive().await;
        }
        let mut rounds = Rounds::new(self.route.recipients());
        let mut round_backoff = Backoff::new(RETRY_FIRST, RETRY_LAST);
        let mut next_round = None;
        loop {
            let (waiting, lines_max) = self.waiting();
            let ids: Vec<u64> = waiting.iter().map(|message| message.id).collect();
            if let Some((id, skipped)) = rounds.next_attempt(&ids)
                && let Some(message) = waiting.iter().find(|message| message.id == id)
            {
                let lines = if lines_max > 0 {
                    lines.of(&self.context, message).await
                } else {
                    Arc::default()
                };
                let lines = &lines[lines.len().saturating_sub(lines_max)..];
                let letter =
                    self.context.raft.look(|view| Letter::new(&view.state, message, lines));
                self.attempt(&letter, &skipped, &mut rounds).await;
                continue;
            }
            self.backoff.reset();
            let woken = if waiting.is_empty() {
                round_backoff.reset();
                wake.changed().await
            } else {
                let delay = || Instant::now() + round_backoff.next_delay().max(RETRY_FIRST);
                match timeout_at(*next_round.get_or_insert_with(delay), wake.changed()).await {
                    // A new message joins the current round.
                    Ok(Ok(())) => continue,
                    other => other.unwrap_or(Ok(())),
                }
            };
            if woken.is_err() {
                return;
            }
            next_round = None;
            rounds.begin_next();
        }
    }

    /// Returns the target's waiting messages, and how many log lines each may have.
    fn waiting(&self) -> (Vec<Arc<Message>>, usize) {
        self.context.raft.look(|view| {
            let alerts = &view.state.monitoring().alerts;
            let lines = alerts.targets.get(&self.name).map_or(0, |target| target.spec.lines);
            (alerts.waiting_for(&self.name).cloned().collect(), lines as usize)
        })
    }

    /// Sends a message and records the result. If the whole target needs a pause, this includes it.
    async fn attempt(&mut self, letter: &Letter, skipped: &BTreeSet<String>, rounds: &mut Rounds) {
        let id = letter.message.id;
        let Err(refused) = self.send(letter, skipped).await else {
            if rounds.record_success(id) {
                self.delivered(Some(id)).await;
            }
            return;
        };
        match &refused.scope {
            RefusalScope::Target => {}
            RefusalScope::Message => rounds.postpone(id),
            RefusalScope::Recipients { accepted, rejected } => {
                if rounds.record(id, accepted, rejected) {
                    tracing::warn!(
                        reason = refused.reason,
                        "an alert reached only some of its recipients"
                    );
                    return self.delivered(Some(id)).await;
                }
            }
        }
        let needs_pause =
            matches!(refused.scope, RefusalScope::Target) || refused.retry_after.is_some();
        let wait = self.failed(refused).await;
        if needs_pause {
            sleep(wait).await;
        }
    }

    async fn call_while_alive(mut self) {
        loop {
            // A leader that has lost its majority must fall silent too.
            let Ok(view) = self.context.read(false).await else {
                sleep(RETRY_FIRST).await;
                continue;
            };
            let is_failing = self.recorded_failure().is_some();
            let letter = Letter::test(&view.state, &self.name, self.context.clock.now_ms());
            drop(view);
            let wait = match self.send(&letter, &BTreeSet::new()).await {
                Ok(()) => {
                    if is_failing {
                        self.delivered(None).await;
                    }
                    self.backoff.reset();
                    ALIVE_PERIOD
                }
                Err(refused) => self.failed(refused).await.min(ALIVE_PERIOD),
            };
            sleep(wait).await;
        }
    }

    async fn send(&mut self, letter: &Letter, skipped: &BTreeSet<String>) -> Result<(), Refused> {
        let channel = match self.channel.take() {
            Some(channel) => channel,
            None => Channel::open(self.route.clone()).await?,
        };
        self.channel.insert(channel).send(letter, skipped).await
    }

    fn recorded_failure(&self) -> Option<String> {
        self.context.raft.look(|view| {
            let target = view.state.monitoring().alerts.targets.get(&self.name)?;
            Some(target.failure.as_ref()?.reason.clone())
        })
    }

    /// Until this is recorded, the message must not be sent again. The courier ends with its target or its term.
    async fn delivered(&mut self, message: Option<u64>) {
        tracing::debug!(name = self.name, "an alert was delivered");
        self.backoff.reset();
        let delivered = AlertChange::Delivered { target: self.name.clone(), message };
        while change(&self.context, delivered.clone()).await.is_err() {
            sleep(RETRY_FIRST).await;
        }
    }

    /// Returns how long to wait.
    async fn failed(&mut self, refused: Refused) -> Duration {
        let Refused { reason, retry_after, scope } = refused;
        // To be asked to slow down once is no failure.
        let is_throttled = retry_after.is_some() && matches!(scope, RefusalScope::Target);
        let is_failure = !is_throttled || self.backoff.attempts() > 0;
        if is_failure && self.recorded_failure().as_ref() != Some(&reason) {
            tracing::warn!(name = self.name, reason, "an alert target is not reached");
            // The next attempt records it otherwise.
            let _ =
                change(&self.context, AlertChange::Failed { target: self.name.clone(), reason })
                    .await;
        }
        let asked = retry_after.unwrap_or_default().clamp(RETRY_FIRST, RETRY_AFTER_MAX);
        self.backoff.next_delay().max(asked)
    }
}
