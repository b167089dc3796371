//! Comparing what is wanted with what the kernel has, and the steps from one to the other.
//!
//! A change of tasks or services touches only what it concerns. A change of the nodes, and [`Router::look`], compare
//! everything with the kernel.
//!
//! [`Router::look`]: super::Router::look

mod short;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::sync::Arc;

use super::cables::{self, TaskSide};
use super::direct::Device;
use super::elements::Elements;
use super::error::{Error, at};
use super::loaded::Loaded;
use super::members;
use super::place::{RouterNetns, WayOut};
use super::shortcuts::Shortcuts;
use super::wanted::Wanted;
use super::ways::{self, Devices};
use super::{
    DOCKER_RESOLVER, ENCRYPTED, Inner, TABLE, Unconnected, device, device_of, encryption, rules,
};
use crate::bridge::{Entrance, Ports, underlay_mtu};
use crate::kernel::abort::abort;
use crate::kernel::family::Family;
use crate::kernel::netfilter::conntrack::{self, Direction};
use crate::kernel::netlink::{Link, Netlink, NextHop, Prefix};
use crate::kernel::netns;
use crate::kernel::wireguard::PrivateKey;
use crate::{Ipv6Prefix, Notice, Subnet};

/// What is known of the kernel.
#[derive(Debug, Default)]
pub struct State {
    /// `None` until the first value came: what a predecessor left is kept until then.
    pub wanted: Option<Arc<Wanted>>,
    /// The machine's rules for the tunnel, and those for the direct way.
    members: Loaded,
    pub edge: Loaded,
    /// The elements that were loaded, and how often the filter had been changed after that.
    loaded: Option<(u32, Elements)>,
    shortcuts: Shortcuts,
    /// Whether all datagram flows to services were checked to go to current tasks, so that only changes matter since.
    is_led: bool,
    /// What the encrypted tunnel was configured with.
    encrypted: encryption::Configured,
    /// The tasks whose namespaces were configured, as they were then.
    furnished: BTreeMap<String, TaskSide>,
    /// What all tasks need, once everything was compared.
    ground: Option<Ground>,
}

/// Numbers of the tunnels and of the way out, and the routes as they were set.
#[derive(Debug, Default)]
struct Ground {
    tunnel: u32,
    own_end: Option<IpAddr>,
    encrypted: Option<u32>,
    out: u32,
    /// The way to machines on the same network that needs no tunnel.
    direct: Option<Device>,
    ways: BTreeMap<Prefix, NextHop>,
    /// Those for IPv6. None where no network has it, or this machine cannot.
    ipv6: Option<BTreeMap<Prefix, NextHop>>,
}

impl State {
    pub fn want(&mut self, wanted: Wanted) {
        // Networks decide which of the nodes' blocks are encrypted.
        let is_near = self.wanted.as_ref().is_some_and(|old| {
            (&old.node, &old.nodes, &old.networks)
                == (&wanted.node, &wanted.nodes, &wanted.networks)
        });
        if !is_near {
            self.doubt();
        }
        // Which tasks it leads to may depend on its id.
        if self.wanted.as_ref().is_some_and(|old| old.node != wanted.node) {
            self.loaded = None;
        }
        self.wanted = Some(Arc::new(wanted));
    }

    /// In place of the key that the router began with.
    pub fn rekey(&mut self, key: PrivateKey) {
        self.encrypted.key = Some(key);
        self.doubt();
    }

    /// Next time everything is compared.
    pub fn doubt(&mut self) {
        self.ground = None;
    }

    /// Whether the device of encrypted networks is gone: the program behind it may have ended.
    pub async fn is_cut_off(&self, place: &RouterNetns) -> bool {
        let had_one = self.ground.as_ref().is_some_and(|ground| ground.encrypted.is_some());
        had_one && matches!(place.netlink.link(ENCRYPTED).await, Ok(None))
    }

    /// Whether another program changed the packet filter.
    pub fn is_changed(&self, place: &RouterNetns) -> bool {
        let now = place.generation.now().ok();
        self.loaded.as_ref().map(|(generation, _)| *generation) != now
    }
}

impl Inner {
    pub(super) async fn compare(&self, state: &mut State) -> Result<Unconnected, Error> {
        // Each of the loops that keep the router has room for this future, and its caller has that room twice.
        let compared = Box::pin(self.compare_all(state)).await;
        if let Err(error) = &compared {
            self.fall_behind(state, error);
        }
        compared
    }

    /// Shows a notice that the kernel is not as wanted, until everything was compared again.
    pub(super) fn fall_behind(&self, state: &mut State, error: &Error) {
        state.doubt();
        let mut notices = self.notices.borrow().clone();
        notices.retain(|notice| !matches!(notice, Notice::RouterBehind { .. }));
        notices.push(Notice::RouterBehind { reason: error.with_cause() });
        self.set_notices(notices);
    }

    async fn compare_all(&self, state: &mut State) -> Result<Unconnected, Error> {
        let Some(wanted) = state.wanted.clone() else { return Ok(Unconnected::new()) };
        let (wanted, place) = (&*wanted, &self.place);
        let mtu = wanted.own().map_or(DEFAULT_MTU, |own| own.mtu);
        // Taken, so that after a failure everything is compared again.
        let ground = match state.ground.take() {
            Some(ground) => ground,
            None => self.ground(state, wanted, mtu).await?,
        };
        let ipv6 = ground.ipv6.as_ref().and_then(|_| wanted.ipv6());
        let next = Elements::of(wanted).with_ipv6(ipv6.as_ref());
        self.shorten_less(state, &self.plan(wanted, &ground)).await?;
        let before = state.loaded.take();
        let (gone, lost) = match &before {
            Some((_, before)) => (before.gone(&next), before.lost(&next)),
            None => Default::default(),
        };
        // Taken, so that after a failure all are checked.
        let was_led = std::mem::take(&mut state.is_led) && before.is_some();
        state.loaded = Some(filter(place, before, next).await?);
        let with_ipv6 = ipv6.iter().map(|(prefix, _)| Family::Ipv6(*prefix));
        let families: Vec<Family> = std::iter::once(Family::Ipv4).chain(with_ipv6).collect();
        if !lost.is_empty()
            && let Err(error) = leave(place, wanted, &families, lost).await
        {
            tracing::debug!(%error, "tasks may wait for others that are lost");
        }
        let led = match was_led {
            true if gone.is_empty() => Ok(()),
            true => forget(place, families, move |way| gone.contains(&way)).await,
            false => {
                let services = wanted.services.clone();
                forget(place, families, move |way| is_astray(&services, way)).await
            }
        };
        if let Err(error) = &led {
            tracing::debug!(%error, "datagrams may still go to tasks that left");
        }
        state.is_led = led.is_ok();

        let Ground { tunnel, own_end, encrypted, out, .. } = ground;
        let reached = || self.probes.reached().borrow().clone();
        let direct = ground.direct.as_ref().map(|device| (device.index, reached()));
        let cables = BTreeMap::new();
        let mut devices = Devices { tunnel, own_end, encrypted, out, direct, cables };
        let cables = cables::clear(place, wanted).await.map_err(at("removing cables"))?;
        state.furnished.retain(|id, _| wanted.tasks.contains_key(id));
        let mut unconnected = Unconnected::new();
        for (id, task) in &wanted.tasks {
            let inside = TaskSide::of(wanted, task).with_ipv6(ipv6.as_ref(), id);
            let found = cables.get(&device(id));
            let is_furnished = state.furnished.get(id) == Some(&inside);
            if let Some(found) =
                found.filter(|found| is_furnished && found.is_up && found.mtu == mtu)
            {
                devices.cables.insert(id.clone(), found.index);
                continue;
            }
            if found.is_none() {
                state.forget_cable(place, &device(id)).await?;
            }
            match cables::connect(place, id, task, &inside, found, mtu).await {
                Ok(cable) => {
                    devices.cables.insert(id.clone(), cable);
                    state.furnished.insert(id.clone(), inside);
                }
                Err(error) => {
                    unconnected.insert(id.clone(), error);
                }
            }
        }
        let ways = ways::ways(wanted, &devices, Some(self.ends().machine));
        lead(&place.netlink, &ground.ways, &ways).await?;
        let mut ipv6_ways = ground.ipv6;
        if let (Some(found), Some((prefix, part))) = (&mut ipv6_ways, &ipv6) {
            let devices = Devices { direct: None, ..devices };
            let ways = ways::ways(part, &devices, None);
            lead(&place.netlink.ipv6(*prefix), found, &ways).await?;
            *found = ways;
        }
        state.ground = Some(Ground { ways, ipv6: ipv6_ways, ..ground });
        self.news.notify_one();
        Ok(unconnected)
    }

    /// Compares what is not about tasks. The tunnel is closed if its guard cannot be put back.
    async fn ground(&self, state: &mut State, wanted: &Wanted, mtu: u32) -> Result<Ground, Error> {
        let (place, config) = (&self.place, &self.config);
        place.stay(&config.netns)?;
        place.settle().await?;
        let tunnel = place.tunnel(&self.machine, config.port, mtu).await?;
        let guard = members::table(&config.nft_table);
        let is_guarded = state.members.is_intact(&guard, &self.generation).await;
        let rules = members::rules(&guard, config.port, wanted);
        if let Err(error) = state.members.load(rules, &guard, is_guarded).await {
            // Never before: its routes go with it, and connections would be refused that only have to wait.
            if tunnel.is_up && !is_guarded {
                place.netlink.set_down(tunnel.index).await.map_err(at("closing the tunnel"))?;
            }
            return Err(error);
        }
        let (out, mut notices) = self.way_out(place, wanted).await?;
        place.open_tunnel(&tunnel).await?;
        let own_end = self.own_end(wanted).await.map_err(at("reading addresses"))?;
        let is_translated = own_end.is_none() && wanted.own().is_some();
        let configured = &mut state.encrypted;
        let encrypted =
            encryption::keep(place, &self.machine, config, wanted, mtu, is_translated, configured)
                .await;
        let encrypted = encrypted.unwrap_or_else(|error| {
            // Other networks go on.
            notices.push(Notice::NoEncryption { reason: error.with_cause() });
            None
        });
        let ipv6 = match wanted.ipv6_subnets().next() {
            Some((_, prefix)) => ipv6(place, prefix, tunnel.index).await.map(Some),
            None => Ok(None),
        };
        let ipv6 = ipv6.unwrap_or_else(|error| {
            notices.push(Notice::NoIpv6 { reason: error.with_cause() });
            None
        });
        self.set_notices(notices);
        let direct = self.direct(&mut state.edge, wanted).await;
        let ways = place.netlink.ways(TABLE).await.map_err(at("reading its routes"))?;
        Ok(Ground { tunnel: tunnel.index, own_end, encrypted, out, direct, ways, ipv6 })
    }

    /// The address at which others reach this machine. None behind address translation: then only others know it.
    async fn own_end(&self, wanted: &Wanted) -> io::Result<Option<IpAddr>> {
        let Some(own) = wanted.own() else { return Ok(None) };
        Ok(self.machine.holder(own.underlay).await?.map(|_| own.underlay))
    }

    pub(super) fn ends(&self) -> WayOut {
        let subnet = self.config.way_out;
        WayOut {
            machine: subnet.gateway(),
            router: self.config.source_address(),
            length: subnet.prefix_len(),
        }
    }

    /// Sets up the way out, and the machine's rules for it. Returns the number of the router's end, and what obstructs
    /// it.
    async fn way_out(
        &self,
        place: &RouterNetns,
        wanted: &Wanted,
    ) -> Result<(u32, Vec<Notice>), Error> {
        let machine = &self.machine;
        let links = machine.links().await.map_err(at("reading devices"))?;
        let routes = machine.routes().await.map_err(at("reading routes"))?;
        let mtu = underlay_mtu(&routes, &links);
        let out = place.way_out(machine, &self.config.device, self.ends(), mtu).await?;
        let entrance = self.entrance(wanted, &links).await.map_err(at("reading addresses"))?;
        let found = self.upkeep.look(&self.way_out, &entrance, machine).await;
        Ok((out.index, found.map_err(at("forwarding packets"))?))
    }

    /// Where other members reach this machine, if there are any. Filters of IPv6 are not checked.
    async fn entrance(&self, wanted: &Wanted, links: &[Link]) -> io::Result<Entrance> {
        let own = wanted.own().filter(|own| own.underlay.is_ipv4());
        let Some(own) = own.filter(|_| wanted.peers().next().is_some()) else {
            return Ok(Entrance::default());
        };
        let device = device_of(&self.machine, links, own.underlay).await?;
        let mut tunnels = self.config.tunnels();
        if self.config.encryption.is_none() {
            tunnels.last = tunnels.first;
        }
        let ports = vec![Ports::tcp(self.config.mesh_port), tunnels];
        Ok(Entrance { device: device.map(|link| link.name.clone()), ports })
    }

    fn set_notices(&self, found: Vec<Notice>) {
        self.notices.send_if_modified(|shown| {
            for notice in found.iter().filter(|notice| !shown.contains(notice)) {
                tracing::warn!(%notice, "the network of tasks is degraded");
            }
            let is_news = *shown != found;
            *shown = found;
            is_news
        });
    }
}

const DEFAULT_MTU: u32 = 1500;

/// Turns on IPv6 in the router, and returns its IPv6 routes.
async fn ipv6(
    place: &RouterNetns,
    prefix: Ipv6Prefix,
    tunnel: u32,
) -> Result<BTreeMap<Prefix, NextHop>, Error> {
    place.settle_ipv6(prefix, tunnel).await?;
    place.netlink.ipv6(prefix).ways(TABLE).await.map_err(at("reading its IPv6 routes"))
}

/// Makes the kernel choose again for datagram flows from a service to a task that `is_gone`.
async fn forget(
    place: &RouterNetns,
    families: Vec<Family>,
    is_gone: impl Fn((Ipv4Addr, Ipv4Addr)) -> bool + Send + 'static,
) -> io::Result<()> {
    let is_gone = move |service, task| is_gone((service, task));
    let forget =
        move || families.iter().try_for_each(|family| conntrack::forget(*family, &is_gone));
    netns::within(place.netns.as_fd(), forget).await
}

/// Whether datagrams to a service go to a task that is not behind it: it left while no worker was running.
fn is_astray(
    services: &BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>,
    (service, task): (Ipv4Addr, Ipv4Addr),
) -> bool {
    // All others go where they were sent.
    let is_led = service != task && service != DOCKER_RESOLVER;
    is_led && !services.get(&service).is_some_and(|tasks| tasks.contains(&task))
}

/// Ends connections of tasks here with addresses in `lost`: the other end can no longer do that.
async fn leave(
    place: &RouterNetns,
    wanted: &Wanted,
    families: &[Family],
    lost: Vec<Subnet>,
) -> io::Result<()> {
    let is_lost = Arc::new(move |address| lost.iter().any(|block| block.contains(address)));
    for family in families.iter().copied() {
        // Only the router knows which task a connection to a service's address leads to.
        let find = {
            let is_lost = is_lost.clone();
            move || conntrack::streams(family, &*is_lost)
        };
        let streams = Arc::new(netns::within(place.netns.as_fd(), find).await?);
        for task in wanted.tasks.values() {
            let (is_lost, streams) = (is_lost.clone(), streams.clone());
            let are_over = move |stream: &Direction| {
                is_lost(*stream.to.ip()) || streams.iter().any(|(client, _)| client == stream)
            };
            netns::inside(&task.netns, move || abort(family, are_over)).await?;
        }
    }
    Ok(())
}

async fn lead(
    netlink: &Netlink,
    found: &BTreeMap<Prefix, NextHop>,
    wanted: &BTreeMap<Prefix, NextHop>,
) -> Result<(), Error> {
    let step = || at("setting its routes");
    for (to, way) in found.iter().filter(|(to, _)| !wanted.contains_key(to)) {
        netlink.remove_way(TABLE, *to, way).await.map_err(step())?;
    }
    for (to, way) in wanted.iter().filter(|(to, way)| found.get(to) != Some(way)) {
        netlink.set_way(TABLE, *to, way).await.map_err(step())?;
    }
    Ok(())
}

/// Loads the difference if the filter is as it was left, and everything otherwise.
async fn filter(
    place: &RouterNetns,
    loaded: Option<(u32, Elements)>,
    next: Elements,
) -> Result<(u32, Elements), Error> {
    let now = place.generation.now().map_err(at("counting changes of its rules"))?;
    let mut first = next.clone();
    if let Some((generation, before)) = loaded {
        if generation == now && (next.ipv6_prefix().is_none() || before.ipv6_prefix().is_some()) {
            let batch = before.batch(&next);
            if batch.is_empty() {
                return Ok((now, next));
            }
            tracing::debug!(%batch, "the router's packet filter changes");
            match place.change(batch).await {
                Ok(generation) => return Ok((generation, next)),
                Err(error) => tracing::warn!(%error, "the router's packet filter is loaded again"),
            }
        } else if generation == now {
            tracing::info!("the router's packet filter gets IPv6");
        } else {
            tracing::warn!("somebody changed the router's packet filter: loading it again");
            // Nothing passes now. Services take the longest, so they come second.
            first = next.bare();
        }
    }
    let text = rules::rules(first.ipv6_prefix()) + &Elements::default().batch(&first).to_string();
    place.load(text).await?;
    let rest = first.batch(&next);
    if !rest.is_empty() {
        place.change(rest).await?;
    }
    let generation = place.load(rules::resets(next.ipv6_prefix())).await?;
    Ok((generation, next))
}
