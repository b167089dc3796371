//! WireGuard: encrypted tunnels between hosts that know each other's public keys.
//!
//! One device has a *peer* for each other host. Packets to a peer's allowed IPs are encrypted for that peer, and
//! packets from the peer must have one of these IPs as their source. The kernel implements WireGuard, with
//! `wireguard-go` as the userspace fallback. Both receive the same configuration, through different protocols.

mod genetlink;
mod keys;
mod uapi;
mod userspace;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use cluster_daemon::since_epoch;

pub use keys::{ParseKeyError, PrivateKey, PublicKey};
pub use userspace::start;

/// Keepalive interval. NAT devices expire idle UDP mappings after 30 seconds at the earliest.
const KEEP_ALIVE_SECONDS: u16 = 25;
/// Time after a handshake at which WireGuard rejects the session's keys.
const SESSION_LIFETIME_SECONDS: u64 = 180;

/// An address and the length of its prefix.
pub type AllowedIp = (IpAddr, u8);

/// The WireGuard implementation that a host uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WireguardBackend {
    Kernel,
    /// `wireguard-go`, which is slower because every packet passes through userspace.
    Userspace,
}

/// The observed or desired configuration of a WireGuard device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WireguardDevice {
    pub key: Option<PrivateKey>,
    /// The UDP listen port.
    pub port: u16,
    pub peers: BTreeMap<PublicKey, WireguardPeer>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WireguardPeer {
    /// The peer's initial endpoint. If a peer behind NAT sends from another address and port, WireGuard learns that
    /// endpoint and replies to it instead.
    pub endpoint: Option<SocketAddr>,
    /// Desired state only: the peer's advertised address has changed, so a learned endpoint is obsolete too.
    pub has_new_address: bool,
    /// Observed state only: the peer recently completed a handshake, so its current endpoint works.
    pub has_session: bool,
    /// Whether to send persistent keepalives, which keep NAT mappings open for the peer's packets.
    pub keep_alive: bool,
    pub allowed_ips: BTreeSet<AllowedIp>,
}

/// The difference between two device configurations. Unchanged peers keep their sessions.
#[derive(Debug, Default, PartialEq, Eq)]
struct DeviceUpdate<'a> {
    key_and_port: Option<(&'a PrivateKey, u16)>,
    removed_peers: Vec<PublicKey>,
    peers: Vec<(PublicKey, PeerUpdate<'a>)>,
}

/// The changes to one peer. Fields that are `None` stay unchanged.
#[derive(Debug, PartialEq, Eq)]
struct PeerUpdate<'a> {
    endpoint: Option<SocketAddr>,
    keep_alive: Option<bool>,
    allowed_ips: &'a BTreeSet<AllowedIp>,
}

impl WireguardPeer {
    fn diff<'a>(&self, desired: &'a WireguardPeer) -> PeerUpdate<'a> {
        let current_ip = self.endpoint.map(|endpoint| endpoint.ip());
        let keeps_endpoint = self.has_session && !desired.has_new_address;
        PeerUpdate {
            endpoint: desired
                .endpoint
                .filter(|endpoint| Some(endpoint.ip()) != current_ip && !keeps_endpoint),
            keep_alive: Some(desired.keep_alive).filter(|enabled| *enabled != self.keep_alive),
            allowed_ips: &desired.allowed_ips,
        }
    }
}

impl WireguardDevice {
    fn diff<'a>(&self, desired: &'a WireguardDevice) -> DeviceUpdate<'a> {
        let same_key_and_port = (&self.key, self.port) == (&desired.key, desired.port);
        let removed = self.peers.keys().filter(|key| !desired.peers.contains_key(key));
        let empty = WireguardPeer::default();
        let peers = desired.peers.iter().filter_map(|(key, desired)| {
            let current = self.peers.get(key);
            let update = current.unwrap_or(&empty).diff(desired);
            let is_same = current.is_some_and(|current| current.allowed_ips == desired.allowed_ips)
                && (update.endpoint, update.keep_alive) == (None, None);
            (!is_same).then_some((*key, update))
        });
        DeviceUpdate {
            key_and_port: desired
                .key
                .as_ref()
                .filter(|_| !same_key_and_port)
                .map(|key| (key, desired.port)),
            removed_peers: removed.copied().collect(),
            peers: peers.collect(),
        }
    }
}

/// Returns whether the session from a handshake at the given Unix time is still valid. After a clock change, the
/// handshake may appear to be older, or in the future.
fn is_session_active(handshake_secs: u64) -> bool {
    let now = since_epoch().as_secs();
    now.abs_diff(handshake_secs) < SESSION_LIFETIME_SECONDS
}

/// Waits until the `wireguard-go` process of a new device responds. Until then, the process may still look for the
/// device in the namespace where the device was created.
pub fn wait_for_userspace(device: &str) -> io::Result<()> {
    uapi::read(device).map(drop)
}

/// Applies the desired configuration. A kernel device must be in the namespace of the calling thread; a userspace
/// device is identified by the name that it was started with.
pub fn configure(
    backend: WireguardBackend,
    device: &str,
    desired: &WireguardDevice,
) -> io::Result<()> {
    let current = match backend {
        WireguardBackend::Kernel => genetlink::read(device)?,
        WireguardBackend::Userspace => uapi::read(device)?,
    };
    let update = current.diff(desired);
    if update == DeviceUpdate::default() {
        return Ok(());
    }
    match backend {
        WireguardBackend::Kernel => genetlink::write(device, &update),
        WireguardBackend::Userspace => uapi::write(device, &update),
    }
}

/// Parses arbitrary bytes with both protocol parsers.
#[cfg(feature = "fuzzing")]
pub fn fuzz_parsers(bytes: &[u8]) {
    genetlink::fuzz(bytes);
    uapi::fuzz(&String::from_utf8_lossy(bytes));
}

#[cfg(test)]
mod sample {
    use super::*;

    pub fn key(byte: u8) -> PublicKey {
        hex::encode([byte; 32]).parse().unwrap()
    }

    /// Returns a device with one IPv4 peer and one IPv6 peer.
    pub fn device() -> WireguardDevice {
        let bytes: Vec<u8> = (0..32).collect();
        let allowed_ips = [([10, 1, 0, 16], 28), ([10, 3, 0, 0], 24)]
            .map(|(address, length)| (IpAddr::from(address), length));
        let peers = [("192.0.2.2:7103", &allowed_ips[..]), ("[2001:db8::3]:7103", &[])];
        let peers = peers.map(|(endpoint, allowed_ips)| WireguardPeer {
            endpoint: Some(endpoint.parse().unwrap()),
            allowed_ips: allowed_ips.iter().copied().collect(),
            ..WireguardPeer::default()
        });
        WireguardDevice {
            key: Some(hex::encode(bytes).parse().unwrap()),
            port: 7103,
            peers: [key(2), key(3)].into_iter().zip(peers).collect(),
        }
    }

    /// Returns a device that has a different peer and is otherwise unconfigured.
    pub fn outdated_device() -> WireguardDevice {
        WireguardDevice {
            peers: [(key(1), WireguardPeer::default())].into(),
            ..WireguardDevice::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_expires_after_three_minutes() {
        let now = since_epoch().as_secs();
        assert!(
            is_session_active(now)
                && is_session_active(now - 170)
                && !is_session_active(now - 190)
                && !is_session_active(0)
        );
        assert!(!is_session_active(now + 3600), "the clock was set back");
    }

    #[test]
    fn diff_contains_only_changes() {
        let desired = sample::device();
        assert_eq!(desired.diff(&desired), DeviceUpdate::default());
        let outdated = sample::outdated_device();
        let update = outdated.diff(&desired);
        assert!(
            update.key_and_port.is_some()
                && update.removed_peers == [sample::key(1)]
                && update.peers.len() == 2
        );
        let mut with_new_ip = desired.clone();
        with_new_ip
            .peers
            .get_mut(&sample::key(3))
            .unwrap()
            .allowed_ips
            .insert(([10, 9, 0, 0].into(), 28));
        let update = desired.diff(&with_new_ip);
        assert!(update.key_and_port.is_none() && update.removed_peers.is_empty());
        assert_eq!(update.peers[0].0, sample::key(3));
    }

    #[test]
    fn endpoint_learned_through_nat_is_kept() {
        let (desired, key) = (sample::device(), sample::key(2));
        let mut observed = desired.clone();
        observed.peers.get_mut(&key).unwrap().endpoint = Some("192.0.2.2:41000".parse().unwrap());
        assert_eq!(observed.diff(&desired), DeviceUpdate::default());
        // A different IP address is kept too, until the session expires or the peer is reported to have moved.
        let peer = observed.peers.get_mut(&key).unwrap();
        peer.endpoint = Some("198.51.100.7:7103".parse().unwrap());
        peer.has_session = true;
        assert_eq!(observed.diff(&desired), DeviceUpdate::default());
        let mut moved = desired.clone();
        moved.peers.get_mut(&key).unwrap().has_new_address = true;
        assert_eq!(observed.diff(&moved).peers[0].1.endpoint, desired.peers[&key].endpoint);
        observed.peers.get_mut(&key).unwrap().has_session = false;
        assert_eq!(observed.diff(&desired).peers[0].1.endpoint, desired.peers[&key].endpoint);
    }
}
