//! Configures userspace WireGuard through the line-based protocol of its control socket
//! (<https://www.wireguard.com/xplatform/>).

use std::fmt::Write as _;
use std::io::{self, BufRead, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::{
    AllowedIp, DeviceUpdate, KEEP_ALIVE_SECONDS, PublicKey, WireguardDevice, WireguardPeer,
    is_session_active,
};

/// The directory in which userspace implementations create their control sockets.
const SOCKET_DIR: &str = "/var/run/wireguard";
const IO_TIMEOUT: Duration = Duration::from_secs(5);

pub fn read(name: &str) -> io::Result<WireguardDevice> {
    let mut device = WireguardDevice::default();
    let mut peer = None;
    send_request(name, "get=1\n\n", |key, value| parse_line(&mut device, &mut peer, key, value))?;
    Ok(device)
}

pub fn write(name: &str, update: &DeviceUpdate<'_>) -> io::Result<()> {
    send_request(name, &encode(update), |_, _| Some(()))
}

/// Sends a request and passes each response line to `on_line`, except for the final `errno` line.
fn send_request(
    name: &str,
    request: &str,
    mut on_line: impl FnMut(&str, &str) -> Option<()>,
) -> io::Result<()> {
    let mut stream = UnixStream::connect(format!("{SOCKET_DIR}/{name}.sock"))?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    for line in BufReader::new(stream).lines() {
        let line = line?;
        let (key, value) = line.split_once('=').ok_or(io::ErrorKind::InvalidData)?;
        match (key, value) {
            ("errno", "0") => return Ok(()),
            ("errno", code) => {
                let code: i32 = code.parse().map_err(|_| io::ErrorKind::InvalidData)?;
                return Err(io::Error::from_raw_os_error(code.saturating_abs()));
            }
            _ => on_line(key, value).ok_or(io::ErrorKind::InvalidData)?,
        }
    }
    Err(io::ErrorKind::UnexpectedEof.into())
}

fn encode(update: &DeviceUpdate<'_>) -> String {
    let mut text = "set=1\n".to_owned();
    if let Some((key, port)) = update.key_and_port {
        let _ = writeln!(text, "private_key={}\nlisten_port={port}", key.to_secret_hex());
    }
    for key in &update.removed_peers {
        let _ = writeln!(text, "public_key={key}\nremove=true");
    }
    for (key, peer) in &update.peers {
        let _ = writeln!(text, "public_key={key}");
        if let Some(endpoint) = peer.endpoint {
            let _ = writeln!(text, "endpoint={endpoint}");
        }
        if let Some(is_enabled) = peer.keep_alive {
            let seconds = if is_enabled { KEEP_ALIVE_SECONDS } else { 0 };
            let _ = writeln!(text, "persistent_keepalive_interval={seconds}");
        }
        text += "replace_allowed_ips=true\n";
        for (address, length) in peer.allowed_ips {
            let _ = writeln!(text, "allowed_ip={address}/{length}");
        }
    }
    text + "\n"
}

/// Applies one response line to `device`. The lines after a `public_key` describe that peer, whose key is kept in
/// `current`. Returns `None` for an invalid value.
fn parse_line(
    device: &mut WireguardDevice,
    current: &mut Option<PublicKey>,
    key: &str,
    value: &str,
) -> Option<()> {
    if key == "public_key" {
        let peer = value.parse().ok()?;
        device.peers.insert(peer, WireguardPeer::default());
        *current = Some(peer);
        return Some(());
    }
    let peer = current.and_then(|peer| device.peers.get_mut(&peer));
    match (key, peer) {
        ("private_key", None) => device.key = Some(value.parse().ok()?),
        ("listen_port", None) => device.port = value.parse().ok()?,
        ("endpoint", Some(peer)) => peer.endpoint = Some(value.parse().ok()?),
        ("persistent_keepalive_interval", Some(peer)) => peer.keep_alive = value != "0",
        ("last_handshake_time_sec", Some(peer)) => {
            peer.has_session = is_session_active(value.parse().ok()?)
        }
        ("allowed_ip", Some(peer)) => drop(peer.allowed_ips.insert(parse_allowed_ip(value)?)),
        _ => {}
    }
    Some(())
}

fn parse_allowed_ip(text: &str) -> Option<AllowedIp> {
    let (address, length) = text.split_once('/')?;
    Some((address.parse().ok()?, length.parse().ok()?))
}

#[cfg(feature = "fuzzing")]
pub fn fuzz(text: &str) {
    let (mut device, mut peer) = (WireguardDevice::default(), None);
    for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
        parse_line(&mut device, &mut peer, key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample;
    use super::*;

    #[test]
    fn device_config_round_trips() {
        let mut device = sample::device();
        device.peers.get_mut(&sample::key(2)).unwrap().keep_alive = true;
        let text = encode(&WireguardDevice::default().diff(&device));
        let (mut parsed, mut peer) = (WireguardDevice::default(), None);
        for line in text.lines().filter(|line| !line.is_empty()) {
            let (key, value) = line.split_once('=').unwrap();
            parse_line(&mut parsed, &mut peer, key, value).unwrap();
        }
        assert_eq!(parsed, device);
        assert!(text.ends_with("\n\n"), "{text}");
        let text = encode(&sample::outdated_device().diff(&device));
        assert!(text.contains("0101\nremove=true\n"), "{text}");
    }

    #[test]
    fn invalid_values_are_rejected() {
        for (key, value) in [("public_key", "00"), ("listen_port", "-1"), ("private_key", "x")] {
            assert_eq!(
                parse_line(&mut WireguardDevice::default(), &mut None, key, value),
                None,
                "{key}"
            );
        }
    }
}
