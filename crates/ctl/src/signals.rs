//! Termination signals: Ctrl-C, `kill`, and a closed terminal. A command that is in the middle of a change catches them
//! here, completes the change, and then checks whether one arrived.

use std::fs;
use std::io::IsTerminal as _;
use std::task::{Context, Poll};

use cluster_client::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The termination signals that a process can catch.
const TERMINATION_SIGNALS: [SignalKind; 3] =
    [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];

pub struct SignalListener(Vec<(SignalKind, Signal)>);

impl SignalListener {
    /// Installs the handlers. From then on, these signals no longer terminate the process.
    pub fn listen() -> Result<Self, Error> {
        let ignored = ignored_signals();
        // Ignored signals stay ignored: under `nohup`, the command must outlive the terminal.
        let caught = TERMINATION_SIGNALS.into_iter().filter(|kind| ignored & mask_bit(*kind) == 0);
        let streams = caught.map(|kind| Ok((kind, signal(kind)?)));
        streams.collect::<std::io::Result<_>>().map(Self).map_err(|error| {
            Error::refused("listening for Ctrl-C and other signals").cause(error.to_string())
        })
    }

    /// Returns a signal that arrived since the last call, or waits for the next one.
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

fn mask_bit(kind: SignalKind) -> u64 {
    let shift = kind.as_raw_value().checked_sub(1).and_then(|shift| u32::try_from(shift).ok());
    shift.and_then(|shift| 1_u64.checked_shl(shift)).unwrap_or(0)
}

/// Returns the mask of the signals that this process ignores. Only Linux reports it without unsafe code. Elsewhere SIGHUP
/// counts as ignored if stdout is not a terminal, because `nohup` redirects it.
fn ignored_signals() -> u64 {
    match fs::read_to_string("/proc/self/status") {
        Ok(status) => ignored_mask(&status),
        Err(_) if std::io::stdout().is_terminal() => 0,
        Err(_) => mask_bit(SignalKind::hangup()),
    }
}

/// Parses the mask of ignored signals from `/proc/self/status`. Returns 0 if the kernel does not report it.
fn ignored_mask(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The input is from a process under `nohup`, which ignores SIGHUP. Rust's runtime also ignores SIGPIPE.
    #[test]
    fn sighup_stays_ignored_under_nohup() {
        let mask = ignored_mask(
            "Name:\tclusterctl\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n",
        );
        let caught = TERMINATION_SIGNALS.map(|kind| mask & mask_bit(kind) == 0);
        assert_eq!(caught, [true, true, false]);
        assert_eq!(ignored_mask("Name:\tclusterctl\n"), 0);
    }
}
