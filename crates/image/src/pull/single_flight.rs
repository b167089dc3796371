//! Deduplicates concurrent pulls: all callers that request the same image share one pull.
//!
//! The pull runs in its own task, which all callers watch, and is aborted when the last caller leaves. Every caller
//! receives the result, even a failure. Otherwise ten tasks that wait for an unreachable registry would time out one
//! after another.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use cluster_daemon::lock;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;

use super::ImagePull;
use super::options::PullProgress;
use crate::error::{ImageError, Result};
use crate::image::Image;
use crate::reference::ImageReference;
use crate::registry::options::{RegistryCredentials, RegistryOptions};
use crate::registry::rate_limit::RateLimits;
use crate::store::StoreInner;

/// Maximum number of pulls that run at the same time.
const MAX_CONCURRENT_PULLS: usize = 32;

/// Identifies a shared pull. The credentials are part of the key, because callers with different credentials must not
/// see each other's results.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct PullKey {
    pub(crate) reference: ImageReference,
    pub(crate) auth: Option<RegistryCredentials>,
}

#[derive(Debug)]
pub(crate) struct ActivePulls {
    in_flight: Mutex<HashMap<PullKey, Weak<SharedPull>>>,
    /// Limits concurrent pulls. Callers that join a running pull hold no permit, so many tasks of one image do not
    /// block other images.
    permits: Semaphore,
    /// Rate limits that registries imposed on earlier pulls.
    pub(super) rate_limits: Arc<RateLimits>,
}

impl Default for ActivePulls {
    fn default() -> Self {
        let permits = Semaphore::new(MAX_CONCURRENT_PULLS);
        Self { in_flight: Mutex::default(), permits, rate_limits: Arc::default() }
    }
}

#[derive(Debug)]
struct SharedPull {
    progress: watch::Receiver<PullProgress>,
    outcome: watch::Receiver<Option<Result<Image>>>,
    task: JoinHandle<()>,
}

impl Drop for SharedPull {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ActivePulls {
    fn join_or_start(
        &self,
        key: PullKey,
        store: &Arc<StoreInner>,
        options: &RegistryOptions,
    ) -> Arc<SharedPull> {
        // Poisoning is harmless: the weak entries stay valid after a panic.
        let mut pulls = lock(&self.in_flight);
        let running = pulls.get(&key).and_then(Weak::upgrade);
        // The result of a finished pull is stale, so a new caller starts a new pull.
        if let Some(shared) = running.filter(|pull| pull.outcome.borrow().is_none()) {
            return shared;
        }
        pulls.retain(|_, shared| shared.strong_count() > 0);
        let shared = Arc::new(SharedPull::spawn(key.clone(), Arc::clone(store), options.clone()));
        pulls.insert(key, Arc::downgrade(&shared));
        shared
    }
}

impl SharedPull {
    fn spawn(key: PullKey, store: Arc<StoreInner>, options: RegistryOptions) -> Self {
        let (progress_tx, progress) = watch::channel(PullProgress::default());
        let (outcome_tx, outcome) = watch::channel(None);
        let task = tokio::spawn(async move {
            let store_ref = Arc::clone(&store);
            // The semaphore is never closed.
            let _permit = store_ref.pulls.permits.acquire().await;
            let pulled = ImagePull::run(store, key.reference, options, key.auth, progress_tx).await;
            outcome_tx.send_replace(Some(pulled));
        });
        Self { progress, outcome, task }
    }
}

/// Starts a pull, or joins the pull in progress for the same key.
pub(crate) async fn pull_or_join(
    store: &Arc<StoreInner>,
    key: PullKey,
    options: &RegistryOptions,
    progress_tx: Option<watch::Sender<PullProgress>>,
) -> Result<Image> {
    let shared = store.pulls.join_or_start(key, store, options);
    let mut progress = shared.progress.clone();
    let mut outcome = shared.outcome.clone();
    let forward_progress = |progress: &mut watch::Receiver<PullProgress>| {
        if let Some(progress_tx) = &progress_tx {
            progress_tx.send_replace(progress.borrow_and_update().clone());
        }
    };
    loop {
        tokio::select! {
            finished = outcome.wait_for(Option::is_some) => {
                forward_progress(&mut progress);
                let interrupted = ImageError::Interrupted { action: "pulling" };
                return match finished {
                    Ok(outcome) => outcome.clone().unwrap_or(Err(interrupted)),
                    Err(_) => Err(interrupted),
                };
            }
            Ok(()) = progress.changed() => forward_progress(&mut progress),
        }
    }
}
