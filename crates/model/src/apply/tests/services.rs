//! Tests of services and their ports.

use std::sync::Arc;

use super::fixture::{ApplyFixture, WEB, new_task, spec};
use crate::command::ServiceWrite;
use crate::command::{ApplyError, ApplyReply, Command, ServiceChange};
use crate::endpoint;
use crate::id::{NodeId, ServiceId};
use crate::service::REVISIONS_KEPT;
use crate::spec::{PortSpec, ServiceMode, ServiceSpec, TransportProtocol};
use crate::task::{DesiredState, ObservedState, TaskReason};

const OTHER: ServiceId = ServiceId(2);

fn remove(fixture: &mut ApplyFixture, id: ServiceId) -> Result<ApplyReply, ApplyError> {
    fixture.apply(Command::RemoveService { id, at_ms: 9, version: None })
}

#[test]
fn names_ids_and_ports_are_unique() {
    let mut fixture = ApplyFixture::with_web_service();
    let taken = ApplyError::NameTaken { kind: "service".into(), name: "web".into() };
    assert_eq!(fixture.create(OTHER, spec("web", &[])), Err(taken));
    let taken = ApplyError::IdTaken(WEB.to_string());
    assert_eq!(fixture.create(WEB, spec("other", &[])), Err(taken));
    let taken = ApplyError::PortTaken { port: 80, service: "web".into() };
    assert_eq!(fixture.create(OTHER, spec("other", &[(80, 80)])), Err(taken.clone()));
    fixture.create(OTHER, spec("other", &[(81, 80)])).expect("created");
    let update = fixture.update(OTHER, |spec| spec.ports[0].published = 80);
    assert_eq!(update, Err(taken));
    assert_eq!(fixture.state.port_owner(81), Some(OTHER));
}

#[test]
fn dynamic_ports_are_allocated_and_stable() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.create(OTHER, spec("other", &[(0, 90), (30_000, 91), (0, 92)])).expect("created");
    let ports = |fixture: &ApplyFixture| {
        let service = fixture.state.service(OTHER).expect("known");
        service.ports.iter().map(|port| (port.published, port.target)).collect::<Vec<_>>()
    };
    assert_eq!(ports(&fixture), [(30_000, 91), (30_001, 90), (30_002, 92)]);
    fixture.update(OTHER, |spec| spec.ports = spec.ports.split_off(1)).expect("updated");
    assert_eq!(ports(&fixture), [(30_000, 91), (30_002, 92)]);
    assert_eq!(fixture.state.port_owner(30_001), None);
}

#[test]
fn each_protocol_has_its_own_ports() {
    let mut fixture = ApplyFixture::with_web_service();
    let udp =
        |number| PortSpec { protocol: TransportProtocol::Udp, ..PortSpec::new(number, number) };
    let spec_with_ports = |name: &str, ports: &[PortSpec]| {
        let mut spec = spec(name, &[]);
        spec.ports = ports.to_vec();
        spec
    };
    let both = [udp(53), PortSpec::new(53, 53), udp(80)];
    fixture.create(OTHER, spec_with_ports("dns", &both)).expect("port 80 of udp is free");
    let taken = ApplyError::PortTaken { port: 53, service: "dns".into() };
    assert_eq!(fixture.create(ServiceId(3), spec_with_ports("more", &[udp(53)])), Err(taken));
    assert_eq!(fixture.state.port_owner(80), Some(WEB));
    assert_eq!(fixture.state.port_owner(udp(80).node_port()), Some(OTHER));
}

#[test]
fn exhausted_dynamic_ports_return_an_error() {
    let mut fixture = ApplyFixture::default();
    let mut refused = None;
    for id in 1..=11 {
        let mut many_ports = spec(&format!("s{id}"), &[]);
        let ports = (1..=256).map(|target| PortSpec::new(0, target));
        many_ports.ports = ports.collect();
        if let Err(refusal) = fixture.create(ServiceId(id), many_ports) {
            refused = Some((id, refusal));
        }
    }
    assert_eq!(refused, Some((11, ApplyError::NoFreePort)));
}

#[test]
fn update_requires_current_version_and_same_name() {
    let mut fixture = ApplyFixture::with_web_service();
    let read = fixture.state.service(WEB).expect("known").version;
    fixture
        .update(WEB, |spec| spec.mode = ServiceMode::Replicated { replicas: 5 })
        .expect("updated");
    let service = fixture.state.service(WEB).expect("known");
    assert_eq!((service.revision, service.spec.replicas()), (1, 5));
    let (current, stale) = (service.version, service.spec.clone());
    let command = Command::update_service(WEB, read, stale, 5);
    let conflict = ApplyError::VersionMoved { kind: "service".into(), read, current };
    assert_eq!(fixture.apply(command), Err(conflict));
    let renamed = fixture.update(WEB, |spec| spec.name = "new".into());
    assert_eq!(renamed, Err(ApplyError::Immutable { field: "name".into() }));
}

#[test]
fn task_change_creates_revision_and_prunes_unused_revisions() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    for count in 1..=20 {
        fixture.update(WEB, |spec| spec.task.force_update = count).expect("updated");
    }
    let service = fixture.state.service(WEB).expect("known");
    assert_eq!(service.revision, 21);
    assert!(service.revisions.contains_key(&1), "a task still uses the revision");
    assert!(service.revisions.contains_key(&21));
    assert!(service.revisions.len() <= REVISIONS_KEPT);
    assert_eq!(fixture.state.node_usage(NodeId(1)).reserved.memory_bytes, 64 << 20);
}

#[test]
fn removed_service_frees_name_and_port_before_tasks_stop() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    fixture.add_task(11, new_task(2, DesiredState::Running));
    remove(&mut fixture, WEB).expect("removed");
    assert!(fixture.state.service(WEB).is_some_and(|service| service.removed));
    assert_eq!(fixture.state.task_count(), 1, "unassigned tasks are deleted immediately");
    assert_eq!(
        (fixture.task(10).desired, &fixture.task(10).reason),
        (DesiredState::Remove, &TaskReason::ServiceRemoved)
    );
    assert!(endpoint::for_service(&fixture.state, WEB).is_none());
    let missing = ApplyError::NotFound { kind: "service".into(), id: WEB.to_string() };
    assert_eq!(remove(&mut fixture, WEB), Err(missing.clone()));
    fixture.create(OTHER, spec("web", &[(80, 80)])).expect("name and port are free");
    assert!(fixture.report_state(1, 10, ObservedState::Shutdown));
    assert!(fixture.state.service(WEB).is_none());
    assert_eq!(fixture.state.service_named("web"), Some(OTHER));
    assert_eq!(fixture.state.port_owner(80), Some(OTHER));
    assert_eq!(remove(&mut fixture, WEB), Err(missing));
}

#[test]
fn removed_service_is_deleted_when_its_last_task_is_lost() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    remove(&mut fixture, WEB).expect("removed");
    assert!(fixture.fail_node(1));
    assert!(fixture.state.service(WEB).is_none());
}

#[test]
fn endpoints_and_their_version_track_running_tasks() {
    let mut fixture = ApplyFixture::with_web_service();
    let version = fixture.state.endpoints_version();
    fixture.start_task(10, 1, 1);
    assert_eq!(fixture.state.endpoints_version(), fixture.index);
    assert!(fixture.state.endpoints_version() > version);
    let endpoints = endpoint::for_service(&fixture.state, WEB).expect("published");
    assert_eq!(endpoints.backends.len(), 1);
    assert_eq!(endpoints.backends[0].address, "10.0.0.1");
    let version = fixture.state.endpoints_version();
    fixture.add_task(11, new_task(2, DesiredState::Running));
    assert_eq!(fixture.state.endpoints_version(), version, "the new task is not serving yet");
    fixture.update(WEB, |spec| spec.ports[0].published = 81).expect("updated");
    assert_eq!(fixture.state.endpoints_version(), fixture.index);
}

fn replace(
    fixture: &mut ApplyFixture,
    version: u64,
    spec: ServiceSpec,
) -> Result<ApplyReply, ApplyError> {
    let spec = Arc::new(spec);
    let change = ServiceChange::Replace { old: WEB, version, id: OTHER, spec };
    let (volumes, contents) = (Vec::new(), Vec::new());
    fixture.apply(Command::from(ServiceWrite { volumes, contents, ..ServiceWrite::new(change, 9) }))
}

#[test]
fn service_replacement_is_atomic() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(1, 1, 1);
    let version = fixture.state.service(WEB).expect("known").version;
    let global = ServiceSpec { mode: ServiceMode::Global, ..spec("web", &[(80, 8080)]) };

    // `ApplyFixture::apply` asserts that a refusal changes nothing.
    let conflict = ApplyError::VersionMoved { kind: "service".into(), read: 1, current: version };
    assert_eq!(replace(&mut fixture, 1, global.clone()), Err(conflict));
    let unnamed = ServiceSpec { name: String::new(), ..global.clone() };
    assert!(matches!(replace(&mut fixture, version, unnamed), Err(ApplyError::Invalid(_))));
    assert_eq!(fixture.task(1).desired, DesiredState::Running);

    // The new service gets the name and the port immediately, while the old task is still stopping.
    let index = fixture.index + 1;
    let replaced = ApplyReply::Service { id: OTHER, version: index };
    assert_eq!(replace(&mut fixture, version, global.clone()), Ok(replaced));
    assert_eq!(fixture.state.service_named("web"), Some(OTHER));
    assert_eq!(fixture.state.port_owner(80), Some(OTHER));
    assert_eq!(fixture.task(1).desired, DesiredState::Remove);
    assert!(fixture.report_state(1, 1, ObservedState::Shutdown));
    assert!(fixture.state.service(WEB).is_none());

    // A repeated request finds that the old service no longer exists.
    let gone = ApplyError::NotFound { kind: "service".into(), id: WEB.to_string() };
    assert_eq!(replace(&mut fixture, version, global), Err(gone));
}
