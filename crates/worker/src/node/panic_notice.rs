//! Reports recent panics of the node's processes to the managers, as a notice that `node ls` shows.
//!
//! A panic does not make the node unhealthy: the same bug usually hits every node, and then no task could start.

use std::time::Duration;

use cluster_daemon::panics;
use cluster_model::legacy::messages::NoticeKind;
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Returns `notices` with an up-to-date panic notice. That notice comes first, because managers keep only the first few
/// notices of a node.
pub fn refresh_panic_notice(mut notices: Vec<String>) -> Vec<String> {
    NoticeKind::Panic.remove(&mut notices);
    notices.splice(
        ..0,
        panics::first_recent_panic().map(|panic| NoticeKind::Panic.notice(&panic.to_string())),
    );
    notices
}

/// Polls the panic log, which the node's other processes write too, and updates `notices`. Never returns.
pub async fn watch(notices: watch::Sender<Vec<String>>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        notices.send_if_modified(|current| {
            let previous = std::mem::take(current);
            *current = refresh_panic_notice(previous.clone());
            previous != *current
        });
    }
}
