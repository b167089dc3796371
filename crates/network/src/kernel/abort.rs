//! Aborts TCP connections of other processes with `SOCK_DESTROY`, when the remote end can no longer close them.

use std::io;
use std::net::{SocketAddr, SocketAddrV4};
use std::sync::Once;

use super::family::IpFamily;
use super::netfilter::conntrack::FlowTuple;
use super::sock_diag::{CONNECTED, SockDiag};

static WARN_UNSUPPORTED: Once = Once::new();

/// Aborts the TCP connections in the calling thread's namespace that `should_abort` selects. In each tuple, `from` is
/// the local address. The owning processes get an error, even if they are blocked in a read. Missing kernel support is
/// logged once.
pub fn abort(family: IpFamily, should_abort: impl Fn(&FlowTuple) -> bool) -> io::Result<()> {
    let to_ipv4 =
        |addr: SocketAddr| Some(SocketAddrV4::new(family.extract_ipv4(addr.ip())?, addr.port()));
    abort_matching(|local, remote| {
        to_ipv4(local)
            .zip(to_ipv4(remote))
            .is_some_and(|(from, to)| should_abort(&FlowTuple { from, to }))
    })
}

/// Like [`abort`], but for both address families. `should_abort` receives the local and the remote address.
pub fn abort_matching(should_abort: impl Fn(SocketAddr, SocketAddr) -> bool) -> io::Result<()> {
    let result = SockDiag::open().and_then(|diag| {
        let sockets = diag.list(CONNECTED)?;
        let mut selected =
            sockets.iter().filter(|socket| should_abort(socket.local, socket.remote));
        selected.try_for_each(|socket| diag.destroy(socket))
    });
    match result {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::NotFound) =>
        {
            WARN_UNSUPPORTED.call_once(|| {
                tracing::warn!(
                    "the kernel lacks CONFIG_INET_DIAG_DESTROY: connections to lost nodes stay open until they time out"
                );
            });
            Ok(())
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    use super::*;

    fn assert_aborts_only_selected_connection(listen_addr: &str) {
        let server = TcpListener::bind(listen_addr).expect("bind");
        let port = server.local_addr().expect("bound").port();
        let client = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("connect");
        let other = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("connect");
        let [(mut aborted, _), (mut unaffected, _)] =
            [(); 2].map(|()| server.accept().expect("accept"));
        let SocketAddr::V4(client_addr) = client.local_addr().expect("connected") else {
            panic!("IPv4")
        };
        for _ in 0..2 {
            // The second call finds no such connection and must leave the listener intact.
            abort(IpFamily::Ipv4, |flow| flow.to == client_addr).expect("abort");
        }
        aborted.read(&mut [0]).expect_err("the aborted connection returns an error");
        drop(other);
        assert_eq!(unaffected.read(&mut [0]).expect("the other connection is unaffected"), 0);
        let _client =
            TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("the server still listens");
        server.accept().expect("the server still accepts");
    }

    #[test]
    fn abort_leaves_listener_and_other_connections_open() {
        assert_aborts_only_selected_connection("127.0.0.1:0");
        // Most servers listen on a dual-stack socket.
        assert_aborts_only_selected_connection("[::]:0");
    }
}
