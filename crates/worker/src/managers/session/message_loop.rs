//! The message loop of an open session: receives the manager's messages, and sends heartbeats, reports and replies.

use std::time::Duration;

use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as FromManager;
use cluster_pb::dispatcher::v1::worker_message::Item as ToManager;
use cluster_pb::types::v1::NodeDescription;
use cluster_runtime::lease::BootInstant;
use rand::RngExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior};
use tonic::Streaming;

use super::WorkerAgent;
use super::end_reason::{SessionEnd, end_from_status};
use crate::assignments::AssignmentReceiver;
use crate::contact::PendingHeartbeats;
use crate::ingress::IngressHandle;
use crate::managers::image_requests::ImageRequests;
use crate::managers::usage::UsageReporter;
use crate::managers::watchdog_timer;
use crate::node::AdvertisedState;
use crate::report::ReportSender;
use crate::{exec, logs};

/// The heartbeat interval until the manager's welcome message sets a different value.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum age of a session before it is restarted to announce a changed node description.
const MIN_SESSION_AGE: Duration = Duration::from_secs(5);

/// Handlers for the requests that a manager sends during one session.
pub(super) struct RequestHandlers {
    pub logs: logs::LogRequests,
    pub images: ImageRequests,
    pub exec: exec::ExecHandler,
    pub usage: UsageReporter,
}

/// Per-session state of the message loop.
struct LoopState<'a> {
    reports: ReportSender<'a>,
    assignments: AssignmentReceiver,
    /// The version of the first complete endpoint table since the manager asked this node to serve ingress routes.
    routes_since_version: Option<u64>,
    heartbeats: PendingHeartbeats,
    heartbeat_interval: Duration,
    next_heartbeat_at: Instant,
}

impl WorkerAgent {
    /// Runs an open session until it ends.
    pub(super) async fn run_message_loop(
        &mut self,
        mut inbound: Streaming<pb::ManagerMessage>,
        outgoing: OutgoingQueue,
        mut handlers: RequestHandlers,
    ) -> Result<!, SessionEnd> {
        let (node, supervision) = (self.node.clone(), self.supervision.clone());
        let revision_images = self.revision_images.clone();
        let mut state = LoopState {
            reports: ReportSender::new(&supervision.outbox),
            assignments: AssignmentReceiver::default(),
            routes_since_version: None,
            heartbeats: PendingHeartbeats::default(),
            heartbeat_interval: HEARTBEAT_INTERVAL,
            // Send the first heartbeat immediately. A welcome only shows that the manager is listening, whereas an
            // acknowledged heartbeat shows that it can reach the leader.
            next_heartbeat_at: Instant::now(),
        };
        let mut applied_version = self.endpoints.applied_version();
        applied_version.mark_changed();
        let mut busy_services = self.endpoints.busy_services.subscribe();
        // The set may have changed since the hello.
        busy_services.mark_changed();
        let ingress = self.endpoints.ingress.clone();
        let (mut ingress_error, mut load) =
            (ingress.error.subscribe(), ingress.in_flight_requests.subscribe());
        let mut failing_tasks = ingress.failing_tasks.subscribe();
        ingress_error.mark_changed();
        load.mark_changed();
        let mut log_reports = supervision.log_forwarder.report.subscribe();
        let mut runtimes = node.advertised.runtimes.subscribe();
        runtimes.mark_changed();
        let mut host = node.advertised.host.subscribe();
        host.mark_changed();
        let mut restart = self.restart.subscribe();
        let mut idle_tick = tokio::time::interval(watchdog_timer::RESET_INTERVAL);
        idle_tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let changed = description_changed(&node.advertised, self.description.clone());
        tokio::pin!(changed);
        loop {
            self.watchdog.reset();
            let serves_routes =
                state.routes_since_version.is_some_and(|since| *applied_version.borrow() >= since);
            self.heartbeat_due_at = Some(state.next_heartbeat_at);
            tokio::select! {
                _ = idle_tick.tick() => {}
                () = &mut changed => return Err(SessionEnd::DescriptionChanged),
                message = inbound.message() => {
                    let message = message.map_err(end_from_status)?.ok_or(SessionEnd::Closed)?;
                    self.last_message_at = Instant::now();
                    // A newer manager may send item types that this release does not support.
                    if let Some(item) = message.item {
                        self.handle_message(item, &mut state, &mut handlers)?;
                    }
                }
                event = self.writer.next_event() => if self.handle_write_event(event) {
                    state.next_heartbeat_at = Instant::now();
                },
                report = state.reports.next() => outgoing.send(ToManager::Report(report))?,
                Some(reply) = handlers.images.finished_replies.recv() => outgoing.send(ToManager::ImageReply(reply))?,
                usage = handlers.usage.next() => {
                    let failing_routes = ingress.failing_routes.borrow().clone();
                    let delays = Some(node.delays.report(node.data.root()));
                    let broken_paths = node.drivers.network.broken_paths();
                    outgoing.send(ToManager::Usage(pb::Usage { failing_routes, delays, broken_paths, ..usage }))?;
                }
                () = supervision.volumes.report_pending.notified() => {
                    if let Some(report) = supervision.volumes.report() {
                        outgoing.send(ToManager::VolumeReport(report))?;
                    }
                }
                () = revision_images.refresh_requested.notified() => {
                    outgoing.send(ToManager::KeptImagesWanted(pb::KeptImagesWanted {}))?;
                }
                () = tokio::time::sleep_until(state.next_heartbeat_at) => self.send_heartbeat(&mut state, &outgoing)?,
                Ok(()) = restart.changed() => self.send_heartbeat(&mut state, &outgoing)?,
                Ok(()) = ingress_error.changed(), if serves_routes => outgoing.send(ingress_status(&ingress))?,
                Ok(()) = failing_tasks.changed(), if serves_routes => outgoing.send(ingress_status(&ingress))?,
                Ok(()) = load.changed(), if serves_routes => {
                    let requests = load.borrow_and_update().clone().into_iter().collect();
                    outgoing.send(ToManager::Load(pb::Load { requests }))?;
                }
                Ok(()) = busy_services.changed() => {
                    let service_ids = busy_services.borrow_and_update().iter().cloned().collect();
                    outgoing.send(ToManager::BusyServices(pb::BusyServices { service_ids }))?;
                }
                Ok(()) = host.changed() => {
                    host.borrow_and_update().iter().try_for_each(|report| outgoing.send(ToManager::Host(report.clone())))?;
                }
                Ok(()) = runtimes.changed() => {
                    let report = runtimes.borrow_and_update().as_ref().map(cluster_wire::runtimes::to_pb);
                    report.map_or(Ok(()), |report| outgoing.send(ToManager::Runtimes(report)))?;
                }
                Ok(()) = log_reports.changed() => {
                    outgoing.send(ToManager::LogReport(log_reports.borrow_and_update().clone()))?;
                }
                changed = applied_version.changed() => {
                    changed.map_err(|_| SessionEnd::Interrupted)?;
                    let endpoints_version = *applied_version.borrow_and_update();
                    if endpoints_version > 0 {
                        outgoing.send(ToManager::Acknowledge(pb::Acknowledge { endpoints_version }))?;
                    }
                }
            }
        }
    }

    fn send_heartbeat(
        &self,
        state: &mut LoopState<'_>,
        outgoing: &OutgoingQueue,
    ) -> Result<(), SessionEnd> {
        self.node.delays.check_heartbeat(state.next_heartbeat_at);
        state.next_heartbeat_at = Instant::now() + jittered(state.heartbeat_interval);
        outgoing.send(ToManager::Heartbeat(pb::Heartbeat {
            trouble: self.node.health.unhealthy_reason().unwrap_or_default(),
            sequence: state.heartbeats.record_sent(BootInstant::now()),
            gap_ms: self.node.delays.recent_gap_ms(state.heartbeat_interval),
            restarting: *self.restart.borrow(),
        }))
    }

    /// Nothing here may wait, because the same loop sends the heartbeats and renews the leases of volumes.
    fn handle_message(
        &mut self,
        item: FromManager,
        state: &mut LoopState<'_>,
        handlers: &mut RequestHandlers,
    ) -> Result<(), SessionEnd> {
        match item {
            FromManager::Welcome(welcome) => {
                self.trust.record_manager_time(welcome.now_ms);
                if welcome.boot > self.description.boot {
                    self.description.boot = welcome.boot;
                    self.managers.set_start_count(welcome.boot);
                    self.save_member_file();
                }
                let period = Duration::from_millis(welcome.heartbeat_period_ms)
                    .clamp(Duration::from_millis(50), Duration::from_secs(60));
                state.heartbeat_interval = period;
                state.next_heartbeat_at =
                    state.next_heartbeat_at.min(Instant::now() + jittered(period));
                tracing::debug!(session_id = welcome.session_id, ?period, "welcome");
            }
            FromManager::Assignments(message) => {
                let accepted = state.assignments.accept(self.newest_assignments(), message);
                self.reject_unreadable_tasks(state.assignments.take_unreadable());
                if let Some(table) = accepted.map_err(SessionEnd::InvalidAssignments)? {
                    self.accept_assignments(table);
                }
            }
            // `Reported` acknowledges a status report.
            FromManager::Reported(reported) => state.reports.acknowledge(reported.sequence),
            FromManager::Endpoints(message) => self.receive_endpoints(message, state)?,
            FromManager::EncodedEndpoints(bytes) => {
                let decoded = prost::Message::decode(&*bytes);
                self.receive_endpoints(
                    decoded.map_err(|error| SessionEnd::InvalidEndpoints(error.into()))?,
                    state,
                )?;
            }
            // Every live worker has applied the endpoint table of this version.
            FromManager::Withdrawn(withdrawn) => self.supervision.session.send_modify(|session| {
                session.withdrawn_version = session.withdrawn_version.max(withdrawn.version);
            }),
            FromManager::LogRequest(request) => handlers.logs.handle(request),
            // The keeper is the node that stores the last log lines of this node's tasks.
            FromManager::Keeper(keeper) => {
                self.supervision.logs.last_lines_config.set_keeper(keeper)
            }
            FromManager::ImageRequest(request) => handlers.images.start(request),
            FromManager::ExecOffer(offer) => handlers.exec.spawn_exec(offer),
            FromManager::WatchUsage(watch) => handlers.usage.start_watch(watch),
            FromManager::TaskFile(file) => self.supervision.secrets.insert(file),
            FromManager::VolumeWork(work) => self.supervision.volumes.set_desired(work),
            FromManager::LogOrders(orders) => self.supervision.log_forwarder.set_targets(orders),
            FromManager::Logins(logins) => self.node.drivers.images.set_registry_logins(logins),
            // The images of service revisions, which image cleanup must keep.
            FromManager::KeptImages(kept) => {
                drop(self.revision_images.latest_list.send_replace(kept))
            }
            FromManager::Duplicate(other) => return Err(SessionEnd::Duplicate(other.address)),
            FromManager::Trust(trust) => self.trust.apply(trust),
            FromManager::Scraping(scraping) => self.metrics_endpoint.update_access(scraping),
            FromManager::Managers(managers) => {
                if self.managers.update(managers.addresses) {
                    self.save_member_file();
                }
            }
            // `Heard` acknowledges a heartbeat.
            FromManager::Heard(ack) => {
                if let Some(sent_at) = state.heartbeats.acknowledge(ack.sequence) {
                    self.record_contact(sent_at);
                }
            }
        }
        Ok(())
    }

    fn receive_endpoints(
        &mut self,
        message: pb::Endpoints,
        state: &mut LoopState<'_>,
    ) -> Result<(), SessionEnd> {
        let routes_version = message.serves_routes.then_some(message.version);
        let complete =
            self.endpoints_receiver.accept(message).map_err(SessionEnd::InvalidEndpoints)?;
        if let Some(endpoints) = complete {
            state.routes_since_version =
                routes_version.and(state.routes_since_version.or(routes_version));
            self.endpoints.set_desired(endpoints);
        }
        Ok(())
    }

    fn save_member_file(&self) {
        let managers = self.managers.clone();
        let save = cluster_daemon::run_blocking(move || managers.save());
        self.scope.spawn("addresses", cluster_daemon::OnError::Log, save);
    }

    /// Records that a manager acknowledged the heartbeat sent at `sent_at`. The time is persisted only if a task must
    /// stop when the managers are unreachable. The write runs on another thread, because the session must not wait for
    /// the disk.
    fn record_contact(&self, sent_at: BootInstant) {
        self.supervision.manager_contact.acknowledge(sent_at);
        self.supervision.volumes.leases.renew_all(sent_at);
        let is_needed =
            || self.newest_assignments().tasks.values().any(|task| task.stop_after_ms > 0);
        if self.supervision.manager_contact.needs_saving() && is_needed() {
            let supervision = self.supervision.clone();
            tokio::spawn(cluster_daemon::run_blocking(move || supervision.manager_contact.save()));
        }
    }
}

fn ingress_status(ingress: &IngressHandle) -> ToManager {
    let (trouble, failing_tasks) =
        (ingress.error.borrow().clone(), ingress.failing_tasks.borrow().clone());
    ToManager::IngressStatus(pb::IngressStatus { trouble, failing_tasks })
}

/// Resolves when the node's address, key, notices or labels differ from the values sent in the hello.
async fn description_changed(advertised: &AdvertisedState, sent: NodeDescription) {
    tokio::time::sleep(MIN_SESSION_AGE).await;
    let (mut notices, mut labels) = (advertised.notices.subscribe(), advertised.labels.subscribe());
    let mut address = advertised.address.subscribe();
    // These waits cannot fail, because `advertised` owns the senders.
    tokio::select! {
        _ = address.wait_for(|current| *current != sent.address) => {}
        _ = notices.wait_for(|current| *current != sent.notices) => {}
        _ = labels.wait_for(|current| *current != sent.labels) => {}
        () = advertised.rekeyed.notified() => {}
    }
}

/// The queue of messages for the manager.
pub(super) struct OutgoingQueue(pub mpsc::Sender<pb::WorkerMessage>);

impl OutgoingQueue {
    pub fn send(&self, item: ToManager) -> Result<(), SessionEnd> {
        let sent = self.0.try_send(pb::WorkerMessage { item: Some(item) });
        sent.map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => SessionEnd::QueueFull,
            mpsc::error::TrySendError::Closed(_) => SessionEnd::Closed,
        })
    }
}

/// Shortens the interval by up to 10% at random, so that workers that started together drift apart.
fn jittered(period: Duration) -> Duration {
    period.mul_f64(rand::rng().random_range(0.9..=1.0))
}
