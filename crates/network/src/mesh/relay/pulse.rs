//! Whether the other end of a connection is still there while bytes are under way to it.
//!
//! Keepalive sends nothing then, and `TCP_USER_TIMEOUT` also ends a connection whose reader pauses: the kernel
//! (`tcp_probe_timer`) counts how long the window stays closed, not how long the peer is silent.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nix::sys::socket::getsockopt;
use nix::{getsockopt_impl, sockopt_impl};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

sockopt_impl!(TcpInfo, GetOnly, libc::IPPROTO_TCP, libc::TCP_INFO, libc::tcp_info);

/// So many packets may get lost.
const UNANSWERED: u8 = 3;

pub(super) struct PeerWatch {
    patience: Duration,
    /// Bytes given to the socket until the last check.
    sent: u64,
    /// The next check; none while nothing is under way, as keepalive checks then.
    next: Option<Pin<Box<Sleep>>>,
}

impl PeerWatch {
    pub fn new(patience: Duration) -> Self {
        Self { patience, sent: 0, next: None }
    }

    /// Ready with an error once the other end is gone. `sent` counts what the socket was given.
    pub fn poll(
        &mut self,
        context: &mut Context<'_>,
        socket: &TcpStream,
        sent: u64,
    ) -> Poll<io::Error> {
        let period = self.patience / 5;
        loop {
            let next = match &mut self.next {
                Some(next) => next,
                None if sent == self.sent => return Poll::Pending,
                none => none.insert(Box::pin(sleep(period))),
            };
            ready!(next.as_mut().poll(context));
            let info = match getsockopt(socket, TcpInfo) {
                Ok(info) => info,
                Err(error) => return Poll::Ready(error.into()),
            };
            if is_gone(&info, self.patience) {
                return Poll::Ready(io::ErrorKind::TimedOut.into());
            }
            // The back-off of probes stays while the reader pauses.
            if self.sent == sent && info.tcpi_unacked == 0 && info.tcpi_backoff == 0 {
                self.next = None;
            } else {
                next.as_mut().reset(Instant::now() + period);
            }
            self.sent = sent;
        }
    }
}

/// Any packet from the other end resets the probes and the times (`tcp_ack`), and a reader that pauses acknowledges
/// each probe. Probes come ever more rarely, so one lost acknowledgement means nothing.
fn is_gone(info: &libc::tcp_info, patience: Duration) -> bool {
    let heard = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv);
    info.tcpi_retransmits.saturating_add(info.tcpi_probes) >= UNANSWERED
        && Duration::from_millis(heard.into()) >= patience
}
