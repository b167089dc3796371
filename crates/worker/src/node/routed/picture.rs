//! What router and resolver of this node have to do, from what managers sent and the tasks here.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::Ipv4Addr;

use cluster_network::router::{self, Wanted};
use cluster_network::{Subnet, names};

use super::{Here, Own};
use crate::networks::{ClusterNetwork, Networks, RemovedServices};

type Problem = cluster_network::SubnetError;

fn subnets(texts: &[String]) -> Result<Vec<Subnet>, Problem> {
    texts.iter().map(|text| text.parse()).collect()
}

/// What the router has to do.
pub(super) fn wanted(
    own: &Own,
    told: &Networks,
    tasks: &BTreeMap<String, Here>,
) -> Result<Wanted, Problem> {
    let mut nodes = BTreeMap::new();
    for (id, member) in &told.nodes {
        let mtu = if member.mtu == 0 { own.mtu } else { member.mtu };
        let blocks = subnets(&member.blocks)?;
        // Without a key that makes sense there is no way to it, which is the safe side.
        let key = member.public_key.parse().ok();
        nodes.insert(id.clone(), router::Node { underlay: member.address, mtu, blocks, key });
    }
    let (underlay, mtu) = (own.underlay, own.mtu);
    let itself = router::Node { underlay, mtu, blocks: Vec::new(), key: None };
    let known = nodes.entry(own.node.clone()).or_insert(itself);
    // Managers may still send an earlier address or key.
    known.underlay = underlay;
    known.key = own.encryption.as_ref().and_then(|encryption| encryption.public_key.parse().ok());
    let mut networks = BTreeMap::new();
    for (id, shared) in &told.networks {
        let (name, subnets) = (shared.name.clone(), subnets(&shared.subnets)?);
        let ClusterNetwork { internal, encrypted, .. } = *shared;
        // A network has IPv4 at least.
        let ipv6 = shared.ipv6_prefix.parse().ok();
        let network = router::Network { name, subnets, internal, encrypted, ipv6 };
        networks.insert(id.clone(), network);
    }
    let task = |(id, here): (&String, &Here)| {
        let placed = |address| Some((network_of(&networks, address)?, address));
        let addresses = here.addresses().filter_map(placed).collect();
        (id.clone(), router::Task { netns: here.netns.clone(), addresses })
    };
    // Managers may not know yet that a task here is gone, or be gone themselves.
    let here: HashSet<Ipv4Addr> = tasks.values().flat_map(Here::addresses).collect();
    let own_blocks = nodes.get(&own.node).map(|own| own.blocks.clone()).unwrap_or_default();
    let is_gone = |address: Ipv4Addr| {
        own_blocks.iter().any(|block| block.contains(address)) && !here.contains(&address)
    };
    let services = told.services.values().flat_map(|named| {
        named.networks.iter().filter_map(|joined| {
            let ready = named.tasks.values().filter(|task| task.is_ready);
            let behind = ready.filter_map(|task| task.addresses.get(&joined.network).copied());
            Some((joined.address?, behind.filter(|task| !is_gone(*task)).collect::<BTreeSet<_>>()))
        })
    });
    Ok(Wanted {
        node: own.node.clone(),
        nodes,
        // All networks are told, and the rest of what they are cut from may be somebody's office.
        pool: Vec::new(),
        tasks: tasks.iter().map(task).collect(),
        services: services.collect(),
        networks: networks.clone(),
    })
}

fn network_of(networks: &BTreeMap<String, router::Network>, address: Ipv4Addr) -> Option<String> {
    let has = |network: &router::Network| network.subnets.iter().any(|s| s.contains(address));
    networks.iter().find(|(_, network)| has(network)).map(|(id, _)| id.clone())
}

/// Who has which name.
pub(super) fn directory(
    told: &Networks,
    tasks: &BTreeMap<String, Here>,
    wanted: &Wanted,
) -> names::Directory {
    let service = |named: &crate::networks::Named| names::Service {
        name: named.name.clone(),
        application: named.application.clone(),
        created: named.created_at_ms,
        networks: named
            .networks
            .iter()
            .map(|joined| names::Membership {
                network: joined.network.clone(),
                address: joined.address,
                aliases: joined.aliases.clone(),
            })
            .collect(),
        tasks: named
            .tasks
            .values()
            .map(|task| names::Task {
                slot: task.slot.to_string(),
                created: task.created_at_ms,
                is_ready: task.is_ready,
                is_hidden: task.is_hidden,
                addresses: task.addresses.clone(),
            })
            .collect(),
    };
    // A task that was taken over is known by its service's tasks.
    let of_task = |id: &String, here: &Here| {
        let by_id = told.services.get(&here.place.service);
        by_id.or_else(|| told.services.values().find(|named| named.tasks.contains_key(id)))
    };
    let asker = |(id, here): (&String, &Here)| {
        let own = of_task(id, here);
        let placed = |address| Some((network_of(&wanted.networks, address)?, address));
        let addresses: Vec<(String, Ipv4Addr)> = here.addresses().filter_map(placed).collect();
        let itself = own.map(|named| names::Itself {
            service: named.name.clone(),
            slot: named.tasks.get(id).map_or(here.place.slot, |task| task.slot).to_string(),
            addresses: addresses.iter().cloned().collect(),
        });
        let is_open = |id: &str| wanted.networks.get(id).is_some_and(|network| !network.internal);
        let is_isolated = !addresses.iter().any(|(network, _)| is_open(network));
        let asker = names::Asker {
            application: own.and_then(|named| named.application.clone()),
            networks: addresses.into_iter().map(|(network, _)| network).collect(),
            resolvers: here.place.resolvers.clone(),
            search: here.place.search.clone(),
            itself,
            is_isolated,
        };
        here.addresses().map(|address| (address, asker.clone())).collect::<Vec<_>>()
    };
    let removed = |entry: &RemovedServices| {
        let (id, _) = told.networks.iter().find(|(_, network)| network.name == entry.network)?;
        Some(names::RemovedNames {
            application: entry.stack.clone(),
            network: id.clone(),
            names: entry.names.clone(),
        })
    };
    names::Directory {
        services: told.services.values().map(service).collect(),
        askers: tasks.iter().flat_map(asker).collect(),
        inside: wanted.inside(),
        ipv6: wanted.ipv6_subnets().collect(),
        removed: told.removed.iter().filter_map(removed).collect(),
    }
}
