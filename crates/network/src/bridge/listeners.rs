//! Which TCP ports the programs in a container's network listen on.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use crate::kernel::netns;

/// What is listened on, by whether it can be reached from outside the container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listeners {
    reachable: BTreeSet<u16>,
    /// At a loopback address.
    hidden: BTreeSet<u16>,
}

/// Why connections to a port of a container fail; its text is for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unheard {
    Nobody { port: u16, others: Vec<u16> },
    LoopbackOnly { port: u16, others: Vec<u16> },
}

/// The kernel's number for a listening socket; these come first in its tables.
const LISTENING: &str = "0A";
/// The maximum number of open ports in the description of a closed one.
const OTHERS_MAX: usize = 8;

impl Listeners {
    /// Of the namespace pinned to `path`; `None` when there is none.
    pub async fn of(path: &Path) -> io::Result<Option<Self>> {
        netns::inside(path, || {
            let mut found = Listeners::default();
            for table in ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"] {
                match File::open(table) {
                    Ok(table) => found.add(BufReader::new(table))?,
                    // A kernel without IPv6.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(found)
        })
        .await
    }

    fn add(&mut self, table: impl BufRead) -> io::Result<()> {
        for line in table.lines().skip(1) {
            let line = line?;
            let mut fields = line.split_whitespace().skip(1);
            let (local, state) = (fields.next(), fields.nth(1));
            if state != Some(LISTENING) {
                break;
            }
            let Some((address, port)) = local.and_then(place) else { continue };
            match address.is_loopback() {
                true => self.hidden.insert(port),
                false => self.reachable.insert(port),
            };
        }
        Ok(())
    }

    /// The ports that can be reached from outside the container.
    pub(crate) fn into_reachable(self) -> BTreeSet<u16> {
        self.reachable
    }

    /// Returns the requested ports that cannot be reached from outside the container.
    pub fn closed(&self, ports: &[u16]) -> Vec<Unheard> {
        // Managers derive rollout gates from the listed ports, so the requested ones have priority. Routed ports are last.
        let requested = ports.iter().rev().filter(|port| self.reachable.contains(port));
        let mut open = BTreeSet::new();
        for port in requested.chain(&self.reachable) {
            if open.len() < OTHERS_MAX {
                open.insert(*port);
            }
        }
        let describe = |&port: &u16| {
            let others = open.iter().copied().collect();
            if self.hidden.contains(&port) {
                Unheard::LoopbackOnly { port, others }
            } else {
                Unheard::Nobody { port, others }
            }
        };
        ports.iter().filter(|port| !self.reachable.contains(port)).map(describe).collect()
    }
}

impl Unheard {
    pub fn port(&self) -> u16 {
        let (Self::Nobody { port, .. } | Self::LoopbackOnly { port, .. }) = self;
        *port
    }

    /// Whether the program listens on another port or address, which suggests that it has finished starting.
    pub fn listens_elsewhere(&self) -> bool {
        !matches!(self, Self::Nobody { others, .. } if others.is_empty())
    }
}

impl fmt::Display for Unheard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (others, label) = match self {
            Unheard::Nobody { port, others } => {
                write!(f, "port {port} is published, but nothing listens on it in the container")?;
                (others, "its programs listen on")
            }
            Unheard::LoopbackOnly { port, others } => {
                write!(
                    f,
                    "port {port} is published, but its program listens on 127.0.0.1 only, which nobody \
                     outside the container reaches; let it listen on 0.0.0.0"
                )?;
                (others, "open ports:")
            }
        };
        if !others.is_empty() {
            let others: Vec<String> = others.iter().map(u16::to_string).collect();
            write!(f, " ({label} {})", others.join(", "))?;
        }
        Ok(())
    }
}

/// An address as `/proc/net/tcp` writes it: words of the machine's byte order in hexadecimal.
fn place(text: &str) -> Option<(IpAddr, u16)> {
    let (address, port) = text.split_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let word = |at: usize| {
        let word = u32::from_str_radix(address.get(at * 8..at * 8 + 8)?, 16).ok()?;
        Some(word.to_ne_bytes())
    };
    let address = match address.len() {
        8 => IpAddr::from(Ipv4Addr::from(word(0)?)),
        32 => {
            let words = [word(0)?, word(1)?, word(2)?, word(3)?];
            let mut bytes = [0; 16];
            bytes.iter_mut().zip(words.iter().flatten()).for_each(|(to, from)| *to = *from);
            Ipv6Addr::from(bytes).to_canonical()
        }
        _ => return None,
    };
    Some((address, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_of_a_closed_port_lists_the_requested_open_ports() {
        let listeners =
            Listeners { reachable: (1..=20).chain([3000]).collect(), hidden: [9229].into() };
        let closed = listeners.closed(&[9229, 81, 3000]);
        assert_eq!(closed.iter().map(Unheard::port).collect::<Vec<_>>(), [9229, 81]);
        assert!(closed[0].to_string().ends_with("(open ports: 1, 2, 3, 4, 5, 6, 7, 3000)"));
        assert!(closed[1].to_string().ends_with("listen on 1, 2, 3, 4, 5, 6, 7, 3000)"));
    }
}
