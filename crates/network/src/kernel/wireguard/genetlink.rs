//! Configures kernel WireGuard through generic netlink, with the constants from linux/wireguard.h.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, setsockopt, socket,
    sockopt::ReceiveTimeout,
};
use nix::sys::time::{TimeVal, TimeValLike};

use super::super::netfilter::elements::parse_ack;
use super::super::netfilter::{
    FAMILY_HEADER_LEN, NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR,
    encode_attr, encode_message, find_attr, next_message, send,
};
use super::{
    AllowedIp, DeviceUpdate, KEEP_ALIVE_SECONDS, PeerUpdate, PrivateKey, PublicKey,
    WireguardDevice, is_session_active,
};

/// Generic netlink family ids are assigned at registration. The controller family has a fixed id and resolves them.
const GENL_ID_CTRL: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;

const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;
const VERSION: u8 = 1;

const DEVICE_NAME: u16 = 2;
const DEVICE_PRIVATE_KEY: u16 = 3;
const DEVICE_PORT: u16 = 6;
const DEVICE_PEERS: u16 = 8;

const PEER_PUBLIC_KEY: u16 = 1;
const PEER_FLAGS: u16 = 3;
const PEER_ENDPOINT: u16 = 4;
const PEER_KEEP_ALIVE: u16 = 5;
const PEER_HANDSHAKE: u16 = 6;
const PEER_ALLOWED_IPS: u16 = 9;
const PEER_FLAG_REMOVE: u32 = 1;
const PEER_FLAG_REPLACE_IPS: u32 = 2;

const ADDRESS_FAMILY: u16 = 1;
const ADDRESS: u16 = 2;
const ADDRESS_PREFIX_LEN: u16 = 3;
const IPV4: u16 = 2;
const IPV6: u16 = 10;

/// An attribute's length must fit in 16 bits, so a peer with more allowed IPs is split into fragments.
const MAX_IPS_PER_FRAGMENT: usize = 500;
const MAX_PEER_LIST_BYTES: usize = 32 << 10;
/// Receive timeout. The kernel normally responds immediately.
const RECV_TIMEOUT_SECS: i64 = 5;

/// Opens a socket in the namespace of the calling thread, and resolves WireGuard's family id.
fn open() -> io::Result<(OwnedFd, u16)> {
    let protocol = SockProtocol::NetlinkGeneric;
    let socket = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
    setsockopt(&socket, ReceiveTimeout, &TimeVal::seconds(RECV_TIMEOUT_SECS))?;
    let name = encode_attr(FAMILY_NAME, b"wireguard\0");
    send(&socket, &encode_message(GENL_ID_CTRL, NLM_F_REQUEST, [GET_FAMILY, 1, 0, 0], &name))?;
    let mut response = [0; 8192];
    let length = recv(socket.as_raw_fd(), &mut response, MsgFlags::empty())?;
    let family_id = parse_family_id(&response[..length])?;
    Ok((socket, family_id))
}

fn parse_family_id(response: &[u8]) -> io::Result<u16> {
    let find_id = || {
        let (_, body, _) = next_message(response).filter(|(kind, ..)| *kind != NLMSG_ERROR)?;
        Some(u16::from_ne_bytes(
            find_attr(body.get(FAMILY_HEADER_LEN..)?, FAMILY_ID)?.1.try_into().ok()?,
        ))
    };
    find_id().ok_or_else(|| parse_ack(response).err().unwrap_or(io::ErrorKind::InvalidData.into()))
}

fn c_string(text: &str) -> Vec<u8> {
    [text.as_bytes(), &[0]].concat()
}

pub fn write(device: &str, update: &DeviceUpdate<'_>) -> io::Result<()> {
    let (socket, family_id) = open()?;
    let mut response = vec![0; 64 << 10];
    for message in encode(family_id, device, update) {
        send(&socket, &message)?;
        let length = recv(socket.as_raw_fd(), &mut response, MsgFlags::empty())?;
        parse_ack(&response[..length])?;
    }
    Ok(())
}

fn encode(family_id: u16, device: &str, update: &DeviceUpdate<'_>) -> Vec<Vec<u8>> {
    let removals = update.removed_peers.iter().map(|key| encode_peer(*key, PEER_FLAG_REMOVE, &[]));
    let mut peers = removals
        .chain(update.peers.iter().flat_map(|(key, peer)| encode_peer_fragments(*key, peer)));
    let mut messages = Vec::new();
    let mut device_attrs = Vec::new();
    if let Some((key, port)) = update.key_and_port {
        device_attrs.extend(encode_attr(DEVICE_PRIVATE_KEY, key.as_bytes()));
        device_attrs.extend(encode_attr(DEVICE_PORT, &port.to_ne_bytes()));
    }
    let mut next_peer = peers.next();
    while next_peer.is_some() || !device_attrs.is_empty() {
        let mut peer_list = Vec::new();
        while let Some(peer) =
            next_peer.take_if(|peer| peer_list.len() + peer.len() <= MAX_PEER_LIST_BYTES)
        {
            peer_list.extend(peer);
            next_peer = peers.next();
        }
        let mut attributes = encode_attr(DEVICE_NAME, &c_string(device));
        attributes.append(&mut device_attrs);
        if !peer_list.is_empty() {
            attributes.extend(encode_attr(DEVICE_PEERS | NLA_F_NESTED, &peer_list));
        }
        let flags = NLM_F_REQUEST | NLM_F_ACK;
        messages.push(encode_message(family_id, flags, [SET_DEVICE, VERSION, 0, 0], &attributes));
    }
    messages
}

/// Encodes a peer as one or more fragments. Only the first fragment replaces the existing allowed IPs.
fn encode_peer_fragments(key: PublicKey, update: &PeerUpdate<'_>) -> Vec<Vec<u8>> {
    let addresses: Vec<AllowedIp> = update.allowed_ips.iter().copied().collect();
    let endpoint =
        update.endpoint.map(|endpoint| encode_attr(PEER_ENDPOINT, &encode_sockaddr(endpoint)));
    let keep_alive = update.keep_alive.map(|is_enabled| {
        let seconds = if is_enabled { KEEP_ALIVE_SECONDS } else { 0 };
        encode_attr(PEER_KEEP_ALIVE, &seconds.to_ne_bytes())
    });
    let mut chunks = addresses.chunks(MAX_IPS_PER_FRAGMENT);
    let settings = [endpoint, keep_alive].map(Option::unwrap_or_default).concat();
    let first = [settings, encode_allowed_ips(chunks.next().unwrap_or_default())].concat();
    let mut fragments = vec![encode_peer(key, PEER_FLAG_REPLACE_IPS, &first)];
    fragments.extend(chunks.map(|chunk| encode_peer(key, 0, &encode_allowed_ips(chunk))));
    fragments
}

fn encode_peer(key: PublicKey, flags: u32, other_attrs: &[u8]) -> Vec<u8> {
    let key = encode_attr(PEER_PUBLIC_KEY, key.as_bytes());
    encode_attr(
        NLA_F_NESTED,
        &[&key, &encode_attr(PEER_FLAGS, &flags.to_ne_bytes()), other_attrs].concat(),
    )
}

fn encode_allowed_ips(addresses: &[AllowedIp]) -> Vec<u8> {
    let entry = |(address, length): &AllowedIp| {
        let (family, octets) = match address {
            IpAddr::V4(ip) => (IPV4, ip.octets().to_vec()),
            IpAddr::V6(ip) => (IPV6, ip.octets().to_vec()),
        };
        let family = encode_attr(ADDRESS_FAMILY, &family.to_ne_bytes());
        let address = encode_attr(ADDRESS, &octets);
        encode_attr(
            NLA_F_NESTED,
            &[family, address, encode_attr(ADDRESS_PREFIX_LEN, &[*length])].concat(),
        )
    };
    encode_attr(
        PEER_ALLOWED_IPS | NLA_F_NESTED,
        &addresses.iter().flat_map(entry).collect::<Vec<u8>>(),
    )
}

/// Encodes an address as a C `sockaddr_in` or `sockaddr_in6`.
fn encode_sockaddr(address: SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address.ip() {
        IpAddr::V4(ip) => [&IPV4.to_ne_bytes()[..], &port, &ip.octets(), &[0; 8]].concat(),
        IpAddr::V6(ip) => [&IPV6.to_ne_bytes()[..], &port, &[0; 4], &ip.octets(), &[0; 4]].concat(),
    }
}

fn parse_sockaddr(bytes: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(bytes.get(2..4)?.try_into().ok()?);
    let ip: IpAddr = match u16::from_ne_bytes(bytes.get(..2)?.try_into().ok()?) {
        IPV4 => Ipv4Addr::from(<[u8; 4]>::try_from(bytes.get(4..8)?).ok()?).into(),
        IPV6 => Ipv6Addr::from(<[u8; 16]>::try_from(bytes.get(8..24)?).ok()?).into(),
        _ => return None,
    };
    Some(SocketAddr::new(ip, port))
}

pub fn read(device: &str) -> io::Result<WireguardDevice> {
    let (socket, family_id) = open()?;
    let name = encode_attr(DEVICE_NAME, &c_string(device));
    send(
        &socket,
        &encode_message(family_id, NLM_F_REQUEST | NLM_F_DUMP, [GET_DEVICE, VERSION, 0, 0], &name),
    )?;
    let mut config = WireguardDevice::default();
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty())?;
        let mut rest = &buffer[..length];
        while let Some((kind, body, next)) = next_message(rest) {
            match kind {
                NLMSG_DONE => return Ok(config),
                NLMSG_ERROR => return parse_ack(rest).map(|()| config),
                _ => merge_message(&mut config, body.get(FAMILY_HEADER_LEN..).unwrap_or_default()),
            }
            rest = next;
        }
    }
}

/// Merges one dump message into `config`. Long lists of peers or allowed IPs continue in the next message.
fn merge_message(config: &mut WireguardDevice, attributes: &[u8]) {
    let device_attr = |kind| find_attr(attributes, kind).map(|(_, content)| content);
    let key = device_attr(DEVICE_PRIVATE_KEY).and_then(|key| key.try_into().ok());
    config.key = key.map(PrivateKey::from_bytes).or(config.key.take());
    let port = device_attr(DEVICE_PORT).and_then(|port| port.try_into().ok());
    config.port = port.map_or(config.port, u16::from_ne_bytes);
    for entry in list_entries(device_attr(DEVICE_PEERS).unwrap_or_default()) {
        let peer_attr = |kind| find_attr(entry, kind).map(|(_, content)| content);
        let key = peer_attr(PEER_PUBLIC_KEY).and_then(|key| key.try_into().ok());
        let Some(key) = key.map(PublicKey::from_bytes) else { continue };
        let peer = config.peers.entry(key).or_default();
        let endpoint = peer_attr(PEER_ENDPOINT).and_then(parse_sockaddr);
        peer.endpoint = endpoint.or(peer.endpoint);
        peer.keep_alive |= peer_attr(PEER_KEEP_ALIVE).is_some_and(|seconds| seconds != [0, 0]);
        // The handshake time holds seconds and nanoseconds, which are both 0 before the first handshake.
        let handshake = peer_attr(PEER_HANDSHAKE).and_then(<[u8]>::first_chunk);
        peer.has_session |=
            handshake.is_some_and(|seconds| is_session_active(u64::from_ne_bytes(*seconds)));
        let addresses = list_entries(peer_attr(PEER_ALLOWED_IPS).unwrap_or_default());
        peer.allowed_ips.extend(addresses.filter_map(parse_allowed_ip));
    }
}

fn parse_allowed_ip(entry: &[u8]) -> Option<AllowedIp> {
    let (_, octets) = find_attr(entry, ADDRESS)?;
    let ipv4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    let address = ipv4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from)).ok()?;
    Some((address, *find_attr(entry, ADDRESS_PREFIX_LEN)?.1.first()?))
}

/// Iterates over the payloads of a nested list, whose attributes all have the same type.
fn list_entries(mut list: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = usize::from(u16::from_ne_bytes(list.get(..2)?.try_into().ok()?));
        let entry = list.get(4..length)?;
        list = list.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(entry)
    })
}

/// Parses arbitrary bytes as the kernel's dump of a device.
#[cfg(feature = "fuzzing")]
pub fn fuzz(bytes: &[u8]) {
    merge_message(&mut WireguardDevice::default(), bytes);
}

#[cfg(test)]
mod tests {
    use super::super::{WireguardPeer, sample};
    use super::*;

    /// Generated by a C program with the structures and constants of linux/wireguard.h.
    const GOLDEN: &str = "\
        58010000000000000000000000000000010100000e000200776972656775617264000000240003000001020304050607\
        08090a0b0c0d0e0f101112131415161718191a1b1c1d1e5f06000600bf1b000008010880300000802400010001010101\
        010101010101010101010101010101010101010101010101010101010800030001000000800000802400010002020202\
        0202020202020202020202020202020202020202020202020202020208000300020000001400040002001bbfc0000202\
        00000000000000003c0009801c0000800600010002000000080002000a010010050003001c0000001c00008006000100\
        02000000080002000a030000050003001800000054000080240001000303030303030303030303030303030303030303\
        0303030303030303030303030800030002000000200004000a001bbf0000000020010db8000000000000000000000003\
        0000000004000980";

    #[test]
    fn encoding_matches_kernel_header() {
        let (before, desired) = (sample::outdated_device(), sample::device());
        let messages = encode(0x1c, "wireguard", &before.diff(&desired));
        let mut golden = hex::decode(GOLDEN).unwrap();
        // The C program left the message type and flags unset.
        golden[4..8].copy_from_slice(&messages[0][4..8]);
        assert_eq!(messages[0][4..8], [0x1c, 0, 5, 0]);
        assert_eq!(hex::encode(&messages[0]), hex::encode(golden));
        assert_eq!(messages.len(), 1);
    }

    /// Decodes set requests as if they were a dump, which has the same format.
    fn decode(messages: &[Vec<u8>]) -> WireguardDevice {
        let mut config = WireguardDevice::default();
        for message in messages {
            let (_, body, _) = next_message(message).unwrap();
            merge_message(&mut config, &body[FAMILY_HEADER_LEN..]);
        }
        config
    }

    #[test]
    fn device_config_round_trips() {
        let mut config = sample::device();
        let ipv6 = ("fd01::a01:10".parse().unwrap(), 124);
        let peer = config.peers.get_mut(&sample::key(2)).unwrap();
        peer.allowed_ips.insert(ipv6);
        peer.keep_alive = true;
        assert_eq!(decode(&encode(1, "w", &WireguardDevice::default().diff(&config))), config);
        // Add more peers than fit in one message, including a peer whose allowed IPs alone exceed a message.
        let nth_cidr = |number: u32| (Ipv4Addr::from(0x0a00_0000 + number * 16).into(), 28);
        for number in 10..200 {
            let count = if number == 100 { 3000 } else { 10 };
            let addresses = (0..count).map(|n| nth_cidr(u32::from(number) * 4096 + n)).collect();
            config.peers.insert(
                sample::key(number),
                WireguardPeer { allowed_ips: addresses, ..WireguardPeer::default() },
            );
        }
        let messages = encode(1, "w", &WireguardDevice::default().diff(&config));
        assert!(messages.len() > 3 && messages.iter().all(|message| message.len() < 40_000));
        assert_eq!(decode(&messages), config);
    }

    #[test]
    fn missing_wireguard_family_returns_enoent() {
        let error = encode_message(NLMSG_ERROR, 0, (-libc::ENOENT).to_ne_bytes(), &[0; 16]);
        assert_eq!(parse_family_id(&error).unwrap_err().raw_os_error(), Some(libc::ENOENT));
        let id_attr = encode_attr(FAMILY_ID, &28u16.to_ne_bytes());
        assert_eq!(
            parse_family_id(&encode_message(GENL_ID_CTRL, 0, [0; 4], &id_attr)).unwrap(),
            28
        );
    }
}
