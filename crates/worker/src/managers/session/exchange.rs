//! An open session: the loop that receives a manager's messages and sends heartbeats, reports and replies.

use std::convert::Infallible;
use std::time::Duration;

use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Received;
use cluster_pb::dispatcher::v1::worker_message::Item as Sent;
use cluster_pb::types::v1::NodeDescription;
use cluster_runtime::lease::Moment;
use rand::Rng;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::Streaming;

use super::Agent;
use super::ended::{Ended, from_status};
use crate::assignments::{Intake, Table};
use crate::contact::Beats;
use crate::endpoints::EndpointsIntake;
use crate::managers::image_requests::ImageRequests;
use crate::managers::pulse;
use crate::managers::usage::UsageReports;
use crate::node::Announced;
use crate::report::Reporting;
use crate::{exec, logs};

/// Until the manager's welcome names another.
pub(super) const HEARTBEAT_PERIOD: Duration = Duration::from_secs(1);
/// A session lasts at least this long before it is ended to announce a change of this node.
const NOTICE_PAUSE: Duration = Duration::from_secs(5);
/// The pause before assignments that could not be saved are saved again.
const WRITE_RETRY: Duration = Duration::from_secs(1);

/// What serves the requests that a manager sends in one session.
pub(super) struct Handlers {
    pub logs: logs::Requests,
    pub images: ImageRequests,
    pub exec: exec::Host,
    pub usage: UsageReports,
}

/// What one session remembers between messages.
struct Progress<'a> {
    reporting: Reporting<'a>,
    assignments: Intake,
    endpoints: EndpointsIntake,
    /// The version of the first whole endpoints since the manager wants this node to serve routes.
    routes_since: Option<u64>,
    /// Assignments that could not be saved yet, and when that is tried again.
    unwritten: Option<Table>,
    write_at: Instant,
    beats: Beats,
    period: Duration,
    beat_at: Instant,
}

impl Agent {
    /// Runs an open session until it ends.
    pub(super) async fn exchange(
        &mut self,
        mut inbound: Streaming<pb::ManagerMessage>,
        out: Outgoing,
        mut handlers: Handlers,
    ) -> Result<Infallible, Ended> {
        let (node, shared) = (self.node.clone(), self.shared.clone());
        let kept_images = self.kept_images.clone();
        let mut progress = Progress {
            reporting: Reporting::begin(&shared.outbox),
            assignments: Intake::default(),
            endpoints: EndpointsIntake::default(),
            routes_since: None,
            unwritten: None,
            write_at: Instant::now(),
            beats: Beats::default(),
            period: HEARTBEAT_PERIOD,
            // At once: a welcome shows only that the manager listens, an acknowledged heartbeat that it is
            // in touch with the leader.
            beat_at: Instant::now(),
        };
        let mut followed = self.following.followed();
        followed.mark_changed();
        let ingress = self.following.ingress.clone();
        let (mut trouble, mut load) = (ingress.trouble.subscribe(), ingress.load.subscribe());
        trouble.mark_changed();
        load.mark_changed();
        let mut forwarded = shared.forwarding.report.subscribe();
        let mut pulse = tokio::time::interval(pulse::PERIOD);
        pulse.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let changed = description_changed(&node.announced, self.description.clone());
        tokio::pin!(changed);
        loop {
            self.pulse.beat();
            let serves = progress.routes_since.is_some_and(|since| *followed.borrow() >= since);
            tokio::select! {
                _ = pulse.tick() => {}
                () = &mut changed => return Err(Ended::Noticed),
                message = inbound.message() => {
                    let message = message.map_err(from_status)?.ok_or(Ended::Closed)?;
                    self.last_received = Instant::now();
                    // A newer manager may send items that we do not know.
                    if let Some(item) = message.item {
                        self.receive(item, &mut progress, &mut handlers).await?;
                    }
                }
                () = tokio::time::sleep_until(progress.write_at), if progress.unwritten.is_some() => {
                    if let Some(table) = progress.unwritten.take() {
                        progress.unwritten = self.take_assignments(table).await?;
                    }
                    progress.write_at = Instant::now() + WRITE_RETRY;
                }
                report = progress.reporting.next() => out.send(Sent::Report(report))?,
                Some(reply) = handlers.images.finished.recv() => out.send(Sent::ImageReply(reply))?,
                usage = handlers.usage.next() => out.send(Sent::Usage(usage))?,
                () = shared.volumes.news.notified() => {
                    if let Some(report) = shared.volumes.report() {
                        out.send(Sent::VolumeReport(report))?;
                    }
                }
                () = kept_images.wanted.notified() => {
                    out.send(Sent::KeptImagesWanted(pb::KeptImagesWanted {}))?;
                }
                () = tokio::time::sleep_until(progress.beat_at) => {
                    let sequence = progress.beats.next(Moment::now());
                    let trouble = node.health.trouble().unwrap_or_default();
                    out.send(Sent::Heartbeat(pb::Heartbeat { trouble, sequence }))?;
                    progress.beat_at = Instant::now() + jittered(progress.period);
                }
                Ok(()) = trouble.changed(), if serves => {
                    let trouble = trouble.borrow_and_update().clone();
                    out.send(Sent::IngressStatus(pb::IngressStatus { trouble }))?;
                }
                Ok(()) = load.changed(), if serves => {
                    let requests = load.borrow_and_update().clone().into_iter().collect();
                    out.send(Sent::Load(pb::Load { requests }))?;
                }
                Ok(()) = forwarded.changed() => {
                    out.send(Sent::LogReport(forwarded.borrow_and_update().clone()))?;
                }
                changed = followed.changed() => {
                    changed.map_err(|_| Ended::Interrupted)?;
                    let endpoints_version = *followed.borrow_and_update();
                    if endpoints_version > 0 {
                        out.send(Sent::Acknowledge(pb::Acknowledge { endpoints_version }))?;
                    }
                }
            }
        }
    }

    async fn receive(
        &mut self,
        item: Received,
        progress: &mut Progress<'_>,
        handlers: &mut Handlers,
    ) -> Result<(), Ended> {
        match item {
            Received::Welcome(welcome) => {
                self.trust.take_date(welcome.now_ms);
                let period = Duration::from_millis(welcome.heartbeat_period_ms)
                    .clamp(Duration::from_millis(50), Duration::from_secs(60));
                progress.period = period;
                progress.beat_at = progress.beat_at.min(Instant::now() + jittered(period));
                tracing::debug!(session_id = welcome.session_id, ?period, "welcome");
            }
            Received::Assignments(message) => {
                let base = progress.unwritten.as_ref().unwrap_or(&self.table);
                let accepted = progress.assignments.accept(base, message);
                self.reject(progress.assignments.take_unreadable());
                if let Some(table) = accepted.map_err(Ended::Assignments)? {
                    progress.unwritten = self.take_assignments(table).await?;
                    progress.write_at = Instant::now() + WRITE_RETRY;
                    if progress.unwritten.is_some() {
                        // The next heartbeat reports the trouble.
                        progress.beat_at = Instant::now();
                    }
                }
            }
            Received::Reported(reported) => progress.reporting.acknowledged(reported.sequence),
            Received::Endpoints(message) => {
                let serves = message.serves_routes.then_some(message.version);
                let whole = progress.endpoints.accept(message).map_err(Ended::Endpoints)?;
                if let Some(picture) = whole {
                    progress.routes_since = serves.and(progress.routes_since.or(serves));
                    self.following.want(picture);
                }
            }
            Received::Withdrawn(withdrawn) => self.shared.session.send_modify(|session| {
                session.withdrawn = session.withdrawn.max(withdrawn.version);
            }),
            Received::LogRequest(request) => handlers.logs.take(request),
            Received::Keeper(keeper) => self.shared.logs.orders.set_keeper(keeper),
            Received::ImageRequest(request) => handlers.images.start(request),
            Received::ExecOffer(offer) => handlers.exec.take(offer),
            Received::WatchUsage(watch) => handlers.usage.watch(watch),
            Received::TaskFile(file) => self.shared.secrets.insert(file),
            Received::VolumeWork(work) => self.shared.volumes.follow(work),
            Received::LogOrders(orders) => self.shared.forwarding.follow(orders),
            Received::Logins(logins) => self.node.parts.images.log_in(logins),
            Received::KeptImages(kept) => drop(self.kept_images.received.send_replace(kept)),
            Received::Trust(trust) => self.trust.take(trust).await,
            Received::Scraping(scraping) => self.scraping.take(scraping),
            Received::Managers(managers) => self.managers.learn(managers.addresses),
            Received::Heard(heard) => {
                if let Some(sent) = progress.beats.acknowledge(heard.sequence) {
                    self.note_contact(sent);
                }
            }
        }
        Ok(())
    }

    /// A manager has acknowledged the heartbeat that was sent at this moment. That is saved only if a task
    /// depends on it, and on another thread: the session must not wait for a disk.
    fn note_contact(&self, sent: Moment) {
        self.shared.contact.acknowledge(sent);
        self.shared.volumes.leases.renew_all(sent);
        let matters = || self.table.tasks.values().any(|task| task.stop_after_ms > 0);
        if self.shared.contact.needs_saving() && matters() {
            let shared = self.shared.clone();
            tokio::spawn(cluster_daemon::blocking(move || shared.contact.save()));
        }
    }
}

/// Resolves when address, key, notices or labels differ from those that the hello has sent.
async fn description_changed(node: &Announced, sent: NodeDescription) {
    tokio::time::sleep(NOTICE_PAUSE).await;
    let (mut notices, mut labels) = (node.notices.subscribe(), node.labels.subscribe());
    let mut address = node.address.subscribe();
    // They cannot fail while `node` is borrowed.
    tokio::select! {
        _ = address.wait_for(|now| *now != sent.address) => {}
        _ = notices.wait_for(|now| *now != sent.notices) => {}
        _ = labels.wait_for(|now| *now != sent.labels) => {}
        () = node.rekeyed.notified() => {}
    }
}

/// The queue of messages for the manager.
pub(super) struct Outgoing(pub mpsc::Sender<pb::WorkerMessage>);

impl Outgoing {
    pub fn send(&self, item: Sent) -> Result<(), Ended> {
        let sent = self.0.try_send(pb::WorkerMessage { item: Some(item) });
        sent.map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Ended::Stuck,
            mpsc::error::TrySendError::Closed(_) => Ended::Closed,
        })
    }
}

/// Up to a tenth early, so that workers that began together spread out.
fn jittered(period: Duration) -> Duration {
    period.mul_f64(rand::rng().random_range(0.9..=1.0))
}
