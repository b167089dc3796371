//! The volumes of one container go in one round, and their snapshots are of one moment: a database with its log in one
//! and its tables in another must find both as after a power cut.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::lock;
use cluster_model::TaskId;
use cluster_runtime::{Error, State};
use futures::future::join_all;

use super::{Shipment, Shipper};
use crate::node::container_id;
use crate::volumes::rounds::blocking;
use crate::volumes::subvolumes::{Shelf, Subvolumes};

/// How long containers stand still at most, try by try. On a disk that never makes its snapshots in the short time, a
/// longer pause is better than a copy that is never current.
const FREEZES: [Duration; 4] = [SHORT, SHORT, SHORT, Duration::from_secs(1)];
const SHORT: Duration = Duration::from_millis(100);

impl Shipper {
    /// Those that go in one round with this one, by ticket, and whether that is all who should. A copy is first filled
    /// alone, so that its partners stay current meanwhile.
    pub(super) fn group_of(&self, shipment: &Arc<Shipment>) -> (Vec<Arc<Shipment>>, bool) {
        let node_id = shipment.peer().node_id;
        let mut all = self.all();
        all.retain(|other| other.peer().node_id == node_id);
        let containers = self.volumes.holds.containers();
        for other in &all {
            let own = containers.iter().filter(|(_, copies)| copies.contains(&other.folder));
            let partners: BTreeSet<_> = own.flat_map(|(_, copies)| copies.clone()).collect();
            // What a container wrote last is shipped after its end.
            if !partners.is_empty() {
                lock(&other.schedule).partners = partners;
            }
        }
        let mut folders = BTreeSet::from([shipment.folder.clone()]);
        loop {
            let known = folders.len();
            for other in &all {
                let partners = &lock(&other.schedule).partners;
                if !partners.is_disjoint(&folders) {
                    folders.extend(partners.iter().cloned());
                }
            }
            if folders.len() == known {
                break;
            }
        }
        all.retain(|other| folders.contains(&other.folder));
        let is_filled = |member: &Arc<Shipment>| {
            let standing = lock(&member.standing);
            standing.is_whole || standing.confirmed.is_some()
        };
        if !is_filled(shipment) {
            return (vec![shipment.clone()], all.len() <= 1);
        }
        all.retain(is_filled);
        (all, true)
    }

    pub(super) async fn snapshot(&self, copies: &[Subvolumes], round: u64) -> io::Result<()> {
        let make = move |copy: &Subvolumes| copy.snapshot(Shelf::Shipped, round).map(drop);
        if copies.len() == 1 {
            return each(copies, make).await;
        }
        let runtime = &self.volumes.node.parts.runtime;
        for at_most in FREEZES {
            // What is on the disk already, a snapshot need not write while tasks wait.
            let file_systems = self.volumes.node.parts.file_systems.clone();
            each(copies, move |copy| file_systems.sync(copy.copy())).await?;
            let _freezing = self.freezing.lock().await;
            let tasks = self.tasks_with(copies);
            let freeze = async |task: &TaskId| runtime.freeze(&container_id(*task), at_most).await;
            let frozen = join_all(tasks.iter().map(freeze)).await;
            let made = each(copies, make).await;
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
            for task in self.tasks_with(copies).into_iter().filter(|task| !still.contains(task)) {
                let seen = runtime.inspect(&container_id(task)).await;
                fits &= seen.is_ok_and(|seen| seen.is_none_or(|it| it.state != State::Running));
            }
            if fits {
                return Ok(());
            }
            each(copies, move |copy| copy.delete(Shelf::Shipped, round)).await?;
        }
        Err(io::Error::other("its task did not stand still for the snapshots of all its volumes"))
    }

    fn tasks_with(&self, copies: &[Subvolumes]) -> Vec<TaskId> {
        let mut containers = self.volumes.holds.containers();
        containers
            .retain(|(_, has)| copies.iter().any(|copy| has.iter().any(|it| it == copy.copy())));
        containers.into_iter().map(|(task, _)| task).collect()
    }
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
