//! Forwarding of packets: for containers, and for nobody else.
//!
//! `net.ipv4.ip_forward` says whether this machine is a router, and is left as it is. Where it is off,
//! each device is told to forward, which does not change it, and a table of ours drops what has nothing
//! to do with containers. Once somebody switches it on, Docker for one, that table goes away.
//!
//! A machine may also forward what comes by some devices only, as `IPv4Forwarding=` of systemd-networkd has it. Those
//! that did so before the first change still do, with containers and without. The table is the record of them.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use cluster_daemon::lock;
use serde_json::Value;

use super::firewall::{self, FORWARDERS, GUARD};
use crate::kernel::netlink::Link;
use crate::kernel::nft;

const ROUTER: &str = "/proc/sys/net/ipv4/ip_forward";
const DEVICES: &str = "/proc/sys/net/ipv4/conf";

/// The devices that forwarded before us, for when somebody flushes the record. None until it was looked for.
#[derive(Debug, Default)]
pub struct Forwarders(Mutex<Option<BTreeSet<String>>>);

impl Forwarders {
    /// `is_first` if nobody has made the record yet.
    async fn learn(&self, links: &[Link], is_first: bool) -> BTreeSet<String> {
        let mut found = recorded().await;
        // Devices to come forward too once we were here: without the record nobody knows which others did.
        if is_first && !is_on(&device("default")) {
            let names = links.iter().map(|link| &link.name);
            found.extend(names.filter(|name| is_on(&device(name))).cloned());
        }
        let mut known = lock(&self.0);
        let known = known.get_or_insert_default();
        known.extend(found);
        known.clone()
    }
}

async fn recorded() -> BTreeSet<String> {
    let listing = nft::ask(&["-j", "list", "set", "ip", GUARD, FORWARDERS], "").await;
    let listing = listing.ok().and_then(|text| serde_json::from_str::<Value>(&text).ok());
    let objects = listing.as_ref().and_then(|listing| listing["nftables"].as_array());
    let elements = objects.into_iter().flatten().filter_map(|one| one["set"]["elem"].as_array());
    elements.flatten().filter_map(|name| Some(name.as_str()?.to_owned())).collect()
}

/// Makes it so, and so again after others changed it. Needs a packet filter that works: without one
/// containers have no way out anyway, and nothing would keep strangers from using this machine as one.
pub async fn ensure(bridge: &str, links: &[Link], forwarders: &Forwarders) -> io::Result<()> {
    if is_router() {
        if nft::listing(GUARD).await.is_some() {
            tracing::info!("somebody made this machine a router: it forwards for all");
            nft::unload(GUARD).await.map_err(io::Error::other)?;
        }
        // Whoever switches it off again switches off all devices.
        lock(&forwarders.0).take();
        return Ok(());
    }
    let guard = nft::listing(GUARD).await;
    let is_whole =
        |guard: &String| guard.contains(&format!("\"{bridge}\"")) && guard.contains("drop");
    let is_whole = guard.as_ref().is_some_and(is_whole);
    let is_known = lock(&forwarders.0).is_some();
    if !(is_whole && is_known) {
        let forwarders = forwarders.learn(links, guard.is_none()).await;
        if !is_whole {
            let loaded = nft::load(&firewall::guard(bridge, &forwarders)).await;
            loaded.map_err(io::Error::other)?;
        }
    }
    allow(bridge, links)
}

/// Whether this machine forwards for all.
pub fn is_router() -> bool {
    is_on(Path::new(ROUTER))
}

/// Has each device forward, where the record of those that did so before is there. Nothing to do for a router.
pub fn allow(bridge: &str, links: &[Link]) -> io::Result<()> {
    if is_router() {
        return Ok(());
    }
    // Cables of containers are ports of the bridge, which counts for them.
    let own = links.iter().find(|link| link.name == bridge).map(|link| link.index);
    let ways = links.iter().filter(|link| link.controller.is_none() || link.controller != own);
    // Also devices to come.
    for name in ways.map(|link| link.name.as_str()).chain(["default"]) {
        set(&device(name), "1")?;
    }
    Ok(())
}

/// Only those forward that did so before, unless this machine is a router.
pub async fn end(links: &[Link]) -> io::Result<()> {
    if !is_router() {
        let forwarders = recorded().await;
        let names = links.iter().map(|link| link.name.as_str()).chain(["default"]);
        for name in names.filter(|name| !forwarders.contains(*name)) {
            set(&device(name), "0")?;
        }
    }
    nft::unload(GUARD).await.map_err(io::Error::other)
}

fn set(setting: &Path, value: &str) -> io::Result<()> {
    match fs::read_to_string(setting) {
        Ok(found) if found.trim() == value => Ok(()),
        // The device has gone meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        _ => fs::write(setting, value).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot write {}: {error}", setting.display()))
        }),
    }
}

fn device(name: &str) -> PathBuf {
    Path::new(DEVICES).join(name).join("forwarding")
}

fn is_on(setting: &Path) -> bool {
    fs::read_to_string(setting).is_ok_and(|value| value.trim() == "1")
}
