//! Keeps the images of current revisions that no registry has at the backup target, and brings them back after a recovery.
//!
//! *Flow:* for one image at a time, a worker is asked to synchronize it with the repository. That worker backs the image up
//! if it can get it, and otherwise restores it, so that the others can fetch it from there. *On failure* the request is
//! repeated with back-off, and causes a warning after some minutes. Progress is only in memory, and a new leader repeats it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster_model::alerts::WarningKind;
use cluster_model::volume::backup_hosts;
use cluster_model::volume::protection::image_repository;
use cluster_model::{ClusterVersion, NodeId, State};
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_pb::dispatcher::v1::{Repository, SyncImageBackup};
use cluster_planner::image_copies::{self, CurrentImage};
use tokio::time::Instant;

use super::image_copies::ask_worker;
use super::state_backup::backup_credentials;
use crate::backup_passwords::{backup_key, for_volumes};
use crate::context::ManagerContext;
use crate::dispatch::images::images_to_keep;

const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The delay after the first failure. It doubles with each further one.
const RETRY_DELAY: Duration = Duration::from_secs(10);
const MAX_DOUBLINGS: u32 = 6;
const FAILURES_BEFORE_WARNING: u32 = 5;
/// Interval at which an image is confirmed, because its registry or its backup may have lost it.
const CONFIRMATION_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Replaces [`CONFIRMATION_INTERVAL`] while tasks wait for an image, whose holders may be lost.
const AWAITED_INTERVAL: Duration = Duration::from_secs(60);

struct LastAttempt {
    at: Instant,
    /// The number of consecutive failures, and the last error.
    failures: u32,
    error: String,
    /// The last of these errors from a worker that runs the image. Other workers may only report that they cannot fetch it.
    holder_error: Option<String>,
}

impl LastAttempt {
    fn is_due(&self, image: &CurrentImage<'_>) -> bool {
        self.at.elapsed()
            >= match self.failures {
                0 if image.is_awaited() => AWAITED_INTERVAL,
                0 => CONFIRMATION_INTERVAL,
                failures => RETRY_DELAY * (1 << (failures - 1).min(MAX_DOUBLINGS)),
            }
    }
}

type Attempts = BTreeMap<String, LastAttempt>;

struct SyncRequest {
    image: String,
    node: NodeId,
    is_holder: bool,
}

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let (mut attempts, mut last_repository) = (Attempts::new(), None);
    loop {
        let state = context.raft.view().state;
        let repository =
            repository(&state).filter(|_| !context.health.worker_wait.is_waiting(&state));
        if last_repository != repository {
            last_repository.clone_from(&repository);
            attempts.clear();
        }
        let next = repository.as_ref().and_then(|_| next_request(&state, &mut attempts));
        context.health.set_warning(WarningKind::ImageBackupFailed, warning(&attempts));
        let Some(SyncRequest { image, node, is_holder }) = next else {
            drop(state);
            tokio::time::sleep_until(context.clock.next_tick(SCAN_INTERVAL)).await;
            continue;
        };
        let kept = images_to_keep(&state).images;
        drop(state);
        let kept_digests = kept.iter().filter_map(|name| Some(name.split_once('@')?.1.to_owned()));
        let sync = SyncImageBackup {
            image: image.clone(),
            repository,
            kept_digests: kept_digests.collect(),
        };
        let result = synchronize(&context, node, sync).await;
        if let Err(error) = &result {
            tracing::warn!(image, error, "failed to back up or restore an image");
        }
        record_attempt(&mut attempts, image, result, is_holder);
    }
}

fn record_attempt(
    attempts: &mut Attempts,
    image: String,
    result: Result<(), String>,
    is_holder: bool,
) {
    let (failures, error, holder_error) = match (result, attempts.remove(&image)) {
        (Ok(()), _) => (0, String::new(), None),
        (Err(error), last) => {
            let (failures, earlier) =
                last.map_or((0, None), |last| (last.failures, last.holder_error));
            let holder_error = is_holder.then(|| error.clone()).or(earlier);
            (failures.saturating_add(1), error, holder_error)
        }
    };
    attempts.insert(image, LastAttempt { at: Instant::now(), failures, error, holder_error });
}

/// Asks without the repository first, so that a worker gets its credentials only for an image that no registry has.
async fn synchronize(
    context: &ManagerContext,
    node: NodeId,
    sync: SyncImageBackup,
) -> Result<(), String> {
    let image = sync.image.clone();
    let registry_check = SyncImageBackup { image: image.clone(), ..SyncImageBackup::default() };
    if ask_worker(context, node, &image, Ask::SyncBackup(registry_check)).await.is_ok() {
        return Ok(());
    }
    ask_worker(context, node, &image, Ask::SyncBackup(sync)).await
}

/// Returns the repository of images. A cluster writes to it only once its target has accepted a backup of the state.
fn repository(state: &State) -> Option<Repository> {
    let settings = state.data_settings();
    let is_usable = settings.state_backup_at_ms > 0 || !settings.recoveries_ms.is_empty();
    (is_usable && !settings.backup_to.is_empty()).then(|| Repository {
        address: image_repository(&settings.backup_to),
        password: for_volumes(backup_key(settings)),
        credentials: backup_credentials(state, settings).unwrap_or_default().to_vec(),
        host: backup_hosts::host_name("images", &settings.recoveries_ms),
    })
}

/// Returns the image that is due next, and the worker to ask. New images come first, and among them those for which tasks wait.
fn next_request(state: &State, attempts: &mut Attempts) -> Option<SyncRequest> {
    let mut images = image_copies::current_images(state);
    let names: BTreeSet<&str> = images.iter().map(|image| image.name.as_str()).collect();
    attempts.retain(|name, _| names.contains(name.as_str()));
    images.retain(|image| attempts.get(&image.name).is_none_or(|last| last.is_due(image)));
    images.sort_by_cached_key(|image| {
        (attempts.get(&image.name).map(|last| last.at), !image.is_awaited())
    });
    images.into_iter().find_map(|image| {
        let failures = attempts.get(&image.name).map_or(0, |last| last.failures as usize);
        let holders = image.holders(state, std::iter::empty());
        // After the holders, other workers get their turn, because a holder may be unable to reach the target.
        let is_able =
            |id: &NodeId| state.node(*id).is_some_and(|node| node.supports(ClusterVersion::V0_5));
        let holder = holders.iter().copied().filter(is_able).nth(failures);
        let other = || image.next_holder(state, &BTreeSet::new(), failures).filter(is_able);
        let node = holder.or_else(other)?;
        Some(SyncRequest { image: image.name, node, is_holder: holders.contains(&node) })
    })
}

fn warning(attempts: &Attempts) -> Option<String> {
    let mut failed = attempts.iter().filter(|(_, last)| last.failures >= FAILURES_BEFORE_WARNING);
    let (image, last) = failed.next()?;
    let others = match failed.count() {
        0 => String::new(),
        count => format!(" (and {count} more)"),
    };
    let earlier = last.holder_error.as_ref().filter(|error| **error != last.error);
    let earlier =
        earlier.map_or(String::new(), |error| format!("; an earlier one failed on {error}"));
    Some(format!(
        "the image {}{others} is in no registry, and cannot be backed up or restored; the last attempt failed on {}{earlier}",
        image.split('@').next().unwrap_or(image),
        last.error
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_keeps_the_error_of_a_worker_that_runs_the_image() {
        let mut attempts = Attempts::new();
        let mut fail = |error: &str, is_holder| {
            record_attempt(&mut attempts, "app".into(), Err(error.into()), is_holder);
            warning(&attempts).unwrap_or_default()
        };
        for _ in 1..FAILURES_BEFORE_WARNING {
            assert_eq!(fail("a: old", true), "");
        }
        assert!(
            fail("b: no image", false).ends_with("on b: no image; an earlier one failed on a: old")
        );
        assert!(fail("a: new", true).ends_with("the last attempt failed on a: new"));
        record_attempt(&mut attempts, "app".into(), Ok(()), false);
        assert_eq!(warning(&attempts), None);
    }
}
