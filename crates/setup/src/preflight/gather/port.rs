//! Probes whether a TCP port is free and, if it is not, which process listens on it.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};

use crate::preflight::facts::{PortOwner, PortProbe, PortState};

/// The `TCP_LISTEN` state as it appears in /proc/net/tcp.
const TCP_LISTEN: &str = "0A";

pub(super) fn probe(address: IpAddr, number: u16) -> PortProbe {
    let state = match TcpListener::bind(SocketAddr::new(address, number)) {
        Ok(_) => PortState::Free,
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            PortState::InUse(find_owner(number))
        }
        Err(error) => PortState::BindFailed(error.to_string()),
    };
    PortProbe { number, state }
}

/// Returns the process that listens on the port, if it is visible to this process.
fn find_owner(port: u16) -> Option<PortOwner> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter();
    let socket_links: Vec<String> = tables
        .filter_map(|table| fs::read_to_string(table).ok())
        .flat_map(|text| {
            text.lines().filter_map(|line| listening_socket_link(line, port)).collect::<Vec<_>>()
        })
        .collect();
    let processes = fs::read_dir("/proc").ok()?.flatten();
    processes
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .find(|pid| has_any_socket(*pid, &socket_links))
        .map(|pid| {
            let name = super::read_trimmed(format!("/proc/{pid}/comm")).unwrap_or_default();
            let command_line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            PortOwner { pid, command: process_name(name, &command_line) }
        })
}

/// Returns the name of a process, with a special case for the worker's traffic process, which holds the published
/// ports. Up to release 0.3.0 that process was started as `/proc/self/exe` and therefore had the name `exe`. It keeps
/// running across an upgrade, so it is recognized by its command line.
fn process_name(name: String, command_line: &[u8]) -> String {
    let is_traffic = name == "exe" && command_line.starts_with(b"cluster-worker\0traffic\0");
    if is_traffic { "cluster-traffic".to_owned() } else { name }
}

/// If this line of /proc/net/tcp describes a socket that listens on `port`, returns the socket's link target in
/// /proc/PID/fd.
fn listening_socket_link(line: &str, port: u16) -> Option<String> {
    let mut fields = line.split_whitespace();
    let local_address = fields.nth(1)?;
    let (state, inode) = (fields.nth(1)?, fields.nth(5)?);
    let (_, port_hex) = local_address.rsplit_once(':')?;
    let is_match = state == TCP_LISTEN && u16::from_str_radix(port_hex, 16) == Ok(port);
    is_match.then(|| format!("socket:[{inode}]"))
}

fn has_any_socket(pid: u32, socket_links: &[String]) -> bool {
    let Ok(files) = fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    files.flatten().filter_map(|file| fs::read_link(file.path()).ok()).any(|link| {
        link.to_str().is_some_and(|link| socket_links.iter().any(|socket| socket == link))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unnamed_legacy_traffic_process_is_recognised() {
        let traffic = b"cluster-worker\0traffic\0/run/cluster-worker/traffic.sock\0";
        assert_eq!(process_name("exe".into(), traffic), "cluster-traffic");
        assert_eq!(process_name("exe".into(), b"/proc/self/exe\0init\0"), "exe");
        assert_eq!(process_name("nginx".into(), b"nginx: master process\0"), "nginx");
    }

    #[test]
    fn listening_process_is_identified() {
        let local = IpAddr::from([127, 0, 0, 1]);
        let listener = TcpListener::bind((local, 0)).unwrap();
        let number = listener.local_addr().unwrap().port();
        match probe(local, number).state {
            PortState::InUse(Some(process)) => assert_eq!(process.pid, std::process::id()),
            other => panic!("{other:?}"),
        }
        drop(listener);
        assert_eq!(probe(local, number).state, PortState::Free);
        let unassigned = probe(IpAddr::from([192, 0, 2, 1]), number);
        assert!(matches!(unassigned.state, PortState::BindFailed(_)), "{unassigned:?}");
    }
}
