//! This node as the home of parts with a second copy: it keeps that copy current.
//!
//! *Flow*: every third of `max-loss` a [`round`] brings over what has changed, for the volumes of one container
//! [together](consistency_group). Beside that, on a connection of its own, the home is [asking](heartbeat) the other worker, which renews its
//! lease. The copy's [`status`] follows from both, and goes to the managers when it changes. None of it needs a
//! manager: the last list of work counts until another comes.
//!
//! *On failure* of this worker nothing is lost but time: the two ends find their common snapshot by listing theirs.

mod bases;
mod consistency_group;
mod final_round;
mod heartbeat;
mod migration;
mod round;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::{chain, lock};
use cluster_model::volume::PartCopy;
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::lease::Moment;
use futures::future::select_all;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::bases::Bases;
use self::round::{Delivered, Parcel, Purpose};
use self::status::Standing;
use super::findings::is_news;
use super::protocol::{Dialer, Differences, Peer};
use crate::orders::named;
use crate::unwind::{catch_panic, restart_on_panic};
use crate::volumes::Volumes;

/// Rounds under way at once. Whole copies leave one of the places to differences, which keep other copies current.
const ROUNDS_MAX: usize = 4;
/// How often it is looked what is due, and how copies stand.
const TICK: Duration = Duration::from_millis(250);
/// Between rounds, whatever loss is accepted.
const PERIOD_MAX: Duration = Duration::from_secs(600);
/// After a failure. It doubles with each further one.
const RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);

pub(crate) struct Shipper {
    volumes: Arc<Volumes>,
    differences: Arc<dyn Differences>,
    dialer: Arc<dyn Dialer>,
    /// By ticket.
    shipments: Mutex<BTreeMap<u64, Arc<Shipment>>>,
    /// The copies that received a [`final_round`]. None until those rounds are over.
    final_tickets: Mutex<Option<BTreeSet<u64>>>,
    bases: Bases,
    places: Semaphore,
    places_for_whole: Semaphore,
}

/// One second copy under one ticket.
struct Shipment {
    ticket: u64,
    from: PartCopy,
    to: PartCopy,
    folder: PathBuf,
    /// As the managers said it last.
    item: Mutex<pb::ShipPart>,
    standing: Mutex<Standing>,
    schedule: Mutex<Schedule>,
    /// When the newest question that the other worker answered was sent.
    answered: Mutex<Option<Moment>>,
    /// The other worker should hear how the copy stands now.
    changed: Notify,
    ended: CancellationToken,
}

struct Schedule {
    /// None: a round is under way.
    due: Option<Instant>,
    failures: u32,
    /// The copies that its last container had.
    partners: BTreeSet<PathBuf>,
}

impl Shipment {
    fn peer(&self) -> Peer {
        let pb::ShipPart { node_id, address, mesh_port, .. } = lock(&self.item).clone();
        Peer { node_id, address, mesh_port }
    }

    fn period(&self) -> Duration {
        Duration::from_millis(lock(&self.standing).max_loss_ms / 3).min(PERIOD_MAX)
    }
}

impl Shipper {
    pub fn new(
        volumes: Arc<Volumes>,
        differences: Arc<dyn Differences>,
        dialer: Arc<dyn Dialer>,
    ) -> Self {
        Self {
            volumes,
            differences,
            dialer,
            shipments: Mutex::default(),
            final_tickets: Mutex::default(),
            bases: Bases::default(),
            places: Semaphore::new(ROUNDS_MAX),
            places_for_whole: Semaphore::new(ROUNDS_MAX - 1),
        }
    }

    /// Does not end.
    pub async fn run(self: &Arc<Self>) {
        tokio::join!(self.keep_current(), self.look_after_bases());
    }

    async fn keep_current(self: &Arc<Self>) {
        let mut wanted = self.volumes.wanted.subscribe();
        let mut running = JoinSet::new();
        loop {
            let items = wanted.borrow_and_update().ship.clone();
            self.follow(&items, &mut running);
            for shipment in self.all() {
                self.publish(&shipment);
                self.begin_if_due(&shipment, &mut running);
            }
            tokio::select! {
                biased;
                _ = wanted.changed() => {}
                Some(_) = running.join_next() => {}
                () = tokio::time::sleep(TICK), if !items.is_empty() => {}
            }
        }
    }

    fn all(&self) -> Vec<Arc<Shipment>> {
        lock(&self.shipments).values().cloned().collect()
    }

    fn follow(self: &Arc<Self>, items: &[pb::ShipPart], running: &mut JoinSet<()>) {
        let mut shipments = lock(&self.shipments);
        let mut earlier = std::mem::take(&mut *shipments);
        for item in items {
            let (Ok(from), Ok(to)) = (named(&item.from), named(&item.to)) else { continue };
            let is_same =
                earlier.get(&item.ticket).is_some_and(|it| it.from == from && it.to == to);
            let shipment = is_same.then(|| earlier.remove(&item.ticket)).flatten();
            let shipment = shipment.unwrap_or_else(|| self.begin(item, from, to, running));
            lock(&shipment.item).clone_from(item);
            lock(&shipment.standing).follow(item);
            shipments.insert(item.ticket, shipment);
        }
        for (ticket, shipment) in earlier {
            shipment.ended.cancel();
            lock(&self.volumes.findings.shipped).remove(&ticket);
        }
    }

    fn begin(
        self: &Arc<Self>,
        item: &pb::ShipPart,
        from: PartCopy,
        to: PartCopy,
        running: &mut JoinSet<()>,
    ) -> Arc<Shipment> {
        let due = Some(Instant::now());
        let shipment = Arc::new(Shipment {
            ticket: item.ticket,
            folder: self.volumes.node.data.part(&from),
            from,
            to,
            item: Mutex::new(item.clone()),
            standing: Mutex::new(Standing::new(item)),
            schedule: Mutex::new(Schedule { due, failures: 0, partners: BTreeSet::new() }),
            answered: Mutex::default(),
            changed: Notify::new(),
            ended: CancellationToken::new(),
        });
        let (shipper, own) = (self.clone(), shipment.clone());
        running.spawn(async move {
            // They restart separately, so that a fault in the disk check does not let the lease expire.
            let report = |error| lock(&own.standing).crash(error);
            let asking = restart_on_panic(|| shipper.keep_asking(&own), report);
            let watching = restart_on_panic(|| shipper.watch_disk(&own), report);
            let both = async { tokio::join!(asking, watching) };
            own.ended.run_until_cancelled(both).await;
        });
        shipment
    }

    /// Does not end.
    async fn watch_disk(&self, shipment: &Shipment) {
        loop {
            let has_failed = self.differences.has_failed(&shipment.folder).await;
            lock(&shipment.standing).note_disk(has_failed);
            tokio::time::sleep(RETRY).await;
        }
    }

    fn publish(&self, shipment: &Shipment) {
        if self.missed_final_round(shipment) {
            lock(&shipment.standing).mark_outdated();
        }
        let is_enforced =
            !lock(&shipment.item).leased || self.volumes.leases.is_armed(&shipment.from);
        let found = lock(&shipment.standing).report(shipment.ticket, is_enforced);
        let mut shipped = lock(&self.volumes.findings.shipped);
        let Some(found) = found else { return drop(shipped.remove(&shipment.ticket)) };
        let before = shipped.insert(shipment.ticket, found.clone());
        if before.is_none_or(|before| is_news(&found, &before)) {
            let (volume, part) = (&shipment.from.volume, shipment.from.part);
            let (state, trouble) = (found.state(), found.trouble);
            tracing::info!(volume, %part, ?state, trouble, "a second copy stands differently");
            shipment.changed.notify_one();
            self.volumes.news.notify_one();
        }
    }

    fn begin_if_due(self: &Arc<Self>, shipment: &Arc<Shipment>, running: &mut JoinSet<()>) {
        let begun = Instant::now();
        if lock(&shipment.schedule).due.is_none_or(|due| due > begun) {
            return;
        }
        let (group, is_complete) = self.group_of(shipment);
        if group.iter().any(|member| lock(&member.schedule).due.is_none()) {
            return;
        }
        group.iter().for_each(|member| lock(&member.schedule).due = None);
        let shipper = self.clone();
        running.spawn(async move {
            let outcome = catch_panic(shipper.ship(&group, is_complete, false)).await;
            let outcome = outcome.unwrap_or_else(|error| {
                group
                    .iter()
                    .for_each(|member| lock(&member.standing).fail(error.to_string(), false));
                Err(io::Error::other(error))
            });
            let period = group.iter().map(|member| member.period()).min().unwrap_or_default();
            for member in &group {
                let mut schedule = lock(&member.schedule);
                schedule.failures = if outcome.is_ok() { 0 } else { schedule.failures + 1 };
                schedule.due = Some(match schedule.failures {
                    0 if is_complete => begun + period,
                    0 => begun,
                    failures => {
                        Instant::now() + RETRY_MAX.min(RETRY * (1 << (failures - 1).min(5)))
                    }
                });
            }
        });
    }

    /// One round, and what follows from it for the copies. Without `is_complete` it fills one that has yet to join its
    /// partners. `is_last`: the tasks have ended, for a move or a planned stop.
    async fn ship(
        &self,
        group: &[Arc<Shipment>],
        is_complete: bool,
        is_last: bool,
    ) -> io::Result<Delivered> {
        let parcels = group.iter().map(|member| Parcel {
            ticket: member.ticket,
            folder: member.folder.clone(),
            to: member.to.clone(),
            size_bytes: lock(&member.item).size_bytes,
            second: (!is_last).then(|| member.clone()),
        });
        let parcels: Vec<Parcel> = parcels.collect();
        let peer = group.first().ok_or(io::ErrorKind::InvalidInput)?.peer();
        let purpose = Purpose { moves: false, urgent: is_last, round: None };
        let ended = select_all(group.iter().map(|member| Box::pin(member.ended.cancelled())));
        let outcome = tokio::select! {
            biased;
            _ = ended => return Err(io::Error::other("the second copy is no longer wanted")),
            outcome = self.round(&peer, &parcels, purpose) => outcome,
        };
        for (place, member) in group.iter().enumerate() {
            let mut standing = lock(&member.standing);
            match &outcome {
                Ok(delivered) => standing
                    .confirm(delivered.confirmed(place), is_complete.then_some(delivered.as_of)),
                Err(error) => standing.fail(chain(error), round::is_lost(error, &member.folder)),
            }
        }
        outcome
    }
}
