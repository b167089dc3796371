//! Validation of placement constraints, spread preferences and affinities.

use std::net::IpAddr;

use super::{LIST_MAX, ValidationError, excerpt, invalid, name};
use crate::constraint::{Constraint, ConstraintKey};
use crate::spec::{AffinityTarget, Placement};

/// Maximum length of one constraint in text form.
pub const CONSTRAINT_BYTES_MAX: usize = 1024;
const SPREAD_MAX: usize = 8;
const AFFINITIES_MAX: usize = 64;

pub(super) fn placement(placement: &Placement) -> Result<(), ValidationError> {
    let Placement { constraints, spread_over, max_per_node: _, strategy: _, affinities } =
        placement;
    if constraints.len() > LIST_MAX {
        let problem = format!("{} constraints are more than {LIST_MAX}", constraints.len());
        return invalid("constraints", problem);
    }
    for (index, constraint) in constraints.iter().enumerate() {
        check_constraint(&format!("constraints[{index}]"), constraint)?;
    }
    if spread_over.len() > SPREAD_MAX {
        let problem = format!("{} preferences are more than {SPREAD_MAX}", spread_over.len());
        return invalid("spread_over", problem);
    }
    for (index, key) in spread_over.iter().enumerate() {
        if !matches!(
            key,
            ConstraintKey::NodeLabel(_)
                | ConstraintKey::EngineLabel(_)
                | ConstraintKey::NodeHostname
        ) {
            let problem = format!(
                "`{key}` cannot be spread over; use a label such as node.labels.rack, or \
                 node.hostname"
            );
            return invalid(format!("spread_over[{index}]"), problem);
        }
        if key.to_string().len() > CONSTRAINT_BYTES_MAX {
            let problem = format!("is longer than {CONSTRAINT_BYTES_MAX} bytes");
            return invalid(format!("spread_over[{index}]"), problem);
        }
    }
    if affinities.len() > AFFINITIES_MAX {
        let problem = format!("{} affinities are more than {AFFINITIES_MAX}", affinities.len());
        return invalid("affinities", problem);
    }
    for (index, affinity) in affinities.iter().enumerate() {
        if affinity.weight == 0 || !(-100..=100).contains(&affinity.weight) {
            let problem = format!("{} is not -100 to -1 or 1 to 100", affinity.weight);
            return invalid(format!("affinities[{index}].weight"), problem);
        }
        match &affinity.target {
            AffinityTarget::Service(service) => {
                name(&format!("affinities[{index}].service"), service)?;
            }
            AffinityTarget::Node(constraint) => {
                check_constraint(&format!("affinities[{index}].node"), constraint)?;
            }
        }
    }
    Ok(())
}

fn check_constraint(field: &str, constraint: &Constraint) -> Result<(), ValidationError> {
    let text = constraint.to_string();
    if text.len() > CONSTRAINT_BYTES_MAX {
        let problem = format!(
            "is {} bytes long, more than {CONSTRAINT_BYTES_MAX}; write for example \
             node.labels.rack==a",
            text.len()
        );
        return invalid(field, problem);
    }
    if constraint.key == ConstraintKey::NodeIp {
        for value in constraint.rule.values() {
            check_ip_or_cidr(field, value)?;
        }
    }
    if text.contains(char::is_control) {
        return invalid(
            field,
            "contains a control character; write for example node.labels.rack==a",
        );
    }
    Ok(())
}

/// Validates an IP address or a CIDR range.
fn check_ip_or_cidr(field: &str, value: &str) -> Result<(), ValidationError> {
    let (base, prefix_len) = match value.split_once('/') {
        Some((base, prefix_len)) => (base, prefix_len.parse::<u8>().ok()),
        None => (value, Some(0)),
    };
    let is_valid = match (base.parse::<IpAddr>(), prefix_len) {
        (Ok(IpAddr::V4(_)), Some(prefix_len)) => prefix_len <= 32,
        (Ok(IpAddr::V6(_)), Some(prefix_len)) => prefix_len <= 128,
        (Ok(_), None) | (Err(_), _) => false,
    };
    if is_valid {
        return Ok(());
    }
    let problem = format!(
        "`{}` is neither an address nor a block; write for example node.ip==10.1.0.0/16",
        excerpt(value)
    );
    invalid(field, problem)
}
