//! Detects the address that this node advertises to other workers, if `--advertise` is not set.
//!
//! The address is the source address of the route to the managers. It may change while the worker runs: with a new DHCP
//! lease, or because the managers' network came up after another one.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{Backoff, run_blocking, systemd};
use cluster_setup::address::source_ip_towards;
use tokio::sync::watch;

use crate::contact::SessionState;
use crate::managers::member::MemberRecord;
use crate::node::Node;

/// Initial delay between checks while the host has no network.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// Interval between address checks. The address may change even though the session stays connected.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

/// Waits for a route to a manager and returns its source address. After a boot there may be no network yet.
pub(super) async fn wait_for_route(managers: &[String]) -> IpAddr {
    let mut backoff = Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF);
    loop {
        if let Some(address) = source_ip_towards(managers) {
            return address;
        }
        if backoff.attempts().is_power_of_two() {
            let message = "waiting for a network: no route to any manager, so this node's address is unknown; --advertise \
                         sets the address at which other workers reach it";
            systemd::notify_status(message);
            tracing::warn!("{message}");
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Checks the address periodically and whenever a session starts or ends. A new address is applied to this node's
/// network immediately, and sent to the managers in the hello, the first message of the next session.
pub(super) async fn watch_changes(
    node: Arc<Node>,
    mut session: watch::Receiver<SessionState>,
    mut current: IpAddr,
) {
    loop {
        let was_connected = session.borrow_and_update().connected;
        tokio::select! {
            changed = session.wait_for(|state| state.connected != was_connected) => {
                if changed.is_err() {
                    // The worker is shutting down.
                    return;
                }
            }
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        let data = node.data.clone();
        // The stored addresses of the managers are IP addresses, not host names, so no DNS lookup can delay the check.
        let detect = move || source_ip_towards(&MemberRecord::load(&data).ok()??.managers);
        let Some(detected) = run_blocking(detect).await.ok().flatten() else { continue };
        if should_switch(current, detected) {
            tracing::warn!(from = %current, to = %detected, "the host's address has changed");
            current = detected;
            // Publish the address before reconfiguring the network: the address change has broken the session, and the
            // next session is about to send the address to a manager.
            node.advertised.address.send_replace(detected.to_string());
            node.drivers.network.set_node_address(detected).await;
        }
    }
}

/// Returns whether the worker should switch to `detected`. It cannot switch to or from loopback, because a worker on a
/// manager's host listens either on loopback only or on all addresses for its whole lifetime.
fn should_switch(current: IpAddr, detected: IpAddr) -> bool {
    detected != current && detected.is_loopback() == current.is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_switches_except_to_or_from_loopback() {
        let [one, two, loopback] = [[10, 0, 0, 1], [10, 0, 0, 2], [127, 0, 0, 1]].map(IpAddr::from);
        assert!(should_switch(one, two));
        assert!(
            !should_switch(one, one)
                && !should_switch(one, loopback)
                && !should_switch(loopback, one)
        );
    }
}
