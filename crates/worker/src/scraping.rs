//! The worker's Prometheus endpoint. Managers send the accepted tokens over the session. The tokens are persisted in
//! `scraping.json`, so that a worker can be scraped even if it starts while no manager is running.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use cluster_daemon::{run_blocking, unix_time_ms};
use cluster_identity::TlsIdentity;
use cluster_pb::dispatcher::v1 as pb;
use cluster_scrape::{MetricsAccess, PageProvider, ScrapePage};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::node::atomic_file;
use crate::stats::StatsCollector;

const VERSION: u32 = 1;

/// State that the session shares with the metrics server. Clones share the same state.
#[derive(Clone)]
pub struct MetricsEndpoint {
    /// The port that the worker announces when it opens a session. `None` selects the default port, and 0 disables
    /// metrics.
    pub configured_port: Option<u16>,
    /// The latest access configuration, or `None` until a manager has sent one.
    latest_access: watch::Sender<Option<MetricsAccess>>,
}

#[derive(Serialize, Deserialize)]
struct AccessFile {
    version: u32,
    #[serde(flatten)]
    access: MetricsAccess,
}

impl MetricsEndpoint {
    pub fn new(configured_port: Option<u16>) -> Self {
        Self { configured_port, latest_access: watch::Sender::default() }
    }

    pub fn update_access(&self, message: pb::Scraping) {
        self.latest_access.send_replace(Some(MetricsAccess::from_pb(message, unix_time_ms())));
    }

    /// Serves metrics at `address` for as long as the worker runs.
    pub async fn run(
        self,
        address: SocketAddr,
        path: PathBuf,
        tls: TlsIdentity,
        stats: StatsCollector,
    ) {
        let (access_tx, access_rx) = watch::channel(MetricsAccess::default());
        tokio::join!(
            self.sync_access(&path, access_tx),
            cluster_scrape::serve(address, tls, access_rx, WorkerPages(stats))
        );
    }

    /// Publishes the persisted access configuration, and then publishes and persists each update from the managers.
    async fn sync_access(&self, path: &Path, access_tx: watch::Sender<MetricsAccess>) {
        let file = path.to_owned();
        match run_blocking(move || load(&file)).await {
            Ok(Ok(stored)) => drop(access_tx.send_replace(stored)),
            Ok(Err(error)) => {
                let error = format!("{error:#}");
                tracing::warn!(error, path = %path.display(), "failed to load the metrics tokens; waiting for a manager to send them");
            }
            Err(_) => return,
        }
        let mut updates = self.latest_access.subscribe();
        updates.mark_changed();
        while updates.changed().await.is_ok() {
            let Some(update) = updates.borrow_and_update().clone() else { continue };
            if access_tx.send_replace(update.clone()) == update {
                continue;
            }
            let file = path.to_owned();
            if let Ok(Err(error)) = run_blocking(move || store(&file, update)).await {
                tracing::warn!(error = format!("{error:#}"), "failed to save the metrics tokens");
                // Remove the stale file, or a revoked token would work again after a restart. Unlike the write, the
                // removal also succeeds on a full disk.
                if let Err(error) = tokio::fs::remove_file(path).await
                    && error.kind() != std::io::ErrorKind::NotFound
                {
                    tracing::error!(%error, "failed to remove old metrics tokens; they may work after a restart");
                }
            }
        }
    }
}

/// Loads the access configuration. If the file is missing, all access is denied.
pub(crate) fn load(path: &Path) -> anyhow::Result<MetricsAccess> {
    let Some(bytes) = atomic_file::read(path)? else { return Ok(MetricsAccess::default()) };
    let found = atomic_file::parse_version(&bytes)?;
    ensure!(found == VERSION, "the file has version {found}, and this binary supports {VERSION}");
    Ok(serde_json::from_slice::<AccessFile>(&bytes)?.access)
}

pub(crate) fn store(path: &Path, access: MetricsAccess) -> anyhow::Result<()> {
    let bytes = serde_json::to_vec_pretty(&AccessFile { version: VERSION, access })?;
    Ok(atomic_file::replace(path, &bytes)?)
}

struct WorkerPages(StatsCollector);

impl PageProvider for WorkerPages {
    async fn page(&self, path: &str) -> Option<ScrapePage> {
        match path {
            "/metrics" => Some(ScrapePage::Metrics(self.0.render().await)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_corrupt_or_newer_file_grants_no_access() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("scraping.json");
        assert_eq!(load(&path).unwrap(), MetricsAccess::default());
        for text in ["", r#"{"version": 1, "tokens": [{"sha"#, r#"{"version": 1}"#] {
            std::fs::write(&path, text).unwrap();
            assert!(load(&path).is_err(), "{text}");
        }
        std::fs::write(&path, r#"{"version": 2, "tokens": [], "cross_certificates": ""}"#).unwrap();
        assert!(load(&path).unwrap_err().to_string().contains("version 2"));
    }
}
