//! A cluster state for tests, which is changed by random commands.

use std::sync::Arc;

use cluster_model::ClusterVersion;
use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::ingress::{IngressChange, Route, RoutingSpec};
use cluster_model::network::{DEFAULT_NETWORK, NetworkSpec};
use cluster_model::node::NodeDescription;
use cluster_model::node::NodeEncryption;
use cluster_model::spec::{AttachmentSpec, PortSpec, ServiceMode, ServiceSpec, TransportProtocol};
use cluster_model::{
    Command, NetworkId, NodeId, ObservedState, PlanStep, ServiceId, State, StatusReport, Task,
    apply, apply_entry,
};
use cluster_planner::{IdGenerator, PlanScope};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

pub const NODES: u64 = 5;

pub struct RandomCluster {
    pub state: State,
    index: u64,
    pub rng: StdRng,
    ids: IdGenerator,
}

impl RandomCluster {
    pub fn new(seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        let mut cluster =
            Self { state: State::default(), index: 0, rng, ids: IdGenerator::new(seed | 1) };
        for number in 1..=NODES {
            let (id, name) = (NodeId(number), format!("node-{number}"));
            cluster.apply_command(Command::RegisterNode { id, name, at_ms: 1 });
            cluster.mark_ready(id);
        }
        cluster
    }

    /// Applies a command. A rejected command changes nothing.
    fn apply_command(&mut self, command: Command) {
        self.index += 1;
        let _result = apply(&mut self.state, self.index, &command).reply;
    }

    fn mark_ready(&mut self, id: NodeId) {
        let address = format!("10.0.{}.1", self.rng.random_range(0..3));
        let mut description = NodeDescription { address, healthy: true, ..Default::default() };
        // One worker has no router (its network namespace for forwarding), and therefore reports no MTU.
        description.worker.version = ClusterVersion::CURRENT;
        description.worker.mtu =
            (id != NodeId(NODES)).then_some(self.rng.random_range(1499..=1500));
        let public_key = format!("{:064}", self.rng.random_range(0..3));
        description.worker.encryption = Some(NodeEncryption { public_key, by_kernel: false });
        self.apply_command(Command::NodeReady { id, description: Box::new(description), at_ms: 1 });
    }

    pub fn apply_random_command(&mut self) {
        let services: Vec<(ServiceId, u64)> =
            self.state.services().map(|service| (service.id, service.version)).collect();
        let picked =
            (!services.is_empty()).then(|| services[self.rng.random_range(0..services.len())]);
        if self.index == 40 {
            let pool = "10.192.0.0/16".parse().expect("a range");
            let spec = NetworkSpec { name: DEFAULT_NETWORK.into(), ..NetworkSpec::default() };
            self.apply_command(Command::CreateNetwork { id: NetworkId(1), spec, pool, at_ms: 1 });
        }
        if self.index >= 100 && self.state.version() < ClusterVersion::CURRENT {
            self.index += 1;
            let _result = apply_entry(&mut self.state, self.index, &Command::RaiseVersion.into());
        }
        match (self.rng.random_range(0..19), picked) {
            (16 | 17, Some((id, version))) => self.update_routes(id, version),
            (18, _) => {
                let (host, message) =
                    (self.random_host(), self.rng.random_bool(0.7).then(String::new));
                self.apply_command(Command::ChangeIngress(IngressChange::Pause { host, message }));
            }
            // Networks are created and removed, so their address ranges are reused.
            (14, _) => {
                let id = self.index;
                let (name, encrypted) = (format!("n{}", id % 3), Some(id.is_multiple_of(2)));
                let spec = NetworkSpec { name, encrypted, ..NetworkSpec::default() };
                let pool = "10.192.0.0/16".parse().expect("a range");
                self.apply_command(Command::CreateNetwork {
                    id: NetworkId(id),
                    spec,
                    pool,
                    at_ms: 1,
                });
            }
            (15, _) => {
                let ids: Vec<NetworkId> = self.state.networks().map(|network| network.id).collect();
                if let Some(id) = ids.get(self.rng.random_range(0..4)) {
                    self.apply_command(Command::RemoveNetwork { id: *id });
                }
            }
            (0, _) => {
                let spec = self.random_spec();
                let id = ServiceId(self.index + 1000);
                self.apply_command(Command::create_service(id, spec, 1));
            }
            (1, Some((id, version))) => {
                let mut spec = (*self.random_spec()).clone();
                let service = self.state.service(id).expect("the service exists");
                spec.name.clone_from(&service.spec.name);
                let spec = Arc::new(spec);
                let remove_first = Vec::new();
                self.apply_command(Command::from(ServiceWrite::new(
                    ServiceChange::Update { id, version, spec, remove_first },
                    1,
                )));
            }
            (2, Some((id, _))) => {
                self.apply_command(Command::RemoveService { id, at_ms: 1, version: None });
            }
            (3, _) => {
                let node = NodeId(self.rng.random_range(1..=NODES));
                let version = self.state.node(node).map_or(0, |node| node.version);
                let down = PlanStep::NodeDown { node, version, message: "silent".into() };
                self.apply_command(Command::Plan { at_ms: 2, changes: vec![down] });
            }
            (4, _) => {
                let node = NodeId(self.rng.random_range(1..=NODES));
                // The node may already be ready, and may get another address.
                self.mark_ready(node);
            }
            (5, _) => {
                let id = NodeId(self.rng.random_range(1..=NODES));
                self.apply_command(Command::RemoveNode { id, force: true, at_ms: 2 });
                let name = format!("node-{}", self.index);
                self.apply_command(Command::RegisterNode { id, name, at_ms: 2 });
                self.mark_ready(id);
            }
            (6 | 7, _) => {
                let plan = cluster_planner::plan(&self.state, PlanScope::All, 3, &mut self.ids);
                self.apply_command(Command::Plan { at_ms: 3, changes: plan.changes });
            }
            (8, _) => self.start_all_tasks(),
            _ => self.report_status(),
        }
    }

    fn random_host(&mut self) -> String {
        format!("h{}.example", self.rng.random_range(0..3))
    }

    fn update_routes(&mut self, id: ServiceId, version: u64) {
        let spec = self.state.service(id).expect("the service exists").spec.clone();
        let route = Route { port: self.rng.random_range(0..2), ..Route::new(&self.random_host()) };
        let routes = self.rng.random_bool(0.8).then_some(route).into_iter().collect();
        self.apply_command(Command::from(ServiceWrite {
            routing: Some(RoutingSpec { routes, scaling: None }),
            ..ServiceWrite::new(
                ServiceChange::Update { id, version, spec, remove_first: Vec::new() },
                1,
            )
        }));
    }

    fn random_spec(&mut self) -> Arc<ServiceSpec> {
        let mut spec = ServiceSpec {
            name: format!("s{}", self.index),
            mode: ServiceMode::Replicated { replicas: self.rng.random_range(1..8) },
            ..ServiceSpec::default()
        };
        spec.task.container.image = "web:1".into();
        spec.task.container.options.keep_unhealthy = self.rng.random_bool(0.3);
        if self.rng.random_bool(0.2) {
            spec.task.container.options.endpoint_mode = cluster_model::spec::EndpointMode::Dnsrr;
        }
        if self.rng.random_bool(0.2) {
            spec.labels.insert("com.docker.stack.namespace".into(), "shop".into());
        }
        if self.rng.random_bool(0.4) {
            let network = format!("n{}", self.rng.random_range(0..3));
            spec.task.container.options.networks =
                vec![AttachmentSpec { network, aliases: Vec::new() }];
        }
        if self.rng.random_bool(0.8) {
            let published = self.rng.random_range(8000..8010);
            let protocol = if self.rng.random_bool(0.2) {
                TransportProtocol::Udp
            } else {
                TransportProtocol::Tcp
            };
            let target = self.rng.random_range(80..82);
            spec.ports = vec![PortSpec { protocol, ..PortSpec::new(published, target) }];
        }
        Arc::new(spec)
    }

    fn start_all_tasks(&mut self) {
        let reports = self.state.tasks().filter_map(|task| {
            let mut report = StatusReport::new(task.id, ObservedState::Running, 4);
            (report.ready, report.readiness_seq) = (true, task.status.readiness_seq + 1);
            Some((task.node?, report))
        });
        self.apply_command(Command::RecordStatus { reports: reports.collect() });
    }

    fn report_status(&mut self) {
        let tasks: Vec<&Task> = self.state.tasks().filter(|task| task.node.is_some()).collect();
        if tasks.is_empty() {
            return;
        }
        let task = tasks[self.rng.random_range(0..tasks.len())];
        let node = task.node.expect("the task is assigned");
        let state =
            if self.rng.random_bool(0.9) { ObservedState::Running } else { ObservedState::Failed };
        let mut report = StatusReport::new(task.id, state, 4);
        report.ready = self.rng.random_bool(0.7);
        report.readiness_seq = task.status.readiness_seq + 1;
        self.apply_command(Command::RecordStatus { reports: vec![(node, report)] });
    }
}
