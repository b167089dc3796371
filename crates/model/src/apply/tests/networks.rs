//! Tests of address exhaustion and of the removal of networks.

use super::fixture::{ApplyFixture, WEB, spec};
use crate::command::{ApplyError, ApplyReply, Command};
use crate::id::{NetworkId, ServiceId};
use crate::network::NetworkSpec;
use crate::spec::{AttachmentSpec, ServiceSpec};

const BACK_NETWORK: NetworkId = NetworkId(7);

/// Returns a fixture with a network `back` of 32 addresses.
fn with_back_network() -> ApplyFixture {
    let mut fixture = ApplyFixture::with_web_service();
    let subnets = vec!["172.30.0.0/27".parse().expect("a range")];
    let spec = NetworkSpec { name: "back".into(), subnets, ..NetworkSpec::default() };
    let pool = "10.192.0.0/10".parse().expect("a range");
    fixture
        .apply(Command::CreateNetwork { id: BACK_NETWORK, spec, pool, at_ms: 1 })
        .expect("created");
    fixture
}

fn join_back_network(spec: &mut ServiceSpec) {
    let attachment = AttachmentSpec { network: "back".into(), aliases: Vec::new() };
    spec.task.container.options.networks = vec![attachment];
}

fn remove_back_network(fixture: &mut ApplyFixture) -> Result<ApplyReply, ApplyError> {
    fixture.apply(Command::RemoveNetwork { id: BACK_NETWORK })
}

#[test]
fn full_network_refuses_new_services() {
    let mut fixture = with_back_network();
    let mut create = |number: u64| {
        let mut spec = spec(&format!("s{number}"), &[]);
        join_back_network(&mut spec);
        fixture.create(ServiceId(100 + number), spec)
    };
    // The address that ends in 0 is not usable.
    assert!((0..31).all(|number| create(number).is_ok()));
    let refusal = create(31).expect_err("full").to_string();
    assert!(refusal.contains("`back` has no address left for another service"), "{refusal}");
    fixture.update(WEB, join_back_network).expect_err("existing services cannot join either");
    let mut extend = |subnet: &str| {
        let subnets = vec![subnet.parse().expect("a range")];
        fixture.apply(Command::ExtendNetwork { id: BACK_NETWORK, subnets })
    };
    for invalid_subnet in ["172.30.0.0/24", "10.0.0.0/24", "172.31.0.0/30"] {
        assert!(matches!(extend(invalid_subnet), Err(ApplyError::Invalid(_))), "{invalid_subnet}");
    }
    extend("172.31.0.0/24").expect("the subnet is unused");
    fixture.update(WEB, join_back_network).expect("addresses are available");
    fixture
        .update(ServiceId(100), |spec| spec.task.container.image = "b".into())
        .expect("has an address");
}

#[test]
fn network_is_removable_after_its_last_service_leaves() {
    let mut fixture = with_back_network();
    fixture.update(WEB, join_back_network).expect("updated");
    assert!(matches!(remove_back_network(&mut fixture), Err(ApplyError::NetworkInUse { .. })));
    fixture.update(WEB, |spec| spec.task.container.options.networks.clear()).expect("updated");
    remove_back_network(&mut fixture).expect("the network is unused");
    let version = fixture.state.service(WEB).expect("known").version;
    let rollback = Command::RollBackService { id: WEB, version, to: None, at_ms: 9 };
    let refusal = fixture.apply(rollback).expect_err("the network was removed").to_string();
    assert!(refusal.contains("back"), "{refusal}");
}
