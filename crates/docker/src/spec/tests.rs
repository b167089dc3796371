//! What the tests of reading, updating and refusing share: a cluster with a network, a secret and a config.

mod fields;
mod updates;

use cluster_pb::types::v1::FileKind;
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};

use super::*;
use crate::error::Error;
use crate::route::VERSION;
use crate::{ids, lenient};

const DIGEST: &str = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

fn networks() -> Vec<Network> {
    let subnets = vec!["10.0.0.0/24".into(), "10.1.0.0/20".into()];
    vec![Network { id: "backid".into(), name: "back".into(), subnets, ..Default::default() }]
}

fn with_known<T>(work: impl FnOnce(&Known<'_>) -> T) -> T {
    let file = |name: &str, id| [StoredFile { name: name.into(), id, ..Default::default() }];
    work(&Known { networks: &networks(), secrets: &file("key", 7), configs: &file("site", 8) })
}

/// As the managers return it.
fn normal(spec: pb::ServiceSpec) -> pb::ServiceSpec {
    service_spec_to_pb(&service_spec_from_pb(spec).unwrap())
}

fn stored(spec: pb::ServiceSpec) -> pb::Service {
    pb::Service { spec: Some(normal(spec)), revision: 1, ..Default::default() }
}

fn try_create(sent: &Value) -> Result<Written, Error> {
    with_known(|known| create(lenient::read(sent)?, known))
}

fn created(sent: &Value) -> pb::Service {
    stored(try_create(sent).unwrap().spec)
}

/// The service after the managers took a spec.
fn after(service: &pb::Service, spec: pb::ServiceSpec) -> pb::Service {
    let mut next = pb::Service { spec: Some(normal(spec)), ..service.clone() };
    if task(&next) != task(service) {
        (next.previous, next.revision) = (service.revision, service.revision + 1);
    }
    next
}

fn try_update(service: &pb::Service, sent: &Value, version: u32) -> Result<Written, Error> {
    with_known(|known| update(lenient::read(sent)?, service, version, known))
}

fn updated(service: &pb::Service, sent: &Value) -> pb::Service {
    after(service, try_update(service, sent, VERSION).unwrap().spec)
}

fn shown(service: &pb::Service) -> Value {
    json!(present(service, &networks()))
}

fn own(service: &pb::Service) -> &pb::ServiceSpec {
    service.spec.as_ref().unwrap()
}

fn task(service: &pb::Service) -> &pb::TaskSpec {
    own(service).task.as_ref().unwrap()
}

fn container(service: &pb::Service) -> &pb::ContainerSpec {
    task(service).container.as_ref().unwrap()
}

fn options(service: &pb::Service) -> pb::ContainerOptions {
    *container(service).options.clone().unwrap_or_default()
}

/// The least spec, with a merge patch.
fn web(more: Value) -> Value {
    let mut spec =
        json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "web:1" } } });
    patch::apply(&mut spec, &more);
    spec
}

fn web_with_container(more: Value) -> Value {
    web(json!({ "TaskTemplate": { "ContainerSpec": more } }))
}

/// Every field that we honour, as a swarm returns it.
fn full() -> Value {
    let mut spec: Value = serde_json::from_str(include_str!("tests/full.json")).unwrap();
    let container = &mut spec["TaskTemplate"]["ContainerSpec"];
    container["Secrets"][0]["SecretID"] = ids::file(FileKind::Secret, 7).into();
    container["Configs"][0]["ConfigID"] = ids::file(FileKind::Config, 8).into();
    spec
}

#[test]
fn an_address_has_the_length_of_its_own_subnet() {
    let of = |network_id: &str| {
        cidr(
            &pb::NetworkAddress { network_id: network_id.into(), address: "10.1.0.5".into() },
            &networks(),
        )
    };
    assert_eq!([of("backid"), of("gone")], ["10.1.0.5/20", "10.1.0.5/32"]);
}

#[test]
fn neither_the_scope_discover_nor_a_label_gets_the_value_of_a_variable() {
    let mut sent = full();
    sent["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["UNSET", "PASSWORD=sesame"]);
    let service = updated(&created(&sent), &sent);
    assert!(!json!(own(&service).labels).to_string().contains("sesame"));
    let rights = Rights { scope: Scope::Discover, ..Rights::OF_USERS };
    assert_eq!(
        task_template(task(&service), &[], &rights)["ContainerSpec"]["Env"],
        json!(["PASSWORD=***"])
    );
    let mut spec = present(&service, &networks());
    assert!(json!(spec).to_string().contains("password=share"));
    conceal(&mut spec.task_template, &rights);
    let text = json!(spec).to_string();
    assert!(!text.contains("sesame") && !text.contains("password=share"), "{text}");
}
