//! The volumes of one container go in one round, and their snapshots are of one moment: a database with its log in one
//! and its tables in another must find both as after a power cut.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use cluster_daemon::lock;

use super::{Shipment, Shipper};
use crate::storage::freeze;
use crate::storage::subvolumes::{Shelf, Subvolumes};

impl Shipper {
    /// Those that go in one round with this one, by ticket, and whether that is all who should. A copy is first filled
    /// alone, so that its partners stay current meanwhile.
    pub(super) fn group_of(&self, shipment: &Arc<Shipment>) -> (Vec<Arc<Shipment>>, bool) {
        let node_id = shipment.peer().node_id;
        let mut all = self.all();
        all.retain(|other| other.peer().node_id == node_id);
        let containers = self.volumes.holds.containers();
        let mut partners_by_copy = BTreeMap::<_, BTreeSet<_>>::new();
        for (_, copies) in &containers {
            for copy in copies {
                partners_by_copy.entry(copy).or_default().extend(copies.iter().cloned());
            }
        }
        for other in &all {
            // What a container wrote last is shipped after its end.
            if let Some(partners) = partners_by_copy.get(&other.folder) {
                lock(&other.schedule).partners.clone_from(partners);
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
        freeze::snapshot(&self.volumes, copies, Shelf::Shipped, round, make).await
    }
}
