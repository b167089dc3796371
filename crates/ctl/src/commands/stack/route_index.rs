//! An index of the routes and web ports (published ports 80 and 443) of services.

use std::collections::{BTreeMap, BTreeSet};

use cluster_compose::stack::WebPortUsage;

/// Indexes a list of [`WebPortUsage`] values, each holding the routes and web port of one service, to find possible
/// conflicts without comparing all pairs.
#[derive(Default)]
pub struct RouteConflictIndex {
    /// For each host name, the positions in the indexed list of the services that have a route for it.
    by_host: BTreeMap<String, Vec<usize>>,
    web_port_owners: Vec<usize>,
}

impl RouteConflictIndex {
    pub fn new<'a>(usages: impl Iterator<Item = WebPortUsage<'a>>) -> Self {
        let mut index = Self::default();
        for (position, usage) in usages.enumerate() {
            index.web_port_owners.extend(usage.published_port.map(|_| position));
            for route in usage.routes {
                index.by_host.entry(route.host.clone()).or_default().push(position);
            }
        }
        index
    }

    /// Returns the positions in the indexed list that may conflict with `desired`.
    pub fn candidates(&self, desired: WebPortUsage<'_>) -> BTreeSet<usize> {
        let routed: Vec<_> = match desired.published_port {
            Some(_) => self.by_host.values().collect(),
            None => {
                desired.routes.iter().filter_map(|route| self.by_host.get(&route.host)).collect()
            }
        };
        routed.into_iter().flatten().chain(&self.web_port_owners).copied().collect()
    }
}
