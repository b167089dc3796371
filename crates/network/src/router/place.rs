//! The router's namespace, and what in it never changes.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use super::batch::Batch;
use super::error::{Error, at};
use super::{
    ENCRYPTED, GATEWAY, LOST_TABLE, MARK, OUT, REFUSED_MARK, TABLE, TUNNEL, TUNNEL_MAC,
    TUNNEL_NEIGHBOUR, VISITORS_MARK, VISITORS_TABLE,
};
use crate::Ipv6Prefix;
use crate::bridge::{LOOPBACK, mac};
use crate::kernel::changes::Changes;
use crate::kernel::netfilter::elements::Transaction;
use crate::kernel::netfilter::generation::Generation;
use crate::kernel::netlink::{Link, Netlink, NextHop, Rule, Wire};
use crate::kernel::netns::{self, Sysctl};
use crate::kernel::nft;
use crate::kernel::wireguard::{self, Encrypter};

/// An open door to the namespace. It lives as long as this does, even without its file.
#[derive(Debug)]
pub struct RouterNetns {
    pub netns: OwnedFd,
    pub netlink: Netlink,
    pub changes: Changes,
    pub generation: Generation,
    /// How often we changed the packet filter ourselves, as the kernel counts.
    pub loads: AtomicU32,
}

const fn sysctl(key: &'static str, value: &'static str) -> Sysctl {
    Sysctl { key, value, optional: false }
}

const fn optional(key: &'static str, value: &'static str) -> Sysctl {
    Sysctl { key, value, optional: true }
}

const SYSCTLS: &[Sysctl] = &[
    sysctl("net/ipv4/ip_forward", "1"),
    // Sources are checked by the packet filter, which knows them one by one.
    sysctl("net/ipv4/conf/all/rp_filter", "0"),
    sysctl("net/ipv4/conf/default/rp_filter", "0"),
    // All routers have the same address, and send errors to each other's tasks.
    sysctl("net/ipv4/conf/all/accept_local", "1"),
    sysctl("net/ipv4/conf/all/send_redirects", "0"),
    sysctl("net/ipv4/conf/default/send_redirects", "0"),
    // Otherwise packets of open connections are delivered before their marks are checked.
    sysctl("net/ipv4/ip_early_demux", "0"),
    // Every forbidden connection must fail at once, not only the first in a second.
    sysctl("net/ipv4/icmp_ratelimit", "0"),
    optional("net/ipv4/tcp_tw_reuse", "1"),
    optional("net/ipv6/conf/all/disable_ipv6", "1"),
    optional("net/ipv6/conf/default/disable_ipv6", "1"),
];

/// Once a network has IPv6. Devices get no addresses but ours.
const IPV6: [Sysctl; 7] = [
    sysctl("net/ipv6/conf/default/addr_gen_mode", "1"),
    sysctl("net/ipv6/conf/all/addr_gen_mode", "1"),
    sysctl("net/ipv6/conf/default/accept_ra", "0"),
    sysctl("net/ipv6/conf/all/forwarding", "1"),
    optional("net/ipv6/icmp/ratelimit", "0"),
    sysctl("net/ipv6/conf/default/disable_ipv6", "0"),
    sysctl("net/ipv6/conf/all/disable_ipv6", "0"),
];

/// How connections are tracked. The settings are there once rules need them.
const TRACKING: [Sysctl; 2] = [
    // Connections to services may be idle for weeks, the longest that every kernel takes.
    optional("net/netfilter/nf_conntrack_tcp_timeout_established", "2147483"),
    // Segments far ahead of their connection, as after loss and reordering, would pass untranslated. Their receiver
    // knows no such connection, and resets it.
    optional("net/netfilter/nf_conntrack_tcp_be_liberal", "1"),
];

const LOCAL: u8 = 255;
const MAIN: u8 = 254;

/// Marked packets, and those that the router itself sends, find a route. All others are refused or dropped.
const RULES: [Rule; 8] = [
    Rule { priority: 5, mark: Some(VISITORS_MARK), own: false, table: VISITORS_TABLE },
    Rule { priority: 10, mark: Some(MARK), own: false, table: LOCAL },
    Rule { priority: 11, mark: None, own: true, table: LOCAL },
    Rule { priority: 20, mark: Some(MARK), own: false, table: TABLE },
    Rule { priority: 21, mark: None, own: true, table: TABLE },
    Rule { priority: 30, mark: Some(REFUSED_MARK), own: false, table: MAIN },
    Rule { priority: 31, mark: None, own: true, table: MAIN },
    Rule { priority: 40, mark: None, own: false, table: LOST_TABLE },
];

/// The wire to the machine: addresses of its two ends.
#[derive(Debug, Clone, Copy)]
pub struct WayOut {
    pub machine: Ipv4Addr,
    pub router: Ipv4Addr,
    pub length: u8,
}

impl RouterNetns {
    /// Enters the namespace pinned to `path`, or makes one.
    pub async fn open(path: &Path) -> Result<Self, Error> {
        if let Some(folder) = path.parent() {
            tokio::fs::create_dir_all(folder).await.map_err(at("creating its folder"))?;
        }
        let found = netns::open(path).await.map_err(at("entering its namespace"))?;
        let inside = match found {
            Some(inside) => inside,
            None => {
                netns::release(path).map_err(at("removing what is in its place"))?;
                netns::create(path, SYSCTLS).await.map_err(at("creating its namespace"))?
            }
        };
        let (changes, generation) = netns::within(inside.netns.as_fd(), || {
            Ok((Changes::subscribe()?, Generation::open()?))
        })
        .await
        .map_err(at("listening for changes"))?;
        let (netns, netlink) = (inside.netns, inside.netlink);
        Ok(RouterNetns { netns, netlink, changes, generation, loads: AtomicU32::new(0) })
    }

    /// Addresses, rules and the route that refuses.
    pub async fn settle(&self) -> Result<(), Error> {
        settle(&self.netlink).await
    }

    /// The same for IPv6, which also goes through the clear tunnel then.
    pub async fn settle_ipv6(&self, prefix: Ipv6Prefix, tunnel: u32) -> Result<(), Error> {
        let write = || IPV6.iter().try_for_each(Sysctl::write);
        let allowed = netns::within(self.netns.as_fd(), write).await;
        allowed.map_err(at("allowing IPv6"))?;
        let netlink = self.netlink.ipv6(prefix);
        settle(&netlink).await?;
        let fixed = netlink.fix_neighbour(tunnel, TUNNEL_NEIGHBOUR, TUNNEL_MAC).await;
        fixed.map_err(at("opening the tunnel for IPv6"))
    }

    /// The device that leads to other machines. `machine` has the socket.
    pub async fn tunnel(&self, machine: &Netlink, port: u16, mtu: u32) -> Result<Link, Error> {
        let step = || at("creating the tunnel");
        if let Some(found) = self.netlink.link(TUNNEL).await.map_err(step())? {
            if found.mtu != mtu {
                self.netlink.set_mtu(found.index, mtu).await.map_err(at("sizing the tunnel"))?;
            }
            return Ok(found);
        }
        machine.add_tunnel(TUNNEL, port, mtu, self.netns.as_fd()).await.map_err(step())?;
        self.found(TUNNEL).await
    }

    /// Lets packets into the tunnel. Its one neighbour stands for all machines: the routes distinguish them, and they
    /// accept frames for any address.
    pub async fn open_tunnel(&self, tunnel: &Link) -> Result<(), Error> {
        let step = || at("opening the tunnel");
        if !tunnel.is_up {
            self.netlink.set_up(tunnel.index).await.map_err(step())?;
        }
        let fixed = self.netlink.fix_neighbour(tunnel.index, TUNNEL_NEIGHBOUR, TUNNEL_MAC).await;
        fixed.map_err(step())
    }

    /// The device that leads to other machines for encrypted networks. Its socket is the machine's too.
    pub async fn encrypted(
        &self,
        machine: &Netlink,
        by: Encrypter,
        program: &str,
        mtu: u32,
    ) -> Result<Link, Error> {
        let step = || at("creating the encrypted tunnel");
        let link = match self.netlink.link(ENCRYPTED).await.map_err(step())? {
            Some(found) => found,
            None => {
                match by {
                    Encrypter::Kernel => {
                        let added = machine.add_wireguard(ENCRYPTED, self.netns.as_fd()).await;
                        added.map_err(step())?;
                    }
                    Encrypter::Program => self.start(machine, program).await.map_err(step())?,
                }
                self.found(ENCRYPTED).await?
            }
        };
        if link.mtu != mtu {
            let sized = self.netlink.set_mtu(link.index, mtu).await;
            sized.map_err(at("sizing the encrypted tunnel"))?;
        }
        Ok(link)
    }

    /// Lets a program create the device, and moves it out of the machine's namespace.
    async fn start(&self, machine: &Netlink, program: &str) -> io::Result<()> {
        // Left by a worker that was stopped in the middle of this.
        if let Some(old) = machine.link(program).await? {
            machine.delete_link(old.index).await?;
        }
        wireguard::start(program).await?;
        let name = program.to_owned();
        netns::within(self.netns.as_fd(), move || wireguard::await_program(&name)).await?;
        let made = machine.link(program).await?.ok_or(io::ErrorKind::NotFound)?;
        machine.give(made.index, self.netns.as_fd(), ENCRYPTED).await
    }

    /// The router's end of the wire to the machine. Neither end resolves the other's address: the router replies to no
    /// strangers.
    pub async fn way_out(
        &self,
        machine: &Netlink,
        device: &str,
        way: WayOut,
        mtu: u32,
    ) -> Result<Link, Error> {
        let step = || at("creating the way out");
        let near = match machine.link(device).await.map_err(step())? {
            Some(near) if self.netlink.link(OUT).await.map_err(step())?.is_some() => near,
            old => {
                if let Some(old) = old {
                    machine.delete_link(old.index).await.map_err(step())?;
                }
                let wire = Wire {
                    near: device,
                    near_mac: mac(way.machine),
                    alias: "the way out of this node's tasks",
                    far: OUT,
                    far_mac: mac(way.router),
                    netns: self.netns.as_fd(),
                    mtu,
                };
                machine.add_wire(wire).await.map_err(step())?;
                let near = machine.link(device).await.map_err(step())?;
                near.ok_or_else(|| step()(io::ErrorKind::NotFound.into()))?
            }
        };
        let out = self.found(OUT).await?;
        // The router gets no route with its address: it would need no mark.
        for (netlink, index, own, length, other) in [
            (machine, near.index, way.machine, way.length, way.router),
            (&self.netlink, out.index, way.router, 32, way.machine),
        ] {
            netlink.add_address(index, own, length).await.map_err(step())?;
            netlink.set_up(index).await.map_err(step())?;
            netlink.fix_neighbour(index, other, mac(other)).await.map_err(step())?;
        }
        machine.carries(near.index).await.map_err(step())?;
        Ok(out)
    }

    async fn found(&self, device: &str) -> Result<Link, Error> {
        let found = self.netlink.link(device).await.map_err(at("finding its devices"))?;
        found.ok_or_else(|| at("finding its devices")(io::ErrorKind::NotFound.into()))
    }

    /// Loads rules here, and returns how often they were changed since this namespace began.
    pub async fn load(&self, text: String) -> Result<u32, Error> {
        // What another program changes meanwhile would be taken for ours.
        if text.is_empty() {
            return self.generation();
        }
        let run = move || {
            let loaded = nft::load_blocking(&text);
            TRACKING.iter().try_for_each(Sysctl::write)?;
            Ok(loaded)
        };
        let before = self.generation()?;
        let loaded = netns::within(self.netns.as_fd(), run).await;
        loaded
            .map_err(at("entering its namespace"))?
            .map_err(|source| Error::Filter { place: "router", source })?;
        let now = self.generation()?;
        // A text that changes nothing does not count. More than one change would be another program's.
        let own = u32::from(now != before);
        self.loads.fetch_add(own, Ordering::Relaxed);
        Ok(before.wrapping_add(own))
    }

    fn generation(&self) -> Result<u32, Error> {
        self.generation.now().map_err(at("counting changes of its rules"))
    }

    /// Changes elements here, as one transaction, and returns the same count.
    pub async fn change(&self, batch: Batch) -> Result<u32, Error> {
        let Some(transaction) = batch.transaction() else {
            return self.load(batch.to_string()).await;
        };
        self.commit(transaction).await.map_err(at("changing elements of its rules"))
    }

    /// Returns how often the rules were changed, with this change and without those that others make meanwhile.
    pub async fn commit(&self, transaction: Transaction) -> io::Result<u32> {
        let before = self.generation.now()?;
        netns::within(self.netns.as_fd(), move || transaction.commit()).await?;
        let own = u32::from(self.generation.now()? != before);
        self.loads.fetch_add(own, Ordering::Relaxed);
        Ok(before.wrapping_add(own))
    }

    /// Pins the namespace again if its file was removed.
    pub fn stay(&self, path: &Path) -> Result<(), Error> {
        let step = || at("pinning its namespace");
        if !netns::is_pinned(self.netns.as_fd(), path).map_err(step())? {
            tracing::warn!(path = %path.display(), "somebody removed the router's file: making it again");
            netns::pin(self.netns.as_fd(), path).map_err(step())?;
        }
        Ok(())
    }
}

async fn settle(netlink: &Netlink) -> Result<(), Error> {
    let added = netlink.add_address(LOOPBACK, GATEWAY, 32).await;
    added.map_err(at("setting its address"))?;
    netlink.set_up(LOOPBACK).await.map_err(at("bringing its loopback up"))?;
    let refusal = NextHop::default();
    let refused = netlink.set_way(MAIN, (Ipv4Addr::UNSPECIFIED, 0), &refusal).await;
    refused.map_err(at("refusing what is not allowed"))?;
    let kept = netlink.deliver_all(VISITORS_TABLE).await;
    kept.map_err(at("keeping answers to visitors"))?;
    let lost = netlink.lose_all(LOST_TABLE).await;
    lost.map_err(at("stopping what no filter has seen"))?;
    netlink.set_rules(&RULES).await.map_err(at("setting its routing rules"))
}
