//! Tests of placement when a network runs out of addresses.

use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::network::{DEFAULT_NETWORK, NetworkSpec};
use cluster_model::spec::AttachmentSpec;
use cluster_model::{Command, NetworkId, NodeId, ObservedState, ServiceId};
use cluster_planner::explain;

use crate::world::{TestWorld, spec};

const SERVICE: ServiceId = ServiceId(1);

/// Creates nodes with routers, and a network named `back` with the given subnet.
fn world_with_network(nodes: u64, subnet: &str) -> TestWorld {
    let mut world = TestWorld::with_nodes(nodes);
    for node in 1..=nodes {
        let mut description = world.state.node(NodeId(node)).expect("exists").description.clone();
        description.worker.version = ClusterVersion::CURRENT;
        description.worker.mtu = Some(1500);
        let (id, at_ms) = (NodeId(node), world.now_ms);
        let ready = Command::NodeReady { id, description: Box::new(description), at_ms };
        world.apply(ready).expect("ready");
    }
    let subnets = vec![subnet.parse().expect("a range")];
    let networks = [
        NetworkSpec { name: DEFAULT_NETWORK.into(), ..Default::default() },
        NetworkSpec { name: "back".into(), subnets, ..Default::default() },
    ];
    for (spec, id) in networks.into_iter().zip(1..) {
        let pool = "10.192.0.0/10".parse().expect("a range");
        let at_ms = world.now_ms;
        world
            .apply(Command::CreateNetwork { id: NetworkId(id), spec, pool, at_ms })
            .expect("created");
    }
    world
}

fn spec_on_back_network(replicas: u32) -> cluster_model::spec::ServiceSpec {
    let mut spec = spec("db", replicas);
    let back = AttachmentSpec { network: "back".into(), aliases: Vec::new() };
    spec.task.container.options.networks = vec![back];
    spec
}

#[test]
fn tasks_are_placed_where_addresses_are_free() {
    // Half of the subnet is reserved for services. The other half goes to the first node that needs addresses.
    let mut world = world_with_network(3, "10.5.0.0/27");
    world.create(1, spec_on_back_network(4));
    world.settle();
    let running: Vec<_> = world
        .state
        .tasks_of_service(SERVICE)
        .filter(|task| task.status.state == ObservedState::Running)
        .collect();
    assert_eq!(running.len(), 4, "{running:#?}");
    assert_eq!(running.iter().map(|task| task.node).collect::<BTreeSet<_>>().len(), 1);
}

#[test]
fn exhausted_network_is_explained() {
    let mut world = world_with_network(2, "10.5.0.0/27");
    world.create(1, spec_on_back_network(20));
    world.settle();
    let waiting = world.state.tasks_of_service(SERVICE).find(|task| task.node.is_none());
    let explanation =
        explain::task(&world.state, waiting.expect("a task is pending").id, world.now_ms);
    assert!(
        explanation.verdict.contains("no free address in a network of the service"),
        "{explanation:?}"
    );
    let placed = world.state.tasks_of_service(SERVICE).filter(|task| task.node.is_some()).count();
    let expected_remedy = format!("--subnet-add SUBNET back; it has tasks of db ({placed})");
    assert!(
        explanation.remedies.iter().any(|remedy| remedy.contains(&expected_remedy)),
        "{explanation:?}"
    );
}
