//! Placement constraints: conditions on nodes, a superset of Swarm's grammar.
//!
//! `KEY==VALUE`, `KEY!=VALUE`, `KEY<VALUE` and the other orders, `KEY in (A, B)`, `KEY !in (A, B)`,
//! `KEY exists`, `KEY !exists`. Here are the types and their meaning, in `parse` their text, in
//! `order` what is less than what.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::node::Node;

mod order;
mod parse;

pub use parse::{CHARACTERS_MAX, ParseConstraintError, VALUES_MAX};

/// One condition a node must meet. All of a task's constraints must hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Constraint {
    pub key: Key,
    pub rule: Rule,
}

/// What of a node is looked at. A label that a node lacks reads as the empty string.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Key {
    NodeId,
    NodeHostname,
    NodeIp,
    /// `node.role` as it is parsed, and as 0.1.0 and 0.2.0 stored it: every node that runs tasks is a worker. Managers
    /// store [`Key::MachineRole`] in its place.
    NodeRole,
    PlatformOs,
    PlatformArch,
    /// Set by operators.
    NodeLabel(String),
    /// Set by the worker's own command line.
    EngineLabel(String),
    /// `node.role` as Swarm has it: `manager` where a manager runs on the same machine, else `worker`.
    MachineRole,
}

/// What is asked of the value. Equality ignores case, as in Swarm; the orders hold only between two
/// numbers or two versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rule {
    Equal(String),
    NotEqual(String),
    Less(String),
    AtMost(String),
    Greater(String),
    AtLeast(String),
    In(Vec<String>),
    NotIn(Vec<String>),
    /// The label is there, or the value is not empty.
    Exists,
    NotExists,
}

impl Constraint {
    /// Whether a node meets the constraint.
    pub fn holds(&self, node: &Node) -> bool {
        let is = |wanted: &String| self.key.equals(node, wanted);
        let ordered = |wanted: &str, good: fn(Ordering) -> bool| {
            order::compare(&self.key.value(node), wanted).is_some_and(good)
        };
        match &self.rule {
            Rule::Equal(wanted) => is(wanted),
            Rule::NotEqual(wanted) => !is(wanted),
            Rule::Less(wanted) => ordered(wanted, Ordering::is_lt),
            Rule::AtMost(wanted) => ordered(wanted, Ordering::is_le),
            Rule::Greater(wanted) => ordered(wanted, Ordering::is_gt),
            Rule::AtLeast(wanted) => ordered(wanted, Ordering::is_ge),
            Rule::In(wanted) => wanted.iter().any(is),
            Rule::NotIn(wanted) => !wanted.iter().any(is),
            Rule::Exists => self.key.exists(node),
            Rule::NotExists => !self.key.exists(node),
        }
    }
}

impl Constraint {
    /// The same with architectures as nodes call them: amd64 and arm64, as images do. Docker's nodes say it
    /// as the kernel does.
    ///
    /// For specs on their way in. [`Constraint::holds`] must not do it: `apply` asks that, and managers of the
    /// first release compare it literally.
    pub fn in_words_of_nodes(&self) -> Self {
        let mut same = self.clone();
        if self.key != Key::PlatformArch {
            return same;
        }
        match &mut same.rule {
            Rule::Equal(value) | Rule::NotEqual(value) => name_architecture(value),
            Rule::In(values) | Rule::NotIn(values) => values.iter_mut().for_each(name_architecture),
            Rule::Less(_)
            | Rule::AtMost(_)
            | Rule::Greater(_)
            | Rule::AtLeast(_)
            | Rule::Exists
            | Rule::NotExists => {}
        }
        same
    }
}

fn name_architecture(value: &mut String) {
    let known = match value.to_ascii_lowercase().as_str() {
        "x86_64" | "x86-64" | "x64" => "amd64",
        "aarch64" | "armv8" => "arm64",
        "i386" | "i686" | "x86" => "386",
        "armv7l" | "armv7" | "armhf" => "arm",
        _ => return,
    };
    known.clone_into(value);
}

impl Rule {
    /// What the user wrote to compare with.
    pub fn values(&self) -> &[String] {
        match self {
            Rule::Equal(value)
            | Rule::NotEqual(value)
            | Rule::Less(value)
            | Rule::AtMost(value)
            | Rule::Greater(value)
            | Rule::AtLeast(value) => std::slice::from_ref(value),
            Rule::In(values) | Rule::NotIn(values) => values,
            Rule::Exists | Rule::NotExists => &[],
        }
    }
}

impl Key {
    /// What a node has under the key; empty when it lacks the label.
    pub fn value<'a>(&self, node: &'a Node) -> Cow<'a, str> {
        let text = match self {
            Key::NodeId => return Cow::Owned(node.id.to_string()),
            Key::NodeHostname => &node.name,
            Key::NodeIp => &node.description.address,
            Key::MachineRole if node.is_beside_manager => "manager",
            Key::NodeRole | Key::MachineRole => "worker",
            Key::PlatformOs => &node.description.os,
            Key::PlatformArch => &node.description.arch,
            Key::NodeLabel(name) => label(&node.spec.labels, name),
            Key::EngineLabel(name) => label(&node.description.labels, name),
        };
        Cow::Borrowed(text)
    }

    fn equals(&self, node: &Node, wanted: &str) -> bool {
        match self {
            Key::NodeIp => ip_matches(&node.description.address, wanted),
            _ => self.value(node).eq_ignore_ascii_case(wanted),
        }
    }

    /// The label is there, or the value is not empty.
    pub fn exists(&self, node: &Node) -> bool {
        match self {
            Key::NodeLabel(name) => node.spec.labels.contains_key(name),
            Key::EngineLabel(name) => node.description.labels.contains_key(name),
            _ => !self.value(node).is_empty(),
        }
    }
}

fn label<'a>(labels: &'a BTreeMap<String, String>, name: &str) -> &'a str {
    labels.get(name).map_or("", String::as_str)
}

/// An address equals an address or lies in a CIDR block.
fn ip_matches(address: &str, wanted: &str) -> bool {
    let Ok(address) = address.parse::<IpAddr>() else { return false };
    let (network, bits) = match wanted.split_once('/') {
        Some((network, bits)) => (network, bits.parse::<u32>().ok()),
        None => (wanted, Some(128)),
    };
    let (Ok(network), Some(bits)) = (network.parse::<IpAddr>(), bits) else { return false };
    match (address, network) {
        (IpAddr::V4(a), IpAddr::V4(n)) => {
            let mask = u32::MAX.checked_shl(32 - bits.min(32)).unwrap_or(0);
            u32::from(a) & mask == u32::from(n) & mask
        }
        (IpAddr::V6(a), IpAddr::V6(n)) => {
            let mask = u128::MAX.checked_shl(128 - bits.min(128)).unwrap_or(0);
            u128::from(a) & mask == u128::from(n) & mask
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
