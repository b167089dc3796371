//! Enables IP forwarding for container traffic only.
//!
//! `net.ipv4.ip_forward` determines whether this host is a router, and is never changed here. If it is off, forwarding
//! is enabled per device, which leaves the global setting alone, and an nftables table, the *guard table*, drops
//! forwarded packets that are unrelated to containers. If another program such as Docker turns the global setting on,
//! the guard table is removed.
//!
//! A host may also forward on some devices only, as with `IPv4Forwarding=` in systemd-networkd. Devices that already
//! forwarded before a worker enabled forwarding (the *original forwarders*) keep forwarding, with or without
//! containers. The guard table records these devices.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use cluster_daemon::lock;
use serde_json::Value;

use super::firewall::{self, FORWARDERS_SET, GUARD_TABLE};
use crate::kernel::netlink::Link;
use crate::kernel::nft;

const IP_FORWARD_PATH: &str = "/proc/sys/net/ipv4/ip_forward";
const DEVICE_CONF_DIR: &str = "/proc/sys/net/ipv4/conf";

/// Cache of the devices that already forwarded before a worker enabled forwarding, in case another program flushes the
/// guard table. Holds `None` until the first discovery.
#[derive(Debug, Default)]
pub struct OriginalForwarders(Mutex<Option<BTreeSet<String>>>);

impl OriginalForwarders {
    /// Updates and returns the cached devices. `is_guard_missing` means that the guard table does not exist yet.
    async fn discover(&self, links: &[Link], is_guard_missing: bool) -> BTreeSet<String> {
        let mut devices = read_forwarders_set().await;
        // The pseudo-device `default` holds the setting for new devices. If forwarding is on there, a worker has
        // already turned it on for all devices, so the current settings no longer show which devices forwarded
        // originally.
        if is_guard_missing && !is_enabled(&forwarding_path("default")) {
            let names = links.iter().map(|link| &link.name);
            devices.extend(names.filter(|name| is_enabled(&forwarding_path(name))).cloned());
        }
        let mut cached = lock(&self.0);
        let cached = cached.get_or_insert_default();
        cached.extend(devices);
        cached.clone()
    }
}

async fn read_forwarders_set() -> BTreeSet<String> {
    let listing = nft::run_nft(&["-j", "list", "set", "ip", GUARD_TABLE, FORWARDERS_SET], "").await;
    let listing = listing.ok().and_then(|text| serde_json::from_str::<Value>(&text).ok());
    let objects = listing.as_ref().and_then(|listing| listing["nftables"].as_array());
    let elements =
        objects.into_iter().flatten().filter_map(|object| object["set"]["elem"].as_array());
    elements.flatten().filter_map(|name| Some(name.as_str()?.to_owned())).collect()
}

/// Enables forwarding for containers, or repairs it after another program changed it. Requires working nftables:
/// without it containers have no outbound access anyway, and other hosts could use this host as a router.
pub async fn ensure(
    bridge: &str,
    links: &[Link],
    forwarders: &OriginalForwarders,
) -> io::Result<()> {
    if is_global_forwarding_on() {
        if nft::list_table(GUARD_TABLE).await.is_some() {
            tracing::info!("global IP forwarding was enabled; removing the forwarding guard table");
            nft::delete_table(GUARD_TABLE).await.map_err(io::Error::other)?;
        }
        // Turning `ip_forward` off again disables forwarding on all devices, so the cache is obsolete.
        lock(&forwarders.0).take();
        return Ok(());
    }
    let guard_listing = nft::list_table(GUARD_TABLE).await;
    let has_bridge_and_drop =
        |listing: &String| listing.contains(&format!("\"{bridge}\"")) && listing.contains("drop");
    let is_complete = guard_listing.as_ref().is_some_and(has_bridge_and_drop);
    let is_cached = lock(&forwarders.0).is_some();
    if !(is_complete && is_cached) {
        let forwarders = forwarders.discover(links, guard_listing.is_none()).await;
        if !is_complete {
            let loaded = nft::load(&firewall::guard_rules(bridge, &forwarders)).await;
            loaded.map_err(io::Error::other)?;
        }
    }
    enable_on_devices(bridge, links)
}

/// Returns whether global IP forwarding is enabled on this host.
pub fn is_global_forwarding_on() -> bool {
    is_enabled(Path::new(IP_FORWARD_PATH))
}

/// Enables forwarding on each device, unless it is enabled globally. The guard table must already record the devices
/// that forwarded originally.
pub fn enable_on_devices(bridge: &str, links: &[Link]) -> io::Result<()> {
    if is_global_forwarding_on() {
        return Ok(());
    }
    // Skip the containers' veth devices: they are bridge ports, so the bridge's setting applies.
    let bridge_index = links.iter().find(|link| link.name == bridge).map(|link| link.index);
    let devices = links
        .iter()
        .filter(|link| link.bridge_index.is_none() || link.bridge_index != bridge_index);
    // `default` applies to devices that are created later.
    for name in devices.map(|link| link.name.as_str()).chain(["default"]) {
        write_sysctl(&forwarding_path(name), "1")?;
    }
    Ok(())
}

/// Removes the guard table. Unless this host is a router, first disables forwarding on all devices that did not forward
/// originally.
pub async fn restore(links: &[Link]) -> io::Result<()> {
    if !is_global_forwarding_on() {
        let forwarders = read_forwarders_set().await;
        let names = links.iter().map(|link| link.name.as_str()).chain(["default"]);
        for name in names.filter(|name| !forwarders.contains(*name)) {
            write_sysctl(&forwarding_path(name), "0")?;
        }
    }
    nft::delete_table(GUARD_TABLE).await.map_err(io::Error::other)
}

fn write_sysctl(setting: &Path, value: &str) -> io::Result<()> {
    match fs::read_to_string(setting) {
        Ok(current) if current.trim() == value => Ok(()),
        // The device was removed in the meantime.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        _ => fs::write(setting, value).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot write {}: {error}", setting.display()))
        }),
    }
}

fn forwarding_path(name: &str) -> PathBuf {
    Path::new(DEVICE_CONF_DIR).join(name).join("forwarding")
}

fn is_enabled(setting: &Path) -> bool {
    fs::read_to_string(setting).is_ok_and(|value| value.trim() == "1")
}
