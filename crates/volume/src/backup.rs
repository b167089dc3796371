//! Creates, checks and restores backups of volumes with restic. A *copy* is the data of a part on one node.
//!
//! *Flow*: [`run`] starts the jobs that the managers request, and reports their results. Routine backups and checks run
//! one at a time. A job that a stopped task waits for is urgent, and does not queue behind routine jobs. A job that is
//! no longer requested is cancelled at its next step, and its restic process is killed at once.
//!
//! *On failure* of this worker, restic is killed too. The job runs again after the restart, unless the [`journal`]
//! forbids repeating it.

mod check;
mod cleanup;
mod command;
mod create;
mod damage;
pub mod download;
pub mod error;
pub mod images;
pub mod isolation;
mod journal;
mod ownership;
mod restore;
pub(crate) mod revert;
mod sets;
pub mod snapshots;
mod source;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_model::volume::backup_hosts::{is_from_other_cluster, is_same_or_ancestor};
use cluster_model::volume::backups::BackupMethod;
use cluster_pb::control::v1::Backup;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::back_up_part::Work;
use cluster_pb::dispatcher::v1::restore_part::Source;
use cluster_restic::{RepositoryTarget, ResticRepository, ResticSnapshot};
use cluster_wire::backups::SET_ASIDE_METHOD;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use self::error::{BackupError, error_message};
use crate::node::LocalNode;
use crate::orders::decode_required_copy;
use crate::storage::file_systems::StorageFormat;
use crate::storage::mount_refs::MountRef;
use crate::unwind::blocking;
use crate::volumes::{LocalVolumes, has_backup_or_restore};

/// File name, inside a restic snapshot, of a dump (the output of a volume's backup command).
const DUMP_FILE_NAME: &str = "dump";
/// Maximum number of concurrent urgent jobs. Each may use as much memory as a backup.
const MAX_URGENT_JOBS: usize = 4;
/// Maximum number of concurrent restores for branches, which never take the place of another job.
const MAX_BRANCH_JOBS: usize = 2;
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

/// A backup, check or restore that is in progress.
struct BackupJob {
    volumes: Arc<LocalVolumes>,
    operation_id: u64,
    /// Operation ids of the other members of a backup set (volumes that are backed up together). The job is cancelled if any
    /// of them is cancelled.
    partner_operation_ids: Vec<u64>,
}

enum BackupOrder {
    BackUp(pb::BackUpPart),
    Restore(Box<pb::RestorePart>, pb::FromBackup),
    Mask(Box<pb::RestorePart>, pb::MaskData),
}

/// Runs the backup jobs that the managers request, and isolates tasks for restores. Never returns.
pub async fn run(volumes: Arc<LocalVolumes>) {
    tokio::join!(run_jobs(volumes.clone()), isolation::run(&volumes));
}

async fn run_jobs(volumes: Arc<LocalVolumes>) {
    let mut desired = volumes.desired.subscribe();
    desired.mark_changed();
    let (routine_permits, urgent_permits) =
        (Arc::new(Semaphore::new(1)), Arc::new(Semaphore::new(MAX_URGENT_JOBS)));
    let branch_permits = Arc::new(Semaphore::new(MAX_BRANCH_JOBS));
    let mut running = JoinSet::new();
    let mut running_operation_ids: BTreeMap<tokio::task::Id, Vec<u64>> = BTreeMap::new();
    let mut cleanup_timer = tokio::time::interval(CLEANUP_INTERVAL);
    loop {
        tokio::select! {
            biased;
            _ = cleanup_timer.tick() => {
                let (volumes, busy) = (volumes.clone(), running_operation_ids.values().flatten().copied().collect::<Vec<_>>());
                if let Err(error) = blocking(move || cleanup::remove_leftovers(&volumes, &busy)).await {
                    tracing::warn!(error = error_chain(&error), "failed to clean up after an earlier backup");
                }
            }
            Some(joined) = running.join_next_with_id(), if !running.is_empty() => {
                let task = joined.as_ref().map_or_else(|error| error.id(), |(task, _)| *task);
                let Some(job_operation_ids) = running_operation_ids.remove(&task) else { continue };
                for finished in joined.map_or_else(|error| same_result_for_all(&job_operation_ids, &error_chain(&error)), |(_, finished)| finished) {
                    volumes.record_finished(finished);
                }
            }
            _ = desired.changed() => {}
        }
        let (orders, sets) = {
            let work = desired.borrow_and_update();
            (standalone_orders(&work), sets::group_orders_by_set(&work))
        };
        for (operation_id, order) in orders {
            if running_operation_ids.values().any(|busy| busy.contains(&operation_id))
                || volumes.is_finished(operation_id)
            {
                continue;
            }
            let permits = match &order {
                BackupOrder::BackUp(item) if !item.stopped => routine_permits.clone(),
                BackupOrder::Restore(_, from) if from.is_for_branch => branch_permits.clone(),
                // A mask runs within the limits of its task, and may hang.
                BackupOrder::Mask(..) => Arc::new(Semaphore::new(1)),
                _ => urgent_permits.clone(),
            };
            let job = BackupJob {
                volumes: volumes.clone(),
                operation_id,
                partner_operation_ids: Vec::new(),
            };
            let job_future =
                async move { Vec::from_iter(Box::pin(job.execute(order, &permits)).await) };
            running_operation_ids.insert(running.spawn(job_future).id(), vec![operation_id]);
        }
        for items in sets {
            let job_operation_ids: Vec<u64> = items.iter().map(|item| item.ticket).collect();
            let Some((&operation_id, partner_operation_ids)) = job_operation_ids.split_first()
            else {
                continue;
            };
            let is_running = running_operation_ids
                .values()
                .flatten()
                .any(|busy| job_operation_ids.contains(busy));
            if is_running
                || job_operation_ids.iter().all(|operation_id| volumes.is_finished(*operation_id))
            {
                continue;
            }
            let is_routine = items.iter().all(|item| !item.stopped);
            let permits = if is_routine { routine_permits.clone() } else { urgent_permits.clone() };
            let job = BackupJob {
                volumes: volumes.clone(),
                operation_id,
                partner_operation_ids: partner_operation_ids.to_vec(),
            };
            let job_future = async move { Box::pin(job.execute_set(&items, &permits)).await };
            running_operation_ids.insert(running.spawn(job_future).id(), job_operation_ids);
        }
    }
}

/// Builds the same result for each operation id, without a backup. An empty error means success.
fn same_result_for_all(operation_ids: &[u64], error: &str) -> Vec<pb::FinishedWork> {
    let result = |&operation_id: &u64| pb::FinishedWork {
        ticket: operation_id,
        error: error.to_owned(),
        ..Default::default()
    };
    operation_ids.iter().map(result).collect()
}

/// Returns the backups that belong to no set, and the restores from backups, with their operation ids.
fn standalone_orders(work: &pb::VolumeWork) -> Vec<(u64, BackupOrder)> {
    let backups = work.back_up.iter().filter(|item| item.set.is_empty());
    let backups = backups.map(|item| (item.ticket, BackupOrder::BackUp(item.clone())));
    let restores = work.restore.iter().filter_map(|item| match &item.source {
        Some(Source::Backup(from)) => {
            Some((item.ticket, BackupOrder::Restore(Box::new(item.clone()), from.clone())))
        }
        Some(Source::Mask(mask)) => {
            Some((item.ticket, BackupOrder::Mask(Box::new(item.clone()), mask.clone())))
        }
        _ => None,
    });
    backups.chain(restores).collect()
}

impl BackupJob {
    /// Executes the order. Returns `None` if the managers have cancelled it.
    async fn execute(&self, order: BackupOrder, permits: &Semaphore) -> Option<pb::FinishedWork> {
        let _permit = self
            .until_cancelled(async { Ok::<_, BackupError>(permits.acquire().await) })
            .await
            .ok()?;
        let mut backup = None;
        let (work, copy, outcome) = match &order {
            BackupOrder::BackUp(item) => match Work::try_from(item.work) {
                Ok(Work::Backup) => ("backup", &item.from, self.back_up(item, &mut backup).await),
                Ok(Work::Check) => ("check", &item.from, self.check_repository(item).await),
                Ok(Work::Verify) => ("verify", &item.from, self.trial_restore(item).await),
                Ok(Work::Open) => {
                    ("open", &item.from, Box::pin(self.open_repository(item)).await.map(drop))
                }
                Err(_) => ("unknown", &item.from, Err(BackupError::UnsupportedJobKind)),
            },
            BackupOrder::Restore(item, from) => {
                ("restore", &item.to, self.restore(item, from).await)
            }
            BackupOrder::Mask(item, mask) => ("mask", &item.to, Box::pin(self.mask(mask)).await),
        };
        let pb::PartCopy { volume, part, .. } =
            copy.clone().and_then(|stored| stored.copy).unwrap_or_default();
        if !has_backup_or_restore(&self.volumes.desired.borrow(), self.operation_id) {
            tracing::info!(work, volume, part, "backup job was cancelled");
            return None;
        }
        match &outcome {
            Ok(()) => tracing::info!(work, volume, part, "backup job finished"),
            Err(error) => tracing::warn!(work, volume, part, %error, "backup job failed"),
        }
        let is_partly_loaded = matches!(
            outcome,
            Err(BackupError::Interrupted { .. } | BackupError::DumpPartlyRead(_))
        );
        let error = error_message(outcome);
        Some(pb::FinishedWork { ticket: self.operation_id, error, backup, is_partly_loaded })
    }

    /// Awaits `step`, or drops it when the job is cancelled. The step must be cancel-safe.
    async fn until_cancelled<T, E: Into<BackupError>>(
        &self,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, BackupError> {
        let mut desired = self.volumes.desired.subscribe();
        tokio::select! {
            biased;
            _ = desired.wait_for(|work| !self.is_requested(work)) => Err(BackupError::Cancelled),
            result = Box::pin(step) => result.map_err(Into::into),
        }
    }

    fn is_requested(&self, work: &pb::VolumeWork) -> bool {
        has_backup_or_restore(work, self.operation_id)
            && self
                .partner_operation_ids
                .iter()
                .all(|operation_id| has_backup_or_restore(work, *operation_id))
    }

    fn acquire_copy(
        &self,
        stored: Option<&pb::StoredCopy>,
    ) -> Result<(Arc<MountRef>, StorageFormat), BackupError> {
        let pb::StoredCopy { copy, size_bytes, btrfs } = stored.cloned().unwrap_or_default();
        let copy = decode_required_copy(&copy)?;
        let mount_ref = self
            .volumes
            .mount_refs
            .acquire(self.volumes.node.dirs.copy_dir(&copy), self.operation_id);
        Ok((Arc::new(mount_ref), StorageFormat { size_bytes, btrfs }))
    }
}

/// Returns the repository that the managers specified, and the restic host name of the volume's backups.
fn repository_from_pb<'a>(
    node: &LocalNode,
    config: Option<&'a pb::Repository>,
) -> Result<(ResticRepository, &'a str), BackupError> {
    let config = config.ok_or(BackupError::NoRepository)?;
    let target = RepositoryTarget::new(&config.address, &config.credentials)?;
    // A local repository must be in a directory that containers may bind-mount.
    if let Some(path) = target.local_path().filter(|_| !node.allowed_binds.is_empty()) {
        let resolved =
            path.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
        let has_parent_component =
            path.components().any(|part| part == std::path::Component::ParentDir);
        if has_parent_component || !node.allowed_binds.iter().any(|dir| resolved.starts_with(dir)) {
            return Err(BackupError::PathNotAllowed {
                path: path.to_owned(),
                node: node.name.clone(),
            });
        }
    }
    let repository = ResticRepository::new(target, &config.password)
        .with_bandwidth_limit(node.backup_bandwidth_kib);
    Ok((repository.with_work_dir(node.dirs.backups_dir()), &config.host))
}

/// Returns the volume backups under all restic host names, oldest first, and the ids of the backups that another
/// cluster created.
pub async fn list(
    node: &LocalNode,
    config: &pb::Repository,
) -> Result<(Vec<Backup>, Vec<String>), BackupError> {
    let repository = repository_from_pb(node, Some(config))?.0;
    ownership::grant_managers_key_access(&repository).await;
    let snapshots = match repository.snapshots().await {
        Err(cluster_restic::ResticError::Missing { .. }) => Vec::new(),
        listed => listed?,
    };
    let foreign =
        snapshots.iter().filter(|snapshot| is_from_other_cluster(&snapshot.host, &config.host));
    let foreign_ids = foreign.map(|snapshot| snapshot.id.clone()).collect();
    let volume_backups =
        snapshots.into_iter().filter(|snapshot| snapshot.method.parse::<BackupMethod>().is_ok());
    let to_pb =
        |ResticSnapshot { id, at_ms, bytes, method, is_set_aside, set_members: set, .. }| Backup {
            id,
            at_ms,
            bytes,
            method: if is_set_aside { SET_ASIDE_METHOD.to_owned() } else { method },
            set,
        };
    Ok((volume_backups.map(to_pb).collect(), foreign_ids))
}

/// Finds the backup with this id. An empty id selects the newest backup with the restic host name `host`, even one from
/// before a cluster recovery.
async fn find_backup(
    repository: &ResticRepository,
    host: &str,
    id: &str,
) -> Result<(ResticSnapshot, BackupMethod), BackupError> {
    let is_match = |snapshot: &ResticSnapshot| match id {
        "" => is_same_or_ancestor(&snapshot.host, host) && !snapshot.is_set_aside,
        id => snapshot.matches_id(id),
    };
    let snapshots = repository.snapshots().await?;
    let mut candidates = snapshots.into_iter().rev().filter(is_match);
    let found =
        candidates.find_map(|snapshot| Some((snapshot.clone(), snapshot.method.parse().ok()?)));
    let address = repository.target().address().to_string();
    found.ok_or_else(|| BackupError::NotFound { id: id.to_owned(), address })
}
