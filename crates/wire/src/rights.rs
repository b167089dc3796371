//! Converts the rights of users to and from protobuf.

use std::collections::BTreeSet;

use cluster_model::rights::{Allowance, Rights};
use cluster_pb::control::v1 as pb;

use crate::ApiError;

/// Replaces a value that the user's role may not see.
pub const MASK: &str = "***";

pub fn rights_to_pb(rights: &Rights) -> pb::Rights {
    pb::Rights {
        role: rights.role.to_string(),
        stacks: rights.stacks.iter().cloned().collect(),
        allow: rights.allowed.iter().map(Allowance::to_string).collect(),
        branches_of: rights.branches_of.iter().cloned().collect(),
    }
}

pub fn rights_from_pb(rights: pb::Rights) -> Result<Rights, ApiError> {
    Ok(Rights {
        role: rights.role.parse().map_err(|problem| ApiError::invalid_field("role", problem))?,
        stacks: rights.stacks.into_iter().collect(),
        allowed: allowances_from_pb(&rights.allow)?,
        branches_of: rights.branches_of.into_iter().collect(),
    })
}

pub fn allowances_from_pb(texts: &[String]) -> Result<BTreeSet<Allowance>, ApiError> {
    texts
        .iter()
        .map(|text| text.parse().map_err(|problem| ApiError::invalid_field("allow", problem)))
        .collect()
}
