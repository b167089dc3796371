//! Dials the managers and picks the first one that responds.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_identity::{ChannelOptions, ConnectError, connect, format_date};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};
use tonic::transport::Channel;

use super::Client;
use crate::error::Error;

/// Timeout for connecting to one manager, including redials.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay after which the next manager in the list is dialled in parallel. Without it, a manager that lost power would
/// delay every command by [`CONNECT_TIMEOUT`].
const NEXT_MANAGER_DELAY: Duration = Duration::from_millis(100);
/// Maximum time to detect a dead connection, regardless of the caller's timeout.
const MAX_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(600);
/// Delay before a manager that refused the connection is dialled again. A starting manager listens only after it has
/// loaded its state.
const REDIAL_DELAY: Duration = Duration::from_millis(200);

impl Client {
    /// Returns the index of the first manager that responds, and a channel to it. Managers that failed earlier are
    /// dialled again only when all managers have failed.
    pub(super) async fn dial(&mut self) -> Result<(usize, Channel), Error> {
        if self.failed_managers.len() >= self.managers.len() {
            self.failed_managers.clear();
        }
        let mut options = ChannelOptions {
            connect_timeout: CONNECT_TIMEOUT.min(self.timeout),
            ..ChannelOptions::default()
        };
        if self.managers.len() == 1 {
            // There is no other manager to fail over to, so a busy manager gets the whole timeout.
            options.keep_alive_timeout =
                self.timeout.clamp(options.keep_alive_timeout, MAX_KEEP_ALIVE_TIMEOUT);
        }
        let candidates: Vec<usize> = (0..self.managers.len())
            .filter(|index| !self.failed_managers.contains(index))
            .collect();
        let mut untried = candidates.into_iter().peekable();
        let mut attempts = FuturesUnordered::new();
        let attempt = |index: usize, delay| {
            let (tls, address) = (self.tls.clone(), self.managers[index].clone());
            let options = options.clone();
            async move {
                tokio::time::sleep(delay).await;
                (index, connect(&address, &tls, &options).await)
            }
        };
        let mut failures: BTreeMap<usize, ConnectError> = BTreeMap::new();
        let start = Instant::now();
        let mut next_dial_at = start;
        loop {
            let is_due = Instant::now() >= next_dial_at || attempts.is_empty();
            if let Some(index) = untried.next_if(|_| is_due) {
                attempts.push(attempt(index, Duration::ZERO));
                next_dial_at = Instant::now() + NEXT_MANAGER_DELAY;
            }
            if attempts.is_empty() {
                return Err(self.unreachable_error(&failures));
            }
            tokio::select! {
                Some((index, outcome)) = attempts.next() => match outcome {
                    Ok(channel) => return Ok((index, channel)),
                    Err(error) => {
                        if may_be_starting(&error) && start.elapsed() + REDIAL_DELAY < options.connect_timeout {
                            attempts.push(attempt(index, REDIAL_DELAY));
                        }
                        failures.insert(index, error);
                        next_dial_at = Instant::now();
                    }
                },
                () = sleep_until(next_dial_at), if untried.len() > 0 => {}
                () = sleep_until(start + self.timeout) => {
                    return Err(self.unreachable_error(&failures));
                }
            }
        }
    }

    fn unreachable_error(&self, failures: &BTreeMap<usize, ConnectError>) -> Error {
        // No manager would accept an expired certificate.
        let expired = failures.values().find_map(|error| match error {
            ConnectError::LocalCertExpired { not_after } => Some(format_date(*not_after)),
            _ => None,
        });
        if let Some(expired) = expired {
            let context = &self.context.name;
            return Error::unreachable(format!(
                "the certificate of the context `{context}` expired at {expired}"
            ))
            .hint(
                "import a new one: another administrator makes it with `clusterctl context create`, and managers \
                 have admin.json in their data folders",
            );
        }
        let mut error = Error::unreachable(format!(
            "no manager of the context `{}` answers",
            self.context.name
        ));
        for (index, address) in self.managers.iter().enumerate() {
            error = match failures.get(&index) {
                Some(failure) => error.cause(format_error_chain(failure)),
                None => error.cause(format!("{address} did not answer within {:?}", self.timeout)),
            };
        }
        match failures.values().next().and_then(connect_hint) {
            Some(hint) => error.hint(hint),
            None => error.hint(
                "check that the managers run and that this machine can reach them; if they are elsewhere \
                 by now: `clusterctl context import --manager IP:PORT FILE`",
            ),
        }
    }
}

/// Returns whether the manager may still be starting: its host refused the connection, or a proxy closed it because the
/// manager is not listening yet.
fn may_be_starting(error: &ConnectError) -> bool {
    match error {
        ConnectError::Unreachable { source, .. } => {
            source.kind() == std::io::ErrorKind::ConnectionRefused
        }
        ConnectError::Closed { .. } => true,
        _ => false,
    }
}

fn connect_hint(error: &ConnectError) -> Option<&'static str> {
    match error {
        ConnectError::OtherCluster { .. }
        | ConnectError::WrongPeer { .. }
        | ConnectError::LocalCertIssuerRejected { .. } => Some(
            "`clusterctl context ls` lists all contexts; if this cluster's CA was replaced, another administrator \
             makes a new one with `clusterctl context create`, and managers have admin.json in their data folders",
        ),
        ConnectError::NotTls { .. } | ConnectError::WrongProtocol { .. } => {
            Some("check the managers' addresses in the context (`clusterctl context show`)")
        }
        ConnectError::Closed { .. } => Some(
            "so does the way to a manager that is off, or that waits for its unlock key (`cluster-manager \
             unlock`); else check the addresses in the context (`clusterctl context show`)",
        ),
        ConnectError::PeerExpired { .. }
        | ConnectError::PeerNotYetValid { .. }
        | ConnectError::LocalCertNotYetValid { .. }
        | ConnectError::LocalCertDatesRejected { .. } => {
            Some("compare this machine's clock with the managers' clocks")
        }
        _ => None,
    }
}

/// Formats an error and its causes on one line. A cause whose text is already included is omitted.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = error.source();
    }
    text
}
