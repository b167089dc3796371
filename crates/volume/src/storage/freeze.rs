//! Takes snapshots of several volumes at one moment, for replication and backups. The containers that use the volumes
//! are frozen (paused) meanwhile, so that the snapshots are crash-consistent with each other. A *copy* is one instance
//! of a volume's data on this node.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use cluster_model::TaskId;
use cluster_runtime::{ContainerState, RuntimeError};
use futures::future::join_all;

use super::subvolumes::{CopySubvolumes, SubvolumeKind};
use crate::node::container_id;
use crate::unwind::blocking;
use crate::volumes::LocalVolumes;

/// Maximum freeze duration for each attempt. The last attempt has a longer limit, because on a slow disk the short
/// attempts would always fail and the replica would never become current.
const FREEZE_LIMITS: [Duration; 4] =
    [SHORT_FREEZE, SHORT_FREEZE, SHORT_FREEZE, Duration::from_secs(1)];
const SHORT_FREEZE: Duration = Duration::from_millis(100);

/// Takes consistent snapshots of all `copies`. `take_snapshot` creates the snapshot with this `kind` and `number` for
/// one copy, and may block.
pub(crate) async fn snapshot(
    volumes: &LocalVolumes,
    copies: &[CopySubvolumes],
    kind: SubvolumeKind,
    number: u64,
    take_snapshot: impl Fn(&CopySubvolumes) -> io::Result<()> + Clone + Send + Sync + 'static,
) -> io::Result<()> {
    if copies.len() <= 1 {
        return for_each_copy(copies, take_snapshot).await;
    }
    let runtime = &volumes.node.runtime;
    for limit in FREEZE_LIMITS {
        // Syncing first leaves less data for the snapshots to write while the tasks are frozen.
        let file_systems = volumes.node.file_systems.clone();
        for_each_copy(copies, move |copy| file_systems.sync(copy.copy_dir())).await?;
        let _guard = volumes.freeze_lock.lock().await;
        let tasks = tasks_using(volumes, copies);
        let freeze = async |task: &TaskId| runtime.freeze(&container_id(*task), limit).await;
        let freeze_results = join_all(tasks.iter().map(freeze)).await;
        let snapshot_result = for_each_copy(copies, take_snapshot.clone()).await;
        let mut frozen_tasks = BTreeSet::new();
        let mut is_consistent = true;
        for (task, freeze_result) in tasks.into_iter().zip(freeze_results) {
            match freeze_result {
                Ok(()) => {
                    // `thaw` returns false if the freeze had already expired.
                    is_consistent &= runtime.thaw(&container_id(task)).await.unwrap_or(false);
                    frozen_tasks.insert(task);
                }
                Err(RuntimeError::WrongState { .. } | RuntimeError::NotFound { .. }) => {}
                Err(error) => {
                    tracing::debug!(%error, task_id = %task, "failed to freeze a container");
                    is_consistent = false;
                }
            }
        }
        snapshot_result?;
        // Another container may have started meanwhile.
        for task in
            tasks_using(volumes, copies).into_iter().filter(|task| !frozen_tasks.contains(task))
        {
            let observed = runtime.inspect(&container_id(task)).await;
            is_consistent &= observed.is_ok_and(|observed| {
                observed.is_none_or(|container| container.state != ContainerState::Running)
            });
        }
        if is_consistent {
            return Ok(());
        }
        for_each_copy(copies, move |copy| copy.delete(kind, number)).await?;
    }
    Err(io::Error::other(
        "its task could not be kept paused for the snapshots of all its volumes; the node's disk may be too slow, \
         or the task may be restarting",
    ))
}

fn tasks_using(volumes: &LocalVolumes, copies: &[CopySubvolumes]) -> Vec<TaskId> {
    let mut copies_by_task = volumes.attachments.copies_by_task();
    copies_by_task.retain(|(_, dirs)| {
        copies.iter().any(|copy| dirs.iter().any(|dir| dir == copy.copy_dir()))
    });
    copies_by_task.into_iter().map(|(task, _)| task).collect()
}

/// Runs `work` on all copies concurrently, and waits for all of them, even if one fails.
async fn for_each_copy(
    copies: &[CopySubvolumes],
    work: impl Fn(&CopySubvolumes) -> io::Result<()> + Clone + Send + 'static,
) -> io::Result<()> {
    let jobs = copies.iter().cloned().map(|copy| {
        let work = work.clone();
        blocking(move || work(&copy))
    });
    join_all(jobs).await.into_iter().collect()
}
