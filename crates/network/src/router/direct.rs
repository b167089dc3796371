//! The direct way to machines on the same network: no tunnel, so nothing is added to packets of tasks.
//!
//! ```text
//! router ──direct── this machine's card ── switch ── card of a peer ──direct── its router
//! ```
//!
//! [`Device::keep`] makes the device `direct`, a cable between the router and this machine, and the machine's rules
//! (`edge.rs`) that pass packets between the cable and the network card. In the router each peer has a hardware address
//! that follows from its machine's address; the rules replace it by the true one. [`Probes`] find out which peers are
//! reached that way: a peer that clouds, switches, firewalls or older workers block never counts as reached, and its
//! packets go through the tunnel.
//!
//! # How the router uses it
//!
//! 1. Each comparison calls [`Device::keep`], then [`Probes::ask`] with its result and with the peers that the kernel
//!    sends to directly at that moment. Those stay reached unless they stop answering, so a worker that restarts
//!    changes nothing. All others begin as not reached.
//! 2. [`Probes::reached`] is up to date at once after that, and reports later changes: then compare again.
//! 3. Without a device, `ask(None, …)` ends all probing, and no peer is reached.
//!
//! The device is up before any filter is there: the router marks nothing that comes from it, so nothing passes.
//! Probes arrive with one hop left (`ip ttl 1`). They are seen before an `ingress` filter drops them.
//!
//! # Where there is none
//!
//! Providers of public networks watch for packets from and to addresses that they did not give out, and lock servers
//! that send them. So there is no device, and nothing is sent, where the machine's address is public or no peer is on
//! the same network.

mod core;
mod edge;
pub(super) mod frame;
mod probes;
mod uplink;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;

pub use core::Segment;
pub use probes::Probes;
pub use uplink::Objection;

use super::error::Error;
use super::loaded::Loaded;
use super::wanted::{Carrier, Wanted};
use super::{Inner, Router};
use crate::Subnet;
use crate::kernel::netlink::{Card, Netlink, Wire};
use frame::Mac;

pub const DIRECT: &str = "direct";

/// Why all packets to other nodes take the tunnel, for people.
#[derive(Debug, thiserror::Error)]
pub enum Unavailable {
    #[error("no other node is on this machine's network with the same packet size")]
    Alone,
    #[error("{device} takes packets of {mtu} bytes, and other nodes were told {announced}")]
    Smaller { device: String, mtu: u32, announced: u32 },
    #[error("{0}")]
    Objection(#[from] Objection),
    #[error("cannot look after the device `{DIRECT}`")]
    Kernel(#[from] io::Error),
    #[error("cannot connect the device `{DIRECT}` with the network card")]
    Edge(#[from] Error),
}

/// The device as it is now, and the peers that may be behind it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    pub index: u32,
    /// Made just now. Routes over the last one went with it, and so did the chains of packet filters on it.
    pub is_new: bool,
    pub segment: Segment,
}

impl Device {
    /// Creates or repairs the device, with a fixed neighbour for each peer. Removes it where it cannot work.
    pub(super) async fn keep(
        inner: &Inner,
        edge: &mut Loaded,
        wanted: &Wanted,
    ) -> Result<Self, Unavailable> {
        let kept = keep(inner, edge, wanted).await;
        if kept.is_err() {
            Self::remove(inner, edge).await?;
        }
        kept
    }

    /// For callers who want none; the peers are reached through the tunnel.
    pub(super) async fn remove(inner: &Inner, edge: &mut Loaded) -> Result<(), Unavailable> {
        let Some(old) = inner.place.netlink.link(DIRECT).await? else { return Ok(()) };
        edge.unload(&edge::table(&inner.config.nft_table)).await?;
        Ok(inner.place.netlink.delete_link(old.index).await?)
    }
}

impl Router {
    /// Does so for this part alone, and returns why there is no such device.
    pub async fn direct(&self, wanted: &Wanted) -> Result<Device, Unavailable> {
        let mut state = self.0.state.lock().await;
        Device::keep(&self.0, &mut state.edge, wanted).await
    }
}

async fn keep(inner: &Inner, edge: &mut Loaded, wanted: &Wanted) -> Result<Device, Unavailable> {
    let Inner { place, machine, config, .. } = inner;
    let Some(node) = wanted.own() else { return Err(Unavailable::Alone) };
    let IpAddr::V4(own) = node.underlay else { return Err(Objection::Ipv6.into()) };
    let holder = machine.holder(node.underlay).await?.ok_or(Objection::Translated(own))?;
    let cards = machine.cards().await?;
    let uplink = cards.iter().find(|card| card.index == holder);
    let uplink = uplink.ok_or(Objection::Translated(own))?;
    let addresses = machine.addresses(holder).await?;
    let addresses: Vec<Ipv4Addr> = addresses.into_iter().map(|(address, _)| address).collect();
    let mac = uplink::judge(uplink, &addresses)?;
    if uplink.mtu < node.mtu {
        let (device, mtu, announced) = (uplink.name.clone(), uplink.mtu, node.mtu);
        return Err(Unavailable::Smaller { device, mtu, announced });
    }
    let routes = uplink::Routes::new(machine.nearby().await?, uplink.index);
    let segment = segment(wanted, own, mac, node.mtu, |peer| routes.is_near(peer));
    if segment.peers.is_empty() || segment.blocks.is_empty() {
        return Err(Unavailable::Alone);
    }
    let table = edge::table(&config.nft_table);
    let rules = edge::rules(&table, &config.direct_device, uplink, &segment);
    // Making the device for nothing would be a change that leads here again.
    edge.refuse_again(&rules)?;
    let (index, is_new) = device(inner, &segment).await?;
    neighbours(&place.netlink, index, &segment).await?;
    let is_intact = !is_new && edge.is_intact(&table, &inner.generation).await;
    edge.load(rules, &table, is_intact).await?;
    Ok(Device { index, is_new, segment })
}

/// The device, made anew if its other end is gone, or if the card has another hardware address: the kernel accepts only
/// packets to a device's own.
async fn device(inner: &Inner, segment: &Segment) -> io::Result<(u32, bool)> {
    let Inner { place, machine, config, .. } = inner;
    let own_end = |cards: Vec<Card>| cards.into_iter().find(|card| card.name == DIRECT);
    let found = own_end(place.netlink.cards().await?);
    let near = machine.link(&config.direct_device).await?;
    if let (Some(found), Some(near)) = (&found, &near)
        && found.mac == Some(segment.card)
    {
        for (netlink, index, mtu) in
            [(&place.netlink, found.index, found.mtu), (machine, near.index, near.mtu)]
        {
            if mtu != segment.mtu {
                netlink.set_mtu(index, segment.mtu).await?;
            }
            netlink.set_up(index).await?;
        }
        return Ok((found.index, false));
    }
    // A worker of an earlier release may have left a device of another kind.
    for (netlink, index) in
        [(&place.netlink, found.map(|found| found.index)), (machine, near.map(|near| near.index))]
    {
        if let Some(index) = index {
            netlink.delete_link(index).await?;
        }
    }
    let wire = Wire {
        near: &config.direct_device,
        near_mac: mac_of(segment.own),
        alias: "to other machines, for this node's tasks",
        far: DIRECT,
        far_mac: segment.card,
        netns: place.netns.as_fd(),
        mtu: segment.mtu,
    };
    machine.add_wire(wire).await?;
    let (near, far) =
        tokio::try_join!(machine.link(&config.direct_device), place.netlink.link(DIRECT))?;
    let (Some(near), Some(far)) = (near, far) else { return Err(io::ErrorKind::NotFound.into()) };
    machine.set_up(near.index).await?;
    place.netlink.set_up(far.index).await?;
    machine.carries(near.index).await?;
    Ok((far.index, true))
}

/// One for each peer: the key is its machine's address.
async fn neighbours(netlink: &Netlink, index: u32, segment: &Segment) -> io::Result<()> {
    let found = netlink.fixed_neighbours(index).await?;
    for peer in segment.peers.keys() {
        if found.get(peer).is_none_or(|mac| *mac != mac_of(*peer)) {
            netlink.fix_neighbour(index, *peer, mac_of(*peer)).await?;
        }
    }
    let gone = found.into_keys().filter(|peer| !segment.peers.contains_key(peer));
    netlink.remove_neighbours(index, &gone.collect::<BTreeSet<_>>()).await
}

/// The peers that may be reached: members on the same network that accept packets of the same size, and share a clear
/// network with this one.
fn segment(
    wanted: &Wanted,
    own: Ipv4Addr,
    card: Mac,
    mtu: u32,
    is_near: impl Fn(Ipv4Addr) -> bool,
) -> Segment {
    let mut peers: BTreeMap<Ipv4Addr, Vec<Subnet>> = BTreeMap::new();
    for (node, block, carrier) in wanted.far_blocks() {
        if let (Carrier::Clear, IpAddr::V4(peer)) = (carrier, node.underlay)
            && node.mtu == mtu
            && peer != own
        {
            peers.entry(peer).or_default().push(block);
        }
    }
    peers.retain(|peer, _| is_near(*peer));
    let clear = wanted.networks.values().filter(|network| !network.encrypted);
    let clear: Vec<Subnet> = clear.flat_map(|network| &network.subnets).copied().collect();
    let is_clear = |block: &&Subnet| clear.iter().any(|subnet| subnet.contains(block.network()));
    let blocks = wanted.own().map(|own| own.blocks.iter().filter(is_clear).copied().collect());
    Segment { own, card, mtu, blocks: blocks.unwrap_or_default(), peers }
}

/// The hardware address by which routers know a machine.
pub fn mac_of(machine: Ipv4Addr) -> Mac {
    let [a, b, c, d] = machine.octets();
    [0x02, 0x44, a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn peers_are_near_members_with_clear_blocks_and_the_same_packet_size() {
        let own = Ipv4Addr::new(192, 0, 2, 1);
        let peer = Ipv4Addr::new(192, 0, 2, 2);
        let found = |wanted: &Wanted| segment(wanted, own, [2; 6], 1500, |_| true);
        let wanted = sample::wanted();
        let clear = found(&wanted);
        assert_eq!(clear.peers, [(peer, vec![sample::subnet("10.1.0.16/28")])].into());
        assert_eq!(clear.blocks.len(), 2);
        assert_eq!(segment(&wanted, own, [2; 6], 1500, |_| false).peers, BTreeMap::new());

        let mut smaller = wanted.clone();
        smaller.nodes.get_mut("n2").unwrap().mtu = 1400;
        assert_eq!(found(&smaller).peers, BTreeMap::new());

        let mut encrypted = wanted;
        encrypted.networks.get_mut("1").unwrap().encrypted = true;
        let encrypted = found(&encrypted);
        assert_eq!(encrypted.peers, BTreeMap::new());
        assert_eq!(encrypted.blocks, [sample::subnet("10.2.0.0/28")]);
    }
}
