//! Where packets go: the routes of the router, and those in a task.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use super::wanted::{Carrier, Task, Wanted};
use super::{ENCRYPTED_HEADERS, GATEWAY, TUNNEL_HEADERS, TUNNEL_NEIGHBOUR};
use crate::kernel::netlink::{NextHop, Prefix};

/// Numbers of the router's devices, and where its tunnels begin.
#[derive(Debug, Clone, Default)]
pub struct Devices {
    pub tunnel: u32,
    /// The machine's address as others know it, if the machine has it itself: others accept tunnel packets only from
    /// there.
    pub own_end: Option<IpAddr>,
    /// None while it cannot be: then nothing goes to the blocks behind it.
    pub encrypted: Option<u32>,
    pub out: u32,
    /// What leads to machines without a tunnel, and to which ones.
    pub direct: Option<(u32, BTreeSet<Ipv4Addr>)>,
    /// Cables by their tasks' ids.
    pub cables: BTreeMap<String, u32>,
}

impl Devices {
    fn direct_to(&self, machine: IpAddr) -> Option<(u32, Ipv4Addr)> {
        let (Some((device, reached)), IpAddr::V4(machine)) = (&self.direct, machine) else {
            return None;
        };
        reached.contains(&machine).then_some((*device, machine))
    }
}

/// The routes of the router: tasks here, blocks elsewhere, and the way out for the rest, if there is one. An unused
/// address of the cluster is refused at once.
pub fn ways(
    wanted: &Wanted,
    devices: &Devices,
    machine: Option<Ipv4Addr>,
) -> BTreeMap<Prefix, NextHop> {
    let mut ways = BTreeMap::new();
    let way =
        |device| NextHop { device: Some(device), source: Some(GATEWAY), ..NextHop::default() };
    if machine.is_some() {
        let out = NextHop { gateway: machine, source: None, ..way(devices.out) };
        ways.insert((Ipv4Addr::UNSPECIFIED, 0), out);
    }
    for subnet in wanted.inside() {
        ways.insert((subnet.network(), subnet.prefix_len()), NextHop::default());
    }
    let own_mtu = wanted.own().map_or(u32::MAX, |own| own.mtu);
    for (node, block, carrier) in wanted.far_blocks() {
        let mtu = |headers: [u32; 2]| {
            let headers = headers[usize::from(node.underlay.is_ipv6())];
            Some(own_mtu.min(node.mtu).saturating_sub(headers))
        };
        let tunnel = match (carrier, devices.encrypted) {
            (Carrier::Clear, _) => match devices.direct_to(node.underlay) {
                // Connections are to fit into the tunnel all the same, so that they can go there at any time.
                Some((device, machine)) => {
                    NextHop { gateway: Some(machine), mtu: mtu(TUNNEL_HEADERS), ..way(device) }
                }
                None => NextHop {
                    gateway: Some(TUNNEL_NEIGHBOUR),
                    peer: Some(node.underlay),
                    own_end: devices.own_end.filter(|own| own.is_ipv4() == node.underlay.is_ipv4()),
                    mtu: mtu(TUNNEL_HEADERS),
                    ..way(devices.tunnel)
                },
            },
            (Carrier::Encrypted(_), Some(device)) => {
                NextHop { mtu: mtu(ENCRYPTED_HEADERS), ..way(device) }
            }
            (Carrier::Encrypted(_), None) => NextHop::default(),
        };
        ways.insert((block.network(), block.prefix_len()), tunnel);
    }
    for (id, task) in &wanted.tasks {
        let Some(cable) = devices.cables.get(id) else { continue };
        for (_, address) in &task.addresses {
            ways.insert((*address, 32), way(*cable));
        }
    }
    ways
}

/// The routes in a task: to each of its networks with its address there, and to the rest with one that
/// may go out, if it has any.
pub fn inside(wanted: &Wanted, task: &Task, device: u32) -> BTreeMap<Prefix, NextHop> {
    let by = |source: Ipv4Addr| NextHop {
        device: Some(device),
        gateway: Some(GATEWAY),
        source: Some(source),
        ..NextHop::default()
    };
    let mut ways = BTreeMap::new();
    let is_open = |id: &str| wanted.networks.get(id).is_some_and(|network| !network.internal);
    let open = task.addresses.iter().find(|(id, _)| is_open(id)).or(task.addresses.first());
    if let Some((_, address)) = open {
        ways.insert((Ipv4Addr::UNSPECIFIED, 0), by(*address));
    }
    for (id, address) in &task.addresses {
        for subnet in wanted.networks.get(id).iter().flat_map(|network| &network.subnets) {
            ways.insert((subnet.network(), subnet.prefix_len()), by(*address));
        }
    }
    ways
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn a_node_has_a_route_for_each_task_and_each_block() {
        let wanted = sample::wanted();
        let cables = [("a", 7), ("b", 8)].map(|(id, index)| (id.to_owned(), index)).into();
        let own_end = Some([192, 0, 2, 1].into());
        let devices = Devices { tunnel: 2, own_end, out: 3, cables, ..Devices::default() };
        let found = ways(&wanted, &devices, Some([169, 254, 2, 1].into()));
        let to = |ip: [u8; 4], length| &found[&(ip.into(), length)];
        assert_eq!(to([10, 1, 0, 2], 32).device, Some(7));
        assert_eq!(to([10, 2, 0, 3], 32).device, Some(8));
        let block = to([10, 1, 0, 16], 28);
        assert_eq!((block.mtu, block.peer), (Some(1450), Some([192, 0, 2, 2].into())));
        assert_eq!(block.own_end, own_end, "others take nothing from another address");
        assert_eq!(to([10, 1, 0, 0], 24).device, None);
        assert_eq!(to([0, 0, 0, 0], 0).device, Some(3));
        // Its cable is not there yet.
        assert!(!found.contains_key(&([10, 2, 0, 4].into(), 32)));
    }

    #[test]
    fn the_narrower_machine_says_how_large_packets_are() {
        let mut wanted = sample::wanted();
        let peer = wanted.nodes.get_mut("n2").unwrap();
        peer.mtu = 1280;
        peer.underlay = "2001:db8::2".parse().unwrap();
        let devices = Devices { own_end: Some([192, 0, 2, 1].into()), ..Devices::default() };
        let found = ways(&wanted, &devices, Some([169, 254, 2, 1].into()));
        let way = &found[&([10, 1, 0, 16].into(), 28)];
        assert_eq!((way.mtu, way.own_end), (Some(1210), None), "a tunnel has one family");
    }

    #[test]
    fn a_machine_that_is_reached_directly_needs_no_tunnel() {
        let wanted = sample::wanted();
        let machine = Ipv4Addr::new(192, 0, 2, 2);
        let direct = Some((9, [machine].into()));
        let devices = Devices { direct, ..Devices::default() };
        let found = ways(&wanted, &devices, None);
        let way = &found[&([10, 1, 0, 16].into(), 28)];
        assert_eq!((way.device, way.gateway, way.peer), (Some(9), Some(machine), None));
        assert_eq!(way.mtu, Some(1450));
    }

    #[test]
    fn packets_of_encrypted_networks_are_encrypted_or_refused() {
        let mut wanted = sample::wanted();
        wanted.networks.get_mut("1").unwrap().encrypted = true;
        let block = ([10, 1, 0, 16].into(), 28);
        let mut devices = Devices { tunnel: 2, encrypted: Some(4), ..Devices::default() };
        let found = ways(&wanted, &devices, Some([169, 254, 2, 1].into()));
        let way = &found[&block];
        assert_eq!((way.device, way.gateway, way.peer, way.mtu), (Some(4), None, None, Some(1440)));
        devices.encrypted = None;
        assert_eq!(
            ways(&wanted, &devices, Some([169, 254, 2, 1].into()))[&block],
            NextHop::default()
        );
    }

    #[test]
    fn a_task_goes_out_by_a_network_that_leads_there() {
        let wanted = sample::wanted();
        let found = inside(&wanted, &wanted.tasks["b"], 2);
        let source = |ip: [u8; 4], length| found[&(ip.into(), length)].source.unwrap().octets();
        assert_eq!(source([0, 0, 0, 0], 0), [10, 1, 0, 3]);
        assert_eq!(source([10, 2, 0, 0], 24), [10, 2, 0, 3]);
        let found = inside(&wanted, &wanted.tasks["c"], 2);
        assert_eq!(found.len(), 2);
    }
}
