//! Docker's `ServiceSpec` to ours and back. Values in, values out.

mod show;
mod types;

use cluster_model::network::Range;
use cluster_pb::control::v1::Network;
use cluster_pb::types::v1 as pb;
use serde_json::{Value, json};

pub use self::show::image;
use self::types::Labels;
use crate::access::Rights;

const DOCKER_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];
const SECRETS_FOLDER: &str = "/run/secrets/";

/// A `TaskTemplate`, which is also the `Spec` of a task.
pub fn task_template(task: &pb::TaskSpec, networks: &[Network], rights: &Rights) -> Value {
    let mut shown = show::task(task, networks);
    for variable in shown.container_spec.iter_mut().flat_map(|container| &mut container.env) {
        *variable = rights.variable(variable);
    }
    json!(shown)
}

pub fn labels(spec: &pb::ServiceSpec) -> Labels {
    spec.labels.clone()
}

/// With the length of its subnet. One address without it makes Prometheus lose all targets.
pub fn cidr(address: &pb::NetworkAddress, networks: &[Network]) -> String {
    let network = networks.iter().find(|network| network.id == address.network_id);
    let subnets = network.into_iter().flat_map(|network| &network.subnets);
    let mut subnets = subnets.filter_map(|subnet| subnet.parse::<Range>().ok());
    let own = address.address.parse().ok().and_then(|own| subnets.find(|it| it.contains(own)));
    format!("{}/{}", address.address, own.map_or(32, Range::prefix))
}
