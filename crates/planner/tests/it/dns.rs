//! Tests of the choice of the nodes to which DNS records lead.

use cluster_model::ingress::dns::{DnsChange, DnsProvider, DnsSettingsChange};
use cluster_model::ingress::{IngressChange, IngressSettingsChange};
use cluster_model::node::HostReport;
use cluster_model::{Command, NodeAvailability, NodeId, PlanStep};

use crate::world::TestWorld;

fn world(nodes: u8) -> TestWorld {
    let mut world = TestWorld::with_nodes(nodes.into());
    world.raise_version();
    for node in 1..=nodes {
        let host =
            HostReport { public_addresses: vec![[203, 0, 113, node].into()], needs_reboot: false };
        world.apply(Command::RecordHost((NodeId(node.into()), host))).expect("a valid step");
    }
    let dns = DnsSettingsChange { provider: Some(DnsProvider::Hook), ..Default::default() };
    let change = IngressSettingsChange {
        dns,
        acme_dns_url: Some("https://hook.example.com".into()),
        ..Default::default()
    };
    world
        .apply(Command::ChangeIngress(IngressChange::Settings(Box::new(change))))
        .expect("a valid step");
    assert_eq!(
        public_after(&mut world, 0).len(),
        usize::from(nodes).min(16),
        "the first nodes need no wait"
    );
    world
}

fn public_after(world: &mut TestWorld, ms: u64) -> Vec<u64> {
    world.now_ms += ms;
    let nodes = cluster_planner::dns::plan_nodes(&world.state, world.now_ms);
    let public =
        nodes.iter().filter(|(_, node)| !node.addresses.is_empty()).map(|(id, _)| id.0).collect();
    world
        .apply(Command::ChangeIngress(IngressChange::Dns(Box::new(DnsChange::Nodes(nodes)))))
        .expect("a valid step");
    public
}

fn fail(world: &mut TestWorld, node: u64) {
    let version = world.state.node(NodeId(node)).expect("a valid step").version;
    world.apply_plan(vec![PlanStep::NodeDown { node: NodeId(node), version, message: "".into() }]);
}

fn revive(world: &mut TestWorld, node: u64) {
    let description =
        Box::new(world.state.node(NodeId(node)).expect("a valid step").description.clone());
    world
        .apply(Command::NodeReady { id: NodeId(node), description, at_ms: world.now_ms })
        .expect("a valid step");
}

#[test]
fn short_outage_changes_nothing_and_each_long_one_doubles_the_wait() {
    let mut world = world(3);
    fail(&mut world, 1);
    assert_eq!(public_after(&mut world, 9_999), [1, 2, 3]);
    revive(&mut world, 1);
    assert_eq!(public_after(&mut world, 1), [1, 2, 3]);
    for (quiet_ms, wait_ms) in [(0, 60_000), (0, 120_000), (0, 240_000), (3_600_000, 60_000)] {
        public_after(&mut world, quiet_ms);
        fail(&mut world, 1);
        assert_eq!(public_after(&mut world, 10_000), [2, 3]);
        revive(&mut world, 1);
        assert_eq!(public_after(&mut world, wait_ms - 1), [2, 3]);
        assert_eq!(public_after(&mut world, 1), [1, 2, 3]);
    }
}

#[test]
fn drain_withdraws_a_node_at_once_unless_it_is_the_last() {
    let mut world = world(2);
    for node in [1, 2] {
        world.set_availability(NodeId(node), NodeAvailability::Drain);
        assert_eq!(public_after(&mut world, 0), [2]);
    }
    world.set_availability(NodeId(1), NodeAvailability::Active);
    assert_eq!(public_after(&mut world, 0), [1]);
    fail(&mut world, 1);
    assert_eq!(public_after(&mut world, 600_000), [1]);
}

#[test]
fn storm_withdraws_no_node() {
    let mut world = world(4);
    (1..=3).for_each(|node| fail(&mut world, node));
    assert_eq!(public_after(&mut world, 60_000), [1, 2, 3, 4]);
}

#[test]
fn large_cluster_keeps_sixteen_public_nodes() {
    let mut world = world(20);
    assert_eq!(public_after(&mut world, 60_000), Vec::from_iter(1..=16));
    fail(&mut world, 1);
    assert_eq!(public_after(&mut world, 10_000), Vec::from_iter(2..=17));
}
