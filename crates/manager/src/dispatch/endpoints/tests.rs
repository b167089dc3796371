use cluster_model::ClusterVersion;
use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::ingress::{IngressChange, Route, RoutingSpec};
use cluster_model::network::{AddressRange, DEFAULT_NETWORK, NetworkSpec};
use cluster_model::node::NodeDescription;
use cluster_model::node::NodeEncryption;
use cluster_model::spec::{AttachmentSpec, PortSpec, ServiceMode, ServiceSpec, TransportProtocol};
use cluster_model::{
    Command, NetworkId, NodeId, ObservedState, PlanStep, StatusReport, Task, apply, apply_entry,
};
use cluster_planner::{IdGenerator, PlanScope};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::*;
use crate::dispatch::counts::TaskCountCache;

#[test]
fn large_service_is_split_across_bounded_messages() {
    let service = |name: &str, backends: usize, gone: usize| pb::ServiceEndpoints {
        service_id: name.to_owned(),
        backends: vec![pb::Backend::default(); backends],
        gone: vec![String::new(); gone],
        delta: gone > 0,
        ..Default::default()
    };
    let large = ENTRIES_MAX * 2 + 5;
    let services = vec![
        service("a", 1, 0),
        service("b", large, 0),
        service("c", 0, large),
        service("d", 0, 0),
    ];
    let gone = vec!["e".to_owned(); ENTRIES_MAX + 1];
    let messages = split_into_messages(7, true, services, gone.clone());
    let (last, earlier) = messages.split_last().unwrap();
    assert!(!last.more && earlier.iter().all(|message| message.more));
    assert!(messages.iter().all(|message| message.full && message.version == 7));
    assert_eq!(messages.iter().flat_map(|message| message.gone.clone()).collect::<Vec<_>>(), gone);
    let entries = |message: &pb::Endpoints| -> usize {
        let services = message.services.iter();
        let count: usize = services.map(|part| 1 + part.backends.len() + part.gone.len()).sum();
        count + message.gone.len()
    };
    assert!(messages.iter().all(|message| entries(message) <= ENTRIES_MAX));
    assert!(earlier.iter().all(|message| entries(message) == ENTRIES_MAX));
    let parts_of = |name: &str| -> Vec<pb::ServiceEndpoints> {
        let all = messages.iter().flat_map(|message| message.services.clone());
        all.filter(|part| part.service_id == name).collect()
    };
    let b_parts = parts_of("b");
    assert_eq!(b_parts.iter().map(|part| part.backends.len()).sum::<usize>(), large);
    // Only the first part replaces the service's existing backends.
    assert!(!b_parts[0].delta && b_parts[1..].iter().all(|part| part.delta));
    assert_eq!(parts_of("c").iter().map(|part| part.gone.len()).sum::<usize>(), large);
    assert!(parts_of("c").iter().all(|part| part.delta));
    assert_eq!((parts_of("a").len(), parts_of("d").len()), (1, 1));
}

/// The state that a session has received: backends by service and task, the networks, and the routes.
#[derive(Clone, Debug, Default, PartialEq)]
struct ReceivedEndpoints(
    BTreeMap<String, BTreeMap<String, pb::Backend>>,
    ReceivedNetworks,
    ReceivedRoutes,
);

#[derive(Clone, Debug, Default, PartialEq)]
struct ReceivedRoutes {
    services: BTreeMap<String, pb::RoutedService>,
    rules: pb::IngressRules,
}

impl ReceivedRoutes {
    fn receive(&mut self, update: &pb::Ingress) {
        self.services.extend(
            update.services.iter().map(|service| (service.service_id.clone(), service.clone())),
        );
        self.services.retain(|id, _| !update.services_gone.contains(id));
        self.rules = update.rules.clone().unwrap_or(self.rules.clone());
    }
}

/// The received networks, their nodes, and their services with tasks.
#[derive(Clone, Debug, Default, PartialEq)]
struct ReceivedNetworks {
    networks: Vec<pb::Network>,
    nodes: BTreeMap<String, pb::NetworkNode>,
    services: BTreeMap<String, (pb::NetworkService, BTreeMap<String, pb::NetworkTask>)>,
}

impl ReceivedNetworks {
    fn receive(&mut self, update: &pb::Networks) {
        if !update.pool.is_empty() {
            self.networks.clone_from(&update.networks);
        }
        self.nodes.extend(update.nodes.iter().map(|node| (node.node_id.clone(), node.clone())));
        self.nodes.retain(|id, _| !update.nodes_gone.contains(id));
        for service in &update.services {
            let id = &service.service_id;
            let previous = self.services.remove(id).filter(|_| service.delta);
            let mut tasks = previous.unwrap_or_default().1;
            tasks.extend(service.tasks.iter().map(|task| (task.task_id.clone(), task.clone())));
            tasks.retain(|task, _| !service.gone.contains(task));
            let without_tasks = pb::NetworkService {
                tasks: Vec::new(),
                gone: Vec::new(),
                delta: false,
                ..service.clone()
            };
            self.services.insert(id.clone(), (without_tasks, tasks));
        }
        self.services.retain(|id, _| !update.services_gone.contains(id));
    }
}

impl ReceivedEndpoints {
    fn receive(&mut self, messages: &[pb::Endpoints]) {
        if messages[0].full {
            *self = Self::default();
        }
        for message in messages {
            if let Some(networks) = &message.networks {
                self.1.receive(networks);
            }
            if let Some(ingress) = &message.ingress {
                self.2.receive(ingress);
            }
            for service in &message.services {
                let backends = self.0.entry(service.service_id.clone()).or_default();
                if !service.delta {
                    backends.clear();
                }
                let all = service.backends.iter().cloned();
                backends.extend(all.map(|backend| (backend.task_id.clone(), backend)));
                backends.retain(|task, _| !service.gone.contains(task));
            }
            for gone in &message.gone {
                self.0.remove(gone);
            }
        }
    }

    fn from_state(state: &State) -> Self {
        let mut received = Self::default();
        received.receive(&full_endpoints(state));
        received
    }
}

const NODES: u64 = 5;

/// A cluster state that is changed by random commands.
struct RandomCluster {
    state: State,
    index: u64,
    rng: StdRng,
    ids: IdGenerator,
}

impl RandomCluster {
    fn new(seed: u64) -> Self {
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
        description.worker.mtu = (id != NodeId(NODES)).then_some(1500);
        let public_key = format!("{:064}", self.rng.random_range(0..3));
        description.worker.encryption = Some(NodeEncryption { public_key, by_kernel: false });
        self.apply_command(Command::NodeReady { id, description: Box::new(description), at_ms: 1 });
    }

    fn apply_random_command(&mut self) {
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
            mode: ServiceMode::Replicated { replicas: self.rng.random_range(1..6) },
            ..ServiceSpec::default()
        };
        spec.task.container.image = "web:1".into();
        spec.task.container.options.keep_unhealthy = self.rng.random_bool(0.3);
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

/// Whether no address blocks overlap. Routers reject a configuration in which two nodes share an address.
fn has_disjoint_blocks(received: &ReceivedEndpoints) -> bool {
    let blocks = received.1.nodes.values().flat_map(|node| &node.blocks);
    let blocks: Vec<AddressRange> = blocks.map(|block| block.parse().expect("a range")).collect();
    blocks
        .iter()
        .enumerate()
        .all(|(index, block)| blocks[index + 1..].iter().all(|other| !block.overlaps(*other)))
}

/// After each delta, a session has the same contents as a full set, regardless of when the session started and of how
/// many earlier deltas were replayed to it.
#[test]
fn applying_deltas_yields_the_full_set() {
    let (mut delta_count, mut unversioned_count) = (0, 0);
    for seed in 0..40 {
        let mut cluster = RandomCluster::new(seed);
        let mut published = State::default();
        let mut deltas: Vec<Vec<pb::Endpoints>> = Vec::new();
        let mut sessions: Vec<ReceivedEndpoints> = Vec::new();
        for _ in 0..200 {
            cluster.apply_random_command();
            if cluster.rng.random_bool(0.5) {
                continue;
            }
            if cluster.rng.random_bool(0.1) {
                let mut received = ReceivedEndpoints::from_state(&published);
                let replayed = cluster.rng.random_range(0..=deltas.len().min(4));
                for delta in &deltas[deltas.len() - replayed..] {
                    received.receive(delta);
                }
                assert_eq!(
                    received,
                    ReceivedEndpoints::from_state(&published),
                    "seed {seed}, {replayed} deltas replayed"
                );
                sessions.push(received);
            }
            if has_same_endpoints(&published, &cluster.state) {
                assert_eq!(
                    ReceivedEndpoints::from_state(&cluster.state),
                    ReceivedEndpoints::from_state(&published),
                    "seed {seed}"
                );
                continue;
            }
            let delta =
                endpoint_delta(&published, &cluster.state, &cluster.state.changes(&published));
            unversioned_count += usize::from(cluster.state.has_same_endpoints(&published));
            published = cluster.state.clone();
            for received in &mut sessions {
                received.receive(&delta);
                assert_eq!(*received, ReceivedEndpoints::from_state(&published), "seed {seed}");
                assert!(has_disjoint_blocks(received), "seed {seed}: {:#?}", received.1.nodes);
            }
            deltas.push(delta);
            delta_count += 1;
        }
    }
    assert!(delta_count > 500, "only {delta_count} changes of endpoints");
    assert!(unversioned_count > 10, "only {unversioned_count} changes of nodes without blocks");
}

/// A reader returns correct counts even if its view is older or newer than the cache, or if the cache advances before
/// the reader stores its results.
#[test]
fn cached_counts_match_the_view() {
    let (mut reads, mut misses) = (0, 0);
    for seed in 0..40 {
        let mut cluster = RandomCluster::new(seed);
        let mut cache_state = State::default();
        // With every second seed, some changes exceed the scan limit and invalidate the whole cache.
        let scan_limits = [usize::MAX, 3];
        let cache = TaskCountCache::with_scan_limit(
            scan_limits[usize::try_from(seed % 2).expect("0 or 1")],
        );
        let mut views: Vec<State> = Vec::new();
        for _ in 0..200 {
            cluster.apply_random_command();
            views.push(cluster.state.clone());
            let cache_advances = cluster.rng.random_bool(0.4);
            if cluster.rng.random_bool(0.3) {
                // Older views are used too, because reads may be slow.
                let age = cluster.rng.random_range(0..views.len().min(3));
                let view = views[views.len() - 1 - age].clone();
                let mut reader = cache.reader(&view);
                for service in view.services() {
                    let actual = reader.get(service);
                    assert_eq!(actual, object::count_tasks(&view, service), "seed {seed}");
                    reads += 1;
                }
                if cache_advances {
                    cache.apply_changes(
                        &cache_state,
                        &cluster.state,
                        &cluster.state.changes(&cache_state),
                    );
                    cache_state = cluster.state.clone();
                }
                misses += reader.commit();
            } else if cache_advances {
                cache.apply_changes(
                    &cache_state,
                    &cluster.state,
                    &cluster.state.changes(&cache_state),
                );
                cache_state = cluster.state.clone();
            }
        }
    }
    assert!(misses * 10 < reads * 9, "{misses} of {reads} services missed the cache");
}
