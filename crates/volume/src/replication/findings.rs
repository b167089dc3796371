//! The state of second copies that this node reports to the managers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use cluster_daemon::lock;
use cluster_pb::dispatcher::v1 as pb;

use super::protocol::AsOf;

/// What this node knows of second copies, for the managers.
#[derive(Default)]
pub struct Findings {
    /// By ticket.
    pub(crate) shipped: Mutex<BTreeMap<u64, pb::ShippedPart>>,
    /// By ticket.
    pub(crate) ready: Mutex<BTreeMap<u64, pb::ReadyPart>>,
    /// Of the copies that are held here.
    pub(crate) as_of: Mutex<BTreeMap<PathBuf, AsOf>>,
}

impl Findings {
    /// What the managers ask for and do not know.
    pub fn report(&self, work: &pb::VolumeWork) -> (Vec<pb::ShippedPart>, Vec<pb::ReadyPart>) {
        let (shipped, ready) = (lock(&self.shipped), lock(&self.ready));
        let shipped = work.ship.iter().filter_map(|item| {
            let found = shipped.get(&item.ticket)?;
            is_news(found, &item.known.clone().unwrap_or_default()).then(|| found.clone())
        });
        let ready = work.hold.iter().filter_map(|item| {
            ready.get(&item.ticket).filter(|ready| ready.takeover == item.takeover).cloned()
        });
        (shipped.collect(), ready.collect())
    }

    /// A second copy here has all that was written until so long ago.
    pub fn age_ms(&self, copy: &Path) -> Option<u64> {
        lock(&self.as_of).get(copy).map(|as_of| as_of.age_ms())
    }
}

pub(crate) fn is_news(found: &pb::ShippedPart, known: &pb::ShippedPart) -> bool {
    (found.state, &found.trouble, found.home_failed)
        != (known.state, &known.trouble, known.home_failed)
}
