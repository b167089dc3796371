//! The cable of a task: one device in the router, one in the container, whatever its networks are.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;

use super::error::{Error, at_task};
use super::place::RouterNetns;
use super::wanted::{Task, Wanted};
use super::{CABLE, DOCKER_RESOLVER, GATEWAY, GATEWAY_MAC, device, task_mac, ways};
use crate::Ipv6Prefix;
use crate::bridge::{CONTAINER_DEVICE, LOOPBACK};
use crate::kernel::netlink::{Link, Netlink, NextHop, Prefix, Wire};
use crate::kernel::netns::{self, Sysctl};

const MAIN: u8 = 254;
/// The routing table that is consulted first, and lists the namespace's own addresses.
const LOCAL: u8 = 255;

/// What a task finds in its namespace, but for the number of its device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskSide {
    addresses: Vec<Ipv4Addr>,
    ways: BTreeMap<Prefix, NextHop>,
    /// What it has of IPv6, behind this prefix.
    ipv6: Option<(Ipv6Prefix, Box<TaskSide>)>,
}

const fn sysctl(key: &'static str, value: &'static str) -> Sysctl {
    Sysctl { key, value, optional: false }
}

/// A container has IPv6 on its cable only if one of its networks does.
const IPV6: [Sysctl; 4] = [
    // An address that the device gives itself would be of no use.
    sysctl("net/ipv6/conf/eth0/addr_gen_mode", "1"),
    sysctl("net/ipv6/conf/eth0/accept_ra", "0"),
    sysctl("net/ipv6/conf/eth0/disable_ipv6", "0"),
    sysctl("net/ipv6/conf/lo/disable_ipv6", "0"),
];

impl TaskSide {
    pub fn of(wanted: &Wanted, task: &Task) -> Self {
        let addresses = task.addresses.iter().map(|(_, address)| *address).collect();
        TaskSide { addresses, ways: ways::inside(wanted, task, 0), ipv6: None }
    }

    /// With IPv6 for this part of the networks.
    pub fn with_ipv6(self, part: Option<&(Ipv6Prefix, Wanted)>, id: &str) -> Self {
        let ipv6 = part.and_then(|(prefix, part)| {
            let mut inside = TaskSide::of(part, part.tasks.get(id)?);
            // Programs must not try the outside by IPv6 first.
            inside.ways.remove(&(Ipv4Addr::UNSPECIFIED, 0));
            Some((*prefix, Box::new(inside)))
        });
        TaskSide { ipv6, ..self }
    }
}

/// Removes cables of tasks that are not wanted. Returns the others by name.
pub async fn clear(
    place: &RouterNetns,
    wanted: &Wanted,
) -> std::io::Result<BTreeMap<String, Link>> {
    let mut cables = BTreeMap::new();
    let names: std::collections::BTreeSet<String> =
        wanted.tasks.keys().map(|id| device(id)).collect();
    for link in place.netlink.links().await? {
        if names.contains(&link.name) {
            cables.insert(link.name.clone(), link);
        } else if link.name.starts_with(CABLE) && link.name.len() == device("").len() {
            place.netlink.delete_link(link.index).await?;
        }
    }
    Ok(cables)
}

/// Creates the cable of a task if it has none, and configures the task's end. Returns the router's end.
pub async fn connect(
    place: &RouterNetns,
    id: &str,
    task: &Task,
    inside: &TaskSide,
    found: Option<&Link>,
    mtu: u32,
) -> Result<u32, Error> {
    let step = |step| at_task(id, step);
    let container = netns::open(&task.netns).await.map_err(step("entering its namespace"))?;
    let container = container
        .ok_or_else(|| step("entering its namespace")(std::io::ErrorKind::NotFound.into()))?;
    let name = device(id);
    let far = container.netlink.link(CONTAINER_DEVICE).await;
    let far = far.map_err(step("finding its device"))?;
    // A running task keeps what it began with.
    let is_new = found.is_none() || far.is_none();
    let near = match (found, &far) {
        (Some(near), Some(far)) => {
            for (netlink, end) in [(&place.netlink, near), (&container.netlink, far)] {
                if end.mtu != mtu {
                    netlink.set_mtu(end.index, mtu).await.map_err(step("sizing its cable"))?;
                }
            }
            near.index
        }
        _ => {
            // One end alone is of no use: the other went with a namespace.
            if let Some(old) = found {
                let deleted = place.netlink.delete_link(old.index).await;
                deleted.map_err(step("deleting an old cable"))?;
            }
            if let Some(old) = far {
                let deleted = container.netlink.delete_link(old.index).await;
                deleted.map_err(step("deleting an old cable"))?;
            }
            let wire = Wire {
                near: &name,
                near_mac: GATEWAY_MAC,
                alias: id,
                far: CONTAINER_DEVICE,
                far_mac: task_mac(id),
                netns: container.netns.as_fd(),
                mtu,
            };
            place.netlink.add_wire(wire).await.map_err(step("creating its cable"))?;
            let near = place.netlink.link(&name).await.map_err(step("finding its cable"))?;
            near.ok_or_else(|| step("finding its cable")(std::io::ErrorKind::NotFound.into()))?
                .index
        }
    };
    let far = furnish(&container.netlink, inside).await;
    let far = far.map_err(step("setting its addresses and routes"))?;
    if is_new {
        let led = lead_to_resolver(&container.netlink, far, inside).await;
        led.map_err(step("leading to the resolver"))?;
    }
    place.netlink.set_up(near).await.map_err(step("bringing its cable up"))?;
    container.netlink.carries(far).await.map_err(step("bringing its cable up"))?;
    known(&place.netlink, near, id, inside).await.map_err(step("making it known to the router"))?;
    if let Some((prefix, inside)) = &inside.ipv6 {
        let step = |step| at_task(id, step);
        let write = || IPV6.iter().try_for_each(Sysctl::write);
        let allowed = netns::within(container.netns.as_fd(), write).await;
        allowed.map_err(step("allowing IPv6"))?;
        let furnished = furnish(&container.netlink.ipv6(*prefix), inside).await;
        furnished.map_err(step("setting its IPv6 addresses and routes"))?;
        let known = known(&place.netlink.ipv6(*prefix), near, id, inside).await;
        known.map_err(step("making its IPv6 addresses known to the router"))?;
    }
    Ok(near)
}

/// Gives the router a fixed neighbour for each address behind a cable, so that it never has to resolve one.
async fn known(router: &Netlink, near: u32, id: &str, inside: &TaskSide) -> std::io::Result<()> {
    for address in &inside.addresses {
        router.fix_neighbour(near, *address, task_mac(id)).await?;
    }
    Ok(())
}

/// Takes one address out of the container's loopback and routes it to the router. This needs no packet filter in the
/// container, and programs may listen at port 53 of all addresses.
async fn lead_to_resolver(
    netlink: &Netlink,
    device: u32,
    inside: &TaskSide,
) -> std::io::Result<()> {
    let (gateway, source) = (Some(GATEWAY), inside.addresses.first().copied());
    let way = NextHop { device: Some(device), gateway, source, ..NextHop::default() };
    // No other loopback addresses come by the cable: the router has no route for them.
    netlink.carry_loopback(device).await?;
    netlink.set_way(LOCAL, (DOCKER_RESOLVER, 32), &way).await
}

/// Sets addresses and routes in the container. Only differences are written: its programs may be running. Returns the
/// number of its device.
async fn furnish(netlink: &Netlink, inside: &TaskSide) -> std::io::Result<u32> {
    let device = netlink.link(CONTAINER_DEVICE).await?.ok_or(std::io::ErrorKind::NotFound)?.index;
    let found = netlink.addresses(device).await?;
    for address in inside.addresses.iter().filter(|address| !found.contains(&(**address, 32))) {
        netlink.add_address(device, *address, 32).await?;
    }
    for index in [LOOPBACK, device] {
        netlink.set_up(index).await?;
    }
    netlink.fix_neighbour(device, GATEWAY, GATEWAY_MAC).await?;
    let found_ways = netlink.ways(MAIN).await?;
    for (to, way) in &inside.ways {
        let way = NextHop { device: Some(device), ..way.clone() };
        if found_ways.get(to) != Some(&way) {
            netlink.set_way(MAIN, *to, &way).await?;
        }
    }
    for (to, way) in &found_ways {
        let is_ours = way.device == Some(device) && way.gateway == Some(GATEWAY);
        if is_ours && !inside.ways.contains_key(to) {
            netlink.remove_way(MAIN, *to, way).await?;
        }
    }
    for (address, length) in found {
        if !inside.addresses.contains(&address) {
            netlink.remove_address(device, address, length).await?;
        }
    }
    Ok(device)
}
