//! Checks the snapshots, scopes and deltas against random histories of a cluster.

mod received;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use cluster_model::network::BlockOwner;
use cluster_model::{NodeId, ServiceId, TaskId, endpoint};
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::object;
use prost::Message as _;
use rand::RngExt as _;

use self::received::ReceivedEndpoints;
use super::scope::SAMPLE_SIZE;
use super::snapshot::{Entry, ServiceEntries, TaskKey};
use super::*;
use crate::dispatch::random_cluster::{NODES, RandomCluster};

const SEEDS: u64 = 40;
const STEPS: usize = 200;

fn snapshot_of(state: &State, is_large: bool) -> EndpointSnapshot {
    let mut snapshot = EndpointSnapshot { is_large, ..EndpointSnapshot::default() };
    snapshot.update(&State::default(), state, true);
    snapshot
}

fn decode(delta: &EndpointDelta<'_>) -> Vec<pb::Endpoints> {
    let messages = delta.encode(pb::Endpoints::default()).into_iter();
    messages.map(|bytes| pb::Endpoints::decode(&*bytes).expect("a valid message")).collect()
}

fn full_set(snapshot: &EndpointSnapshot, scope: &EndpointScope) -> ReceivedEndpoints {
    let delta = EndpointDelta::resume(&BTreeMap::new(), EndpointView::new(snapshot, scope));
    let mut received = ReceivedEndpoints::default();
    received.receive(decode(&delta));
    received
}

fn scope_without_tasks(node: u64) -> EndpointScope {
    EndpointScope {
        node: NodeId(node),
        supports_partial: true,
        has_router: true,
        serves_routes: false,
        services: BTreeSet::new(),
        networks: BTreeSet::new(),
        busy_services: BTreeSet::new(),
    }
}

/// Returns the scope with other tasks and clients, and possibly another role.
fn random_scope(cluster: &mut RandomCluster, scope: &EndpointScope) -> EndpointScope {
    let RandomCluster { state, rng, .. } = cluster;
    let services = || state.services().map(|service| service.id);
    EndpointScope {
        serves_routes: rng.random_bool(0.3),
        services: services().filter(|_| rng.random_bool(0.2)).collect(),
        busy_services: services().filter(|_| rng.random_bool(0.2)).collect(),
        networks: state
            .networks()
            .map(|network| network.id)
            .filter(|_| rng.random_bool(0.4))
            .collect(),
        ..scope.clone()
    }
}

#[test]
fn updated_snapshot_equals_a_new_one() {
    let (mut update_count, mut unversioned_count) = (0, 0);
    for seed in 0..SEEDS {
        let (mut cluster, mut published) = (RandomCluster::new(seed), State::default());
        let feed = EndpointFeed::new(usize::MAX);
        for step in 0..STEPS {
            cluster.apply_random_command();
            if cluster.rng.random_bool(0.5) {
                continue;
            }
            if !feed.has_same_snapshot(&published, &cluster.state) {
                feed.publish(&published, &cluster.state, true);
                update_count += 1;
                unversioned_count += usize::from(cluster.state.has_same_endpoints(&published));
            }
            published = cluster.state.clone();
            let (updated, new) =
                (feed.subscribe().borrow().clone(), snapshot_of(&published, false));
            let scope = EndpointScope { serves_routes: true, ..scope_without_tasks(1) };
            let received = full_set(&updated, &scope);
            assert_eq!(received, full_set(&new, &scope), "seed {seed}, step {step}");
            assert!(updated.blocks_by_network == new.blocks_by_network, "seed {seed}, step {step}");
            assert!(updated.node_addresses == new.node_addresses, "seed {seed}, step {step}");
            assert_has_network_entries(&received, &published);
            assert!(received.has_disjoint_blocks(), "seed {seed}: {:#?}", received.nodes);
            assert_eq!(backends_of(&received), expected_backends(&published), "seed {seed}");
        }
    }
    assert!(update_count > 500, "only {update_count} changes of endpoints");
    assert!(unversioned_count > 10, "only {unversioned_count} changes of nodes without blocks");
}

/// Compares the decoded networks, nodes and tasks with the state.
fn assert_has_network_entries(received: &ReceivedEndpoints, state: &State) {
    for network in state.networks() {
        assert_eq!(
            received.networks[&network.id.to_string()],
            networks::network_entry(state, network)
        );
        for id in network.nodes() {
            let Some(node) = received.nodes.get(&id.to_string()) else {
                assert!(state.is_node_down(id));
                continue;
            };
            assert!(
                network
                    .blocks_of(BlockOwner::Node(id))
                    .all(|block| node.blocks.contains(&block.to_string()))
            );
        }
    }
    for task in state.tasks() {
        let Some((_, tasks)) = received.attached.get(&task.service.to_string()) else { continue };
        assert_eq!(tasks.get(&task.id.to_string()), networks::task_entry(state, task).as_ref());
    }
}

type Backends = BTreeMap<String, BTreeSet<String>>;

fn backends_of(received: &ReceivedEndpoints) -> Backends {
    let services = received.published.iter();
    services.map(|(id, (_, tasks))| (id.clone(), tasks.keys().cloned().collect())).collect()
}

fn expected_backends(state: &State) -> Backends {
    let published = state.services().filter_map(|service| endpoint::for_service(state, service.id));
    let task_id = |backend| object::backend_to_pb(&backend).task_id;
    published
        .map(|all| (all.service.to_string(), all.backends.into_iter().map(task_id).collect()))
        .collect()
}

/// A worker has the contents of a full set after each delta and each resumed session, regardless of the snapshots that it
/// skipped, and of the changes of its scope and of the cluster's size.
#[test]
fn deltas_and_resumed_sessions_yield_the_full_set() {
    let mut partly_resumed_count = 0;
    for seed in 0..SEEDS {
        let mut cluster = RandomCluster::new(seed);
        let (mut snapshot, mut published) = (EndpointSnapshot::default(), State::default());
        let new_worker = |node| {
            let scope = EndpointScope {
                supports_partial: node != 1,
                has_router: node != NODES,
                ..scope_without_tasks(node)
            };
            (EndpointSnapshot::default(), scope, ReceivedEndpoints::default())
        };
        let mut workers: Vec<_> = (1..=NODES).map(new_worker).collect();
        for step in 0..STEPS {
            cluster.apply_random_command();
            snapshot.update(&published, &cluster.state, true);
            snapshot.is_large = cluster.rng.random_bool(0.9);
            published = cluster.state.clone();
            let (sent, scope, received) = &mut workers[cluster.rng.random_range(0..NODES as usize)];
            let new_scope = if cluster.rng.random_bool(0.3) {
                random_scope(&mut cluster, scope)
            } else {
                scope.clone()
            };
            let view = EndpointView::new(&snapshot, &new_scope);
            let delta = if cluster.rng.random_bool(0.2) {
                EndpointDelta::resume(&received.digests.0, view)
            } else {
                EndpointDelta::between(EndpointView::new(sent, scope), view)
            };
            partly_resumed_count += usize::from(!delta.replaced_buckets.is_empty());
            if delta.replaces_buckets() || !delta.is_empty() {
                received.receive(decode(&delta));
            }
            assert_eq!(*received, full_set(&snapshot, &new_scope), "seed {seed}, step {step}");
            (*sent, *scope) = (snapshot.clone(), new_scope);
        }
    }
    assert!(partly_resumed_count > 100, "only {partly_resumed_count} sessions were resumed");
}

#[test]
fn worker_of_a_large_cluster_receives_only_the_tasks_that_it_needs() {
    let (mut sampled_count, mut omitted_count) = (0, 0);
    for seed in 0..SEEDS {
        let mut cluster = RandomCluster::new(seed);
        for _ in 0..STEPS * 2 {
            cluster.apply_random_command();
        }
        let scope = random_scope(&mut cluster, &scope_without_tasks(2));
        let snapshot = snapshot_of(&cluster.state, true);
        let partial = full_set(&snapshot, &scope);
        let all = full_set(&snapshot, &EndpointScope { supports_partial: false, ..scope.clone() });
        assert_eq!((&partial.networks, &partial.routes), (&all.networks, &all.routes));
        for (id, (service, backends)) in &all.published {
            let (received, key) = (&partial.published[id], id.parse().unwrap());
            let needs_all = scope.services.contains(&key)
                || scope.busy_services.contains(&key)
                || scope.serves_routes && !service.route_ports.is_empty();
            let expected = if needs_all { backends.len() } else { backends.len().min(SAMPLE_SIZE) };
            assert_eq!((&received.0, received.1.len()), (service, expected), "seed {seed}");
            sampled_count += usize::from(expected < backends.len());
        }
        for (id, (service, tasks)) in &all.attached {
            let mut networks =
                service.networks.iter().map(|member| member.network_id.parse().unwrap());
            let is_needed = networks.any(|network| scope.networks.contains(&network))
                || scope.services.contains(&id.parse().unwrap());
            let expected = if is_needed { tasks.clone() } else { BTreeMap::new() };
            omitted_count += tasks.len() - expected.len();
            assert_eq!(partial.attached[id], (service.clone(), expected), "seed {seed}");
        }
        let addresses: BTreeSet<_> = partial.node_addresses.values().flatten().cloned().collect();
        for node in cluster.state.nodes().filter(|_| !all.networks.is_empty()) {
            let address: Ipv4Addr = node.description.address.parse().unwrap();
            assert!(addresses.contains(&address.octets()[..]), "seed {seed}: {address}");
        }
        assert!(all.node_addresses.is_empty());
        // Another manager has nothing to add.
        let other = snapshot_of(&cluster.state, true);
        let resumed = EndpointDelta::resume(&partial.digests.0, EndpointView::new(&other, &scope));
        let message = decode(&resumed).remove(0);
        assert!(
            !message.full && message.replaced_buckets.is_empty() && message.services.is_empty()
        );
    }
    assert!(sampled_count > 0 && omitted_count > 0, "{sampled_count} and {omitted_count}");
}

#[test]
fn samples_are_spread_over_the_backends() {
    const WORKERS: usize = 5000;
    const REPLICAS: usize = 100;
    let first_id = 0x1234_5678_9abc;
    let tasks = (first_id..).take(REPLICAS).map(|id| (TaskKey(TaskId(id)), Entry::default()));
    let service = ServiceEntries { tasks: tasks.collect(), ..ServiceEntries::default() };
    let snapshot = EndpointSnapshot { is_large: true, ..EndpointSnapshot::default() };
    let (mut cluster, mut counts) = (RandomCluster::new(1), BTreeMap::new());
    for _ in 0..WORKERS {
        let scope = scope_without_tasks(cluster.rng.random());
        let selection =
            EndpointView::new(&snapshot, &scope).select_backends(ServiceId(7), &service);
        for (key, _) in selection.apply(&service.tasks) {
            *counts.entry(key.0).or_insert(0) += 1;
        }
    }
    let mean = WORKERS * SAMPLE_SIZE / REPLICAS;
    assert_eq!(counts.len(), REPLICAS);
    assert!(counts.values().all(|count| (mean / 2..mean * 2).contains(count)), "{counts:?}");
}

#[test]
fn large_service_is_split_across_bounded_messages() {
    let snapshot_with = |ids: std::ops::Range<u64>| {
        let backend = |id| pb::Backend { task_id: TaskId(id).to_string(), ..Default::default() };
        let tasks = ids.map(|id| (TaskKey(TaskId(id)), Entry::new(&backend(id)))).collect();
        let header = Entry::new(&pb::ServiceEndpoints {
            service_id: ServiceId(1).to_string(),
            ..Default::default()
        });
        let mut snapshot = EndpointSnapshot { version: 7, ..EndpointSnapshot::default() };
        snapshot
            .published
            .insert(ServiceId(1), Arc::new(ServiceEntries { header, tasks, ..Default::default() }));
        snapshot
    };
    let (old, new, scope) =
        (snapshot_with(0..20_000), snapshot_with(19_000..21_000), scope_without_tasks(1));
    let mut received = full_set(&old, &scope);
    assert_eq!(received.published[&ServiceId(1).to_string()].1.len(), 20_000);
    let messages = decode(&EndpointDelta::between(
        EndpointView::new(&old, &scope),
        EndpointView::new(&new, &scope),
    ));
    let (last, earlier) = messages.split_last().unwrap();
    assert!(!last.more && !earlier.is_empty() && earlier.iter().all(|message| message.more));
    assert!(messages.iter().all(|message| message.version == 7 && message.encoded_len() < 200_000));
    received.receive(messages);
    assert_eq!(received, full_set(&new, &scope));
}

#[test]
fn only_workers_that_serve_routes_receive_certificates() {
    let certificate = pb::HostCertificate { host: "shop.example".into(), ..Default::default() };
    let mut snapshot = EndpointSnapshot::default();
    snapshot.certificates.insert(certificate.host.clone(), Entry::new(&certificate));
    let scopes = [false, true]
        .map(|serves_routes| EndpointScope { serves_routes, ..scope_without_tasks(1) });
    let [other, ingress] = scopes.each_ref().map(|scope| EndpointView::new(&snapshot, scope));
    let change = |old, new| decode(&EndpointDelta::between(old, new)).remove(0).ingress;
    assert_eq!(change(EndpointView::empty(&scopes[0]), other), None);
    assert_eq!(change(other, ingress).unwrap().certificates, [certificate]);
    assert_eq!(change(ingress, other).unwrap().certificates_gone, ["shop.example"]);
}
