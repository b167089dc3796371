//! Presents managers and workers as Swarm nodes. A manager and a worker on the same host form one node, which has the
//! worker's ID and name.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use cluster_pb::control::v1::{GetClusterResponse, ManagerStatus};
use cluster_pb::types::v1::{GenericResource, Node, NodeDescription};
use serde_json::{Value, json};

use crate::system::{SERVER_VERSION, kernel_arch, plugins};
use crate::time::format_time;

#[derive(Clone, Copy, Debug)]
pub enum SwarmNode<'a> {
    Worker(&'a Node),
    Colocated(&'a Node, &'a ManagerStatus),
    Manager(&'a ManagerStatus),
}

/// Pairs managers with workers by address. Workers and managers stay separate nodes if their address is ambiguous, that
/// is, if it has several workers or several managers.
pub fn pair_by_address<'a>(
    workers: impl Iterator<Item = &'a Node>,
    managers: &'a [ManagerStatus],
) -> Vec<SwarmNode<'a>> {
    let mut nodes: Vec<SwarmNode> = workers.map(SwarmNode::Worker).collect();
    for manager in managers {
        let address = strip_port(&manager.address);
        let is_only_manager =
            managers.iter().filter(|other| strip_port(&other.address) == address).count() == 1;
        let has_same_address = |candidate: &&mut SwarmNode| {
            candidate.worker().is_some_and(|worker| worker_address(worker) == address)
        };
        let mut colocated = nodes.iter_mut().filter(has_same_address);
        match (colocated.next(), colocated.next()) {
            (Some(node), None) if is_only_manager => {
                *node = node.worker().map_or(*node, |worker| SwarmNode::Colocated(worker, manager));
            }
            _ => nodes.push(SwarmNode::Manager(manager)),
        }
    }
    nodes
}

pub fn has_colocated_manager(worker: &Node, managers: &[ManagerStatus]) -> bool {
    managers.iter().any(|manager| strip_port(&manager.address) == worker_address(worker))
}

impl<'a> SwarmNode<'a> {
    pub fn worker(self) -> Option<&'a Node> {
        match self {
            Self::Worker(worker) | Self::Colocated(worker, _) => Some(worker),
            Self::Manager(_) => None,
        }
    }

    pub fn manager(self) -> Option<&'a ManagerStatus> {
        match self {
            Self::Manager(manager) | Self::Colocated(_, manager) => Some(manager),
            Self::Worker(_) => None,
        }
    }

    pub fn id(self) -> &'a str {
        match self {
            Self::Worker(worker) | Self::Colocated(worker, _) => &worker.id,
            Self::Manager(manager) => &manager.id,
        }
    }

    pub fn name(self) -> &'a str {
        match self {
            Self::Worker(worker) | Self::Colocated(worker, _) => &worker.name,
            Self::Manager(manager) => &manager.name,
        }
    }

    pub fn address(self) -> String {
        match self {
            Self::Worker(worker) | Self::Colocated(worker, _) => worker_address(worker).to_owned(),
            Self::Manager(manager) => strip_port(&manager.address),
        }
    }

    pub fn role(self) -> &'static str {
        if self.manager().is_some() { "manager" } else { "worker" }
    }

    /// Reports `drain` for a manager without a worker, which is how Swarm represents a manager that runs no tasks.
    pub fn availability(self) -> &'a str {
        self.worker().map_or("drain", |worker| &worker.availability)
    }

    pub fn labels(self) -> &'a BTreeMap<String, String> {
        self.worker().map_or(const { &BTreeMap::new() }, |worker| &worker.labels)
    }

    /// Returns the labels that the worker was started with.
    pub fn engine_labels(self) -> &'a BTreeMap<String, String> {
        self.description().map_or(const { &BTreeMap::new() }, |description| &description.labels)
    }

    pub fn description(self) -> Option<&'a NodeDescription> {
        self.worker()?.description.as_ref()
    }

    pub fn to_json(self, cluster: &GetClusterResponse) -> Value {
        let (version, created_at_ms, updated_at_ms, state) = match self {
            Self::Worker(worker) | Self::Colocated(worker, _) => {
                (worker.version, worker.created_at_ms, worker.state_since_ms, worker.state.as_str())
            }
            Self::Manager(manager) => {
                // `heard` means that the manager is reachable.
                let state = if manager.heard { "ready" } else { "down" };
                (cluster.object_version, cluster.created_at_ms, 0, state)
            }
        };
        let message =
            self.worker().map(|member| &member.message).filter(|member| !member.is_empty());
        json!({
            "ID": self.id(),
            "Version": { "Index": version },
            "CreatedAt": format_time(created_at_ms),
            "UpdatedAt": format_time(updated_at_ms.max(created_at_ms)),
            "Spec": {
                "Labels": self.labels(),
                "Role": self.role(),
                "Availability": self.availability(),
            },
            "Description": self.description_json(),
            "Status": { "State": state, "Message": message, "Addr": self.address() },
            "ManagerStatus": self.manager().map(|manager| manager_status(manager.leader, manager.heard, &manager.address)),
        })
    }

    fn description_json(self) -> Value {
        let description = self.description();
        let capacity = description.and_then(|info| info.capacity).unwrap_or_default();
        let generic: Vec<Value> =
            description.iter().flat_map(|info| &info.generic).flat_map(generic_resources).collect();
        json!({
            "Hostname": self.name(),
            "Platform": {
                "Architecture": description.map_or("", |info| kernel_arch(&info.arch)),
                "OS": "linux",
            },
            "Resources": {
                "NanoCPUs": capacity.cpu_nanos,
                "MemoryBytes": capacity.memory_bytes,
                "GenericResources": (!generic.is_empty()).then_some(generic),
            },
            "Engine": {
                "EngineVersion": SERVER_VERSION,
                "Labels": self.engine_labels(),
                "Plugins": plugins().map(|(kind, name)| json!({ "Type": kind, "Name": name })),
            },
            "TLSInfo": {},
        })
    }
}

pub fn manager_status(is_leader: bool, is_reachable: bool, address: &str) -> Value {
    let reachability = if is_reachable { "reachable" } else { "unreachable" };
    json!({ "Leader": is_leader, "Reachability": reachability, "Addr": address })
}

fn generic_resources(resource: &GenericResource) -> Vec<Value> {
    let GenericResource { kind, count, names } = resource;
    if names.is_empty() {
        return vec![json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": count } })];
    }
    let named = |name| json!({ "NamedResourceSpec": { "Kind": kind, "Value": name } });
    names.iter().map(named).collect()
}

fn worker_address(worker: &Node) -> &str {
    worker.description.as_ref().map_or("", |description| &description.address)
}

/// Strips the port from a manager's address, which may be an IP address or a hostname.
fn strip_port(address: &str) -> String {
    match address.parse::<SocketAddr>() {
        Ok(address) => address.ip().to_string(),
        Err(_) => address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(name: &str, address: &str) -> Node {
        let description = Some(NodeDescription { address: address.into(), ..Default::default() });
        Node { id: name.into(), name: name.into(), description, ..Default::default() }
    }

    fn manager(name: &str, address: &str) -> ManagerStatus {
        let (id, name, address) = (name.into(), name.into(), address.into());
        ManagerStatus { id, name, address, ..Default::default() }
    }

    #[test]
    fn manager_is_paired_with_sole_worker_at_its_address() {
        let workers = [("a", "fd00::1"), ("b", "10.0.0.2"), ("c", "10.0.0.2")];
        let workers = workers.map(|(name, address)| worker(name, address));
        let managers = [("m1", "[fd00::1]:7100"), ("m2", "10.0.0.2:7100"), ("m3", "host:7100")];
        let managers = managers.map(|(name, address)| manager(name, address));
        let describe =
            |node: SwarmNode| format!("{} {} {}", node.id(), node.role(), node.address());
        assert_eq!(
            pair_by_address(workers.iter(), &managers)
                .into_iter()
                .map(describe)
                .collect::<Vec<_>>(),
            [
                "a manager fd00::1",
                "b worker 10.0.0.2",
                "c worker 10.0.0.2",
                "m2 manager 10.0.0.2",
                "m3 manager host"
            ]
        );
    }
}
