//! A cluster in simulated time. The state machine, the planners, the warnings and the alert evaluation are the real
//! ones. Tests supply what workers and other managers would report, and the listing of one volume.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster_model::ClusterVersion;
use cluster_model::alerts::{AlertChange, Destination, Format, Message, TargetSpec};
use cluster_model::cluster::Secret;
use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::ingress::certificates::{Certificate, CertificateChange, Source};
use cluster_model::ingress::{IngressChange, Route, Routing, SettingsChange};
use cluster_model::log_target::{LogTargetChange, LogTargetSpec};
use cluster_model::monitoring::MonitoringChange;
use cluster_model::spec::{Mode, Overlap, RestartCondition, Schedule, ServiceSpec};
use cluster_model::{
    Command, Desired, NodeDescription, NodeId, Observed, ServiceId, State, StatusReport, Task,
    testing,
};
use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::{LogProgress, LogReport, Usage};
use cluster_planner::alerts::Lookout;
use cluster_planner::{Ids, Scope, liveness};

use crate::warnings::{Measurements, Observations, evaluate};

pub const DAY_MS: u64 = 86_400_000;
pub const HOST: &str = "shop.internal";
pub const WEB: ServiceId = ServiceId(1);
const STEP_MS: u64 = 10_000;

pub struct Fixture {
    pub state: State,
    pub observed: Observations,
    pub lookout: Lookout,
    /// Alters the report of a task that would otherwise run and be ready, or complete.
    pub fault: Option<fn(&Task, &mut StatusReport)>,
    silent: BTreeSet<NodeId>,
    index: u64,
    ids: Ids,
}

impl Fixture {
    /// Five workers, the service `web` with a route and two replicas, and the alert target `ops` with these filters.
    pub fn new(only: &[&str]) -> Self {
        let state = State::default();
        let manager = pb::ManagerStatus {
            name: "m1".into(),
            heard: true,
            version: "1".into(),
            ..Default::default()
        };
        let managers = pb::ListManagersResponse { managers: vec![manager], ..Default::default() };
        let now = (20_000 * DAY_MS + 1).into();
        let mut observed = Observations::new(&state, managers, Measurements::default(), now);
        let parts = vec![pb::VolumePart {
            name: "1".into(),
            tasks: 1,
            used_bytes: Some(0),
            size_bytes: 100,
            ..Default::default()
        }];
        observed.volumes.push(pb::Volume {
            name: "db".into(),
            parts,
            services: vec!["web".into()],
            ..Default::default()
        });
        observed.settings.settings.get_or_insert_default().backup_to = "/backups".into();
        let mut fixture = Self {
            state,
            observed,
            lookout: Lookout::default(),
            fault: None,
            silent: BTreeSet::new(),
            index: 0,
            ids: Ids::new(1),
        };
        fixture.apply(Command::RecordEvents { events: Vec::new(), at_ms: now.ms });
        for id in 1..=5 {
            fixture.apply(Command::RegisterNode {
                id: NodeId(id),
                name: format!("w{id}"),
                at_ms: now.ms,
            });
            fixture.describe(id, |_| ());
        }
        fixture.target("ops", only);
        fixture.routed(WEB, testing::service("web", 2), vec![Route::new(HOST)]);
        assert_eq!(fixture.run(30), []);
        fixture
    }

    pub fn now_ms(&self) -> u64 {
        self.observed.now.ms
    }

    pub fn apply(&mut self, command: Command) {
        self.index += 1;
        cluster_model::apply(&mut self.state, self.index, &command).reply.unwrap();
    }

    pub fn alerts(&mut self, change: AlertChange) {
        let change = MonitoringChange::Alerts(change);
        self.apply(Command::ChangeMonitoring { change, at_ms: self.now_ms() });
    }

    pub fn target(&mut self, name: &str, only: &[&str]) {
        let url = Secret::new("https://chat.test".into());
        let destination = Destination::Webhook { url, format: Format::Json, ca_pem: String::new() };
        let only = only.iter().map(|it| it.parse().unwrap()).collect();
        let spec =
            TargetSpec { destination, only, only_when_down: false, lines: 0, header_secret: None };
        self.alerts(AlertChange::Create { name: name.into(), spec: Box::new(spec) });
    }

    pub fn describe(&mut self, node: u64, edit: impl FnOnce(&mut NodeDescription)) {
        let mut description = Box::new(NodeDescription {
            address: format!("10.0.0.{node}"),
            healthy: true,
            ..Default::default()
        });
        description.worker.version = ClusterVersion::CURRENT;
        edit(&mut description);
        self.apply(Command::NodeReady { id: NodeId(node), description, at_ms: self.now_ms() });
    }

    pub fn silence(&mut self, node: u64, on: bool) {
        if on {
            self.silent.insert(NodeId(node));
        } else {
            self.silent.remove(&NodeId(node));
            self.describe(node, |_| ());
        }
    }

    pub fn routed(&mut self, id: ServiceId, spec: ServiceSpec, routes: Vec<Route>) {
        self.apply(Command::from(ServiceWrite {
            routing: Some(Routing { routes, scaling: None }),
            ..ServiceWrite::new(ServiceChange::Create { id, spec: Arc::new(spec) }, self.now_ms())
        }));
    }

    pub fn update(&mut self, edit: impl FnOnce(&mut ServiceSpec)) {
        let web = self.state.service(WEB).unwrap();
        let (version, mut spec, at_ms) = (web.version, web.spec.clone(), self.now_ms());
        edit(Arc::make_mut(&mut spec));
        self.apply(Command::update_service(WEB, version, spec, at_ms));
    }

    pub fn remove(&mut self, id: ServiceId) {
        self.apply(Command::RemoveService { id, at_ms: self.now_ms(), version: None });
    }

    /// Creates the job `dump`, which runs every minute and keeps `kept` successful launches.
    pub fn schedule(&mut self, overlap: Overlap, kept: u32) {
        let mut job = testing::service("dump", 1);
        job.mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
        job.task.restart.condition = RestartCondition::OnFailure;
        job.task.restart.max_attempts = Some(1);
        job.job.schedule = Some(Schedule {
            cron: "* * * * *".into(),
            time_zone: String::new(),
            overlap,
            starting_deadline_ms: Some(STEP_MS),
            keep_succeeded: kept,
            keep_failed: 1,
        });
        self.apply(Command::create_service(ServiceId(3), Arc::new(job), self.now_ms()));
    }

    pub fn ingress(&mut self, change: SettingsChange) {
        self.apply(Command::ChangeIngress(IngressChange::Settings(Box::new(change))));
    }

    pub fn certificate(&self, source: Source, left_ms: u64) -> Certificate {
        Certificate {
            chain_pem: String::new(),
            key_pem: Secret::new(String::new()),
            source,
            issuer: String::new(),
            not_before_ms: self.now_ms() - 90 * DAY_MS,
            not_after_ms: self.now_ms() + left_ms,
            ca_generation: 0,
        }
    }

    pub fn upload(&mut self, host: &str, left_ms: u64) {
        let certificate = Some(self.certificate(Source::Uploaded, left_ms));
        self.apply(Command::ChangeCertificates(CertificateChange::Upload {
            host: host.into(),
            certificate,
        }));
    }

    pub fn manager(&mut self) -> &mut pb::ManagerStatus {
        &mut self.observed.managers.managers[0]
    }

    pub fn usage(&mut self) -> &mut Usage {
        self.observed.measurements.usage.entry(NodeId(5)).or_default()
    }

    pub fn part(&mut self) -> &mut pb::VolumePart {
        &mut self.observed.volumes[0].parts[0]
    }

    pub fn backups(&mut self) -> &mut pb::PartBackups {
        let spec = self.observed.volumes[0].spec.get_or_insert_default();
        spec.protection.get_or_insert_default().backup_every_ms = DAY_MS;
        self.part().backups.get_or_insert_default()
    }

    /// The report of `w1` about the log target `loki`, which the first call creates.
    pub fn log_progress(&mut self) -> &mut LogProgress {
        if self.state.monitoring().log_targets.is_empty() {
            let url = Secret::new("loki+https://logs.test".into());
            let spec = Box::new(LogTargetSpec {
                url,
                filter: Default::default(),
                header_secret: None,
                ca: None,
            });
            let change =
                MonitoringChange::LogTarget(LogTargetChange::Create { name: "loki".into(), spec });
            self.apply(Command::ChangeMonitoring { change, at_ms: self.now_ms() });
            let id = self.state.monitoring().log_targets["loki"].id;
            let targets = vec![LogProgress { id, lost_lines: 7, ..Default::default() }];
            self.observed.measurements.log_reports.insert("w1".into(), LogReport { targets });
            assert_eq!(self.run(90), [], "earlier losses are not news");
        }
        &mut self.observed.measurements.log_reports.get_mut("w1").unwrap().targets[0]
    }

    /// Returns the messages that `ops` gets in so many seconds.
    pub fn run(&mut self, seconds: u64) -> Vec<Message> {
        (0..seconds * 1000 / STEP_MS).flat_map(|_| self.step()).collect()
    }

    fn step(&mut self) -> Vec<Message> {
        let at_ms = self.now_ms() + STEP_MS;
        self.observed.now = at_ms.into();
        let heard = |id| Some(at_ms - if self.silent.contains(&id) { STEP_MS } else { 0 });
        let changes = liveness::plan(&self.state, &heard, 3000, at_ms).changes;
        self.apply(Command::Plan { at_ms, changes });
        let reports = self.state.tasks().filter_map(|it| self.report(it));
        let reports = reports
            .map(|(node, report)| (node, cluster_model::testing::with_conditions(report)))
            .collect();
        self.apply(Command::RecordStatus { reports });
        let changes =
            cluster_planner::plan(&self.state, Scope::All, self.observed.now, &mut self.ids)
                .changes;
        self.apply(Command::Plan { at_ms, changes });

        let Measurements { log_losses, log_reports, .. } = &mut self.observed.measurements;
        log_losses.update(&self.state, log_reports, at_ms);
        let warnings = evaluate(&self.state, &self.observed);
        let record =
            self.lookout.plan(&self.state, &warnings, at_ms.into(), at_ms, &mut crate::ids::mint);
        if let Some(record) = record {
            self.alerts(AlertChange::Record(Box::new(record)));
        }
        let waiting = self.state.monitoring().alerts.waiting_for("ops");
        let messages: Vec<Message> = waiting.map(|it| (**it).clone()).collect();
        for message in &messages {
            self.alerts(AlertChange::Delivered { target: "ops".into(), message: Some(message.id) });
        }
        messages
    }

    fn report(&self, task: &Task) -> Option<(NodeId, StatusReport)> {
        let node = task.node.filter(|it| task.holds_resources() && !self.silent.contains(it))?;
        let state = match task.desired {
            Desired::Ready => Observed::Ready,
            Desired::Running if task.service == WEB => Observed::Running,
            Desired::Running => Observed::Complete,
            _ => Observed::Shutdown,
        };
        let mut report = StatusReport::new(task.id, state, self.now_ms());
        report.readiness = task.status.readiness + 1;
        if let Some(fault) = self.fault.filter(|_| task.desired == Desired::Running) {
            fault(task, &mut report);
        }
        Some((node, report))
    }
}
