//! The final round of replication before a planned stop of the worker, such as a reboot.
//!
//! Second copies take over when the home stays away, so they must have every acknowledged write by then.
//!
//! *Flow*: the worker stops the tasks of leased volumes, waits for their containers, and ships one more round. It keeps
//! its session and its leases meanwhile, so no takeover begins and each task has its whole grace period.
//! *On failure* the copy is reported as late, to the managers and to its own worker. It then does not take over unless a
//! user accepts the loss.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{chain, lock};
use cluster_pb::dispatcher::v1::shipped_part::State;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::moving::with_retries;
use super::{Shipment, Shipper, TICK};

/// Maximum time for the containers to end.
const STOP_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum time for the round, with its retries.
const ROUND_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time for the managers to record that a copy is late.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

impl Shipper {
    /// Stops the tasks of leased volumes and ships their last changes. Such tasks never start again in this process.
    pub async fn ship_final_rounds(&self) {
        self.volumes.leases.release();
        let mut groups = BTreeMap::new();
        for shipment in self.all().iter().filter(|shipment| lock(&shipment.item).leased) {
            let (group, is_complete) = self.group_of(shipment);
            let tickets: Vec<u64> = group.iter().map(|member| member.ticket).collect();
            groups.insert(tickets, (group, is_complete));
        }
        join_all(groups.values().map(|(group, is_complete)| self.finish(group, *is_complete)))
            .await;
    }

    async fn finish(&self, group: &[Arc<Shipment>], is_complete: bool) {
        let outcome = self.final_round(group, is_complete).await;
        for member in group {
            let (volume, part) = (&member.from.volume, member.from.part);
            match &outcome {
                Ok(()) => tracing::info!(volume, %part, "the second copy has all changes"),
                Err(error) => {
                    let error = chain(error);
                    tracing::warn!(volume, %part, error, "the second copy lacks the last changes");
                    lock(&member.standing).mark_outdated();
                }
            }
        }
        // The managers know a copy that lacks changes as late, and a complete one as current.
        let is_recorded = |member: &Arc<Shipment>| {
            let state = lock(&member.item).known.as_ref().map(|known| known.state());
            member.ended.is_cancelled() || (state == Some(State::Current)) == outcome.is_ok()
        };
        let recorded = async {
            while !group.iter().all(is_recorded) {
                sleep(TICK).await;
            }
        };
        if timeout(REPORT_TIMEOUT, recorded).await.is_err() {
            tracing::warn!("no manager has recorded the state of a second copy");
        }
    }

    async fn final_round(&self, group: &[Arc<Shipment>], is_complete: bool) -> io::Result<()> {
        let idle = join_all(group.iter().map(|member| self.volumes.holds.idle(&member.folder)));
        timeout(STOP_TIMEOUT, idle).await.map_err(|_| io::Error::other("a task did not stop"))?;
        // Filling a copy can take hours, and it cannot take over before that.
        if !group.iter().all(|member| lock(&member.standing).is_whole) {
            return Err(io::Error::other("it is not filled yet"));
        }
        let round = with_retries(|| self.ship(group, is_complete, true));
        timeout(ROUND_TIMEOUT, round).await?.map(drop)
    }
}
