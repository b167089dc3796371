//! Handles SIGTERM and SIGINT, with which an operator or an init system stops a daemon.

use std::fmt;
use std::io;

use tokio::signal::unix::{self, SignalKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutdownSignal {
    Terminate,
    Interrupt,
}

impl fmt::Display for ShutdownSignal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Terminate => "SIGTERM",
            Self::Interrupt => "SIGINT",
        })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("listening for {signal}")]
pub struct SignalError {
    signal: ShutdownSignal,
    #[source]
    source: io::Error,
}

/// Receives shutdown signals. It listens from its creation, so a signal during start-up is not lost.
#[derive(Debug)]
pub struct SignalListener {
    terminate: unix::Signal,
    interrupt: unix::Signal,
}

impl SignalListener {
    /// Installs the signal handlers. This must be called inside a Tokio runtime.
    pub fn listen() -> Result<Self, SignalError> {
        let listen =
            |signal, kind| unix::signal(kind).map_err(|source| SignalError { signal, source });
        Ok(Self {
            terminate: listen(ShutdownSignal::Terminate, SignalKind::terminate())?,
            interrupt: listen(ShutdownSignal::Interrupt, SignalKind::interrupt())?,
        })
    }

    /// Waits for the next signal. A second signal during graceful shutdown requests an immediate exit.
    pub async fn recv(&mut self) -> ShutdownSignal {
        tokio::select! {
            _ = self.terminate.recv() => ShutdownSignal::Terminate,
            _ = self.interrupt.recv() => ShutdownSignal::Interrupt,
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::signal::{Signal as NixSignal, raise};

    use super::*;

    #[tokio::test]
    async fn signals_raised_before_recv_are_delivered() {
        let mut signals = SignalListener::listen().unwrap();
        for (sent, expected) in [
            (NixSignal::SIGTERM, ShutdownSignal::Terminate),
            (NixSignal::SIGINT, ShutdownSignal::Interrupt),
        ] {
            raise(sent).unwrap();
            let hang_timeout = std::time::Duration::from_secs(60);
            let received = tokio::time::timeout(hang_timeout, signals.recv()).await.unwrap();
            assert_eq!(received, expected);
        }
    }
}
