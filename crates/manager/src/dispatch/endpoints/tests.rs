use cluster_model::ClusterVersion;
use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::ingress::{IngressChange, Route, Routing};
use cluster_model::network::{DEFAULT, NetworkSpec, Range};
use cluster_model::node::Encryption;
use cluster_model::node::NodeDescription;
use cluster_model::spec::{Attachment, Mode, PortSpec, Protocol, ServiceSpec};
use cluster_model::{Change, Command, NetworkId, NodeId, Observed, StatusReport, Task, apply};
use cluster_planner::{Ids, Scope};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use super::*;
use crate::dispatch::counts::KeptCounts;

#[test]
fn a_large_service_comes_in_several_messages_and_the_others_beside_it() {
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
    let messages = parts(7, true, services, gone.clone());
    let (last, first) = messages.split_last().unwrap();
    assert!(!last.more && first.iter().all(|message| message.more));
    assert!(messages.iter().all(|message| message.full && message.version == 7));
    assert_eq!(messages.iter().flat_map(|message| message.gone.clone()).collect::<Vec<_>>(), gone);
    let entries = |message: &pb::Endpoints| -> usize {
        let services = message.services.iter();
        let held: usize = services.map(|part| 1 + part.backends.len() + part.gone.len()).sum();
        held + message.gone.len()
    };
    assert!(messages.iter().all(|message| entries(message) <= ENTRIES_MAX));
    assert!(first.iter().all(|message| entries(message) == ENTRIES_MAX));
    let of = |name: &str| -> Vec<pb::ServiceEndpoints> {
        let all = messages.iter().flat_map(|message| message.services.clone());
        all.filter(|part| part.service_id == name).collect()
    };
    let b = of("b");
    assert_eq!(b.iter().map(|part| part.backends.len()).sum::<usize>(), large);
    // Only the first says that there are no others.
    assert!(!b[0].delta && b[1..].iter().all(|part| part.delta));
    assert_eq!(of("c").iter().map(|part| part.gone.len()).sum::<usize>(), large);
    assert!(of("c").iter().all(|part| part.delta));
    assert_eq!((of("a").len(), of("d").len()), (1, 1));
}

/// What a session has received: backends by service and task, the networks, and the routes.
#[derive(Clone, Debug, Default, PartialEq)]
struct Received(BTreeMap<String, BTreeMap<String, pb::Backend>>, NetworkPicture, RoutePicture);

#[derive(Clone, Debug, Default, PartialEq)]
struct RoutePicture {
    services: BTreeMap<String, pb::RoutedService>,
    rules: pb::IngressRules,
}

impl RoutePicture {
    fn receive(&mut self, news: &pb::Ingress) {
        self.services.extend(news.services.iter().map(|it| (it.service_id.clone(), it.clone())));
        self.services.retain(|id, _| !news.services_gone.contains(id));
        self.rules = news.rules.clone().unwrap_or(self.rules.clone());
    }
}

/// Nodes, and services with their tasks.
#[derive(Clone, Debug, Default, PartialEq)]
struct NetworkPicture {
    networks: Vec<pb::Network>,
    nodes: BTreeMap<String, pb::NetworkNode>,
    services: BTreeMap<String, (pb::NetworkService, BTreeMap<String, pb::NetworkTask>)>,
}

impl NetworkPicture {
    fn receive(&mut self, news: &pb::Networks) {
        if !news.pool.is_empty() {
            self.networks.clone_from(&news.networks);
        }
        self.nodes.extend(news.nodes.iter().map(|node| (node.node_id.clone(), node.clone())));
        self.nodes.retain(|id, _| !news.nodes_gone.contains(id));
        for service in &news.services {
            let id = &service.service_id;
            let held = self.services.remove(id).filter(|_| service.delta);
            let mut tasks = held.unwrap_or_default().1;
            tasks.extend(service.tasks.iter().map(|task| (task.task_id.clone(), task.clone())));
            tasks.retain(|task, _| !service.gone.contains(task));
            let alone = pb::NetworkService {
                tasks: Vec::new(),
                gone: Vec::new(),
                delta: false,
                ..service.clone()
            };
            self.services.insert(id.clone(), (alone, tasks));
        }
        self.services.retain(|id, _| !news.services_gone.contains(id));
    }
}

impl Received {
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
                let known = self.0.entry(service.service_id.clone()).or_default();
                if !service.delta {
                    known.clear();
                }
                let all = service.backends.iter().cloned();
                known.extend(all.map(|backend| (backend.task_id.clone(), backend)));
                known.retain(|task, _| !service.gone.contains(task));
            }
            for gone in &message.gone {
                self.0.remove(gone);
            }
        }
    }

    fn of(state: &State) -> Self {
        let mut received = Self::default();
        received.receive(&full_endpoints(state));
        received
    }
}

const NODES: u64 = 5;

/// A cluster in which things go on at random.
struct Life {
    state: State,
    index: u64,
    rng: StdRng,
    ids: Ids,
}

impl Life {
    fn new(seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        let mut life = Self { state: State::default(), index: 0, rng, ids: Ids::new(seed | 1) };
        for number in 1..=NODES {
            let (id, name) = (NodeId(number), format!("node-{number}"));
            life.write(Command::RegisterNode { id, name, at_ms: 1 });
            life.ready(id);
        }
        life
    }

    /// What is refused changes nothing.
    fn write(&mut self, command: Command) {
        self.index += 1;
        let _refused_or_done = apply(&mut self.state, self.index, &command).reply;
    }

    fn ready(&mut self, id: NodeId) {
        let address = format!("10.0.{}.1", self.rng.random_range(0..3));
        let mut description = NodeDescription { address, healthy: true, ..Default::default() };
        // One worker has no router.
        description.worker.version = ClusterVersion::CURRENT;
        description.worker.mtu = (id != NodeId(NODES)).then_some(1500);
        let public_key = format!("{:064}", self.rng.random_range(0..3));
        description.worker.encryption = Some(Encryption { public_key, by_kernel: false });
        self.write(Command::NodeReady { id, description: Box::new(description), at_ms: 1 });
    }

    fn step(&mut self) {
        let services: Vec<(ServiceId, u64)> =
            self.state.services().map(|service| (service.id, service.version)).collect();
        let one =
            (!services.is_empty()).then(|| services[self.rng.random_range(0..services.len())]);
        if self.index == 40 {
            let pool = "10.192.0.0/16".parse().expect("a range");
            let spec = NetworkSpec { name: DEFAULT.into(), ..NetworkSpec::default() };
            self.write(Command::CreateNetwork { id: NetworkId(1), spec, pool, at_ms: 1 });
        }
        match (self.rng.random_range(0..19), one) {
            (16 | 17, Some((id, version))) => self.route(id, version),
            (18, _) => {
                let (host, message) = (self.host(), self.rng.random_bool(0.7).then(String::new));
                self.write(Command::ChangeIngress(IngressChange::Pause { host, message }));
            }
            // They come and go, and take over each other's addresses.
            (14, _) => {
                let id = self.index;
                let spec = NetworkSpec { name: format!("n{}", id % 3), ..NetworkSpec::default() };
                let pool = "10.192.0.0/16".parse().expect("a range");
                self.write(Command::CreateNetwork { id: NetworkId(id), spec, pool, at_ms: 1 });
            }
            (15, _) => {
                let ids: Vec<NetworkId> = self.state.networks().map(|network| network.id).collect();
                if let Some(id) = ids.get(self.rng.random_range(0..4)) {
                    self.write(Command::RemoveNetwork { id: *id });
                }
            }
            (0, _) => {
                let spec = self.spec();
                let id = ServiceId(self.index + 1000);
                self.write(Command::create_service(id, spec, 1));
            }
            (1, Some((id, version))) => {
                let mut spec = (*self.spec()).clone();
                let owner = self.state.service(id).expect("it was just listed");
                spec.name.clone_from(&owner.spec.name);
                let spec = Arc::new(spec);
                let give_up = Vec::new();
                self.write(Command::from(ServiceWrite::new(
                    ServiceChange::Update { id, version, spec, give_up },
                    1,
                )));
            }
            (2, Some((id, _))) => {
                self.write(Command::RemoveService { id, at_ms: 1, version: None });
            }
            (3, _) => {
                let node = NodeId(self.rng.random_range(1..=NODES));
                let version = self.state.node(node).map_or(0, |node| node.version);
                let down = Change::NodeDown { node, version, message: "silent".into() };
                self.write(Command::Plan { at_ms: 2, changes: vec![down] });
            }
            (4, _) => {
                let node = NodeId(self.rng.random_range(1..=NODES));
                // Also one that is ready already, with another address.
                self.ready(node);
            }
            (5, _) => {
                let id = NodeId(self.rng.random_range(1..=NODES));
                self.write(Command::RemoveNode { id, force: true, at_ms: 2 });
                let name = format!("node-{}", self.index);
                self.write(Command::RegisterNode { id, name, at_ms: 2 });
                self.ready(id);
            }
            (6 | 7, _) => {
                let plan = cluster_planner::plan(&self.state, Scope::All, 3, &mut self.ids);
                self.write(Command::Plan { at_ms: 3, changes: plan.changes });
            }
            _ => self.report(),
        }
    }

    fn host(&mut self) -> String {
        format!("h{}.example", self.rng.random_range(0..3))
    }

    fn route(&mut self, id: ServiceId, version: u64) {
        let spec = self.state.service(id).expect("it was just listed").spec.clone();
        let route = Route { port: self.rng.random_range(0..2), ..Route::new(&self.host()) };
        let routes = self.rng.random_bool(0.8).then_some(route).into_iter().collect();
        self.write(Command::from(ServiceWrite {
            routing: Some(Routing { routes, scaling: None }),
            ..ServiceWrite::new(ServiceChange::Update { id, version, spec, give_up: Vec::new() }, 1)
        }));
    }

    fn spec(&mut self) -> Arc<ServiceSpec> {
        let mut spec = ServiceSpec {
            name: format!("s{}", self.index),
            mode: Mode::Replicated { replicas: self.rng.random_range(1..6) },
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
                vec![Attachment { network, aliases: Vec::new() }];
        }
        if self.rng.random_bool(0.8) {
            let published = self.rng.random_range(8000..8010);
            let protocol = if self.rng.random_bool(0.2) { Protocol::Udp } else { Protocol::Tcp };
            let target = self.rng.random_range(80..82);
            spec.ports = vec![PortSpec { protocol, ..PortSpec::new(published, target) }];
        }
        Arc::new(spec)
    }

    fn report(&mut self) {
        let tasks: Vec<&Task> = self.state.tasks().filter(|task| task.node.is_some()).collect();
        if tasks.is_empty() {
            return;
        }
        let task = tasks[self.rng.random_range(0..tasks.len())];
        let node = task.node.expect("only those");
        let state = if self.rng.random_bool(0.9) { Observed::Running } else { Observed::Failed };
        let mut report = StatusReport::new(task.id, state, 4);
        report.ready = self.rng.random_bool(0.7);
        report.readiness = task.status.readiness + 1;
        self.write(Command::RecordStatus { reports: vec![(node, report)] });
    }
}

/// Routers refuse a picture in which two nodes have an address.
fn is_apart(received: &Received) -> bool {
    let blocks = received.1.nodes.values().flat_map(|node| &node.blocks);
    let blocks: Vec<Range> = blocks.map(|block| block.parse().expect("a range")).collect();
    blocks
        .iter()
        .enumerate()
        .all(|(place, one)| blocks[place + 1..].iter().all(|other| !one.overlaps(*other)))
}

/// Whenever a session begins, and however many earlier deltas it receives again: after each delta it knows what a
/// full set would contain.
#[test]
fn deltas_lead_where_full_sets_lead() {
    let mut news = 0;
    for seed in 0..40 {
        let mut life = Life::new(seed);
        let mut published = State::default();
        let mut deltas: Vec<Vec<pb::Endpoints>> = Vec::new();
        let mut sessions: Vec<Received> = Vec::new();
        for _ in 0..200 {
            life.step();
            if life.rng.random_bool(0.5) {
                continue;
            }
            if life.rng.random_bool(0.1) {
                let mut received = Received::of(&published);
                let again = life.rng.random_range(0..=deltas.len().min(4));
                for delta in &deltas[deltas.len() - again..] {
                    received.receive(delta);
                }
                assert_eq!(received, Received::of(&published), "seed {seed}, {again} deltas again");
                sessions.push(received);
            }
            if life.state.endpoints_version() == published.endpoints_version() {
                assert_eq!(Received::of(&life.state), Received::of(&published), "seed {seed}");
                continue;
            }
            let delta = endpoint_delta(&published, &life.state, &life.state.changes(&published));
            published = life.state.clone();
            for received in &mut sessions {
                received.receive(&delta);
                assert_eq!(*received, Received::of(&published), "seed {seed}");
                assert!(is_apart(received), "seed {seed}: {:#?}", received.1.nodes);
            }
            deltas.push(delta);
            news += 1;
        }
    }
    assert!(news > 500, "only {news} changes of endpoints");
}

/// Whatever the router has seen when a list is made, and whatever changes before it is kept.
#[test]
fn kept_counts_are_those_of_the_view() {
    let (mut looks, mut looked) = (0, 0);
    for seed in 0..40 {
        let mut life = Life::new(seed);
        let mut last = State::default();
        // Now and then too much changes at once to be looked at, in every other life.
        let bounds = [usize::MAX, 3];
        let counts = KeptCounts::bounded(bounds[usize::try_from(seed % 2).expect("0 or 1")]);
        let mut views: Vec<State> = Vec::new();
        for _ in 0..200 {
            life.step();
            views.push(life.state.clone());
            let follows = life.rng.random_bool(0.4);
            if life.rng.random_bool(0.3) {
                // An older one, too: reads may be slow.
                let back = life.rng.random_range(0..views.len().min(3));
                let view = views[views.len() - 1 - back].clone();
                let mut reader = counts.reader(&view);
                for service in view.services() {
                    let shown = reader.of(service);
                    assert_eq!(shown, object::counts(&view, service), "seed {seed}");
                    looks += 1;
                }
                if follows {
                    counts.follow(&last, &life.state, &life.state.changes(&last));
                    last = life.state.clone();
                }
                looked += reader.keep();
            } else if follows {
                counts.follow(&last, &life.state, &life.state.changes(&last));
                last = life.state.clone();
            }
        }
    }
    assert!(looked * 10 < looks * 9, "{looked} of {looks} services were counted anew");
}
