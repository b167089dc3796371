//! Converts the runtimes that a node offers to and from protobuf.

use cluster_model::runtime::{NodeRuntimes, RuntimeProbe};
use cluster_model::validate;
use cluster_pb::types::v1 as pb;

/// Maximum number of runtimes of one node.
pub const MAX_RUNTIMES: usize = 16;
/// Maximum number of characters that are kept of a version or an error.
const MAX_DETAIL_CHARS: usize = 300;

pub fn to_pb(runtimes: &NodeRuntimes) -> pb::NodeRuntimes {
    let convert = |probe: &RuntimeProbe| pb::RuntimeProbe {
        works: probe.works,
        detail: probe.detail.clone(),
    };
    pb::NodeRuntimes {
        oci: runtimes.oci.iter().map(|(name, probe)| (name.clone(), convert(probe))).collect(),
        user_namespaces: runtimes.user_namespaces.as_ref().map(convert),
    }
}

/// Converts a worker's report, and bounds its size because it is stored in the cluster's state.
pub fn from_pb(runtimes: pb::NodeRuntimes) -> NodeRuntimes {
    let convert = |probe: pb::RuntimeProbe| RuntimeProbe {
        works: probe.works,
        detail: probe
            .detail
            .replace(char::is_control, " ")
            .chars()
            .take(MAX_DETAIL_CHARS)
            .collect(),
    };
    let named =
        runtimes.oci.into_iter().filter(|(name, _)| validate::runtime_name("", name).is_ok());
    NodeRuntimes {
        oci: named.take(MAX_RUNTIMES).map(|(name, probe)| (name, convert(probe))).collect(),
        user_namespaces: runtimes.user_namespaces.map(convert),
    }
}
