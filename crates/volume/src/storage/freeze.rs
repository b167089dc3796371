//! Takes snapshots of several volumes at one moment, for second copies and backups. The containers that use the volumes
//! are frozen meanwhile, so that the snapshots fit together as they would after a power cut.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use cluster_model::TaskId;
use cluster_runtime::{Error, State};
use futures::future::join_all;

use super::subvolumes::{Shelf, Subvolumes};
use crate::node::container_id;
use crate::unwind::blocking;
use crate::volumes::Volumes;

/// How long containers stand still at most, try by try. On a disk that never makes its snapshots in the short time, a
/// longer pause is better than a copy that is never current.
const FREEZES: [Duration; 4] = [SHORT, SHORT, SHORT, Duration::from_secs(1)];
const SHORT: Duration = Duration::from_millis(100);

/// `make` creates the snapshot `number` on `shelf` of one copy. It may block.
pub(crate) async fn snapshot(
    volumes: &Volumes,
    copies: &[Subvolumes],
    shelf: Shelf,
    number: u64,
    make: impl Fn(&Subvolumes) -> io::Result<()> + Clone + Send + Sync + 'static,
) -> io::Result<()> {
    if copies.len() <= 1 {
        return each(copies, make).await;
    }
    let runtime = &volumes.node.runtime;
    for at_most in FREEZES {
        // What is on the disk already, a snapshot need not write while tasks wait.
        let file_systems = volumes.node.file_systems.clone();
        each(copies, move |copy| file_systems.sync(copy.copy())).await?;
        let _freezing = volumes.freezing.lock().await;
        let tasks = tasks_with(volumes, copies);
        let freeze = async |task: &TaskId| runtime.freeze(&container_id(*task), at_most).await;
        let frozen = join_all(tasks.iter().map(freeze)).await;
        let made = each(copies, make.clone()).await;
        let mut still = BTreeSet::new();
        let mut fits = true;
        for (task, frozen) in tasks.into_iter().zip(frozen) {
            match frozen {
                Ok(()) => {
                    fits &= runtime.thaw(&container_id(task)).await.unwrap_or(false);
                    still.insert(task);
                }
                Err(Error::WrongState { .. } | Error::NotFound { .. }) => {}
                Err(error) => {
                    tracing::debug!(%error, task_id = %task, "a container was not frozen");
                    fits = false;
                }
            }
        }
        made?;
        // One may have started meanwhile.
        for task in tasks_with(volumes, copies).into_iter().filter(|task| !still.contains(task)) {
            let seen = runtime.inspect(&container_id(task)).await;
            fits &= seen.is_ok_and(|seen| seen.is_none_or(|it| it.state != State::Running));
        }
        if fits {
            return Ok(());
        }
        each(copies, move |copy| copy.delete(shelf, number)).await?;
    }
    Err(io::Error::other("its task did not stand still for the snapshots of all its volumes"))
}

fn tasks_with(volumes: &Volumes, copies: &[Subvolumes]) -> Vec<TaskId> {
    let mut containers = volumes.holds.containers();
    containers.retain(|(_, has)| copies.iter().any(|copy| has.iter().any(|it| it == copy.copy())));
    containers.into_iter().map(|(task, _)| task).collect()
}

/// All at once, and each to its end.
async fn each(
    copies: &[Subvolumes],
    work: impl Fn(&Subvolumes) -> io::Result<()> + Clone + Send + 'static,
) -> io::Result<()> {
    let all = copies.iter().cloned().map(|copy| {
        let work = work.clone();
        blocking(move || work(&copy))
    });
    join_all(all).await.into_iter().collect()
}
