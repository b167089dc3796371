//! Persists the latest routes and certificates, so that HTTPS works after a restart before any manager is reachable.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::DesiredIngress;
use super::routes::IngressRoutes;
use crate::node::atomic_file;

const VERSION: u32 = 1;
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// After each write, the writer sleeps this many times as long as the write took. This limits the disk load when the
/// file is large: 10,000 certificates take about 30 MB.
const THROTTLE_FACTOR: u32 = 4;

#[derive(Serialize, Deserialize)]
struct RoutesFile<R> {
    version: u32,
    routes: R,
}

/// Loads the routes. Returns `None` if the file is missing or unusable; managers then send everything again. Blocking.
pub(crate) fn load(path: &Path) -> Option<IngressRoutes> {
    let read = || {
        let Some(bytes) = atomic_file::read(path)? else { return Ok(None) };
        let version = atomic_file::parse_version(&bytes)?;
        ensure!(version <= VERSION, "it has version {version}; this release knows {VERSION}");
        Ok(Some(serde_json::from_slice::<RoutesFile<IngressRoutes>>(&bytes)?.routes))
    };
    read().unwrap_or_else(|error: anyhow::Error| {
        let (path, error) = (path.display(), format!("{error:#}"));
        tracing::warn!(%path, error, "failed to load the saved routes; waiting for a manager");
        None
    })
}

/// Atomically replaces the routes file. Blocking.
pub(crate) fn save(path: &Path, routes: &IngressRoutes) -> anyhow::Result<()> {
    Ok(atomic_file::replace(path, &serde_json::to_vec(&RoutesFile { version: VERSION, routes })?)?)
}

/// Removes the routes file and any temporary file of an interrupted write, because they contain private keys.
pub(super) fn remove(path: &Path) {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for file in entries
        .filter(|entry| entry.file_name().to_string_lossy().contains(&*name.to_string_lossy()))
    {
        match fs::remove_file(file.path()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(path = %file.path().display(), %error, "failed to remove a file with TLS keys");
            }
            _ => {}
        }
    }
}

/// Writes each new version of the routes to disk. Runs in the background, so that no other work waits for the disk.
pub(super) async fn persist_changes(mut desired: watch::Receiver<DesiredIngress>, path: PathBuf) {
    let mut written: Option<Arc<IngressRoutes>> = None;
    while desired.changed().await.is_ok() {
        let Some(routes) = desired.borrow_and_update().routes.clone() else { continue };
        // Replace the `Arc` even if the routes are equal, as in a new session, so that later comparisons only compare
        // pointers.
        if written.replace(routes.clone()).is_some_and(|written| written == routes) {
            continue;
        }
        let (start, path) = (Instant::now(), path.clone());
        let write = move || {
            if routes.services.is_empty() {
                remove(&path);
                return Ok(());
            }
            save(&path, &routes)
        };
        if let Ok(Err(error)) = cluster_daemon::run_blocking(write).await {
            tracing::warn!(error = format!("{error:#}"), "failed to save the routes");
            sleep(RETRY_DELAY).await;
            written = None;
            desired.mark_changed();
            continue;
        }
        sleep((start.elapsed() * THROTTLE_FACTOR).min(RETRY_DELAY)).await;
    }
}
