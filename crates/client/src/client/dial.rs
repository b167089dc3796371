//! Finding a manager that responds.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster_identity::{ChannelOptions, ConnectError, connect, date};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};
use tonic::transport::Channel;

use super::Client;
use crate::error::Error;

/// Bound on one manager, in one attempt or several.
const ONE_MANAGER: Duration = Duration::from_secs(3);
/// A manager that has not responded by then gets competition from the next in the list: one that
/// lost power would otherwise cost every command [`ONE_MANAGER`].
const PATIENCE: Duration = Duration::from_millis(100);
/// A dead connection is noticed after this time, however long the caller's timeout is.
const KEEP_ALIVE_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// The wait before a manager that refused the connection is dialled again: it listens only after it has read its state.
const PAUSE: Duration = Duration::from_millis(200);

impl Client {
    /// A channel to the first manager that responds, and its index in the list. Managers that
    /// proved useless are dialled again only when no other is left.
    pub(super) async fn dial(&mut self) -> Result<(usize, Channel), Error> {
        if self.useless.len() >= self.managers.len() {
            self.useless.clear();
        }
        let mut options = ChannelOptions {
            connect_timeout: ONE_MANAGER.min(self.timeout),
            ..ChannelOptions::default()
        };
        if self.managers.len() == 1 {
            // No other manager could take over, so a busy one gets the whole timeout.
            options.keep_alive_timeout =
                self.timeout.clamp(options.keep_alive_timeout, KEEP_ALIVE_TIMEOUT_MAX);
        }
        let places: Vec<usize> =
            (0..self.managers.len()).filter(|place| !self.useless.contains(place)).collect();
        let mut waiting = places.into_iter().peekable();
        let mut attempts = FuturesUnordered::new();
        let attempt = |place: usize, pause| {
            let (tls, address) = (self.tls.clone(), self.managers[place].clone());
            let options = options.clone();
            async move {
                tokio::time::sleep(pause).await;
                (place, connect(&address, &tls, &options).await)
            }
        };
        let mut failures: BTreeMap<usize, ConnectError> = BTreeMap::new();
        let begin = Instant::now();
        let mut next_at = begin;
        loop {
            let is_time = Instant::now() >= next_at || attempts.is_empty();
            if let Some(place) = waiting.next_if(|_| is_time) {
                attempts.push(attempt(place, Duration::ZERO));
                next_at = Instant::now() + PATIENCE;
            }
            if attempts.is_empty() {
                return Err(self.none_responds(&failures));
            }
            tokio::select! {
                Some((place, outcome)) = attempts.next() => match outcome {
                    Ok(channel) => return Ok((place, channel)),
                    Err(error) => {
                        if may_be_starting(&error) && begin.elapsed() + PAUSE < options.connect_timeout {
                            attempts.push(attempt(place, PAUSE));
                        }
                        failures.insert(place, error);
                        next_at = Instant::now();
                    }
                },
                () = sleep_until(next_at), if waiting.len() > 0 => {}
                () = sleep_until(begin + self.timeout) => {
                    return Err(self.none_responds(&failures));
                }
            }
        }
    }

    fn none_responds(&self, failures: &BTreeMap<usize, ConnectError>) -> Error {
        // No manager would accept an expired certificate.
        let expired = failures.values().find_map(|error| match error {
            ConnectError::OwnExpired { not_after } => Some(date(*not_after)),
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
        for (place, address) in self.managers.iter().enumerate() {
            error = match failures.get(&place) {
                Some(failure) => error.cause(chain(failure)),
                None => error.cause(format!("{address} did not answer within {:?}", self.timeout)),
            };
        }
        match failures.values().next().and_then(hint) {
            Some(hint) => error.hint(hint),
            None => error.hint(
                "check that the managers run and that this machine can reach them; if they are elsewhere \
                 by now: `clusterctl context import --manager IP:PORT FILE`",
            ),
        }
    }
}

/// Refused by the machine, or closed by a proxy whose manager does not listen yet.
fn may_be_starting(error: &ConnectError) -> bool {
    match error {
        ConnectError::Unreachable { source, .. } => {
            source.kind() == std::io::ErrorKind::ConnectionRefused
        }
        ConnectError::Closed { .. } => true,
        _ => false,
    }
}

fn hint(error: &ConnectError) -> Option<&'static str> {
    match error {
        ConnectError::OtherCluster { .. }
        | ConnectError::WrongPeer { .. }
        | ConnectError::RefusedForeign { .. } => Some(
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
        | ConnectError::OwnNotYetValid { .. }
        | ConnectError::RefusedDates { .. } => {
            Some("compare this machine's clock with the managers' clocks")
        }
        _ => None,
    }
}

/// An error with all its causes, on one line; a cause that only repeats is left out.
fn chain(error: &dyn std::error::Error) -> String {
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
