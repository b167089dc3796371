//! Nodes as a swarm has them: the manager and the worker of one machine are one node, with the worker's id and name.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use cluster_pb::control::v1::{GetClusterResponse, ManagerStatus};
use cluster_pb::types::v1::{GenericResource, Node, NodeDescription};
use serde_json::{Value, json};

use crate::system::{SERVER_VERSION, kernel_arch, plugins};
use crate::time::moment;

#[derive(Clone, Copy, Debug)]
pub enum Machine<'a> {
    Worker(&'a Node),
    Both(&'a Node, &'a ManagerStatus),
    Manager(&'a ManagerStatus),
}

/// Where an address has several workers or managers, it is not known which belong together, and none are joined.
pub fn all<'a>(
    workers: impl Iterator<Item = &'a Node>,
    managers: &'a [ManagerStatus],
) -> Vec<Machine<'a>> {
    let mut machines: Vec<Machine> = workers.map(Machine::Worker).collect();
    for manager in managers {
        let address = host(&manager.address);
        let is_alone = managers.iter().filter(|it| host(&it.address) == address).count() == 1;
        let is_there = |it: &&mut Machine| it.worker().is_some_and(|it| address_of(it) == address);
        let mut there = machines.iter_mut().filter(is_there);
        match (there.next(), there.next()) {
            (Some(machine), None) if is_alone => {
                *machine = machine.worker().map_or(*machine, |it| Machine::Both(it, manager));
            }
            _ => machines.push(Machine::Manager(manager)),
        }
    }
    machines
}

pub fn has_manager_beside(worker: &Node, managers: &[ManagerStatus]) -> bool {
    managers.iter().any(|manager| host(&manager.address) == address_of(worker))
}

impl<'a> Machine<'a> {
    pub fn worker(self) -> Option<&'a Node> {
        match self {
            Self::Worker(worker) | Self::Both(worker, _) => Some(worker),
            Self::Manager(_) => None,
        }
    }

    pub fn manager(self) -> Option<&'a ManagerStatus> {
        match self {
            Self::Manager(manager) | Self::Both(_, manager) => Some(manager),
            Self::Worker(_) => None,
        }
    }

    pub fn id(self) -> &'a str {
        match self {
            Self::Worker(worker) | Self::Both(worker, _) => &worker.id,
            Self::Manager(manager) => &manager.id,
        }
    }

    pub fn name(self) -> &'a str {
        match self {
            Self::Worker(worker) | Self::Both(worker, _) => &worker.name,
            Self::Manager(manager) => &manager.name,
        }
    }

    pub fn address(self) -> String {
        match self {
            Self::Worker(worker) | Self::Both(worker, _) => address_of(worker).to_owned(),
            Self::Manager(manager) => host(&manager.address),
        }
    }

    pub fn role(self) -> &'static str {
        if self.manager().is_some() { "manager" } else { "worker" }
    }

    /// In a swarm, a manager that runs no tasks is a drained one.
    pub fn availability(self) -> &'a str {
        self.worker().map_or("drain", |worker| &worker.availability)
    }

    pub fn labels(self) -> &'a BTreeMap<String, String> {
        self.worker().map_or(const { &BTreeMap::new() }, |worker| &worker.labels)
    }

    /// Those that the worker was started with.
    pub fn engine_labels(self) -> &'a BTreeMap<String, String> {
        self.description().map_or(const { &BTreeMap::new() }, |known| &known.labels)
    }

    pub fn description(self) -> Option<&'a NodeDescription> {
        self.worker()?.description.as_ref()
    }

    pub fn shown(self, cluster: &GetClusterResponse) -> Value {
        let (version, created_at_ms, updated_at_ms, state) = match self {
            Self::Worker(it) | Self::Both(it, _) => {
                (it.version, it.created_at_ms, it.state_since_ms, it.state.as_str())
            }
            Self::Manager(it) => {
                let state = if it.heard { "ready" } else { "down" };
                (cluster.object_version, cluster.created_at_ms, 0, state)
            }
        };
        let message = self.worker().map(|it| &it.message).filter(|it| !it.is_empty());
        json!({
            "ID": self.id(),
            "Version": { "Index": version },
            "CreatedAt": moment(created_at_ms),
            "UpdatedAt": moment(updated_at_ms.max(created_at_ms)),
            "Spec": {
                "Labels": self.labels(),
                "Role": self.role(),
                "Availability": self.availability(),
            },
            "Description": self.described(),
            "Status": { "State": state, "Message": message, "Addr": self.address() },
            "ManagerStatus": self.manager().map(|it| manager_status(it.leader, it.heard, &it.address)),
        })
    }

    fn described(self) -> Value {
        let known = self.description();
        let capacity = known.and_then(|it| it.capacity).unwrap_or_default();
        let generic: Vec<Value> =
            known.iter().flat_map(|it| &it.generic).flat_map(generic_resources).collect();
        json!({
            "Hostname": self.name(),
            "Platform": {
                "Architecture": known.map_or("", |it| kernel_arch(&it.arch)),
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

pub fn manager_status(leads: bool, is_heard: bool, address: &str) -> Value {
    let reachability = if is_heard { "reachable" } else { "unreachable" };
    json!({ "Leader": leads, "Reachability": reachability, "Addr": address })
}

fn generic_resources(resource: &GenericResource) -> Vec<Value> {
    let GenericResource { kind, count, names } = resource;
    if names.is_empty() {
        return vec![json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": count } })];
    }
    let named = |name| json!({ "NamedResourceSpec": { "Kind": kind, "Value": name } });
    names.iter().map(named).collect()
}

fn address_of(worker: &Node) -> &str {
    worker.description.as_ref().map_or("", |known| &known.address)
}

/// Without the port. A manager may be known by a host name.
fn host(address: &str) -> String {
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
    fn a_manager_joins_the_only_worker_of_its_address() {
        let workers = [("a", "fd00::1"), ("b", "10.0.0.2"), ("c", "10.0.0.2")];
        let workers = workers.map(|(name, address)| worker(name, address));
        let managers = [("m1", "[fd00::1]:7100"), ("m2", "10.0.0.2:7100"), ("m3", "host:7100")];
        let managers = managers.map(|(name, address)| manager(name, address));
        let told = |it: Machine| format!("{} {} {}", it.id(), it.role(), it.address());
        assert_eq!(
            all(workers.iter(), &managers).into_iter().map(told).collect::<Vec<_>>(),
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
