//! Exposes the translation of service specs without a server, for the tests of other crates.

use cluster_pb::control::v1::{Network, StoredFile};
use cluster_pb::types::v1 as pb;
use serde_json::{Value, json};

use crate::route::API_VERSION;
use crate::{lenient, spec};

/// Returns the `Spec` that `docker service inspect` shows.
pub fn to_docker(service: &pb::Service, networks: &[Network]) -> Value {
    json!(spec::to_docker_spec(service, networks))
}

/// Returns the spec to store when a client sends `sent` to update `service`, or to create one if there is none.
pub fn from_docker(
    sent: &Value,
    service: Option<&pb::Service>,
    networks: &[Network],
    secrets: &[StoredFile],
) -> Result<pb::ServiceSpec, String> {
    let refs = spec::ReferencedObjects { networks, secrets, configs: &[] };
    let prepared = lenient::from_value(sent).and_then(|sent| match service {
        Some(service) => spec::update(sent, service, API_VERSION, &refs),
        None => spec::create(sent, &refs),
    });
    prepared.map(|prepared| prepared.spec).map_err(|error| error.message)
}
