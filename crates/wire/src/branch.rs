//! Converts branch policies to and from protobuf.

use cluster_model::branch::{BranchPolicy, DataRule};
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1 as pb;

use crate::ApiError;
use crate::ingress::{route_from_pb, route_to_pb};
use crate::spec::{resources_from_pb, resources_to_pb};

pub fn policy_to_pb(policy: &BranchPolicy) -> pb::BranchPolicy {
    let shared = |wanted: FileKind| {
        let files = policy.shared_files.iter().filter(|(kind, _)| *kind == wanted);
        files.map(|(_, name)| name.clone()).collect()
    };
    let data = policy.data.clone().into_iter();
    pb::BranchPolicy {
        route: Some(route_to_pb(&policy.route)),
        data: data
            .map(|(key, DataRule { volume, mask })| (key, pb::branch_policy::Data { volume, mask }))
            .collect(),
        shared_secrets: shared(FileKind::Secret),
        shared_configs: shared(FileKind::Config),
        outgoing: policy.outgoing.iter().cloned().collect(),
        lifetime_ms: policy.lifetime_ms,
        max_branches: policy.max_branches,
        limits: Some(resources_to_pb(policy.limits)),
        disk_bytes: policy.disk_bytes,
    }
}

pub fn policy_from_pb(policy: pb::BranchPolicy) -> Result<BranchPolicy, ApiError> {
    let secrets = policy.shared_secrets.into_iter().map(|name| (FileKind::Secret, name));
    let configs = policy.shared_configs.into_iter().map(|name| (FileKind::Config, name));
    let data = policy.data.into_iter();
    Ok(BranchPolicy {
        route: route_from_pb(policy.route.unwrap_or_default())?,
        data: data
            .map(|(key, data)| (key, DataRule { volume: data.volume, mask: data.mask }))
            .collect(),
        shared_files: secrets.chain(configs).collect(),
        outgoing: policy.outgoing.into_iter().collect(),
        lifetime_ms: policy.lifetime_ms,
        max_branches: policy.max_branches,
        limits: resources_from_pb(policy.limits),
        disk_bytes: policy.disk_bytes,
    })
}
