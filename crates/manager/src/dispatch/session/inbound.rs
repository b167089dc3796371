//! What a worker sends: heartbeats, acknowledgements and reports. Nothing here waits for anything but the worker, so
//! a heartbeat is never delayed.

use std::sync::Arc;
use std::time::Duration;

use cluster_model::ingress::IngressChange;
use cluster_model::legacy::messages::NoticeKind;
use cluster_model::{Command, NodeDescription, NodeState, State};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Out;
use cluster_pb::dispatcher::v1::worker_message::Item as In;
use cluster_wire::{Code, Failure, dispatch as wire};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tonic::Streaming;

use super::answers::Answers;
use super::{Sender, Who};
use crate::dispatch::{Dispatch, images, loads, reports, volumes};
use crate::store;

/// Reports of one worker that may wait for their commit.
const REPORTS_PENDING_MAX: usize = 64;
/// Clocks that are kept, and reports on their way, differ by less.
const DATE_SLACK_MS: u64 = 2000;
/// How often a node that is not ready is declared ready again.
const READY_RETRY: Duration = Duration::from_millis(500);
/// Characters of a worker's trouble that are kept.
const TROUBLE_MAX: usize = 200;

/// A report's number, once it is recorded.
type Recorded = BoxFuture<'static, Result<u64, Failure>>;

pub(super) struct Inbound<'a> {
    dispatch: &'a Arc<Dispatch>,
    who: Who,
    session: u64,
    description: NodeDescription,
    /// Why the worker serves no routes, by its last report. None: it has sent none.
    ingress_trouble: Option<String>,
    /// When the node was last proposed as ready.
    declared: Option<Instant>,
    /// That proposal, while it is under way.
    declaring: Option<BoxFuture<'static, ()>>,
    /// Reports up to this one are recorded.
    reported: watch::Sender<u64>,
    /// For answers to heartbeats: one that finds no room is left out, the next counts for it too.
    out: Sender,
    answers: Answers<'a>,
    /// How far the worker's date is behind the cluster's, judging by the report that arrived fastest.
    behind_ms: Option<i64>,
}

impl<'a> Inbound<'a> {
    pub fn new(
        dispatch: &'a Arc<Dispatch>,
        who: Who,
        session: u64,
        description: NodeDescription,
        reported: watch::Sender<u64>,
        answers: Answers<'a>,
        out: Sender,
    ) -> Self {
        Self {
            dispatch,
            who,
            session,
            description,
            ingress_trouble: None,
            declared: None,
            declaring: None,
            reported,
            out,
            answers,
            behind_ms: None,
        }
    }

    pub async fn run(mut self, mut messages: Streaming<pb::WorkerMessage>) -> Result<(), Failure> {
        let mut silent_at = self.look()?;
        // Set again only when it ends: each message moves the limit.
        let silence = sleep_until(silent_at);
        tokio::pin!(silence);
        // In order: a number stands for all reports before it.
        let mut recorded: FuturesOrdered<Recorded> = FuturesOrdered::new();
        loop {
            tokio::select! {
                message = messages.message() => match message {
                    Ok(Some(message)) => {
                        if let Some(report) = self.received(message, recorded.len())? {
                            recorded.push_back(report);
                        }
                        silent_at = self.look()?;
                    }
                    Ok(None) => return Ok(()),
                    Err(status) => {
                        let message = format!("stream broke: {}", status.message());
                        return Err(Failure::new(Code::Internal, message));
                    }
                },
                Some(sequence) = recorded.next(), if !recorded.is_empty() => {
                    self.reported.send_replace(sequence?);
                }
                sequence = self.answers.next() => {
                    let answer = Out::Heard(pb::Heard { sequence });
                    // A worker that does not read has its next heartbeat answered.
                    let _ = self.out.try_send(Ok(pb::ManagerMessage { item: Some(answer) }));
                    // What is recorded but not acknowledged can go with it.
                    self.reported.send_modify(|_| {});
                }
                () = finish(&mut self.declaring) => self.answers.reconsider(),
                () = &mut silence => {
                    if silent_at <= Instant::now() {
                        return Err(Failure::new(Code::Stopping, "the worker went silent"));
                    }
                    silence.as_mut().reset(silent_at);
                }
            }
        }
    }

    /// Whether the session may go on, and until when without another word.
    fn look(&mut self) -> Result<Instant, Failure> {
        let dispatch = self.dispatch;
        dispatch.raft.look(|view| {
            self.declare(&view.state)?;
            Ok(self.silence_limit(&view.state))
        })
    }

    /// A session outlives a silence of twice the lease: the node is down by then, but may be back.
    fn silence_limit(&self, state: &State) -> Instant {
        let lease = state.cluster().map_or(3000, |cluster| cluster.lease_ms);
        Instant::now() + Duration::from_millis(lease.saturating_mul(2))
    }

    /// Proposes the node as ready, and then its trouble with routes, if the state has them otherwise: one proposal at a
    /// time, without blocking the session; the outcome shows in the state. Called for each message, so a node that was
    /// declared down is ready again as soon as it sends one.
    fn declare(&mut self, state: &State) -> Result<(), Failure> {
        let node = self.who.standing(state)?;
        let soon = self.declared.is_some_and(|at| at.elapsed() < READY_RETRY);
        if soon || self.declaring.is_some() {
            return Ok(());
        }
        let (dispatch, id) = (self.dispatch, self.who.node);
        let recorded = state.ingress_troubles().get(&id).map_or("", String::as_str);
        let command = if node.state != NodeState::Ready || node.description != self.description {
            let description = Box::new(self.description.clone());
            Command::NodeReady { id, description, at_ms: dispatch.clock.now_ms() }
        } else if let Some(trouble) = self.ingress_trouble.as_ref().filter(|it| *it != recorded) {
            let trouble = Some(trouble.clone()).filter(|trouble| !trouble.is_empty());
            Command::ChangeIngress(IngressChange::Trouble { node: id, trouble })
        } else {
            return Ok(());
        };
        self.declared = Some(Instant::now());
        let raft = dispatch.raft.clone();
        self.declaring = Some(Box::pin(async move {
            if let Err(failure) = store::propose(&raft, command).await {
                tracing::warn!(node_id = %id, reason = %failure, "could not record a node as ready");
            }
        }));
        Ok(())
    }

    /// Handles a message. For a report, returns the future that records it.
    fn received(
        &mut self,
        message: pb::WorkerMessage,
        pending: usize,
    ) -> Result<Option<Recorded>, Failure> {
        let (live_nodes, node) = (&self.dispatch.live_nodes, self.who.node);
        match message.item {
            Some(In::Acknowledge(acknowledge)) => {
                live_nodes.acknowledged(node, acknowledge.endpoints_version);
            }
            Some(In::Heartbeat(heartbeat)) => {
                live_nodes.seen(node);
                if heartbeat.sequence > 0 {
                    self.answers.received(heartbeat.sequence);
                }
                self.note_health(&heartbeat.trouble);
            }
            Some(In::Report(report)) => {
                live_nodes.seen(node);
                return Ok(Some(self.report(report, pending)?));
            }
            Some(In::Hello(_)) => {
                return Err(Failure::new(Code::InvalidField, "hello came twice"));
            }
            Some(In::ImageReply(reply)) => {
                live_nodes.seen(node);
                self.dispatch.images.answered(node, reply);
            }
            Some(In::VolumeReport(report)) => {
                live_nodes.seen(node);
                let dispatch = self.dispatch.clone();
                tokio::spawn(async move { volumes::record(&dispatch, node, report).await });
            }
            Some(In::KeptImagesWanted(_)) => {
                live_nodes.seen(node);
                let kept = images::kept(&self.dispatch.raft.view().state);
                // A worker that does not read asks again.
                let item = Some(Out::KeptImages(kept));
                let _ = self.out.try_send(Ok(pb::ManagerMessage { item }));
            }
            Some(In::IngressStatus(status)) => {
                self.ingress_trouble = Some(status.trouble.chars().take(TROUBLE_MAX).collect());
            }
            Some(In::Load(load)) => {
                self.dispatch.loads.set_session(self.session, loads::decode(load.requests));
            }
            Some(In::LogReport(report)) => {
                self.dispatch.log_targets.reported(node, self.session, report);
            }
            Some(In::Usage(usage)) => self.dispatch.usage.record(node, self.session, usage),
            // A newer worker may send what we do not know; it is alive.
            None => live_nodes.seen(node),
        }
        Ok(None)
    }

    /// Trouble is part of the node's description.
    fn note_health(&mut self, trouble: &str) {
        let healthy = trouble.is_empty();
        if healthy == self.description.healthy {
            return;
        }
        self.description.healthy = healthy;
        NoticeKind::Unhealthy.remove(&mut self.description.notices);
        if !healthy {
            let shown: String = trouble.chars().take(TROUBLE_MAX).collect();
            self.description.notices.push(NoticeKind::Unhealthy.notice(&shown));
        }
        self.declared = None;
    }

    fn report(&mut self, report: pb::Report, pending: usize) -> Result<Recorded, Failure> {
        if pending >= REPORTS_PENDING_MAX {
            return Err(Failure::new(Code::Busy, "too many reports wait to be recorded"));
        }
        let mut reports =
            report.tasks.into_iter().map(wire::report_from_pb).collect::<Result<Vec<_>, _>>()?;
        let now_ms = self.dispatch.clock.now_ms();
        self.behind_ms = behind(self.behind_ms, report.now_ms, now_ms);
        for task in &mut reports {
            task.at_ms = not_ahead(in_cluster_time(task.at_ms, self.behind_ms), now_ms);
        }
        let (dispatch, node) = (self.dispatch.clone(), self.who.node);
        Ok(Box::pin(async move {
            reports::record(&dispatch.reports, node, reports).await?;
            Ok(report.sequence)
        }))
    }
}

/// With one more report, which its worker dates at `sent_ms`; workers of earlier releases do not. What was long under way
/// looks as if the worker were behind, so the smallest counts.
fn behind(known: Option<i64>, sent_ms: Option<u64>, now_ms: u64) -> Option<i64> {
    let seen = sent_ms.map(|sent_ms| now_ms.wrapping_sub(sent_ms) as i64);
    known.into_iter().chain(seen).min()
}

/// A moment by the date of a worker that is so far behind.
fn in_cluster_time(at_ms: u64, behind_ms: Option<i64>) -> u64 {
    let wrong = behind_ms.filter(|behind_ms| behind_ms.unsigned_abs() > DATE_SLACK_MS);
    at_ms.saturating_add_signed(wrong.unwrap_or_default())
}

/// Events are forgotten by the time of the newest, so one report from next year would erase them all.
fn not_ahead(at_ms: u64, now_ms: u64) -> u64 {
    if at_ms > now_ms.saturating_add(DATE_SLACK_MS) { now_ms } else { at_ms }
}

/// Sees a future through, if there is one.
async fn finish(running: &mut Option<BoxFuture<'static, ()>>) {
    match running {
        Some(future) => {
            future.await;
            *running = None;
        }
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_reported_from_the_future() {
        assert_eq!(
            [0, 9_000, 10_500, 13_000, u64::MAX].map(|at_ms| not_ahead(at_ms, 10_000)),
            [0, 9_000, 10_500, 10_000, 10_000]
        );
    }

    #[test]
    fn workers_with_a_wrong_date_report_in_the_clusters_time() {
        let (now_ms, began_ms) = (10_000_000, 9_000_000);
        for off_ms in [-1_200_000_i64, 1_200_000] {
            let by_worker = |ms: u64| ms.saturating_add_signed(off_ms);
            let behind_ms = behind(None, Some(by_worker(now_ms)), now_ms);
            assert_eq!(in_cluster_time(by_worker(began_ms), behind_ms), began_ms);
        }
        // A delayed report does not change the estimate.
        let behind_ms =
            behind(behind(None, Some(now_ms - 300), now_ms), Some(now_ms - 5000), now_ms);
        assert_eq!(in_cluster_time(began_ms, behind_ms), began_ms);
        assert_eq!(in_cluster_time(began_ms, behind(None, None, now_ms)), began_ms);
    }
}
