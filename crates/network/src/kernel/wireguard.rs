//! WireGuard: encrypted tunnels between machines that know each other's public keys.
//!
//! A tunnel is one device with a *peer* for each other machine. What is sent to a peer's addresses is encrypted
//! for it, and what comes from it must have one of them. The kernel does that, or where it cannot, a program
//! (`wireguard-go`). Both are told the same things in languages of their own.

mod keys;
mod messages;
mod program;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use cluster_daemon::since_epoch;

pub use keys::{KeyError, PrivateKey, PublicKey};
pub use program::start;

/// Address translation forgets UDP after half a minute of silence, or later.
const KEEP_ALIVE_SECONDS: u16 = 25;
/// After that nothing that was encrypted with its keys is taken.
const SESSION_SECONDS: u64 = 180;

/// An address and the length of its prefix.
pub type Allowed = (IpAddr, u8);

/// Who does the work on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encrypter {
    Kernel,
    /// Slower: each packet goes to the program and back.
    Program,
}

/// A device as it is or shall be.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tunnel {
    pub key: Option<PrivateKey>,
    /// UDP port.
    pub port: u16,
    pub peers: BTreeMap<PublicKey, Peer>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    /// Where the peer is at first. Who is behind address translation may speak from another port and address, and is
    /// answered there for as long as it does.
    pub endpoint: Option<SocketAddr>,
    /// Wanted: it is no longer where it was said to be, so where it spoke from does not count either.
    pub has_moved: bool,
    /// Found: it spoke a moment ago, from where it is.
    pub is_heard: bool,
    /// Something is sent now and then, so that translation on the way lets the peer's packets in.
    pub keep_alive: bool,
    pub addresses: BTreeSet<Allowed>,
}

/// What leads from one state of a tunnel to another. Peers that stay as they are keep their sessions.
#[derive(Debug, Default, PartialEq, Eq)]
struct Change<'a> {
    own: Option<(&'a PrivateKey, u16)>,
    gone: Vec<PublicKey>,
    peers: Vec<(PublicKey, PeerChange<'a>)>,
}

/// None: as it is.
#[derive(Debug, PartialEq, Eq)]
struct PeerChange<'a> {
    endpoint: Option<SocketAddr>,
    keep_alive: Option<bool>,
    addresses: &'a BTreeSet<Allowed>,
}

impl Peer {
    fn change<'a>(&self, wanted: &'a Peer) -> PeerChange<'a> {
        let ip = self.endpoint.map(|endpoint| endpoint.ip());
        let is_settled = self.is_heard && !wanted.has_moved;
        PeerChange {
            endpoint: wanted.endpoint.filter(|wanted| Some(wanted.ip()) != ip && !is_settled),
            keep_alive: Some(wanted.keep_alive).filter(|wanted| *wanted != self.keep_alive),
            addresses: &wanted.addresses,
        }
    }
}

impl Tunnel {
    fn change<'a>(&self, wanted: &'a Tunnel) -> Change<'a> {
        let is_own = (&self.key, self.port) == (&wanted.key, wanted.port);
        let gone = self.peers.keys().filter(|key| !wanted.peers.contains_key(key));
        let unknown = Peer::default();
        let peers = wanted.peers.iter().filter_map(|(key, wanted)| {
            let found = self.peers.get(key);
            let change = found.unwrap_or(&unknown).change(wanted);
            let is_same = found.is_some_and(|found| found.addresses == wanted.addresses)
                && (change.endpoint, change.keep_alive) == (None, None);
            (!is_same).then_some((*key, change))
        });
        Change {
            own: wanted.key.as_ref().filter(|_| !is_own).map(|key| (key, wanted.port)),
            gone: gone.copied().collect(),
            peers: peers.collect(),
        }
    }
}

/// Whether a session with a peer lives that shook hands then, in seconds since 1970. On a clock that was changed
/// meanwhile it seems to be older, or to come.
fn lives(handshake: u64) -> bool {
    let now = since_epoch().as_secs();
    now.abs_diff(handshake) < SESSION_SECONDS
}

/// Waits until the program behind a new device answers. Before that it may still look for its device where that
/// was made.
pub fn await_program(device: &str) -> io::Result<()> {
    text::read(device).map(drop)
}

/// Makes the tunnel as wanted. For the kernel `device` is in the namespace of the calling thread; a program is
/// found by the name that it was started with.
pub fn set(by: Encrypter, device: &str, wanted: &Tunnel) -> io::Result<()> {
    let found = match by {
        Encrypter::Kernel => messages::read(device)?,
        Encrypter::Program => text::read(device)?,
    };
    let change = found.change(wanted);
    if change == Change::default() {
        return Ok(());
    }
    match by {
        Encrypter::Kernel => messages::write(device, &change),
        Encrypter::Program => text::write(device, &change),
    }
}

/// Reads any bytes in both languages.
#[cfg(feature = "fuzzing")]
pub fn read(bytes: &[u8]) {
    messages::fuzz(bytes);
    text::fuzz(&String::from_utf8_lossy(bytes));
}

#[cfg(test)]
mod sample {
    use super::*;

    pub fn key(byte: u8) -> PublicKey {
        hex::encode([byte; 32]).parse().unwrap()
    }

    /// With one peer over IPv4 and one over IPv6.
    pub fn tunnel() -> Tunnel {
        let bytes: Vec<u8> = (0..32).collect();
        let addresses = [([10, 1, 0, 16], 28), ([10, 3, 0, 0], 24)]
            .map(|(address, length)| (IpAddr::from(address), length));
        let peers = [("192.0.2.2:7103", &addresses[..]), ("[2001:db8::3]:7103", &[])];
        let peers = peers.map(|(endpoint, addresses)| Peer {
            endpoint: Some(endpoint.parse().unwrap()),
            addresses: addresses.iter().copied().collect(),
            ..Peer::default()
        });
        Tunnel {
            key: Some(hex::encode(bytes).parse().unwrap()),
            port: 7103,
            peers: [key(2), key(3)].into_iter().zip(peers).collect(),
        }
    }

    /// What has another peer, and nothing else yet.
    pub fn before() -> Tunnel {
        Tunnel { peers: [(key(1), Peer::default())].into(), ..Tunnel::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_lives_for_three_minutes() {
        let now = since_epoch().as_secs();
        assert!(lives(now) && lives(now - 170) && !lives(now - 190) && !lives(0));
        assert!(!lives(now + 3600), "the clock was set back");
    }

    #[test]
    fn only_what_differs_is_told() {
        let wanted = sample::tunnel();
        assert_eq!(wanted.change(&wanted), Change::default());
        let change = sample::before();
        let change = change.change(&wanted);
        assert!(change.own.is_some() && change.gone == [sample::key(1)] && change.peers.len() == 2);
        let mut moved = wanted.clone();
        moved.peers.get_mut(&sample::key(3)).unwrap().addresses.insert(([10, 9, 0, 0].into(), 28));
        let change = wanted.change(&moved);
        assert!(change.own.is_none() && change.gone.is_empty());
        assert_eq!(change.peers[0].0, sample::key(3));
    }

    #[test]
    fn a_peer_is_answered_where_translation_let_it_speak_from() {
        let (wanted, key) = (sample::tunnel(), sample::key(2));
        let mut heard = wanted.clone();
        heard.peers.get_mut(&key).unwrap().endpoint = Some("192.0.2.2:41000".parse().unwrap());
        assert_eq!(heard.change(&wanted), Change::default());
        // From another address too, until it is silent or said to be elsewhere.
        let peer = heard.peers.get_mut(&key).unwrap();
        peer.endpoint = Some("198.51.100.7:7103".parse().unwrap());
        peer.is_heard = true;
        assert_eq!(heard.change(&wanted), Change::default());
        let mut moved = wanted.clone();
        moved.peers.get_mut(&key).unwrap().has_moved = true;
        assert_eq!(heard.change(&moved).peers[0].1.endpoint, wanted.peers[&key].endpoint);
        heard.peers.get_mut(&key).unwrap().is_heard = false;
        assert_eq!(heard.change(&wanted).peers[0].1.endpoint, wanted.peers[&key].endpoint);
    }
}
