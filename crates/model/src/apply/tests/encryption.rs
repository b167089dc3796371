//! Tests of which networks are encrypted, and which nodes may join them.

use super::fixture::{ApplyFixture, new_task};
use crate::command::Command;
use crate::fit::{PlacementObstacle, PlacementRequest, static_obstacle};
use crate::id::{NetworkId, NodeId};
use crate::network::{DEFAULT_NETWORK, NetworkSpec};
use crate::node::NodeEncryption;
use crate::task::DesiredState;

/// Applies a hello from a worker that supports cluster networks. `by_kernel` is whether the node's kernel can encrypt
/// traffic, or `None` if the node cannot encrypt at all.
fn report_encryption(fixture: &mut ApplyFixture, node: u64, by_kernel: Option<bool>) {
    let id = NodeId(node);
    let mut description = fixture.state.node(id).expect("known").description.clone();
    description.worker.mtu = Some(1500);
    let public_key = format!("{node:064}");
    let encryption = by_kernel.map(|by_kernel| NodeEncryption { public_key, by_kernel });
    description.worker.encryption = encryption;
    fixture
        .apply(Command::NodeReady { id, description: Box::new(description), at_ms: 7 })
        .expect("ready");
}

/// Creates a network and returns whether it is encrypted, or `None` if that is not decided yet.
fn create_network(
    fixture: &mut ApplyFixture,
    id: u64,
    name: &str,
    encrypted: Option<bool>,
) -> Option<bool> {
    let spec = NetworkSpec { name: name.into(), encrypted, ..NetworkSpec::default() };
    let pool = "10.192.0.0/10".parse().expect("a range");
    let id = NetworkId(id);
    fixture.apply(Command::CreateNetwork { id, spec, pool, at_ms: 1 }).expect("created");
    fixture.state.network_named(name).expect("the network exists").encrypted()
}

#[test]
fn network_is_encrypted_if_requested_or_all_kernels_support_it() {
    let mut fixture = ApplyFixture::with_web_service();
    report_encryption(&mut fixture, 1, Some(true));
    report_encryption(&mut fixture, 2, Some(true));
    assert_eq!(create_network(&mut fixture, 1, "a", None), Some(true));
    assert_eq!(create_network(&mut fixture, 2, "b", Some(false)), Some(false));
    for (id, by_kernel) in [(3, Some(false)), (4, None)] {
        report_encryption(&mut fixture, 2, by_kernel);
        assert_eq!(create_network(&mut fixture, id, &format!("n{id}"), None), Some(false));
    }
    assert_eq!(create_network(&mut fixture, 5, "c", Some(true)), Some(true));
    let decided = fixture.state.network_named("a").map(|network| network.encrypted());
    assert_eq!(decided, Some(Some(true)), "the decision is permanent");
}

#[test]
fn encryption_without_nodes_is_decided_at_first_assignment() {
    let mut empty = ApplyFixture::default();
    assert_eq!(create_network(&mut empty, 1, DEFAULT_NETWORK, None), None);
    for (by_kernel, encrypted) in [(Some(true), true), (Some(false), false)] {
        let mut fixture = ApplyFixture { state: empty.state.clone(), index: empty.index };
        for node in [1, 2] {
            fixture.join_node(NodeId(node));
            report_encryption(&mut fixture, node, by_kernel);
        }
        fixture.create(super::fixture::WEB, super::fixture::spec("web", &[])).expect("created");
        let encryption = |fixture: &ApplyFixture| {
            fixture.state.network_named(DEFAULT_NETWORK).unwrap().encrypted()
        };
        assert_eq!(encryption(&fixture), None);
        assert!(fixture.add_task(10, new_task(1, DesiredState::Running)) && fixture.assign(10, 1));
        assert_eq!(encryption(&fixture), Some(encrypted));
    }
}

/// Managers are upgraded first. The workers' capabilities are unknown until they are upgraded too, and the decision is
/// permanent.
#[test]
fn default_network_waits_for_older_workers() {
    let mut fixture = ApplyFixture::with_web_service();
    assert_eq!(create_network(&mut fixture, 1, DEFAULT_NETWORK, None), None);
    report_encryption(&mut fixture, 1, Some(true));
    assert!(fixture.add_task(10, new_task(1, DesiredState::Running)) && fixture.assign(10, 1));
    let address_count = |fixture: &ApplyFixture, task: u64| {
        fixture.state.addresses_of_task(fixture.task(task)).count()
    };
    assert_eq!(address_count(&fixture, 10), 0, "one node runs an older release");
    // A network that a user creates now considers only the nodes that can join it.
    assert_eq!(create_network(&mut fixture, 2, "back", None), Some(true));
    report_encryption(&mut fixture, 2, Some(true));
    assert!(fixture.add_task(11, new_task(2, DesiredState::Running)) && fixture.assign(11, 1));
    assert_eq!(address_count(&fixture, 11), 1);
    assert_eq!(fixture.state.network_named(DEFAULT_NETWORK).unwrap().encrypted(), Some(true));
}

#[test]
fn node_without_encryption_rejects_encrypted_network_tasks() {
    let mut fixture = ApplyFixture::with_web_service();
    report_encryption(&mut fixture, 1, None);
    report_encryption(&mut fixture, 2, Some(false));
    create_network(&mut fixture, 1, DEFAULT_NETWORK, Some(true));
    assert!(fixture.add_task(10, new_task(1, DesiredState::Running)));
    let obstacle = |node| {
        let task = fixture.task(10);
        let spec = fixture.state.service(task.service)?.task_spec(task.revision)?;
        let request = PlacementRequest { service: task.service, spec, task };
        static_obstacle(&fixture.state, fixture.state.node(NodeId(node))?, request)
    };
    assert_eq!((obstacle(1), obstacle(2)), (Some(PlacementObstacle::NoEncryption), None));
    assert!(!fixture.assign(10, 1) && fixture.assign(10, 2));
}
