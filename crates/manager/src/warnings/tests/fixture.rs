//! A cluster in simulated time, with the real state machine, planners, warnings and alert evaluation. Tests supply the
//! reports of workers and other managers, and the listing of one volume.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster_model::ClusterVersion;
use cluster_model::alerts::{
    AlertChange, AlertDestination, AlertMessage, AlertTargetSpec, WebhookFormat,
};
use cluster_model::cluster::Secret;
use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::ingress::certificates::{CertificateChange, CertificateSource, TlsCertificate};
use cluster_model::ingress::{IngressChange, IngressSettingsChange, Route, RoutingSpec};
use cluster_model::log_target::{LogTargetChange, LogTargetSpec};
use cluster_model::monitoring::MonitoringChange;
use cluster_model::spec::{JobSchedule, OverlapPolicy, RestartCondition, ServiceMode, ServiceSpec};
use cluster_model::{
    Command, DesiredState, NodeDescription, NodeId, ObservedState, ServiceId, State, StatusReport,
    Task, testing,
};
use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::{LogProgress, LogReport, Usage};
use cluster_planner::alerts::AlertEvaluator;
use cluster_planner::{IdGenerator, PlanScope, liveness};

use crate::warnings::{WarningInputs, WorkerMeasurements, evaluate};

pub const DAY_MS: u64 = 86_400_000;
pub const HOST: &str = "shop.internal";
pub const WEB: ServiceId = ServiceId(1);
const STEP_MS: u64 = 10_000;

pub struct AlertFixture {
    pub state: State,
    pub inputs: WarningInputs,
    pub evaluator: AlertEvaluator,
    /// Fault injection: alters the report of a task that would otherwise be running and ready, or complete.
    pub fault: Option<fn(&Task, &mut StatusReport)>,
    pub unreachable_nodes: BTreeSet<NodeId>,
    index: u64,
    ids: IdGenerator,
}

impl AlertFixture {
    /// Creates five workers, the service `web` with a route and two replicas, and the alert target `ops` with
    /// `filters`.
    pub fn new(filters: &[&str]) -> Self {
        let state = State::default();
        let manager = pb::ManagerStatus {
            name: "m1".into(),
            heard: true,
            version: "1".into(),
            ..Default::default()
        };
        let managers = pb::ListManagersResponse { managers: vec![manager], ..Default::default() };
        let now = (20_000 * DAY_MS + 1).into();
        let mut inputs = WarningInputs::new(&state, managers, WorkerMeasurements::default(), now);
        let parts = vec![pb::VolumePart {
            name: "1".into(),
            tasks: 1,
            used_bytes: Some(0),
            size_bytes: 100,
            ..Default::default()
        }];
        inputs.volumes.push(pb::Volume {
            name: "db".into(),
            parts,
            services: vec!["web".into()],
            ..Default::default()
        });
        inputs.settings.settings.get_or_insert_default().backup_to = "/backups".into();
        let mut fixture = Self {
            state,
            inputs,
            evaluator: AlertEvaluator::default(),
            fault: None,
            unreachable_nodes: BTreeSet::new(),
            index: 0,
            ids: IdGenerator::new(1),
        };
        fixture.apply(Command::RecordEvents { events: Vec::new(), at_ms: now.ms });
        for id in 1..=5 {
            fixture.apply(Command::RegisterNode {
                id: NodeId(id),
                name: format!("w{id}"),
                at_ms: now.ms,
            });
            fixture.report_node(id, |_| ());
        }
        fixture.create_alert_target("ops", filters);
        fixture.create_routed_service(WEB, testing::service("web", 2), vec![Route::new(HOST)]);
        assert_eq!(fixture.run_for_seconds(30), []);
        fixture
    }

    pub fn now_ms(&self) -> u64 {
        self.inputs.now.ms
    }

    pub fn apply(&mut self, command: Command) {
        self.index += 1;
        cluster_model::apply(&mut self.state, self.index, &command).reply.unwrap();
    }

    pub fn change_alerts(&mut self, change: AlertChange) {
        let change = MonitoringChange::Alerts(change);
        self.apply(Command::ChangeMonitoring { change, at_ms: self.now_ms() });
    }

    pub fn create_alert_target(&mut self, name: &str, filters: &[&str]) {
        let url = Secret::new("https://chat.test".into());
        let destination =
            AlertDestination::Webhook { url, format: WebhookFormat::Json, ca_pem: String::new() };
        let only = filters.iter().map(|filter| filter.parse().unwrap()).collect();
        let spec = AlertTargetSpec {
            destination,
            only,
            only_when_down: false,
            lines: 0,
            header_secret: None,
        };
        self.change_alerts(AlertChange::Create { name: name.into(), spec: Box::new(spec) });
    }

    pub fn report_node(&mut self, node: u64, edit: impl FnOnce(&mut NodeDescription)) {
        let mut description = Box::new(NodeDescription {
            address: format!("10.0.0.{node}"),
            healthy: true,
            ..Default::default()
        });
        description.worker.version = ClusterVersion::CURRENT;
        edit(&mut description);
        self.apply(Command::NodeReady { id: NodeId(node), description, at_ms: self.now_ms() });
    }

    pub fn set_unreachable(&mut self, node: u64, unreachable: bool) {
        if unreachable {
            self.unreachable_nodes.insert(NodeId(node));
        } else {
            self.unreachable_nodes.remove(&NodeId(node));
            self.report_node(node, |_| ());
        }
    }

    pub fn create_routed_service(&mut self, id: ServiceId, spec: ServiceSpec, routes: Vec<Route>) {
        self.apply(Command::from(ServiceWrite {
            routing: Some(RoutingSpec { routes, scaling: None }),
            ..ServiceWrite::new(ServiceChange::Create { id, spec: Arc::new(spec) }, self.now_ms())
        }));
    }

    pub fn update_web(&mut self, edit: impl FnOnce(&mut ServiceSpec)) {
        let web = self.state.service(WEB).unwrap();
        let (version, mut spec, at_ms) = (web.version, web.spec.clone(), self.now_ms());
        edit(Arc::make_mut(&mut spec));
        self.apply(Command::update_service(WEB, version, spec, at_ms));
    }

    pub fn remove_service(&mut self, id: ServiceId) {
        self.apply(Command::RemoveService { id, at_ms: self.now_ms(), version: None });
    }

    /// Creates the job `dump`, which runs every minute and retains `keep_succeeded` successful launches.
    pub fn create_cron_job(&mut self, overlap: OverlapPolicy, keep_succeeded: u32) {
        let mut job = testing::service("dump", 1);
        job.mode = ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 };
        job.task.restart.condition = RestartCondition::OnFailure;
        job.task.restart.max_attempts = Some(1);
        job.job.schedule = Some(JobSchedule {
            cron: "* * * * *".into(),
            time_zone: String::new(),
            overlap,
            starting_deadline_ms: Some(STEP_MS),
            keep_succeeded,
            keep_failed: 1,
        });
        self.apply(Command::create_service(ServiceId(3), Arc::new(job), self.now_ms()));
    }

    pub fn change_ingress(&mut self, change: IngressSettingsChange) {
        self.apply(Command::ChangeIngress(IngressChange::Settings(Box::new(change))));
    }

    pub fn certificate(&self, source: CertificateSource, remaining_ms: u64) -> TlsCertificate {
        TlsCertificate {
            chain_pem: String::new(),
            key_pem: Secret::new(String::new()),
            source,
            issuer: String::new(),
            not_before_ms: self.now_ms() - 90 * DAY_MS,
            not_after_ms: self.now_ms() + remaining_ms,
            ca_generation: 0,
        }
    }

    pub fn upload_certificate(&mut self, host: &str, remaining_ms: u64) {
        let certificate = Some(self.certificate(CertificateSource::Uploaded, remaining_ms));
        self.apply(Command::ChangeCertificates(CertificateChange::Upload {
            host: host.into(),
            certificate,
        }));
    }

    pub fn manager(&mut self) -> &mut pb::ManagerStatus {
        &mut self.inputs.managers.managers[0]
    }

    /// Returns the usage report of the worker `w5`.
    pub fn usage(&mut self) -> &mut Usage {
        self.inputs.measurements.usage.entry(NodeId(5)).or_default()
    }

    /// Returns the only part (node-local instance) of the volume `db`.
    pub fn part(&mut self) -> &mut pb::VolumePart {
        &mut self.inputs.volumes[0].parts[0]
    }

    /// Enables daily backups of the volume `db`, and returns their status.
    pub fn backups(&mut self) -> &mut pb::PartBackups {
        let spec = self.inputs.volumes[0].spec.get_or_insert_default();
        spec.protection.get_or_insert_default().backup_every_ms = DAY_MS;
        self.part().backups.get_or_insert_default()
    }

    /// Returns the report of `w1` about the log target `loki`. The first call creates the target.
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
            self.inputs.measurements.log_reports.insert("w1".into(), LogReport { targets });
            assert_eq!(self.run_for_seconds(90), [], "earlier losses raise no alert");
        }
        &mut self.inputs.measurements.log_reports.get_mut("w1").unwrap().targets[0]
    }

    /// Advances the simulation by `seconds`, and returns the notifications that `ops` receives.
    pub fn run_for_seconds(&mut self, seconds: u64) -> Vec<AlertMessage> {
        (0..seconds * 1000 / STEP_MS).flat_map(|_| self.step()).collect()
    }

    fn step(&mut self) -> Vec<AlertMessage> {
        let at_ms = self.now_ms() + STEP_MS;
        self.inputs.now = at_ms.into();
        let last_heartbeat =
            |id| Some(at_ms - if self.unreachable_nodes.contains(&id) { STEP_MS } else { 0 });
        let changes = liveness::plan(&self.state, &last_heartbeat, 3000, at_ms).changes;
        self.apply(Command::Plan { at_ms, changes });
        let reports = self.state.tasks().filter_map(|task| self.task_report(task));
        let reports = reports
            .map(|(node, report)| (node, cluster_model::testing::with_conditions(report)))
            .collect();
        self.apply(Command::RecordStatus { reports });
        let changes =
            cluster_planner::plan(&self.state, PlanScope::All, self.inputs.now, &mut self.ids)
                .changes;
        self.apply(Command::Plan { at_ms, changes });

        let WorkerMeasurements { log_losses, log_reports, .. } = &mut self.inputs.measurements;
        log_losses.update(&self.state, log_reports, at_ms);
        let warnings = evaluate(&self.state, &self.inputs);
        let update = self.evaluator.plan(
            &self.state,
            &warnings,
            at_ms.into(),
            at_ms,
            &mut crate::ids::random_id,
        );
        if let Some(update) = update {
            self.change_alerts(AlertChange::Record(Box::new(update)));
        }
        let pending = self.state.monitoring().alerts.pending_messages("ops");
        let messages: Vec<AlertMessage> = pending.map(|pending| (**pending).clone()).collect();
        for message in &messages {
            self.change_alerts(AlertChange::Delivered {
                target: "ops".into(),
                message: Some(message.id),
            });
        }
        messages
    }

    fn task_report(&self, task: &Task) -> Option<(NodeId, StatusReport)> {
        let node = task
            .node
            .filter(|id| task.holds_resources() && !self.unreachable_nodes.contains(id))?;
        let state = match task.desired {
            DesiredState::Ready => ObservedState::Ready,
            DesiredState::Running if task.service == WEB => ObservedState::Running,
            DesiredState::Running => ObservedState::Complete,
            _ => ObservedState::Shutdown,
        };
        let mut report = StatusReport::new(task.id, state, self.now_ms());
        report.readiness_seq = task.status.readiness_seq + 1;
        if let Some(fault) = self.fault.filter(|_| task.desired == DesiredState::Running) {
            fault(task, &mut report);
        }
        Some((node, report))
    }
}
