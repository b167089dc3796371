//! Networks whose addresses run out.

use std::collections::BTreeSet;

use cluster_model::ClusterVersion;
use cluster_model::network::{DEFAULT, NetworkSpec};
use cluster_model::spec::Attachment;
use cluster_model::{Command, NetworkId, NodeId, Observed, ServiceId};
use cluster_planner::explain;

use crate::world::{World, spec};

const SERVICE: ServiceId = ServiceId(1);

/// Nodes with routers, and a network `back` of this subnet.
fn world(nodes: u64, subnet: &str) -> World {
    let mut world = World::with_nodes(nodes);
    for node in 1..=nodes {
        let mut description = world.state.node(NodeId(node)).expect("known").description.clone();
        description.worker.version = ClusterVersion::CURRENT;
        description.worker.mtu = Some(1500);
        let (id, at_ms) = (NodeId(node), world.now_ms);
        let ready = Command::NodeReady { id, description: Box::new(description), at_ms };
        world.apply(ready).expect("ready");
    }
    let subnets = vec![subnet.parse().expect("a range")];
    let networks = [
        NetworkSpec { name: DEFAULT.into(), ..Default::default() },
        NetworkSpec { name: "back".into(), subnets, ..Default::default() },
    ];
    for (spec, id) in networks.into_iter().zip(1..) {
        let pool = "10.192.0.0/10".parse().expect("a range");
        let at_ms = world.now_ms;
        world.apply(Command::CreateNetwork { id: NetworkId(id), spec, pool, at_ms }).expect("made");
    }
    world
}

fn in_back(replicas: u32) -> cluster_model::spec::ServiceSpec {
    let mut spec = spec("db", replicas);
    let back = Attachment { network: "back".into(), aliases: Vec::new() };
    spec.task.container.options.networks = vec![back];
    spec
}

#[test]
fn tasks_go_where_their_network_has_addresses() {
    // Half of it is for services, the other half for the first node that needs it.
    let mut world = world(3, "10.5.0.0/27");
    world.create(1, in_back(4));
    world.settle();
    let running: Vec<_> = world
        .state
        .tasks_of_service(SERVICE)
        .filter(|task| task.status.state == Observed::Running)
        .collect();
    assert_eq!(running.len(), 4, "{running:#?}");
    assert_eq!(running.iter().map(|task| task.node).collect::<BTreeSet<_>>().len(), 1);
}

#[test]
fn a_full_network_says_so() {
    let mut world = world(2, "10.5.0.0/27");
    world.create(1, in_back(20));
    world.settle();
    let waiting = world.state.tasks_of_service(SERVICE).find(|task| task.node.is_none());
    let said = explain::task(&world.state, waiting.expect("not all have room").id, world.now_ms);
    assert!(said.verdict.contains("no free address in a network of the service"), "{said:?}");
    let placed = world.state.tasks_of_service(SERVICE).filter(|task| task.node.is_some()).count();
    let holders = format!("--subnet-add SUBNET back; it has tasks of db ({placed})");
    assert!(said.remedies.iter().any(|remedy| remedy.contains(&holders)), "{said:?}");
}
