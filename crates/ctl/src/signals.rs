//! Requests to stop: Ctrl-C, `kill`, and a terminal that closes. A command that is in the middle of a change catches
//! them here, completes the change, and then checks for them.

use std::fs;
use std::task::{Context, Poll};

use cluster_client::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// What ends programs that can still do something about it.
const POLITE: [SignalKind; 3] =
    [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];

pub struct Signals(Vec<(SignalKind, Signal)>);

impl Signals {
    /// From here on they end nothing by themselves.
    pub fn listen() -> Result<Self, Error> {
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = ignored(&status);
        // A user who started us with `nohup` wants us to outlive the terminal.
        let caught = POLITE.into_iter().filter(|kind| ignored & bit(*kind) == 0);
        let listened = caught.map(|kind| Ok((kind, signal(kind)?)));
        listened.collect::<std::io::Result<_>>().map(Self).map_err(|error| {
            Error::refused("listening for Ctrl-C and other signals").cause(error.to_string())
        })
    }

    /// The first that came since somebody looked last, or that comes.
    pub async fn next(&mut self) -> SignalKind {
        std::future::poll_fn(|context| self.poll(context)).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<SignalKind> {
        for (kind, signal) in &mut self.0 {
            if signal.poll_recv(context).is_ready() {
                return Poll::Ready(*kind);
            }
        }
        Poll::Pending
    }
}

fn bit(kind: SignalKind) -> u64 {
    let place = kind.as_raw_value().checked_sub(1).and_then(|place| u32::try_from(place).ok());
    place.and_then(|place| 1_u64.checked_shl(place)).unwrap_or(0)
}

/// Signals that a process ignores, as bits; none where its kernel does not say.
fn ignored(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As Linux prints it for a program under `nohup`: SIGHUP, and SIGPIPE for Rust.
    #[test]
    fn who_is_started_with_nohup_ignores_hang_ups() {
        let mask =
            ignored("Name:\tclusterctl\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n");
        let caught = POLITE.map(|kind| mask & bit(kind) == 0);
        assert_eq!(caught, [true, true, false]);
        assert_eq!(ignored("Name:\tclusterctl\n"), 0);
    }
}
