//! Computes the desired state of this node's router and DNS resolver from the network table and the local tasks.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::net::Ipv4Addr;

use cluster_network::router::{self, DesiredRouterState};
use cluster_network::{Subnet, dns};

use super::path_probes::BrokenPaths;
use super::{LocalNodeConfig, LocalTask};
use crate::networks::{ClusterNetwork, NetworkTable, RemovedServices};

type SubnetError = cluster_network::SubnetError;

fn parse_subnets(texts: &[String]) -> Result<Vec<Subnet>, SubnetError> {
    texts.iter().map(|text| text.parse()).collect()
}

/// Computes the desired state of the router.
pub(super) fn router_state(
    local_node: &LocalNodeConfig,
    table: &NetworkTable,
    tasks: &BTreeMap<String, LocalTask>,
) -> Result<DesiredRouterState, SubnetError> {
    let bypass = table.bypass_scope();
    let mut nodes = BTreeMap::new();
    for (id, node) in &table.nodes {
        let mtu = if node.mtu == 0 { local_node.mtu } else { node.mtu };
        let mut blocks = parse_subnets(&node.blocks)?;
        blocks.extend(bypass.blocks_of(id));
        // A node with an invalid key gets no encrypted tunnel, which fails safe.
        let public_key = node.public_key.parse().ok();
        nodes.insert(
            id.clone(),
            router::RouterNode { underlay_ip: node.address, mtu, blocks, public_key },
        );
    }
    let (underlay, mtu) = (local_node.underlay_address, local_node.mtu);
    let default_entry =
        router::RouterNode { underlay_ip: underlay, mtu, blocks: Vec::new(), public_key: None };
    let local_entry = nodes.entry(local_node.node_id.clone()).or_insert(default_entry);
    // Managers may still send this node's previous address or key.
    local_entry.underlay_ip = underlay;
    local_entry.public_key =
        local_node.encryption.as_ref().and_then(|encryption| encryption.public_key.parse().ok());
    let mut networks = BTreeMap::new();
    for (id, cluster_network) in &table.networks {
        let (name, subnets) =
            (cluster_network.name.clone(), parse_subnets(&cluster_network.subnets)?);
        let ClusterNetwork { internal, encrypted, .. } = *cluster_network;
        // If the prefix is empty or invalid, the network is IPv4-only.
        let ipv6 = cluster_network.ipv6_prefix.parse().ok();
        let ipv6 = ipv6.or(local_node.ipv6_only_prefix.filter(|_| !internal));
        let network = router::RouterNetwork { name, subnets, internal, encrypted, ipv6 };
        networks.insert(id.clone(), network);
    }
    let to_router_task = |(id, local_task): (&String, &LocalTask)| {
        let with_network = |address| Some((network_of(&networks, address)?, address));
        let addresses = local_task.addresses().filter_map(with_network).collect();
        (
            id.clone(),
            router::RouterTask {
                netns: local_task.netns.clone(),
                addresses,
                has_own_stack: local_task.assignment.has_own_stack,
            },
        )
    };
    // Exclude local tasks that are gone: managers may not know that yet, or may be unreachable.
    let local_ips: HashSet<Ipv4Addr> = tasks.values().flat_map(LocalTask::addresses).collect();
    let local_blocks =
        nodes.get(&local_node.node_id).map(|node| node.blocks.clone()).unwrap_or_default();
    let is_gone = |address: Ipv4Addr| {
        local_blocks.iter().any(|block| block.contains(address)) && !local_ips.contains(&address)
    };
    let services = table.services.values().flat_map(|svc| {
        svc.networks.iter().filter_map(|membership| {
            let ready = svc.tasks.values().filter(|task| task.is_ready);
            let backends =
                ready.filter_map(|task| task.addresses.get(&membership.network).copied());
            Some((
                membership.address?,
                backends.filter(|address| !is_gone(*address)).collect::<BTreeSet<_>>(),
            ))
        })
    });
    Ok(DesiredRouterState {
        node: local_node.node_id.clone(),
        nodes,
        node_addresses: table.node_addresses.values().flatten().copied().collect(),
        bypass,
        tasks: tasks.iter().map(to_router_task).collect(),
        services: services.collect(),
        networks: networks.clone(),
    })
}

/// Removes the tasks behind broken paths from each virtual IP that has other tasks.
pub(super) fn avoid_broken_paths(
    desired: &mut DesiredRouterState,
    table: &NetworkTable,
    broken: &BrokenPaths,
) {
    for membership in table.services.values().flat_map(|service| &service.networks) {
        let blocks = broken.blocks(table, &membership.network);
        let is_reachable = |task: &Ipv4Addr| !blocks.iter().any(|block| block.contains(*task));
        let backends = membership.address.filter(|_| !blocks.is_empty());
        if let Some(backends) = backends.and_then(|address| desired.services.get_mut(&address))
            && backends.iter().any(is_reachable)
        {
            backends.retain(is_reachable);
        }
    }
}

fn network_of(
    networks: &BTreeMap<String, router::RouterNetwork>,
    address: Ipv4Addr,
) -> Option<String> {
    let contains =
        |network: &router::RouterNetwork| network.subnets.iter().any(|s| s.contains(address));
    networks.iter().find(|(_, network)| contains(network)).map(|(id, _)| id.clone())
}

/// Builds the resolver's records: the services' names, and the DNS settings of each local task. The `application`
/// fields hold stack names.
pub(super) fn dns_records(
    table: &NetworkTable,
    tasks: &BTreeMap<String, LocalTask>,
    desired: &DesiredRouterState,
) -> dns::DnsDirectory {
    let to_dns_service = |svc: &crate::networks::NetworkService| dns::DnsService {
        name: svc.name.clone(),
        application: svc.application.clone(),
        created: svc.created_at_ms,
        networks: svc
            .networks
            .iter()
            .map(|membership| dns::DnsAttachment {
                network: membership.network.clone(),
                address: membership.address,
                aliases: membership.aliases.clone(),
            })
            .collect(),
        tasks: svc
            .tasks
            .values()
            .map(|task| dns::DnsTask {
                slot: task.slot.to_string(),
                created: task.created_at_ms,
                is_ready: task.is_ready,
                is_hidden: task.is_hidden,
                addresses: task.addresses.clone(),
            })
            .collect(),
    };
    // A recovered task may have no service id, so fall back to searching the services' task lists.
    let find_service = |id: &String, local_task: &LocalTask| {
        let by_id = table.services.get(&local_task.assignment.service);
        by_id.or_else(|| table.services.values().find(|svc| svc.tasks.contains_key(id)))
    };
    let client_entries = |(id, local_task): (&String, &LocalTask)| {
        let own_service = find_service(id, local_task);
        let with_network = |address| Some((network_of(&desired.networks, address)?, address));
        let addresses: Vec<(String, Ipv4Addr)> =
            local_task.addresses().filter_map(with_network).collect();
        let own_task = own_service.map(|svc| dns::DnsClientTask {
            service: svc.name.clone(),
            slot: svc
                .tasks
                .get(id)
                .map_or(local_task.assignment.slot, |task| task.slot)
                .to_string(),
            addresses: addresses.iter().cloned().collect(),
        });
        let is_external =
            |id: &str| desired.networks.get(id).is_some_and(|network| !network.internal);
        let is_isolated = !addresses.iter().any(|(network, _)| is_external(network));
        let client = dns::DnsClient {
            application: own_service.and_then(|svc| svc.application.clone()),
            networks: addresses.into_iter().map(|(network, _)| network).collect(),
            resolvers: local_task.assignment.resolvers.clone(),
            search: local_task.assignment.search.clone(),
            task: own_task,
            is_isolated,
        };
        local_task.addresses().map(|address| (address, client.clone())).collect::<Vec<_>>()
    };
    let to_removed_names = |entry: &RemovedServices| {
        let (id, _) = table.networks.iter().find(|(_, network)| network.name == entry.network)?;
        Some(dns::RemovedNames {
            application: entry.stack.clone(),
            network: id.clone(),
            names: entry.names.clone(),
        })
    };
    // Other nodes may lack the IPv6 addresses that an IPv6-only host gives to all its tasks.
    let is_dual_stack = |subnet: &Subnet| {
        let network = network_of(&desired.networks, subnet.network());
        network
            .and_then(|id| table.networks.get(&id))
            .is_some_and(|net| !net.ipv6_prefix.is_empty())
    };
    dns::DnsDirectory {
        services: table.services.values().map(to_dns_service).collect(),
        clients: tasks.iter().flat_map(client_entries).collect(),
        // Tasks never see ingress addresses, and a subnet of one address cannot be deserialized.
        cluster_subnets: desired.networks.values().flat_map(|net| &net.subnets).copied().collect(),
        ipv6: desired.ipv6_subnets().filter(|(subnet, _)| is_dual_stack(subnet)).collect(),
        removed: table.removed.iter().filter_map(to_removed_names).collect(),
    }
}
