//! The final round of replication before a planned stop of the worker, such as a reboot.
//!
//! Second copies take over when the home stays away, so they must have every acknowledged write by then.
//!
//! *Flow*: the worker stops the tasks of leased volumes, waits for their containers, and ships one more round. It keeps
//! its session and its leases meanwhile, so no takeover begins and each task has its whole grace period.
//! *On failure* a copy is reported as late, to the managers and to its own worker. It then does not take over unless a
//! user accepts the loss.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::{chain, lock};
use cluster_pb::dispatcher::v1::shipped_part::State;
use futures::FutureExt as _;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::migration::with_retries;
use super::{Shipment, Shipper, TICK};
use crate::unwind::catch_panic;

/// Maximum time for the containers to end.
const STOP_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum time for the round, with its retries.
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time for a manager to send the list of copies, or to record their states.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(10);

impl Shipper {
    /// Stops the tasks of leased volumes and ships their last changes, unless `abort` resolves first. Such tasks never
    /// start again in this process.
    pub async fn ship_final_rounds(&self, abort: impl Future<Output = ()>) {
        self.volumes.leases.release();
        let shipped = Mutex::default();
        tokio::select! {
            biased;
            () = abort => {}
            outcome = catch_panic(self.stop_and_ship(&shipped)) => if let Err(error) = outcome {
                tracing::error!(%error, "the final round failed");
            },
        }
        let shipped = lock(&shipped).clone();
        *lock(&self.final_tickets) = Some(shipped.clone());
        let is_recorded = |shipment: &Arc<Shipment>| {
            let state = lock(&shipment.item).known.as_ref().map(|known| known.state());
            (state == Some(State::Current)) == shipped.contains(&shipment.ticket)
        };
        if !wait_for_manager(|| self.leased().iter().all(is_recorded)).await {
            tracing::warn!("no manager has recorded the state of the second copies");
        }
    }

    /// Whether the final rounds are over, and this copy did not receive one.
    pub(super) fn missed_final_round(&self, shipment: &Shipment) -> bool {
        let is_leased = lock(&shipment.item).leased;
        let tickets = lock(&self.final_tickets);
        is_leased && tickets.as_ref().is_some_and(|tickets| !tickets.contains(&shipment.ticket))
    }

    pub(super) fn leased(&self) -> Vec<Arc<Shipment>> {
        self.all().into_iter().filter(|shipment| lock(&shipment.item).leased).collect()
    }

    /// Adds the tickets of the copies that have all changes to `shipped`.
    async fn stop_and_ship(&self, shipped: &Mutex<BTreeSet<u64>>) {
        // A worker that has just restarted knows its leases from their files, but not yet their copies.
        if !wait_for_manager(|| self.volumes.leases.armed_count() <= self.leased().len()).await {
            tracing::warn!("no manager has named the second copies, so they lack the last changes");
        }
        // Groups are known only from running containers, and are remembered afterwards.
        self.leased().iter().for_each(|shipment| drop(self.group_of(shipment)));
        timeout(STOP_TIMEOUT, self.idle(&self.leased())).await.ok();

        let mut groups = BTreeMap::new();
        for shipment in self.leased() {
            let (group, is_complete) = self.group_of(&shipment);
            let tickets: Vec<u64> = group.iter().map(|member| member.ticket).collect();
            groups.insert(tickets, (group, is_complete));
        }
        let rounds = groups.iter().map(|(tickets, (group, is_complete))| async move {
            let volumes: Vec<&str> = group.iter().map(|it| it.from.volume.as_str()).collect();
            match self.final_round(group, *is_complete).await {
                Ok(()) => {
                    tracing::info!(?volumes, "the second copy has all changes");
                    lock(shipped).extend(tickets);
                }
                Err(error) => {
                    let error = chain(&error);
                    tracing::warn!(?volumes, error, "the second copy lacks the last changes");
                }
            }
        });
        join_all(rounds).await;
    }

    /// Returns once no container uses these volumes.
    async fn idle(&self, shipments: &[Arc<Shipment>]) {
        join_all(shipments.iter().map(|shipment| self.volumes.holds.idle(&shipment.folder))).await;
    }

    async fn final_round(&self, group: &[Arc<Shipment>], is_complete: bool) -> io::Result<()> {
        let is_idle = tokio::task::unconstrained(self.idle(group)).now_or_never().is_some();
        if !is_idle {
            return Err(io::Error::other("its task did not stop"));
        }
        // Filling a copy can take hours, and it cannot take over before that.
        if !group.iter().all(|member| lock(&member.standing).is_whole) {
            return Err(io::Error::other("it is not filled yet"));
        }
        let round = with_retries(|| self.ship(group, is_complete, true));
        timeout(ROUND_TIMEOUT, round).await?.map(drop)
    }
}

/// Returns whether the condition held in time.
async fn wait_for_manager(condition: impl Fn() -> bool) -> bool {
    let poll = async {
        while !condition() {
            sleep(TICK).await;
        }
    };
    timeout(MANAGER_TIMEOUT, poll).await.is_ok()
}
