//! An index of the routes and web ports of services.

use std::collections::{BTreeMap, BTreeSet};

use cluster_compose::stack::Share;

/// Finds the shares of a list that may conflict with another share, without comparing all pairs.
#[derive(Default)]
pub struct ShareIndex {
    by_host: BTreeMap<String, Vec<usize>>,
    with_port: Vec<usize>,
}

impl ShareIndex {
    pub fn new<'a>(shares: impl Iterator<Item = Share<'a>>) -> Self {
        let mut index = Self::default();
        for (position, share) in shares.enumerate() {
            index.with_port.extend(share.port.map(|_| position));
            for route in share.routes {
                index.by_host.entry(route.host.clone()).or_default().push(position);
            }
        }
        index
    }

    /// Returns positions in the list.
    pub fn candidates(&self, wanted: Share<'_>) -> BTreeSet<usize> {
        let routed: Vec<_> = match wanted.port {
            Some(_) => self.by_host.values().collect(),
            None => {
                wanted.routes.iter().filter_map(|route| self.by_host.get(&route.host)).collect()
            }
        };
        routed.into_iter().flatten().chain(&self.with_port).copied().collect()
    }
}
