//! The manager's Prometheus endpoint. It serves the manager's metrics and the list of scrape targets.
//!
//! Both come from the state that this manager has applied, so the endpoint keeps working without a leader.

pub mod targets;

use std::net::SocketAddr;
use std::time::Duration;

use cluster_daemon::{Backoff, unix_time_ms};
use cluster_model::Command;
use cluster_model::monitoring::MonitoringChange;
use cluster_model::scrape::ScrapingChange;
use cluster_scrape::{MetricsAccess, PageProvider, ScrapePage};
use cluster_wire::ApiError;
use tokio::sync::watch;

use crate::context::ManagerContext;

/// Minimum interval between checks of the state, which may change thousands of times a second while the scraping
/// settings hardly ever do.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const MIN_RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Serves the endpoint at `address` for as long as the manager runs. Port 0 disables it.
pub async fn run(context: ManagerContext, address: SocketAddr) {
    let (access_tx, access_rx) = watch::channel(MetricsAccess::default());
    let server = async {
        if address.port() != 0 {
            let (tls, pages) = (context.identity.clone(), ManagerPages(context.clone()));
            cluster_scrape::serve(address, tls, access_rx, pages).await;
        }
    };
    tokio::join!(
        sync_access_settings(&context, access_tx),
        register_metrics_port(&context, address.port()),
        server
    );
}

/// Proposes a change of the scraping settings, and waits until it is applied.
pub async fn propose_change(
    context: &ManagerContext,
    change: ScrapingChange,
) -> Result<(), ApiError> {
    let (change, at_ms) = (MonitoringChange::Scraping(change), context.clock.now_ms());
    context.propose(Command::ChangeMonitoring { change, at_ms }).await.map(drop)
}

/// Keeps the endpoint's access settings up to date. Workers receive the same settings through their sessions.
async fn sync_access_settings(context: &ManagerContext, access_tx: watch::Sender<MetricsAccess>) {
    let (mut applied_rx, mut last_sent) = (context.raft.subscribe_applied(), None);
    applied_rx.mark_changed();
    while applied_rx.changed().await.is_ok() {
        let (scraping, now_ms) = (&context.dispatch.scraping, context.clock.now_ms());
        if let Some(config) =
            scraping.config_if_changed(&context.raft.view().state, &mut last_sent, now_ms)
        {
            access_tx.send_replace(MetricsAccess::from_pb(config, unix_time_ms()));
        }
        tokio::time::sleep(MIN_CHECK_INTERVAL).await;
    }
}

/// Records this manager's metrics port, so that other managers can list it as a target. The default port needs no log
/// entry.
async fn register_metrics_port(context: &ManagerContext, port: u16) {
    let (mut applied_rx, manager) = (context.raft.subscribe_applied(), context.node_id);
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        let is_outdated = {
            let state = context.raft.view().state;
            state.is_member(manager) && state.monitoring().scraping.manager_port(manager) != port
        };
        if is_outdated
            && let Err(failure) =
                propose_change(context, ScrapingChange::ManagerPort { manager, port }).await
        {
            tracing::debug!(reason = %failure, "failed to record the metrics port; retrying");
            tokio::time::sleep(backoff.next_delay()).await;
            continue;
        }
        tokio::time::sleep(MIN_CHECK_INTERVAL).await;
        if applied_rx.changed().await.is_err() {
            return;
        }
    }
}

struct ManagerPages(ManagerContext);

impl PageProvider for ManagerPages {
    async fn page(&self, path: &str) -> Option<ScrapePage> {
        let list_targets = match path {
            "/metrics" => return Some(ScrapePage::Metrics(crate::metrics::render(&self.0).await)),
            "/targets" => targets::workers,
            "/targets/managers" => targets::managers,
            _ => return None,
        };
        let state = self.0.raft.view().state;
        // Serve nothing until this manager has the state: an empty list would make Prometheus drop all targets.
        state.cluster()?;
        serde_json::to_string(&list_targets(&state)).ok().map(ScrapePage::Json)
    }
}
