//! The primary side of replication: keeps the second copies (replicas) of this node's parts (volume instances) current.
//! A *round* replicates one snapshot.
//!
//! *Flow*: on a [`schedule`], a [`round`] sends the changes, for all volumes of one container
//! [together](consistency_group). On a separate connection the primary sends a [`heartbeat`]
//! to the secondary, whose response renews the [lease](super::lease) that lets the part's tasks run. The copy's
//! [`status`] is derived from rounds and heartbeats, and is reported to the managers when it changes. None of this
//! needs a manager: the last work orders stay valid until new ones arrive.
//!
//! *On failure*: a crash of this worker only delays replication. To resume, both sides list their snapshots to find a
//! common one. If the secondary has a newer round, this disk was rolled back. It then counts as failed, and the second copy
//! takes over.

mod bases;
mod consistency_group;
mod final_round;
mod heartbeat;
mod migration;
mod round;
mod schedule;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::{error_chain, lock};
use cluster_model::volume::PartCopy;
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::lease::BootInstant;
use futures::future::select_all;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::bases::BaseRegistry;
use self::round::{OutgoingPart, RoundOptions, RoundResult};
use self::schedule::RoundSchedule;
use self::status::ReplicationStatus;
use super::protocol::{PeerDialer, PeerWorker, SnapshotTransport};
use super::reports::status_differs;
use crate::orders::decode_required_copy;
use crate::unwind::restart_on_panic;
use crate::volumes::LocalVolumes;

/// Maximum number of concurrent rounds. Full (non-incremental) sends may take all permits but one, so that incremental
/// rounds can keep other copies current.
const MAX_CONCURRENT_ROUNDS: usize = 4;
/// Interval between checks for due rounds and for status changes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay after a failure. For rounds, it doubles with each consecutive failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Replicates all parts for which this node is the primary.
pub(crate) struct Primaries {
    volumes: Arc<LocalVolumes>,
    transport: Arc<dyn SnapshotTransport>,
    dialer: Arc<dyn PeerDialer>,
    /// The active links, keyed by operation id.
    links: Mutex<BTreeMap<u64, Arc<ReplicationLink>>>,
    /// Operation ids of the copies that received a [`final_round`], which replicates the last writes after the tasks have
    /// stopped. `None` until the final rounds are over.
    final_round_operation_ids: Mutex<Option<BTreeSet<u64>>>,
    bases: BaseRegistry,
    /// The copies with deleted rounds whose space the kernel may not have freed yet.
    pruned: Mutex<BTreeSet<PathBuf>>,
    round_permits: Semaphore,
    full_send_permits: Semaphore,
}

/// The replication of one part to one second copy, under one operation id.
struct ReplicationLink {
    operation_id: u64,
    from: PartCopy,
    to: PartCopy,
    copy_dir: PathBuf,
    /// The latest work order from the managers.
    order: Mutex<pb::ShipPart>,
    status: Mutex<ReplicationStatus>,
    schedule: Mutex<RoundSchedule>,
    /// When the newest heartbeat that the secondary acknowledged was sent.
    last_heartbeat: Mutex<Option<BootInstant>>,
    /// Triggers an immediate heartbeat, which carries the new status to the secondary.
    status_changed: Notify,
    cancellation: CancellationToken,
}

impl ReplicationLink {
    fn peer(&self) -> PeerWorker {
        let pb::ShipPart { node_id, address, mesh_port, .. } = lock(&self.order).clone();
        PeerWorker { node_id, address, mesh_port }
    }
}

impl Primaries {
    pub fn new(
        volumes: Arc<LocalVolumes>,
        transport: Arc<dyn SnapshotTransport>,
        dialer: Arc<dyn PeerDialer>,
    ) -> Self {
        Self {
            volumes,
            transport,
            dialer,
            links: Mutex::default(),
            final_round_operation_ids: Mutex::default(),
            bases: BaseRegistry::default(),
            pruned: Mutex::default(),
            round_permits: Semaphore::new(MAX_CONCURRENT_ROUNDS),
            full_send_permits: Semaphore::new(MAX_CONCURRENT_ROUNDS - 1),
        }
    }

    /// Runs replication rounds and maintains their base snapshots. Never returns.
    pub async fn run(self: &Arc<Self>) {
        tokio::join!(self.run_rounds(), self.maintain_bases());
    }

    async fn run_rounds(self: &Arc<Self>) {
        let mut desired = self.volumes.desired.subscribe();
        let mut running = JoinSet::new();
        loop {
            let orders = desired.borrow_and_update().ship.clone();
            self.reconcile_links(&orders, &mut running);
            for link in self.all_links() {
                self.publish_status(&link);
                self.start_round_if_due(&link, &mut running);
            }
            tokio::select! {
                biased;
                _ = desired.changed() => {}
                Some(_) = running.join_next() => {}
                () = tokio::time::sleep(POLL_INTERVAL), if !orders.is_empty() => {}
            }
        }
    }

    fn all_links(&self) -> Vec<Arc<ReplicationLink>> {
        lock(&self.links).values().cloned().collect()
    }

    fn reconcile_links(self: &Arc<Self>, orders: &[pb::ShipPart], running: &mut JoinSet<()>) {
        let mut links = lock(&self.links);
        let mut previous = std::mem::take(&mut *links);
        for item in orders {
            let (Ok(from), Ok(to)) =
                (decode_required_copy(&item.from), decode_required_copy(&item.to))
            else {
                continue;
            };
            let is_same =
                previous.get(&item.ticket).is_some_and(|old| old.from == from && old.to == to);
            let link = is_same.then(|| previous.remove(&item.ticket)).flatten();
            let link = link.unwrap_or_else(|| self.start_link(item, from, to, running));
            lock(&link.order).clone_from(item);
            lock(&link.status).update_from_order(item);
            links.insert(item.ticket, link);
        }
        for (operation_id, link) in previous {
            link.cancellation.cancel();
            lock(&self.volumes.replication.statuses).remove(&operation_id);
        }
    }

    fn start_link(
        self: &Arc<Self>,
        item: &pb::ShipPart,
        from: PartCopy,
        to: PartCopy,
        running: &mut JoinSet<()>,
    ) -> Arc<ReplicationLink> {
        let link = Arc::new(ReplicationLink {
            operation_id: item.ticket,
            copy_dir: self.volumes.node.dirs.copy_dir(&from),
            from,
            to,
            order: Mutex::new(item.clone()),
            status: Mutex::new(ReplicationStatus::new(item)),
            schedule: Mutex::new(RoundSchedule::new()),
            last_heartbeat: Mutex::default(),
            status_changed: Notify::new(),
            cancellation: CancellationToken::new(),
        });
        let (primaries, link_ref) = (self.clone(), link.clone());
        running.spawn(async move {
            // The two loops restart separately, so that a panic in the disk check does not let the lease expire.
            let record_panic = |error| lock(&link_ref.status).record_panic(error);
            let heartbeats = restart_on_panic(|| primaries.run_heartbeats(&link_ref), record_panic);
            let disk_check = restart_on_panic(|| primaries.watch_disk(&link_ref), record_panic);
            let both = async { tokio::join!(heartbeats, disk_check) };
            link_ref.cancellation.run_until_cancelled(both).await;
        });
        link
    }

    /// Polls whether the part's file system has failed. Never returns.
    async fn watch_disk(&self, link: &ReplicationLink) {
        loop {
            let has_failed = self.transport.has_disk_failed(&link.copy_dir).await;
            lock(&link.status).record_disk_state(has_failed);
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn publish_status(&self, link: &ReplicationLink) {
        if self.missed_final_round(link) {
            lock(&link.status).mark_final_round_missed();
        }
        let is_unverified = lock(&link.status).is_unverified();
        self.volumes.leases.set_unverified(link.operation_id, &link.from, is_unverified);
        // A link that needs no lease has nothing to enforce, so it counts as enforced.
        let is_lease_enforced =
            !lock(&link.order).leased || self.volumes.leases.is_armed(&link.from);
        let report = lock(&link.status).report(link.operation_id, is_lease_enforced);
        let mut statuses = lock(&self.volumes.replication.statuses);
        let Some(report) = report else { return drop(statuses.remove(&link.operation_id)) };
        let previous = statuses.insert(link.operation_id, report.clone());
        if previous.is_none_or(|previous| status_differs(&report, &previous)) {
            let (volume, part) = (&link.from.volume, link.from.part);
            let (state, trouble) = (report.state(), report.trouble);
            tracing::info!(volume, %part, ?state, trouble, "status of a second copy changed");
            link.status_changed.notify_one();
            self.volumes.report_pending.notify_one();
        }
    }

    /// Runs one round for a group, and updates the status of its members. If `is_whole_group` is false, the round is
    /// the initial sync of a copy that has not yet joined its consistency group. `is_final_round` means that the tasks
    /// have stopped, for a volume move or a planned stop of the worker.
    async fn replicate(
        &self,
        group: &[Arc<ReplicationLink>],
        is_whole_group: bool,
        is_final_round: bool,
    ) -> io::Result<RoundResult> {
        let parts = group.iter().map(|member| OutgoingPart {
            operation_id: member.operation_id,
            copy_dir: member.copy_dir.clone(),
            to: member.to.clone(),
            size_bytes: lock(&member.order).size_bytes,
            link: (!is_final_round).then(|| member.clone()),
            may_be_outdated: lock(&member.status).may_be_outdated,
        });
        let parts: Vec<OutgoingPart> = parts.collect();
        let peer = group.first().ok_or(io::ErrorKind::InvalidInput)?.peer();
        let options = RoundOptions { is_move: false, urgent: is_final_round, existing_round: None };
        let cancellation =
            select_all(group.iter().map(|member| Box::pin(member.cancellation.cancelled())));
        let outcome = tokio::select! {
            biased;
            _ = cancellation => return Err(io::Error::other("the second copy is no longer wanted")),
            outcome = self.run_round(&peer, &parts, options) => outcome,
        };
        for (index, member) in group.iter().enumerate() {
            let mut status = lock(&member.status);
            match &outcome {
                Ok(result) => status.record_round(
                    result.confirmed_round(index),
                    is_whole_group.then_some(result.as_of),
                ),
                Err(error) => status.record_round_failure(
                    error_chain(error),
                    round::data_loss(error, &member.copy_dir),
                ),
            }
        }
        outcome
    }
}
