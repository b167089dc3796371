//! Remembers the names of services that were removed from stacks, so that the resolver does not forward them upstream.
//!
//! After `stack rm shop`, tasks of other stacks keep querying `db.shop`, and a third party may own that domain. Each
//! worker compares the successive network tables that it receives, and stores the removed names with the latest table.
//! This needs no new state format and works with older managers, but a worker knows only the services that it has seen.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{NetworkService, NetworkTable};

/// Maximum number of entries, each for one stack in one network.
const MAX_ENTRIES: usize = 256;
/// Maximum number of names in an entry. The limit is per entry, so that a stack that removes many services, such as the
/// jobs of a schedule, evicts only its own names.
const MAX_NAMES: usize = 256;

/// The names that removed services of one stack had in one network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedServices {
    pub stack: String,
    /// The network's name, which stays the same if the network is created again.
    pub network: String,
    /// The names are in the order of their removal.
    pub names: Vec<String>,
}

/// Updates `newer.removed` with the names in `older.removed` and the names of services that have left a network since
/// `older`. Returns whether `newer` changed.
pub fn remember_removed(newer: &mut Arc<NetworkTable>, older: &NetworkTable) -> bool {
    let mut removed = older.removed.clone();
    for entry in &newer.removed {
        merge_entry(&mut removed, entry.clone());
    }
    for (id, service) in &older.services {
        // `application` is the name of the service's stack.
        let Some(stack) = &service.application else { continue };
        let current = newer.services.get(id).filter(|s| s.application == service.application);
        for membership in &service.networks {
            if current.is_some_and(|s| s.networks.contains(membership)) {
                continue;
            }
            let Some(network) = older.networks.get(&membership.network) else { continue };
            let mut names = service_names(service, stack);
            names.extend(membership.aliases.iter().cloned());
            let (stack, network) = (stack.clone(), network.name.clone());
            merge_entry(&mut removed, RemovedServices { stack, network, names });
        }
    }
    while removed.len() > MAX_ENTRIES {
        // Evict entries of deleted networks first: no client is left there to query the names. Most stacks have a
        // network of their own, which is deleted with the stack.
        let is_orphan = |entry: &RemovedServices| {
            newer.networks.values().all(|network| network.name != entry.network)
        };
        let evicted = removed.iter().position(is_orphan).unwrap_or(0);
        removed.remove(evicted);
    }
    let is_changed = removed != newer.removed;
    if is_changed {
        Arc::make_mut(newer).removed = removed;
    }
    is_changed
}

/// Returns the full and the short name of a service, such as `shop_db` and `db`.
fn service_names(service: &NetworkService, stack: &str) -> Vec<String> {
    let short = service.name.strip_prefix(stack).and_then(|rest| rest.strip_prefix('_'));
    std::iter::once(service.name.as_str()).chain(short).map(str::to_owned).collect()
}

/// Merges `new` with the entry for its stack and network, and moves that entry to the end.
fn merge_entry(removed: &mut Vec<RemovedServices>, new: RemovedServices) {
    let existing = removed.iter().position(|e| e.stack == new.stack && e.network == new.network);
    let mut names = existing.map(|index| removed.remove(index).names).unwrap_or_default();
    for name in new.names {
        names.retain(|existing| *existing != name);
        names.push(name);
    }
    names.drain(..names.len().saturating_sub(MAX_NAMES));
    removed.push(RemovedServices { stack: new.stack, network: new.network, names });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::networks::{ClusterNetwork, NetworkMembership};

    /// Builds a table with the network `shared` and the given (stack, name, network) services.
    fn table(services: &[(&str, &str, &str)]) -> Arc<NetworkTable> {
        let mut table = NetworkTable::default();
        for name in services.iter().map(|(_, _, network)| *network).chain(["shared"]) {
            let network = ClusterNetwork {
                name: name.to_owned(),
                subnets: Vec::new(),
                internal: false,
                encrypted: false,
                ipv6_prefix: String::new(),
                allows_bypass: false,
            };
            table.networks.insert(format!("id-{name}"), network);
        }
        for (stack, name, network) in services {
            let aliases = vec!["sql".to_owned()];
            let service = NetworkService {
                name: format!("{stack}_{name}"),
                application: Some((*stack).to_owned()),
                created_at_ms: 1,
                networks: vec![NetworkMembership {
                    network: format!("id-{network}"),
                    address: None,
                    aliases,
                }],
                tasks: Default::default(),
            };
            table.services.insert(service.name.clone(), service);
        }
        Arc::new(table)
    }

    fn advance(current: &mut Arc<NetworkTable>, services: &[(&str, &str, &str)]) {
        let older = std::mem::replace(current, table(services));
        remember_removed(current, &older);
    }

    #[test]
    fn removed_names_survive_later_updates() {
        let services = [("shop", "db", "shared"), ("blog", "web", "shared")];
        let mut current = table(&services);
        advance(&mut current, &services);
        assert!(current.removed.is_empty());
        let expected = [RemovedServices {
            stack: "shop".to_owned(),
            network: "shared".to_owned(),
            names: ["shop_db", "db", "sql"].map(str::to_owned).to_vec(),
        }];
        for _ in 0..2 {
            advance(&mut current, &services[1..]);
            assert_eq!(current.removed, expected);
        }
    }

    #[test]
    fn short_lived_stacks_do_not_evict_shared_network_names() {
        let mut current = table(&[("shop", "db", "shared")]);
        for number in 0..MAX_ENTRIES + 10 {
            let name = format!("short{number}");
            let name = name.as_str();
            advance(&mut current, &[(name, "web", name), ("cron", name, "shared")]);
        }
        assert_eq!(current.removed.len(), MAX_ENTRIES);
        assert_eq!(current.removed[0].stack, "shop");
        assert_eq!(current.removed.iter().map(|entry| entry.names.len()).max(), Some(MAX_NAMES));
    }
}
