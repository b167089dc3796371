//! The short way of packets between tasks on two nodes: from cable to tunnel and from tunnel to cable, before the
//! router's IP sees them.
//!
//! ```text
//! task ──cable── short filter ──shortcut── ... ──tunnel── short filter ──cable── task
//!                     └─ what it does not know: the long way ─┘
//! ```
//!
//! It costs half as much as the long way, and nothing depends on it. So it follows: a way closes before the long one
//! does ([`Shortcuts::close`]), and opens a moment after it ([`Shortcuts::open`]), when no start of a task waits. When
//! anything is in doubt its rules go, and packets of open connections take the long way meanwhile.
//!
//! Its packets leave by a device of their own: that of the long way needs a route to name the machine. On the wire they
//! are the same.
//!
//! It needs the netdev egress hook of Linux 5.16. Without that, all packets take the long way.
//!
//! To inspect it, run `nft list table netdev shortcuts` in the router.

mod plan;
mod rules;

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;

pub use plan::Plan;

use super::error::{Error, at};
use super::place::RouterNetns;
use crate::kernel::family::Family;
use crate::kernel::netfilter::conntrack;
use crate::kernel::netfilter::elements::{NETDEV, Transaction};
use crate::kernel::netlink::{Netlink, Shortcut};
use crate::kernel::{netns, nft};

const TABLE: &str = "shortcuts";
const DEVICE: &str = "shortcut";

/// What is known of the short filter in the kernel.
#[derive(Debug, Default)]
pub enum Shortcuts {
    /// A predecessor may have left one.
    #[default]
    Unknown,
    Closed,
    /// Closed, and it stays so: the kernel or nft lacks the netdev egress hook.
    Unsupported,
    Open {
        known: Plan,
        devices: Devices,
    },
}

/// What packets leave by. When it changes all is made anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Devices {
    pub shortcut: Shortcut,
    /// The numbers of the devices that others send to: rules end with their devices.
    pub tunnel: u32,
    pub direct: Option<u32>,
}

impl Shortcuts {
    /// Whether packets are led to this cable.
    pub fn lead_to(&self, cable: &str) -> bool {
        matches!(self, Self::Open { known, .. } if known.near.contains_key(cable))
    }

    /// Removes what `next` does not have. Only then may the long way forbid it.
    pub async fn close(&mut self, place: &RouterNetns, next: &Plan) -> Result<(), Error> {
        let Self::Open { known, .. } = self else { return self.clear(place).await };
        if known.packet_max != next.packet_max {
            return self.clear(place).await;
        }
        let gone = known.without(next);
        if gone.is_nothing() {
            return Ok(());
        }
        let transaction = closing(&gone, next);
        if let Err(error) = place.commit(transaction).await {
            tracing::debug!(%error, "the short ways between nodes are made anew");
            return self.clear(place).await;
        }
        *known = known.after(&gone, next);
        Ok(())
    }

    /// Removes everything, if there may be anything.
    pub async fn clear(&mut self, place: &RouterNetns) -> Result<(), Error> {
        if !matches!(self, Self::Closed | Self::Unsupported) {
            *self = Self::Unknown;
            place.load(format!("table netdev {TABLE}\ndelete table netdev {TABLE}\n")).await?;
            *self = Self::Closed;
        }
        Ok(())
    }

    /// Adds what only `next` has. Before, the long way must allow it.
    pub async fn open(
        &mut self,
        place: &RouterNetns,
        machine: &Netlink,
        devices: Devices,
        next: &Plan,
    ) -> Result<(), Error> {
        let is_other = matches!(self, Self::Open { devices: old, .. } if *old != devices);
        // It may have been deleted: newer kernels drop what its rules lead there.
        let is_there =
            place.netlink.link(DEVICE).await.map_err(at("finding its devices"))?.is_some();
        if is_other || !is_there {
            self.clear(place).await?;
        }
        self.close(place, next).await?;
        // After a failure whatever is there will be cleared.
        let known = match std::mem::take(self) {
            Self::Open { known, .. } => known,
            Self::Unsupported => {
                *self = Self::Unsupported;
                return Ok(());
            }
            Self::Unknown | Self::Closed if next.is_empty() => {
                *self = Self::Closed;
                return Ok(());
            }
            Self::Unknown | Self::Closed => {
                if !has_egress_hook(place).await? {
                    *self = Self::Unsupported;
                    return Ok(());
                }
                begin(place, machine, devices).await?;
                Plan { packet_max: next.packet_max, ..Plan::default() }
            }
        };
        let new = next.without(&known);
        if !new.is_nothing() {
            add(place, devices, &new, &known).await?;
            forget(place, next).await?;
        }
        *self = Self::Open { known: next.clone(), devices };
        Ok(())
    }
}

async fn add(place: &RouterNetns, devices: Devices, new: &Plan, known: &Plan) -> Result<(), Error> {
    meet(place, devices.shortcut, new).await.map_err(at("leading the short way to other nodes"))?;
    place.load(rules::foundation(new, known, devices.direct.is_some())).await?;
    // Whatever is translated from now on is noted. Whatever was before, the kernel knows.
    let led = netns::within(place.netns.as_fd(), || conntrack::translated(Family::Ipv4)).await;
    let led = led.map_err(at("reading which connections it translates"))?;
    place.load(rules::opening(new, &led)).await.map(drop)
}

/// Streams that went the long way meanwhile end unseen now, and would be remembered for weeks.
async fn forget(place: &RouterNetns, plan: &Plan) -> Result<(), Error> {
    let plan = plan.clone();
    let forget = move || conntrack::forget_plain(Family::Ipv4, |one, other| plan.joins(one, other));
    let forgotten = netns::within(place.netns.as_fd(), forget).await;
    forgotten.map_err(at("forgetting connections that take the short way"))
}

/// A new device and rules that let nothing through yet.
async fn begin(place: &RouterNetns, machine: &Netlink, devices: Devices) -> Result<(), Error> {
    let step = || at("creating the short way to other nodes");
    if let Some(old) = place.netlink.link(DEVICE).await.map_err(step())? {
        place.netlink.delete_link(old.index).await.map_err(step())?;
    }
    machine.add_shortcut(DEVICE, devices.shortcut, place.netns.as_fd()).await.map_err(step())?;
    let link = place.netlink.link(DEVICE).await.map_err(step())?;
    let link = link.ok_or_else(|| step()(io::ErrorKind::NotFound.into()))?;
    place.netlink.set_up(link.index).await.map_err(step())?;
    place.load(rules::frame(devices.direct.is_some())).await.map(drop)
}

/// Whether rules can see outgoing packets. Otherwise they cannot tell which connections the long way translates, and a
/// shortcut would break some of them.
async fn has_egress_hook(place: &RouterNetns) -> Result<bool, Error> {
    match place.load(rules::egress_probe()).await {
        Ok(_) => Ok(true),
        Err(Error::Filter { source: nft::Error::Refused { reason, .. }, .. }) => {
            tracing::info!(reason, "no netdev egress hook: the router opens no shortcuts");
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Configures the device with the machine of each block. A block's first address stands for its machine.
async fn meet(place: &RouterNetns, device: Shortcut, new: &Plan) -> io::Result<()> {
    let Some(link) = place.netlink.link(DEVICE).await? else {
        return Err(io::ErrorKind::NotFound.into());
    };
    for (block, machine) in new.far.values().flatten() {
        let [a, b, c, d] = block.octets();
        let mac = [0x02, 0x45, a, b, c, d];
        place.netlink.fix_machine(link.index, mac, *machine, device.peers_port).await?;
        place.netlink.fix_neighbour(link.index, *block, mac).await?;
    }
    Ok(())
}

/// Removes `gone`. Networks stay as long as `next` has them.
fn closing(gone: &Plan, next: &Plan) -> Transaction {
    let mut transaction = Transaction::new(TABLE);
    let mut delete = |set: &str, keys: Vec<Vec<u8>>| {
        let keys: Vec<_> = keys.into_iter().map(|key| (key, None)).collect();
        transaction.change(NETDEV, false, set, &keys);
    };
    let key = |address: &Ipv4Addr| address.octets().to_vec();
    let near: Vec<_> = gone.addresses().map(|(address, _)| key(address)).collect();
    delete("cl_near", near.clone());
    delete("cl_notes", near);
    for (set, all) in [("of", &gone.far), ("direct", &gone.direct)] {
        for (network, blocks) in all {
            delete(&format!("cl_{set}_{network}"), blocks.keys().map(key).collect());
        }
    }
    for cable in gone.near.keys() {
        transaction.delete_chain(NETDEV, &format!("cl_{cable}"));
    }
    for (address, _) in gone.addresses() {
        for chain in ["in", "note"] {
            transaction.delete_chain(NETDEV, &format!("cl_{chain}_{address}"));
        }
        transaction.delete_set(NETDEV, &format!("cl_led_{address}"));
    }
    for network in gone.far.keys().filter(|network| !next.far.contains_key(*network)) {
        transaction.delete_chain(NETDEV, &format!("cl_out_{network}"));
        for set in ["of", "direct"] {
            transaction.delete_set(NETDEV, &format!("cl_{set}_{network}"));
        }
    }
    transaction
}
