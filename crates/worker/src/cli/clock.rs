//! Detects when the system clock steps back while the worker runs, for example after a boot with a wrong date. Peers
//! would reject this node's WireGuard key until the clock has caught up: see [`wireguard_key`].

use std::time::{Duration, SystemTime};

use cluster_daemon::{error_chain, run_blocking};
use tokio::sync::watch;

use crate::contact::SessionState;
use crate::node::{Node, wireguard_key};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Number of polls between two updates of the key's last-use time, which the worker compares with the clock at its next
/// start.
const POLLS_PER_USE_RECORD: u32 = 12;

/// Rotates the WireGuard key after each backward step of the clock, as soon as managers can distribute the new key.
/// Returns only if this node has no encryption.
pub(super) async fn rekey_on_step_back(node: &Node, session: watch::Receiver<SessionState>) {
    let mut previous_poll = SystemTime::now();
    let mut polls = 0;
    while node.drivers.network.encryption().is_some() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (now, data) = (SystemTime::now(), node.data.clone());
        if wireguard_key::is_clock_set_back(previous_poll, now) {
            if !session.borrow().connected {
                // Keep the old key until a manager is reachable: established WireGuard sessions still work with it, and
                // no peer could learn a new key now.
                continue;
            }
            tracing::warn!(
                "the clock was set back: this node gets a new key for encrypted networks"
            );
            match run_blocking(move || wireguard_key::rotate(&data)).await {
                Ok(Ok(key)) => {
                    node.drivers.network.rekey(key).await;
                    node.advertised.rekeyed.notify_one();
                }
                Ok(Err(error)) => {
                    tracing::warn!(error = %error_chain(&error), "failed to rotate the key; peers in encrypted networks may reject this node");
                    continue;
                }
                Err(_) => continue,
            }
        } else if polls % POLLS_PER_USE_RECORD == 0
            && let Ok(Err(error)) = run_blocking(move || wireguard_key::record_use(&data)).await
        {
            tracing::debug!(%error, "failed to record the key's last use");
        }
        previous_poll = now;
        polls += 1;
    }
}
