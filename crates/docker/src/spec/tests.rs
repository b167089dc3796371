//! Shared helpers for the spec translation tests: a cluster with one network, one secret and one config.

mod fields;
mod updates;

use cluster_pb::types::v1::FileKind;
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};

use super::*;
use crate::error::DockerError;
use crate::route::API_VERSION;
use crate::{ids, lenient};

const DIGEST: &str = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

fn networks() -> Vec<Network> {
    let subnets = vec!["10.0.0.0/24".into(), "10.1.0.0/20".into()];
    vec![Network { id: "backid".into(), name: "back".into(), subnets, ..Default::default() }]
}

fn with_refs<T>(action: impl FnOnce(&ReferencedObjects<'_>) -> T) -> T {
    let file = |name: &str, id| [StoredFile { name: name.into(), id, ..Default::default() }];
    action(&ReferencedObjects {
        networks: &networks(),
        secrets: &file("key", 7),
        configs: &file("site", 8),
    })
}

/// Normalizes a spec as the managers do.
fn normalize(spec: pb::ServiceSpec) -> pb::ServiceSpec {
    service_spec_to_pb(&service_spec_from_pb(spec).unwrap())
}

fn stored_service(spec: pb::ServiceSpec) -> pb::Service {
    pb::Service { spec: Some(normalize(spec)), revision: 1, ..Default::default() }
}

fn try_create(sent: &Value) -> Result<PreparedSpec, DockerError> {
    with_refs(|refs| create(lenient::from_value(sent)?, refs))
}

fn create_service(sent: &Value) -> pb::Service {
    stored_service(try_create(sent).unwrap().spec)
}

/// Returns the service as it is after the managers have applied `spec`.
fn apply_spec(service: &pb::Service, spec: pb::ServiceSpec) -> pb::Service {
    let mut next = pb::Service { spec: Some(normalize(spec)), ..service.clone() };
    if task(&next) != task(service) {
        (next.previous, next.revision) = (service.revision, service.revision + 1);
    }
    next
}

fn try_update(
    service: &pb::Service,
    sent: &Value,
    api_version: u32,
) -> Result<PreparedSpec, DockerError> {
    with_refs(|refs| update(lenient::from_value(sent)?, service, api_version, refs))
}

fn update_service(service: &pb::Service, sent: &Value) -> pb::Service {
    apply_spec(service, try_update(service, sent, API_VERSION).unwrap().spec)
}

fn inspect(service: &pb::Service) -> Value {
    json!(to_docker_spec(service, &networks()))
}

fn stored_spec(service: &pb::Service) -> &pb::ServiceSpec {
    service.spec.as_ref().unwrap()
}

fn task(service: &pb::Service) -> &pb::TaskSpec {
    stored_spec(service).task.as_ref().unwrap()
}

fn container(service: &pb::Service) -> &pb::ContainerSpec {
    task(service).container.as_ref().unwrap()
}

fn options(service: &pb::Service) -> pb::ContainerOptions {
    *container(service).options.clone().unwrap_or_default()
}

/// Returns a minimal spec with the merge patch `overrides` applied.
fn web_spec(overrides: Value) -> Value {
    let mut spec =
        json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "web:1" } } });
    patch::apply(&mut spec, &overrides);
    spec
}

fn web_with_container(overrides: Value) -> Value {
    web_spec(json!({ "TaskTemplate": { "ContainerSpec": overrides } }))
}

/// Returns a spec with every supported field, in the form that Swarm returns.
fn full_spec() -> Value {
    let mut spec: Value = serde_json::from_str(include_str!("tests/full.json")).unwrap();
    let container = &mut spec["TaskTemplate"]["ContainerSpec"];
    container["Secrets"][0]["SecretID"] = ids::file_id(FileKind::Secret, 7).into();
    container["Configs"][0]["ConfigID"] = ids::file_id(FileKind::Config, 8).into();
    spec
}

#[test]
fn address_uses_prefix_length_of_its_subnet() {
    let cidr_in = |network_id: &str| {
        cidr(
            &pb::NetworkAddress { network_id: network_id.into(), address: "10.1.0.5".into() },
            &networks(),
        )
    };
    assert_eq!([cidr_in("backid"), cidr_in("gone")], ["10.1.0.5/20", "10.1.0.5/32"]);
}

#[test]
fn env_values_leak_neither_to_labels_nor_discover_scope() {
    let mut sent = full_spec();
    sent["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["UNSET", "PASSWORD=sesame"]);
    let service = update_service(&create_service(&sent), &sent);
    assert!(!json!(stored_spec(&service).labels).to_string().contains("sesame"));
    let rights = CallerRights { scope: AccessScope::Discover, ..CallerRights::UNRESTRICTED };
    assert_eq!(
        task_template(task(&service), &[], &rights)["ContainerSpec"]["Env"],
        json!(["PASSWORD=***"])
    );
    let mut spec = to_docker_spec(&service, &networks());
    assert!(json!(spec).to_string().contains("password=share"));
    redact(&mut spec.task_template, &rights);
    let text = json!(spec).to_string();
    assert!(!text.contains("sesame") && !text.contains("password=share"), "{text}");
}
