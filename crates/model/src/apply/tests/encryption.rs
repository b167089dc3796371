//! Which networks are encrypted, and who may be in them.

use super::fixture::{Fixture, new_task};
use crate::command::Command;
use crate::fit::{Obstacle, Seeker, fixed};
use crate::id::{NetworkId, NodeId};
use crate::network::{DEFAULT, NetworkSpec};
use crate::node::Encryption;
use crate::task::Desired;

/// A node says that it has a router, and whether its kernel encrypts; `None`: nothing does.
fn hello(fixture: &mut Fixture, node: u64, by_kernel: Option<bool>) {
    let id = NodeId(node);
    let mut description = fixture.state.node(id).expect("known").description.clone();
    description.worker.mtu = Some(1500);
    let public_key = format!("{node:064}");
    let encryption = by_kernel.map(|by_kernel| Encryption { public_key, by_kernel });
    description.worker.encryption = encryption;
    fixture
        .apply(Command::NodeReady { id, description: Box::new(description), at_ms: 7 })
        .expect("ready");
}

fn create(fixture: &mut Fixture, id: u64, name: &str, encrypted: Option<bool>) -> Option<bool> {
    let spec = NetworkSpec { name: name.into(), encrypted, ..NetworkSpec::default() };
    let pool = "10.192.0.0/10".parse().expect("a range");
    let id = NetworkId(id);
    fixture.apply(Command::CreateNetwork { id, spec, pool, at_ms: 1 }).expect("created");
    fixture.state.network_named(name).expect("it is there").encrypted()
}

#[test]
fn a_network_is_encrypted_if_all_kernels_can_or_users_say_so() {
    let mut fixture = Fixture::web();
    hello(&mut fixture, 1, Some(true));
    hello(&mut fixture, 2, Some(true));
    assert_eq!(create(&mut fixture, 1, "a", None), Some(true));
    assert_eq!(create(&mut fixture, 2, "b", Some(false)), Some(false));
    for (id, other) in [(3, Some(false)), (4, None)] {
        hello(&mut fixture, 2, other);
        assert_eq!(create(&mut fixture, id, &format!("n{id}"), None), Some(false));
    }
    assert_eq!(create(&mut fixture, 5, "c", Some(true)), Some(true));
    let kept = fixture.state.network_named("a").map(|network| network.encrypted());
    assert_eq!(kept, Some(Some(true)), "decided for good");
}

#[test]
fn without_nodes_the_first_task_decides() {
    let mut empty = Fixture::default();
    assert_eq!(create(&mut empty, 1, DEFAULT, None), None);
    for (by_kernel, encrypted) in [(Some(true), true), (Some(false), false)] {
        let mut fixture = Fixture { state: empty.state.clone(), index: empty.index };
        for node in [1, 2] {
            fixture.join(NodeId(node));
            hello(&mut fixture, node, by_kernel);
        }
        fixture.create(super::fixture::WEB, super::fixture::spec("web", &[])).expect("created");
        let now = |fixture: &Fixture| fixture.state.network_named(DEFAULT).unwrap().encrypted();
        assert_eq!(now(&fixture), None);
        assert!(fixture.add(10, new_task(1, Desired::Running)) && fixture.assign(10, 1));
        assert_eq!(now(&fixture), Some(encrypted));
    }
}

/// Managers are upgraded first. What workers can is not known before they are, and it is decided for good.
#[test]
fn the_network_of_all_services_waits_for_older_workers() {
    let mut fixture = Fixture::web();
    assert_eq!(create(&mut fixture, 1, DEFAULT, None), None);
    hello(&mut fixture, 1, Some(true));
    assert!(fixture.add(10, new_task(1, Desired::Running)) && fixture.assign(10, 1));
    let addresses =
        |fixture: &Fixture, task: u64| fixture.state.addresses_of_task(fixture.task(task)).count();
    assert_eq!(addresses(&fixture, 10), 0, "one node is of an older release");
    // Whoever makes a network now means the nodes that can be in it.
    assert_eq!(create(&mut fixture, 2, "back", None), Some(true));
    hello(&mut fixture, 2, Some(true));
    assert!(fixture.add(11, new_task(2, Desired::Running)) && fixture.assign(11, 1));
    assert_eq!(addresses(&fixture, 11), 1);
    assert_eq!(fixture.state.network_named(DEFAULT).unwrap().encrypted(), Some(true));
}

#[test]
fn a_node_that_cannot_encrypt_gets_no_task_of_an_encrypted_network() {
    let mut fixture = Fixture::web();
    hello(&mut fixture, 1, None);
    hello(&mut fixture, 2, Some(false));
    create(&mut fixture, 1, DEFAULT, Some(true));
    assert!(fixture.add(10, new_task(1, Desired::Running)));
    let obstacle = |node| {
        let task = fixture.task(10);
        let spec = fixture.state.service(task.service)?.task_spec(task.revision)?;
        let seeker = Seeker { service: task.service, spec, task };
        fixed(&fixture.state, fixture.state.node(NodeId(node))?, seeker)
    };
    assert_eq!((obstacle(1), obstacle(2)), (Some(Obstacle::NoEncryption), None));
    assert!(!fixture.assign(10, 1) && fixture.assign(10, 2));
}
