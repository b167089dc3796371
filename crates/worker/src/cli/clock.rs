//! A clock that is set back while the worker runs, as when a machine booted with a wrong date and then gets the right
//! one. Others would refuse this node's key for as long as the step: see [`key`].

use std::time::{Duration, SystemTime};

use cluster_daemon::{blocking, chain};
use tokio::sync::watch;

use crate::contact::SessionState;
use crate::node::{Node, key};

const LOOK_PERIOD: Duration = Duration::from_secs(5);
/// How exactly the next start knows when the key was in use.
const NOTE_EVERY: u32 = 12;

/// Makes a new key after each step back, once managers can pass it on. Ends only where nothing is encrypted.
pub(super) async fn follow(node: &Node, session: watch::Receiver<SessionState>) {
    let mut before = SystemTime::now();
    let mut looks = 0;
    while node.parts.network.encryption().is_some() {
        tokio::time::sleep(LOOK_PERIOD).await;
        let (now, data) = (SystemTime::now(), node.data.clone());
        if key::is_set_back(before, now) {
            if !session.borrow().connected {
                // Sessions with the old key go on; nobody would know the new one.
                continue;
            }
            tracing::warn!(
                "the clock was set back: this node gets a new key for encrypted networks"
            );
            match blocking(move || key::renew(&data)).await {
                Ok(Ok(key)) => {
                    node.parts.network.rekey(key).await;
                    node.announced.rekeyed.notify_one();
                }
                Ok(Err(error)) => {
                    tracing::warn!(error = %chain(&error), "others may not hear this node in encrypted networks");
                    continue;
                }
                Err(_) => continue,
            }
        } else if looks % NOTE_EVERY == 0
            && let Ok(Err(error)) = blocking(move || key::note_use(&data)).await
        {
            tracing::debug!(%error, "the next start will not know when the key was in use");
        }
        before = now;
        looks += 1;
    }
}
