//! Detects a dead peer while data is in flight to it.
//!
//! TCP keepalive is inactive while data is in flight, and `TCP_USER_TIMEOUT` also closes a connection whose reader
//! merely pauses: the kernel (`tcp_probe_timer`) measures how long the receive window stays closed, not how long the
//! peer is unresponsive.

use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd, AsRawFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// The peer may be considered dead once this many retransmissions and window probes are unanswered.
const MAX_UNANSWERED_PACKETS: u8 = 3;
/// This many retransmissions of one segment take at least 12.6 s, because the timeout starts at 200 ms and doubles.
const MAX_RETRANSMISSIONS: u8 = 6;

pub(super) struct LivenessMonitor {
    timeout: Duration,
    /// Total number of bytes written to the socket at the last check.
    bytes_sent: u64,
    /// Timer for the next check. It is `None` while no data is in flight, because keepalive covers that state.
    next_check: Option<Pin<Box<Sleep>>>,
}

impl LivenessMonitor {
    pub fn new(timeout: Duration) -> Self {
        Self { timeout, bytes_sent: 0, next_check: None }
    }

    /// Completes with an error once the peer is dead. `sent` is the total number of bytes written to the socket.
    pub fn poll(
        &mut self,
        context: &mut Context<'_>,
        socket: &TcpStream,
        sent: u64,
    ) -> Poll<io::Error> {
        let interval = self.timeout / 5;
        loop {
            let next_check = match &mut self.next_check {
                Some(next_check) => next_check,
                None if sent == self.bytes_sent => return Poll::Pending,
                none => none.insert(Box::pin(sleep(interval))),
            };
            ready!(next_check.as_mut().poll(context));
            let info = match TcpInfo::read(socket) {
                Ok(info) => info,
                Err(error) => return Poll::Ready(error),
            };
            if is_peer_dead(&info, self.timeout) {
                return Poll::Ready(io::ErrorKind::TimedOut.into());
            }
            // Stop checking once no data is in flight. While the reader is paused, `backoff` stays above zero, so the
            // checks continue.
            if self.bytes_sent == sent && info.unacked == 0 && info.backoff == 0 {
                self.next_check = None;
            } else {
                next_check.as_mut().reset(Instant::now() + interval);
            }
            self.bytes_sent = sent;
        }
    }
}

/// Completes once the peer of a socket that another process writes to is dead. Detection takes up to a third longer than
/// `timeout`.
pub(in crate::mesh) async fn wait_until_dead(socket: &impl AsRawFd, timeout: Duration) {
    loop {
        sleep(timeout / 3).await;
        if TcpInfo::read(socket).is_ok_and(|info| is_path_broken(&info, timeout)) {
            return;
        }
    }
}

/// Also detects a path that is broken only towards the peer, whose own retransmissions still arrive.
fn is_path_broken(info: &TcpInfo, timeout: Duration) -> bool {
    is_peer_dead(info, timeout) || info.retransmits >= MAX_RETRANSMISSIONS
}

/// Returns whether the peer has left the last packets unanswered, and so would not learn of a close either.
pub(in crate::mesh) fn has_timed_out(socket: &impl AsRawFd) -> bool {
    TcpInfo::read(socket).is_ok_and(|info| is_peer_dead(&info, Duration::ZERO))
}

/// Returns whether all of the peer's data and its FIN have arrived, or the connection has failed. No data is consumed.
pub(in crate::mesh) fn has_peer_closed(socket: &impl AsFd) -> bool {
    let events = PollFlags::from_bits_retain(libc::POLLRDHUP);
    poll(&mut [PollFd::new(socket.as_fd(), events)], PollTimeout::ZERO) == Ok(1)
}

/// Returns whether several packets went unanswered and nothing has arrived for `timeout`.
///
/// A reader that only pauses is not affected: its kernel acknowledges each window probe, which resets the probe count
/// and the timestamps (`tcp_ack`). The idle time alone is not enough, because the probe interval keeps growing, so a
/// single lost acknowledgement could exceed `timeout`.
fn is_peer_dead(info: &TcpInfo, timeout: Duration) -> bool {
    let idle_ms = info.last_ack_recv.min(info.last_data_recv);
    info.retransmits.saturating_add(info.probes) >= MAX_UNANSWERED_PACKETS
        && Duration::from_millis(idle_ms.into()) >= timeout
}

/// The fields of the kernel's `struct tcp_info` that [`LivenessMonitor`] uses.
#[derive(Debug, PartialEq, Eq)]
struct TcpInfo {
    retransmits: u8,
    probes: u8,
    backoff: u8,
    unacked: u32,
    /// Milliseconds since the last data arrived.
    last_data_recv: u32,
    /// Milliseconds since the last acknowledgement arrived.
    last_ack_recv: u32,
}

impl TcpInfo {
    /// Reads `TCP_INFO` from the socket. New Linux releases append fields to the structure, so its length varies. nix's
    /// `getsockopt` cannot be used, because it panics if the kernel's structure is shorter than libc's.
    #[expect(unsafe_code, reason = "no safe wrapper accepts a shorter answer")]
    fn read(socket: &impl AsRawFd) -> io::Result<Self> {
        let mut buffer = [0_u8; size_of::<libc::tcp_info>()];
        let mut length = buffer.len() as libc::socklen_t;
        // SAFETY: The kernel writes at most `length` bytes, which is the size of `buffer`.
        Errno::result(unsafe {
            libc::getsockopt(
                socket.as_raw_fd(),
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                buffer.as_mut_ptr().cast(),
                &raw mut length,
            )
        })?;
        let parsed = buffer.get(..length as usize).and_then(Self::parse);
        parsed.ok_or_else(|| {
            let message = format!("TCP_INFO has the unexpected length {length}");
            io::Error::new(io::ErrorKind::InvalidData, message)
        })
    }

    /// Accepts any length that covers the fields in use.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let u32_at = |offset: usize| Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?));
        Some(Self {
            retransmits: *bytes.get(offset_of!(libc::tcp_info, tcpi_retransmits))?,
            probes: *bytes.get(offset_of!(libc::tcp_info, tcpi_probes))?,
            backoff: *bytes.get(offset_of!(libc::tcp_info, tcpi_backoff))?,
            unacked: u32_at(offset_of!(libc::tcp_info, tcpi_unacked))?,
            last_data_recv: u32_at(offset_of!(libc::tcp_info, tcpi_last_data_recv))?,
            last_ack_recv: u32_at(offset_of!(libc::tcp_info, tcpi_last_ack_recv))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a `tcp_info` of `length` bytes, with the offsets from linux/tcp.h.
    fn sample_tcp_info(length: usize) -> Vec<u8> {
        let mut bytes = vec![0xff; 512];
        bytes[2..5].copy_from_slice(&[1, 2, 3]);
        for (offset, value) in [(24, 4_u32), (52, 5), (56, 6)] {
            bytes[offset..offset + 4].copy_from_slice(&value.to_ne_bytes());
        }
        bytes.truncate(length);
        bytes
    }

    #[test]
    fn path_is_broken_although_the_peers_packets_arrive() {
        let is_broken = |retransmits| {
            let info = TcpInfo {
                retransmits,
                probes: 0,
                backoff: retransmits,
                unacked: 1,
                last_data_recv: 0,
                last_ack_recv: 0,
            };
            is_path_broken(&info, Duration::from_secs(15))
        };
        assert_eq!([5, 6].map(is_broken), [false, true]);
    }

    #[test]
    fn tcp_info_of_older_kernels_is_accepted() {
        let expected = Some(TcpInfo {
            retransmits: 1,
            probes: 2,
            backoff: 3,
            unacked: 4,
            last_data_recv: 5,
            last_ack_recv: 6,
        });
        // Linux 5.14 and 6.1 return 232 bytes, 6.12 returns 248, and 6.18 returns 280.
        for length in [60, 232, 248, 280] {
            assert_eq!(TcpInfo::parse(&sample_tcp_info(length)), expected, "{length} bytes");
        }
    }

    #[test]
    fn tcp_info_without_the_used_fields_is_rejected() {
        for length in 0..60 {
            assert_eq!(TcpInfo::parse(&sample_tcp_info(length)), None, "{length} bytes");
        }
    }

    #[tokio::test]
    async fn tcp_info_of_the_running_kernel_is_read() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let info = TcpInfo::read(&socket).unwrap();
        assert_eq!((info.probes, info.unacked), (0, 0));
    }
}
