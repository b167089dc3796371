//! The listening sockets on ports 80 and 443. The worker opens them, which requires root, and keeps them open. While a
//! crashed ingress process restarts, clients therefore wait in the backlog instead of being refused.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::process::Stdio;

use cluster_network::mesh;
use nix::sys::socket::{Shutdown, getsockopt, shutdown, sockopt};

/// The HTTP and HTTPS ports.
const PORTS: [u16; 2] = [80, 443];
const BACKLOG: u32 = 4096;

pub(super) struct IngressPorts {
    address: IpAddr,
    listeners: [Option<TcpListener>; 2],
}

impl IngressPorts {
    pub fn new(address: IpAddr) -> Self {
        Self { address, listeners: [None, None] }
    }

    pub fn drop_listeners(&mut self) {
        self.listeners = [None, None];
    }

    /// Releases the ports immediately, even if an ingress process still holds the sockets.
    pub fn shut_down(&mut self) {
        for socket in self.listeners.iter_mut().filter_map(Option::take) {
            // The socket may already be shut down.
            let _ = shutdown(socket.as_raw_fd(), Shutdown::Both);
        }
    }

    /// Returns whether the HTTP port and the HTTPS port are open.
    pub fn listening_ports(&self) -> [bool; 2] {
        self.listeners.each_ref().map(Option::is_some)
    }

    /// Adopts the sockets that a running ingress process has handed over, if they are bound to the ingress ports. Drops
    /// all other sockets.
    pub fn adopt(&mut self, sockets: Vec<TcpListener>) {
        for socket in sockets {
            let is_bound_to = |port: &u16| mesh::is_bound_to(&socket, (self.address, *port).into());
            if let Some(index) = PORTS.iter().position(is_bound_to) {
                self.listeners[index].get_or_insert(socket);
            }
        }
    }

    /// Opens each port that is not listening. Returns a human-readable description of the failures, or an empty string.
    pub fn open_missing(&mut self) -> String {
        let mut problems = Vec::new();
        for (port, listener) in PORTS.into_iter().zip(&mut self.listeners) {
            // The ingress process may have shut the socket down.
            if listener
                .as_ref()
                .is_some_and(|socket| getsockopt(socket, sockopt::AcceptConn) == Ok(true))
            {
                continue;
            }
            *listener = None;
            let opened = mesh::listen(SocketAddr::new(self.address, port), BACKLOG, false);
            match opened.and_then(tokio::net::TcpListener::into_std) {
                Ok(socket) => *listener = Some(socket),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => problems.push(format!(
                    "another program has port {port}; stop it (`ss -ltnp sport = {port}` names it)"
                )),
                Err(error) => problems.push(format!("port {port} cannot be opened: {error}")),
            }
        }
        problems.join("; ")
    }

    /// Duplicates the sockets as stdin and stdout for an ingress process, which inherits no other file descriptors.
    pub fn to_stdio(&self) -> io::Result<[Stdio; 2]> {
        let duplicate = |socket: &Option<TcpListener>| match socket {
            Some(socket) => socket.try_clone().map(OwnedFd::from).map(Stdio::from),
            None => Ok(Stdio::null()),
        };
        Ok([duplicate(&self.listeners[0])?, duplicate(&self.listeners[1])?])
    }
}
