//! Dials the managers, directly or through SSH, and picks the first one that responds.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use cluster_identity::{ChannelOptions, ConnectError, connect, format_date};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::transport::Channel;

use super::Client;
use crate::error::Error;
use crate::ssh::{self, SshAccess, SshFailure};

/// How long a manager that refuses connections is dialled again. It is shorter than the default timeout, so that a
/// stopped manager is reported soon.
const REDIAL_PERIOD: Duration = Duration::from_secs(3);
/// Delay after which the next manager in the list is dialled in parallel. Without it, a manager that lost power would
/// delay every command by the whole timeout.
const NEXT_MANAGER_DELAY: Duration = Duration::from_millis(100);
/// Like [`NEXT_MANAGER_DELAY`], before an attempt through SSH. A login takes several round trips, and a shorter delay
/// would start several logins for each command.
const NEXT_SSH_DELAY: Duration = Duration::from_secs(1);
/// Maximum time to detect a dead connection, regardless of the caller's timeout.
const MAX_KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(600);
/// Delay before a manager that refused the connection is dialled again. A starting manager listens only after it has
/// loaded its state.
const REDIAL_DELAY: Duration = Duration::from_millis(200);

/// One way to reach one manager.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DialTarget {
    /// The manager's index in `Client::managers`.
    manager: usize,
    /// The SSH host to connect through, or `None` for a direct connection.
    ssh_host: Option<String>,
    /// Whether ssh logs in again, although an earlier command may have left its login open.
    has_own_login: bool,
}

/// Returns the ways to reach the managers, in the order in which to try them. Every manager and every SSH host occurs,
/// but not every pair: servers may ban a client whose logins fail repeatedly. SSH hosts are usually the managers'
/// machines, in the same order.
fn dial_targets(managers: &[usize], ssh: &SshAccess) -> Vec<DialTarget> {
    let mut targets = Vec::new();
    if ssh.hosts.is_empty() || ssh.tries_direct_first {
        let direct = |&manager| DialTarget { manager, ssh_host: None, has_own_login: false };
        targets.extend(managers.iter().map(direct));
    }
    let own_host = |manager: &usize| ssh.hosts.get(manager % ssh.hosts.len().max(1));
    let pairs = managers.iter().filter_map(|manager| Some((manager, own_host(manager)?)));
    let other_hosts = ssh
        .hosts
        .iter()
        .filter(|host| managers.iter().all(|manager| own_host(manager) != Some(host)));
    let pairs = pairs.chain(managers.iter().cycle().zip(other_hosts));
    targets.extend(pairs.map(|(&manager, host)| DialTarget {
        manager,
        ssh_host: Some(host.clone()),
        has_own_login: false,
    }));
    targets
}

/// The targets of one dial.
struct DialQueue {
    tried: Vec<DialTarget>,
    untried: VecDeque<DialTarget>,
}

impl DialQueue {
    /// Queues a tried target again with a login of its own, if it uses a shared one. A shared login may be dead after
    /// a change of network, or predate a change of sshd's settings.
    async fn add_fallback(&mut self, index: usize) {
        let fallback = DialTarget { has_own_login: true, ..self.tried[index].clone() };
        if let Some(host) = &fallback.ssh_host
            && !self.tried.contains(&fallback)
            && !self.untried.contains(&fallback)
            && timeout(NEXT_SSH_DELAY, ssh::has_shared_login(host)).await.unwrap_or(true)
        {
            self.untried.push_back(fallback);
        }
    }
}

impl Client {
    /// Returns the index of the first manager that responds, and a channel to it. Managers that failed earlier are
    /// dialled again only when all others have failed too.
    pub(super) async fn dial(&mut self) -> Result<(usize, Channel), Error> {
        self.dial_candidates().await.inspect_err(|_| self.failed_managers.clear())
    }

    async fn dial_candidates(&mut self) -> Result<(usize, Channel), Error> {
        if self.failed_managers.len() >= self.managers.len() {
            self.failed_managers.clear();
        }
        let defaults = if self.is_transferring {
            ChannelOptions::for_transfer()
        } else {
            ChannelOptions::default()
        };
        let mut options = ChannelOptions { connect_timeout: self.timeout, ..defaults };
        if self.managers.len() == 1 {
            // There is no other manager to fail over to, so a busy manager gets the whole timeout.
            options.keep_alive_timeout =
                self.timeout.clamp(options.keep_alive_timeout, MAX_KEEP_ALIVE_TIMEOUT);
        }
        let candidates: Vec<usize> = (0..self.managers.len())
            .filter(|index| !self.failed_managers.contains(index))
            .collect();
        let untried = dial_targets(&candidates, &self.ssh).into();
        let mut targets = DialQueue { tried: Vec::new(), untried };
        let mut attempts = FuturesUnordered::new();
        let attempt = |tried: &[DialTarget], index: usize, delay| {
            let DialTarget { manager, ssh_host, has_own_login } = &tried[index];
            let (mut tls, options) = (self.tls.clone(), options.clone());
            if let Some(host) = ssh_host {
                tls = tls.with_transport(&ssh::transport(host, *has_own_login));
            } else if let Some(api_host) = &self.ssh.api_host {
                tls = tls.with_transport(&crate::tunnel::transport(api_host));
            }
            let address = self.managers[*manager].clone();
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
            if is_due && let Some(target) = targets.untried.pop_front() {
                let index = targets.tried.len();
                targets.tried.push(target);
                targets.add_fallback(index).await;
                attempts.push(attempt(&targets.tried, index, Duration::ZERO));
                let uses_ssh = targets.untried.front().is_some_and(|next| next.ssh_host.is_some())
                    || self.ssh.api_host.is_some();
                next_dial_at =
                    Instant::now() + if uses_ssh { NEXT_SSH_DELAY } else { NEXT_MANAGER_DELAY };
            }
            if attempts.is_empty() {
                return Err(self.unreachable_error(&targets.tried, &failures));
            }
            tokio::select! {
                Some((index, outcome)) = attempts.next() => match outcome {
                    Ok(channel) => return Ok((targets.tried[index].manager, channel)),
                    Err(error) => {
                        if may_be_starting(&error) && start.elapsed() + REDIAL_DELAY < REDIAL_PERIOD.min(self.timeout) {
                            attempts.push(attempt(&targets.tried, index, REDIAL_DELAY));
                        }
                        if failures.insert(index, error).is_none() {
                            // The attempt may have opened a shared login.
                            targets.add_fallback(index).await;
                            next_dial_at = Instant::now();
                        }
                    }
                },
                () = sleep_until(next_dial_at), if !targets.untried.is_empty() => {}
                () = sleep_until(start + self.timeout) => {
                    return Err(self.unreachable_error(&targets.tried, &failures));
                }
            }
        }
    }

    /// Builds the error for the `tried` targets. `failures` is keyed by a target's index.
    fn unreachable_error(
        &self,
        tried: &[DialTarget],
        failures: &BTreeMap<usize, ConnectError>,
    ) -> Error {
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
                "import a new one: another administrator makes it with `clusterctl user create`, and managers \
                 have admin.json in their data directories",
            );
        }
        let mut error = Error::unreachable(format!(
            "no manager of the context `{}` answers",
            self.context.name
        ));
        for (index, target @ DialTarget { manager, ssh_host, .. }) in tried.iter().enumerate() {
            // Through a shared login, ssh's error lacks the cause, which the fallback's error has.
            let fallback = DialTarget { has_own_login: true, ..target.clone() };
            if tried[index + 1..].contains(&fallback)
                && failures.get(&index).is_none_or(|failure| SshFailure::find(failure).is_some())
            {
                continue;
            }
            let address = &self.managers[*manager];
            let cause =
                match (failures.get(&index), failures.get(&index).and_then(SshFailure::find)) {
                    (_, Some(failure)) => format!("{address}: {failure}"),
                    (Some(failure), None) => format_error_chain(failure),
                    (None, None) => format!("{address} did not answer within {:?}", self.timeout),
                };
            let prefix = ssh_host.as_ref().map(|host| format!("through {host}: "));
            error = error.cause(prefix.unwrap_or_default() + &cause);
        }
        if let Some(host) = self.ssh.hosts.first()
            && failures.values().all(ConnectError::is_retryable)
        {
            return error.hint(format!(
                "check that the managers run, that `ssh {host} true` works without a prompt, and that its sshd allows TCP \
                 forwarding; `clusterctl context update --ssh` changes the hosts"
            ));
        }
        match failures.values().next().and_then(connect_hint) {
            Some(hint) => error.hint(hint),
            None => error.hint(
                "check that the managers run and that this machine can reach them; if they are elsewhere \
                 by now: `clusterctl context import --manager IP:PORT FILE`; if only SSH reaches them: `clusterctl context \
                 update --ssh USER@HOST`",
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
             makes a new one with `clusterctl user create`, and managers have admin.json in their data directories",
        ),
        ConnectError::NotTls { .. } | ConnectError::WrongProtocol { .. } => {
            Some("check the managers' addresses in the context (`clusterctl context show`)")
        }
        ConnectError::Closed { .. } => Some(
            "the manager may be stopped behind a proxy or tunnel, or may wait for its unlock key \
             (`cluster-manager unlock`); otherwise check the addresses in the context (`clusterctl context show`)",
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

#[cfg(test)]
mod tests {
    use super::*;

    fn order(managers: &[usize], hosts: &[&str], tries_direct_first: bool) -> String {
        let ssh = SshAccess::new(hosts.iter().map(|&host| host.to_owned()), tries_direct_first);
        let targets = dial_targets(managers, &ssh).into_iter();
        let describe = |target: DialTarget| {
            format!("{}{}", target.ssh_host.unwrap_or_default(), target.manager)
        };
        targets.map(describe).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_manager_is_tried_through_its_own_host_first() {
        assert_eq!(order(&[0, 1], &[], false), "0 1");
        assert_eq!(order(&[0, 1, 2], &["a", "b", "c"], false), "a0 b1 c2");
        assert_eq!(order(&[1, 2], &["a", "b", "c"], false), "b1 c2 a1");
        assert_eq!(order(&[0, 1], &["bastion"], true), "0 1 bastion0 bastion1");
    }
}
