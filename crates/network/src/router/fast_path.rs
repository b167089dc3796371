//! The fast path between tasks on different nodes. Netdev rules forward packets between a task's veth and the tunnel,
//! bypassing the router's IP stack (the slow path).
//!
//! ```text
//! task ──veth── netdev rules ──shortcut── ... ──tunnel── netdev rules ──veth── task
//!                    └──── unmatched packets: slow path ────┘
//! ```
//!
//! The fast path halves the cost of a packet, but is only an optimization. Entries are removed before the slow path
//! forbids a flow ([`FastPathState::prune`]). They are added shortly after the slow path allows it
//! ([`FastPathState::open`]), so that they do not delay task starts. If the state is uncertain, all fast path rules are
//! deleted, and open connections use the slow path in the meantime.
//!
//! Packets leave through a separate tunnel device, named `shortcut`. The slow path's device takes the peer's address
//! from the packet's route, and the fast path skips routing. The packets are identical on the wire.
//!
//! The fast path requires the netdev egress hook of Linux 5.16. Without it, all packets take the slow path.
//!
//! To inspect the rules, run `nft list table netdev shortcuts` in the router's namespace.

mod plan;
mod rules;

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;

pub use plan::FastPathPlan;

use super::error::{RouterError, setup_error};
use super::router_netns::RouterNetns;
use crate::kernel::family::IpFamily;
use crate::kernel::netfilter::elements::{NFPROTO_NETDEV, NftTransaction};
use crate::kernel::netlink::{Netlink, SendOnlyVxlan};
use crate::kernel::nft;

const FAST_PATH_TABLE: &str = "shortcuts";
const FAST_PATH_DEVICE: &str = "shortcut";

/// The known state of the fast path rules in the kernel.
#[derive(Debug, Default)]
pub enum FastPathState {
    /// A previous worker may have left rules behind.
    #[default]
    Unknown,
    Closed,
    /// The fast path is permanently closed, because the kernel or `nft` lacks the netdev egress hook.
    Unsupported,
    Open {
        installed: FastPathPlan,
        devices: FastPathDevices,
    },
}

/// The devices that the fast path uses. Any change rebuilds the whole fast path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FastPathDevices {
    pub vxlan: SendOnlyVxlan,
    /// Indexes of the devices that receive from peers. The kernel deletes a netdev chain with its device, so a new
    /// index means that the rules must be loaded again.
    pub tunnel_index: u32,
    pub direct_index: Option<u32>,
}

impl FastPathState {
    /// Returns whether the fast path forwards packets to this veth.
    pub fn forwards_to(&self, veth: &str) -> bool {
        matches!(self, Self::Open { installed, .. } if installed.local_veths.contains_key(veth))
    }

    /// Removes the entries that are not in `next`. This must happen before the slow path forbids their traffic.
    pub async fn prune(
        &mut self,
        router: &RouterNetns,
        next: &FastPathPlan,
    ) -> Result<(), RouterError> {
        let Self::Open { installed, .. } = self else { return self.clear(router).await };
        if installed.max_packet_len != next.max_packet_len {
            return self.clear(router).await;
        }
        let removed = installed.difference(next);
        if removed.is_empty_diff() {
            return Ok(());
        }
        let transaction = removal_transaction(&removed, next);
        if let Err(error) = router.commit(transaction).await {
            tracing::debug!(%error, "failed to remove fast path entries; rebuilding the fast path");
            return self.clear(router).await;
        }
        *installed = installed.after_removal(&removed, next);
        Ok(())
    }

    /// Deletes all fast path rules, unless they are known to be absent.
    pub async fn clear(&mut self, router: &RouterNetns) -> Result<(), RouterError> {
        if !matches!(self, Self::Closed | Self::Unsupported) {
            *self = Self::Unknown;
            router
                .load_rules(format!(
                    "table netdev {FAST_PATH_TABLE}\ndelete table netdev {FAST_PATH_TABLE}\n"
                ))
                .await?;
            *self = Self::Closed;
        }
        Ok(())
    }

    /// Adds the missing entries of `next`. The slow path must already allow their traffic.
    pub async fn open(
        &mut self,
        router: &RouterNetns,
        host: &Netlink,
        devices: FastPathDevices,
        next: &FastPathPlan,
    ) -> Result<(), RouterError> {
        let devices_changed = matches!(self, Self::Open { devices: old, .. } if *old != devices);
        // The device may have been deleted, and newer kernels drop packets that rules forward to a missing device.
        let has_device = router
            .netlink
            .link(FAST_PATH_DEVICE)
            .await
            .map_err(setup_error("finding its devices"))?
            .is_some();
        if devices_changed || !has_device {
            self.clear(router).await?;
        }
        self.prune(router, next).await?;
        // Taking the state leaves `Unknown`, so a failure below causes a full cleanup later.
        let installed = match std::mem::take(self) {
            Self::Open { installed: plan, .. } => plan,
            Self::Unsupported => {
                *self = Self::Unsupported;
                return Ok(());
            }
            Self::Unknown | Self::Closed if next.is_empty() => {
                *self = Self::Closed;
                return Ok(());
            }
            Self::Unknown | Self::Closed => {
                if !has_egress_hook(router).await? {
                    *self = Self::Unsupported;
                    return Ok(());
                }
                create_device_and_table(router, host, devices).await?;
                FastPathPlan { max_packet_len: next.max_packet_len, ..FastPathPlan::default() }
            }
        };
        let added = next.difference(&installed);
        if !added.is_empty_diff() {
            add_entries(router, devices, &added, &installed).await?;
            flush_conntrack(router, next).await?;
        }
        *self = Self::Open { installed: next.clone(), devices };
        Ok(())
    }
}

async fn add_entries(
    router: &RouterNetns,
    devices: FastPathDevices,
    added: &FastPathPlan,
    installed: &FastPathPlan,
) -> Result<(), RouterError> {
    add_peers(router, devices.vxlan, added).await.map_err(setup_error("adding fast path peers"))?;
    router
        .load_rules(rules::supporting_rules(added, installed, devices.direct_index.is_some()))
        .await?;
    // From here on the rules record every connection that is translated (DNAT). Earlier connections are read from
    // conntrack.
    let dnat_pairs = router.with_conntrack(|conntrack| conntrack.dnat_pairs(IpFamily::Ipv4)).await;
    let dnat_pairs = dnat_pairs.map_err(setup_error("reading translated connections"))?;
    router.load_rules(rules::activation_rules(added, &dnat_pairs)).await.map(drop)
}

/// Deletes the conntrack entries of TCP connections that now use the fast path. Conntrack would miss their close, and
/// keep them for weeks.
async fn flush_conntrack(router: &RouterNetns, plan: &FastPathPlan) -> Result<(), RouterError> {
    let plan = plan.clone();
    let flush = router.with_conntrack(move |conntrack| {
        conntrack
            .delete_untranslated_tcp(IpFamily::Ipv4, |one, other| plan.carries_traffic(one, other))
    });
    flush.await.map_err(setup_error("flushing conntrack entries for the fast path"))
}

/// Creates a new device and the base rules, which forward nothing yet.
async fn create_device_and_table(
    router: &RouterNetns,
    host: &Netlink,
    devices: FastPathDevices,
) -> Result<(), RouterError> {
    let step = || setup_error("creating the fast path device");
    if let Some(old) = router.netlink.link(FAST_PATH_DEVICE).await.map_err(step())? {
        router.netlink.delete_link(old.index).await.map_err(step())?;
    }
    host.add_send_only_vxlan(FAST_PATH_DEVICE, devices.vxlan, router.netns.as_fd())
        .await
        .map_err(step())?;
    let link = router.netlink.link(FAST_PATH_DEVICE).await.map_err(step())?;
    let link = link.ok_or_else(|| step()(io::ErrorKind::NotFound.into()))?;
    router.netlink.set_link_up(link.index).await.map_err(step())?;
    router.load_rules(rules::base_table(devices.direct_index.is_some())).await.map(drop)
}

/// Returns whether netdev rules can match outgoing packets. Without this hook, the rules cannot detect which
/// connections the slow path translates (DNAT), and the fast path would break some of these connections.
async fn has_egress_hook(router: &RouterNetns) -> Result<bool, RouterError> {
    match router.load_rules(rules::egress_probe()).await {
        Ok(_) => Ok(true),
        Err(RouterError::Firewall { source: nft::NftError::Rejected { reason, .. }, .. }) => {
            tracing::info!(reason, "no netdev egress hook: the fast path is disabled");
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Maps each remote block to its host on the tunnel device. The block's first address serves as the next hop.
async fn add_peers(
    router: &RouterNetns,
    device: SendOnlyVxlan,
    added: &FastPathPlan,
) -> io::Result<()> {
    let Some(link) = router.netlink.link(FAST_PATH_DEVICE).await? else {
        return Err(io::ErrorKind::NotFound.into());
    };
    for (block, host) in added.remote_blocks.values().flatten() {
        let [a, b, c, d] = block.octets();
        let mac = [0x02, 0x45, a, b, c, d];
        router.netlink.set_fdb_entry(link.index, mac, *host, device.remote_port).await?;
        router.netlink.set_permanent_neighbour(link.index, *block, mac).await?;
    }
    Ok(())
}

/// Builds the transaction that deletes `removed`. A network's chain and sets stay as long as `next` has that network.
/// The module `rules` explains the names of the sets.
fn removal_transaction(removed: &FastPathPlan, next: &FastPathPlan) -> NftTransaction {
    let mut transaction = NftTransaction::new(FAST_PATH_TABLE);
    let mut delete = |set: &str, keys: Vec<Vec<u8>>| {
        let keys: Vec<_> = keys.into_iter().map(|key| (key, None)).collect();
        transaction.update_elements(NFPROTO_NETDEV, false, set, &keys);
    };
    let key = |address: &Ipv4Addr| address.octets().to_vec();
    let local_keys: Vec<_> = removed.local_addresses().map(|(address, _)| key(address)).collect();
    delete("cl_near", local_keys.clone());
    delete("cl_notes", local_keys);
    for (set, networks) in [("of", &removed.remote_blocks), ("direct", &removed.direct_blocks)] {
        for (network, blocks) in networks {
            delete(&format!("cl_{set}_{network}"), blocks.keys().map(key).collect());
        }
    }
    for veth in removed.local_veths.keys() {
        transaction.delete_chain(NFPROTO_NETDEV, &format!("cl_{veth}"));
    }
    for (address, _) in removed.local_addresses() {
        for chain in ["in", "note"] {
            transaction.delete_chain(NFPROTO_NETDEV, &format!("cl_{chain}_{address}"));
        }
        transaction.delete_set(NFPROTO_NETDEV, &format!("cl_led_{address}"));
    }
    for network in
        removed.remote_blocks.keys().filter(|network| !next.remote_blocks.contains_key(*network))
    {
        transaction.delete_chain(NFPROTO_NETDEV, &format!("cl_out_{network}"));
        for set in ["of", "direct"] {
            transaction.delete_set(NFPROTO_NETDEV, &format!("cl_{set}_{network}"));
        }
    }
    transaction
}
