//! The address of this machine that other workers use, where nobody named one.
//!
//! It is the one on the way to the managers, and may change while the worker runs: with a new lease of DHCP,
//! or because the network of the managers came up after another one.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{Backoff, blocking, systemd};
use cluster_setup::address::towards;
use tokio::sync::watch;

use crate::contact::SessionState;
use crate::managers::member::Member;
use crate::node::Node;

/// How soon a machine without a network is looked at again.
const NETWORK_FIRST: Duration = Duration::from_millis(100);
const NETWORK_MAX: Duration = Duration::from_secs(2);
/// A worker whose connection lasts may have another address all the same.
const LOOK_PERIOD: Duration = Duration::from_secs(30);

/// After a boot there may be no network yet.
pub(super) async fn first(managers: &[String]) -> IpAddr {
    let mut backoff = Backoff::new(NETWORK_FIRST, NETWORK_MAX);
    loop {
        if let Some(address) = towards(managers) {
            return address;
        }
        if backoff.attempts().is_power_of_two() {
            let words = "waiting for a network: no route to any manager tells this node's address; --advertise \
                         names the one at which other workers reach it";
            systemd::status(words);
            tracing::warn!("{words}");
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Checks again whenever a session begins or ends, and now and then. Another address is passed to this node's network
/// at once, and to the managers with the next hello.
pub(super) async fn follow(
    node: Arc<Node>,
    mut session: watch::Receiver<SessionState>,
    mut known: IpAddr,
) {
    loop {
        let was_connected = session.borrow_and_update().connected;
        tokio::select! {
            changed = session.wait_for(|now| now.connected != was_connected) => {
                if changed.is_err() {
                    // The worker is ending.
                    return;
                }
            }
            () = tokio::time::sleep(LOOK_PERIOD) => {}
        }
        let data = node.data.clone();
        // Managers send their addresses as numbers, so no name server can delay this.
        let look = move || towards(&Member::load(&data).ok()??.managers);
        let Some(now) = blocking(look).await.ok().flatten() else { continue };
        if is_news(known, now) {
            tracing::warn!(from = %known, to = %now, "this machine has another address");
            known = now;
            // First: the session ended because of it, and the next hello is about to be sent.
            node.announced.address.send_replace(now.to_string());
            node.parts.network.moved(now).await;
        }
    }
}

/// A worker beside a manager listens on loopback alone, or on all addresses, for as long as it runs.
fn is_news(known: IpAddr, now: IpAddr) -> bool {
    now != known && now.is_loopback() == known.is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_address_is_news_unless_nobody_listens_there() {
        let [one, two, local] = [[10, 0, 0, 1], [10, 0, 0, 2], [127, 0, 0, 1]].map(IpAddr::from);
        assert!(is_news(one, two));
        assert!(!is_news(one, one) && !is_news(one, local) && !is_news(local, one));
    }
}
