//! Placement constraints: conditions on nodes, a superset of Swarm's grammar.
//!
//! The forms are `KEY==VALUE`, `KEY!=VALUE`, `KEY<VALUE` and the other comparisons, `KEY in (A, B)`, `KEY !in (A, B)`,
//! `KEY exists` and `KEY !exists`. This module defines the types and evaluates them, `parse` defines the syntax, and
//! `order` compares values.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::node::Node;

mod order;
mod parse;

pub use parse::{MAX_CONSTRAINT_CHARS, MAX_LIST_VALUES, ParseConstraintError};

/// One condition a node must meet. All of a task's constraints must hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Constraint {
    pub key: ConstraintKey,
    pub rule: ConstraintRule,
}

/// The node attribute that a constraint tests. A missing label reads as the empty string.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConstraintKey {
    NodeId,
    NodeHostname,
    NodeIp,
    /// `node.role` with its legacy meaning: every node that runs tasks is a worker. The parser returns this variant,
    /// and releases 0.1.0 and 0.2.0 stored it. See [`ConstraintKey::MachineRole`] for the current meaning.
    NodeRole,
    PlatformOs,
    PlatformArch,
    /// A label that operators set on the node.
    NodeLabel(String),
    /// A label from the worker's command line.
    EngineLabel(String),
    /// `node.role` as in Swarm: `manager` if a manager runs on the same host, otherwise `worker`.
    MachineRole,
}

/// The test that is applied to the attribute. Equality ignores case, as in Swarm. Ordering comparisons match only
/// between two numbers or two versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConstraintRule {
    Equal(String),
    NotEqual(String),
    Less(String),
    AtMost(String),
    Greater(String),
    AtLeast(String),
    In(Vec<String>),
    NotIn(Vec<String>),
    /// The label exists, or the attribute is not empty.
    Exists,
    NotExists,
}

impl Constraint {
    /// Returns whether a node meets the constraint.
    pub fn matches_node(&self, node: &Node) -> bool {
        let equals = |expected: &String| self.key.equals(node, expected);
        let compares = |expected: &str, accepts: fn(Ordering) -> bool| {
            order::compare(&self.key.value(node), expected).is_some_and(accepts)
        };
        match &self.rule {
            ConstraintRule::Equal(expected) => equals(expected),
            ConstraintRule::NotEqual(expected) => !equals(expected),
            ConstraintRule::Less(expected) => compares(expected, Ordering::is_lt),
            ConstraintRule::AtMost(expected) => compares(expected, Ordering::is_le),
            ConstraintRule::Greater(expected) => compares(expected, Ordering::is_gt),
            ConstraintRule::AtLeast(expected) => compares(expected, Ordering::is_ge),
            ConstraintRule::In(expected) => expected.iter().any(equals),
            ConstraintRule::NotIn(expected) => !expected.iter().any(equals),
            ConstraintRule::Exists => self.key.exists(node),
            ConstraintRule::NotExists => !self.key.exists(node),
        }
    }
}

impl Constraint {
    /// Returns the constraint with the architecture names that nodes and images use, such as amd64 and arm64. Docker's
    /// nodes report the kernel's names instead.
    ///
    /// Call this when a spec is admitted. [`Constraint::matches_node`] must not normalize: `apply` calls it, and
    /// managers of 0.1.0 compare the names literally, so old and new managers would reach different states.
    pub fn with_normalized_arch(&self) -> Self {
        let mut normalized = self.clone();
        if self.key != ConstraintKey::PlatformArch {
            return normalized;
        }
        match &mut normalized.rule {
            ConstraintRule::Equal(value) | ConstraintRule::NotEqual(value) => normalize_arch(value),
            ConstraintRule::In(values) | ConstraintRule::NotIn(values) => {
                values.iter_mut().for_each(normalize_arch)
            }
            ConstraintRule::Less(_)
            | ConstraintRule::AtMost(_)
            | ConstraintRule::Greater(_)
            | ConstraintRule::AtLeast(_)
            | ConstraintRule::Exists
            | ConstraintRule::NotExists => {}
        }
        normalized
    }
}

fn normalize_arch(value: &mut String) {
    let canonical = match value.to_ascii_lowercase().as_str() {
        "x86_64" | "x86-64" | "x64" => "amd64",
        "aarch64" | "armv8" => "arm64",
        "i386" | "i686" | "x86" => "386",
        "armv7l" | "armv7" | "armhf" => "arm",
        _ => return,
    };
    canonical.clone_into(value);
}

impl ConstraintRule {
    /// Returns the operands that the attribute is compared with.
    pub fn values(&self) -> &[String] {
        match self {
            ConstraintRule::Equal(value)
            | ConstraintRule::NotEqual(value)
            | ConstraintRule::Less(value)
            | ConstraintRule::AtMost(value)
            | ConstraintRule::Greater(value)
            | ConstraintRule::AtLeast(value) => std::slice::from_ref(value),
            ConstraintRule::In(values) | ConstraintRule::NotIn(values) => values,
            ConstraintRule::Exists | ConstraintRule::NotExists => &[],
        }
    }
}

impl ConstraintKey {
    /// Returns the node's value for this key, which is empty for a missing label.
    pub fn value<'a>(&self, node: &'a Node) -> Cow<'a, str> {
        let text = match self {
            ConstraintKey::NodeId => return Cow::Owned(node.id.to_string()),
            ConstraintKey::NodeHostname => &node.name,
            ConstraintKey::NodeIp => &node.description.address,
            ConstraintKey::MachineRole if node.is_manager_host => "manager",
            ConstraintKey::NodeRole | ConstraintKey::MachineRole => "worker",
            ConstraintKey::PlatformOs => &node.description.os,
            ConstraintKey::PlatformArch => &node.description.arch,
            ConstraintKey::NodeLabel(name) => label(&node.spec.labels, name),
            ConstraintKey::EngineLabel(name) => label(&node.description.labels, name),
        };
        Cow::Borrowed(text)
    }

    fn equals(&self, node: &Node, expected: &str) -> bool {
        match self {
            ConstraintKey::NodeIp => ip_matches(&node.description.address, expected),
            _ => self.value(node).eq_ignore_ascii_case(expected),
        }
    }

    /// Returns whether the label exists, or the attribute is not empty.
    pub fn exists(&self, node: &Node) -> bool {
        match self {
            ConstraintKey::NodeLabel(name) => node.spec.labels.contains_key(name),
            ConstraintKey::EngineLabel(name) => node.description.labels.contains_key(name),
            _ => !self.value(node).is_empty(),
        }
    }
}

fn label<'a>(labels: &'a BTreeMap<String, String>, name: &str) -> &'a str {
    labels.get(name).map_or("", String::as_str)
}

/// Returns whether `address` equals the IP address in `expected`, or lies in its CIDR block.
fn ip_matches(address: &str, expected: &str) -> bool {
    let Ok(address) = address.parse::<IpAddr>() else { return false };
    let (network, prefix_len) = match expected.split_once('/') {
        Some((network, prefix_len)) => (network, prefix_len.parse::<u32>().ok()),
        None => (expected, Some(128)),
    };
    let (Ok(network), Some(prefix_len)) = (network.parse::<IpAddr>(), prefix_len) else {
        return false;
    };
    match (address, network) {
        (IpAddr::V4(a), IpAddr::V4(n)) => {
            let mask = u32::MAX.checked_shl(32 - prefix_len.min(32)).unwrap_or(0);
            u32::from(a) & mask == u32::from(n) & mask
        }
        (IpAddr::V6(a), IpAddr::V6(n)) => {
            let mask = u128::MAX.checked_shl(128 - prefix_len.min(128)).unwrap_or(0);
            u128::from(a) & mask == u128::from(n) & mask
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
