//! What the router of a node must do, as a plain value.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use crate::kernel::wireguard::PublicKey;
use crate::{Ipv6Prefix, Subnet};

/// Everything that a node has to know to carry the packets of its tasks. Always whole, never a change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    /// This node's id, a key of `nodes`.
    pub node: String,
    /// All members that hold addresses, by id, this one included.
    pub nodes: BTreeMap<String, Node>,
    /// The networks that this node has tasks in, by id. Others may be missing.
    pub networks: BTreeMap<String, Network>,
    /// Addresses that belong to the cluster whatever `networks` says: they never lead to the outside.
    pub pool: Vec<Subnet>,
    /// The tasks of this node, by id.
    pub tasks: BTreeMap<String, Task>,
    /// Service addresses, and the addresses of the ready tasks behind each, on whatever node.
    pub services: BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Where other members reach this machine.
    pub underlay: IpAddr,
    /// The largest packet it sends and accepts there.
    pub mtu: u32,
    /// The addresses that it may give to tasks, of all networks.
    pub blocks: Vec<Subnet>,
    /// What is sent to it in encrypted networks is encrypted for this key. None: it has no part in them.
    pub key: Option<PublicKey>,
}

/// What carries packets to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    Clear,
    Encrypted(PublicKey),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Network {
    pub name: String,
    /// Never those of another network.
    pub subnets: Vec<Subnet>,
    /// Without a way out.
    pub internal: bool,
    /// Its packets are encrypted between nodes, or do not leave theirs.
    pub encrypted: bool,
    /// Its tasks and services have IPv6 addresses too, behind this prefix. All networks of a cluster have the same.
    pub ipv6: Option<Ipv6Prefix>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Task {
    /// File that pins the network namespace of its container.
    pub netns: PathBuf,
    /// Its address in each of its networks, by the network's id, the first network first.
    pub addresses: Vec<(String, Ipv4Addr)>,
}

/// Why a value is invalid. The router then goes on as before.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WantedError {
    #[error("this node ({0}) is not among the nodes")]
    Stranger(String),
    #[error("{first} and {second} share addresses: {subnet}")]
    Overlap { first: String, second: String, subnet: Subnet },
    #[error("task {task} has the address {address}, which is not of the network {network}")]
    Misplaced { task: String, address: Ipv4Addr, network: String },
    #[error("`{0}` cannot name a task: 1 to 64 letters, digits, - and _")]
    TaskId(String),
}

impl Wanted {
    /// The part that has IPv6 too. It leads nowhere outside.
    pub fn ipv6(&self) -> Option<(Ipv6Prefix, Wanted)> {
        let prefix = self.networks.values().find_map(|network| network.ipv6)?;
        let networks = self.networks.iter().filter(|(_, network)| network.ipv6 == Some(prefix));
        let networks: BTreeMap<String, Network> = networks
            .map(|(id, network)| (id.clone(), Network { internal: true, ..network.clone() }))
            .collect();
        let subnets: Vec<Subnet> =
            networks.values().flat_map(|network| &network.subnets).copied().collect();
        let has = |address| subnets.iter().any(|subnet| subnet.contains(address));
        let mut part = Wanted { networks, pool: Vec::new(), ..self.clone() };
        for node in part.nodes.values_mut() {
            node.blocks.retain(|block| has(block.network()));
        }
        for task in part.tasks.values_mut() {
            task.addresses.retain(|(_, address)| has(*address));
        }
        part.tasks.retain(|_, task| !task.addresses.is_empty());
        part.services.retain(|address, _| has(*address));
        Some((prefix, part))
    }

    /// Whose addresses have others behind a prefix.
    pub fn ipv6_subnets(&self) -> impl Iterator<Item = (Subnet, Ipv6Prefix)> {
        self.networks.values().flat_map(|network| {
            let prefix = network.ipv6;
            network.subnets.iter().filter_map(move |subnet| Some((*subnet, prefix?)))
        })
    }

    /// This node's own entry.
    pub fn own(&self) -> Option<&Node> {
        self.nodes.get(&self.node)
    }

    /// The nodes at the other ends of the tunnel.
    pub fn peers(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|(id, _)| **id != self.node).map(|(_, node)| node)
    }

    /// The blocks of other nodes that packets may go to and come from, each with its node. Blocks of encrypted
    /// networks are missing where either node has no key: there is no other way to them.
    pub fn far_blocks(&self) -> Vec<(&Node, Subnet, Carrier)> {
        let networks = self.networks.values().filter(|network| network.encrypted);
        let mut encrypted: Vec<Subnet> =
            networks.flat_map(|network| &network.subnets).copied().collect();
        encrypted.sort_by_key(|subnet| subnet.network());
        // They share no address, so only the last one that begins before it can have it.
        let is_encrypted = |block: &Subnet| {
            let before = encrypted.partition_point(|subnet| subnet.network() <= block.network());
            encrypted[..before].last().is_some_and(|subnet| subnet.contains(block.network()))
        };
        let can_encrypt = self.own().is_some_and(|own| own.key.is_some());
        let mut far = Vec::new();
        for node in self.peers() {
            for block in &node.blocks {
                let carrier = match is_encrypted(block) {
                    false => Some(Carrier::Clear),
                    true => node.key.filter(|_| can_encrypt).map(Carrier::Encrypted),
                };
                far.extend(carrier.map(|carrier| (node, *block, carrier)));
            }
        }
        far
    }

    /// All addresses of the cluster, none twice.
    pub fn inside(&self) -> Vec<Subnet> {
        let networks = self.networks.values().flat_map(|network| &network.subnets);
        let mut all: Vec<Subnet> = networks.chain(&self.pool).copied().collect();
        all.sort_by_key(|subnet| (subnet.network(), subnet.prefix_len()));
        let mut distinct: Vec<Subnet> = Vec::new();
        for subnet in all {
            if !distinct.last().is_some_and(|wider| wider.contains(subnet.network())) {
                distinct.push(subnet);
            }
        }
        distinct
    }

    /// Refuses values that would connect separate networks: isolation rests on addresses.
    pub fn check(&self) -> Result<(), WantedError> {
        if self.own().is_none() {
            return Err(WantedError::Stranger(self.node.clone()));
        }
        apart(self.networks.iter().flat_map(|(id, network)| {
            let name = format!("network {} ({id})", network.name);
            network.subnets.iter().map(move |subnet| (*subnet, name.clone()))
        }))?;
        apart(self.nodes.iter().flat_map(|(id, node)| {
            node.blocks.iter().map(move |block| (*block, format!("node {id}")))
        }))?;
        for (id, task) in &self.tasks {
            if !crate::bridge::is_id(id) {
                return Err(WantedError::TaskId(id.clone()));
            }
            for (network, address) in &task.addresses {
                let known = self.networks.get(network);
                let is_there =
                    known.is_some_and(|known| known.subnets.iter().any(|s| s.contains(*address)));
                if !is_there {
                    let (task, network) = (id.clone(), network.clone());
                    return Err(WantedError::Misplaced { task, address: *address, network });
                }
            }
        }
        Ok(())
    }
}

fn apart(subnets: impl Iterator<Item = (Subnet, String)>) -> Result<(), WantedError> {
    let mut all: Vec<_> = subnets.collect();
    all.sort_by_key(|(subnet, _)| subnet.network());
    for pair in all.windows(2) {
        let [(first, whose), (second, other)] = pair else { continue };
        if first.contains(second.network()) || second.contains(first.network()) {
            let (first, second, subnet) = (whose.clone(), other.clone(), *second);
            return Err(WantedError::Overlap { first, second, subnet });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::sample::{self, subnet};
    use super::*;

    #[test]
    fn the_sample_makes_sense() {
        assert_eq!(sample::wanted().check(), Ok(()));
    }

    #[test]
    fn networks_and_nodes_that_share_addresses_are_refused_by_name() {
        let mut wanted = sample::wanted();
        let other = Network { subnets: vec![subnet("10.1.0.128/25")], ..Network::default() };
        wanted.networks.insert("other".to_owned(), other);
        let error = wanted.check().unwrap_err().to_string();
        assert!(error.contains("shop") && error.contains("10.1.0.128/25"), "{error}");

        let mut wanted = sample::wanted();
        let blocks = vec![subnet("10.1.0.0/24")];
        wanted.nodes.get_mut("n2").unwrap().blocks = blocks;
        assert!(matches!(wanted.check(), Err(WantedError::Overlap { .. })));
    }

    #[test]
    fn a_task_outside_its_network_is_refused() {
        let mut wanted = sample::wanted();
        wanted.tasks.get_mut("a").unwrap().addresses[0].1 = [192, 0, 2, 1].into();
        assert!(matches!(wanted.check(), Err(WantedError::Misplaced { .. })));
    }

    #[test]
    fn an_encrypted_network_has_no_clear_way() {
        let mut wanted = sample::wanted();
        let carriers = |wanted: &Wanted| -> Vec<Carrier> {
            wanted.far_blocks().into_iter().map(|(_, _, carrier)| carrier).collect()
        };
        assert_eq!(carriers(&wanted), [Carrier::Clear]);
        wanted.networks.get_mut("1").unwrap().encrypted = true;
        let keys = ["n1", "n2"].map(|node| wanted.nodes[node].key.unwrap());
        assert_eq!(carriers(&wanted), [Carrier::Encrypted(keys[1])]);
        for node in ["n1", "n2"] {
            let key = wanted.nodes.get_mut(node).unwrap().key.take();
            assert_eq!(carriers(&wanted), [], "{node}");
            wanted.nodes.get_mut(node).unwrap().key = key;
        }
    }

    #[test]
    fn ipv6_is_for_its_networks_alone_and_stays_inside() {
        let mut wanted = sample::wanted();
        assert_eq!(wanted.ipv6(), None);
        let prefix = "fd01::/96".parse().unwrap();
        wanted.networks.get_mut("1").unwrap().ipv6 = Some(prefix);
        let (found, part) = wanted.ipv6().unwrap();
        assert_eq!((found, part.check()), (prefix, Ok(())));
        assert_eq!(part.tasks.keys().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(part.tasks["b"].addresses, [("1".to_owned(), [10, 1, 0, 3].into())]);
        assert_eq!(part.nodes["n1"].blocks, [subnet("10.1.0.0/28")]);
        assert!(part.networks.len() == 1 && part.networks["1"].internal);
        assert_eq!(part.services, wanted.services);
    }

    #[test]
    fn what_is_inside_is_told_once() {
        let mut wanted = sample::wanted();
        assert_eq!(wanted.inside(), [subnet("10.1.0.0/24"), subnet("10.2.0.0/24")]);
        wanted.pool = vec![subnet("10.0.0.0/14")];
        assert_eq!(wanted.inside(), [subnet("10.0.0.0/14")]);
    }
}
