//! The manager addresses of a context: the configured addresses, and the addresses learned from responses.

use super::{Context, MAX_MANAGERS};

impl Context {
    /// Returns the manager addresses in the order in which to try them: configured addresses that a manager has also
    /// reported, then addresses that were only reported, then the remaining configured addresses.
    pub fn contacts(&self) -> Vec<String> {
        let is_learned = |address: &&String| self.learned.contains(address);
        let (confirmed, unconfirmed): (Vec<&String>, Vec<&String>) =
            self.managers.iter().partition(is_learned);
        let discovered = self.learned.iter().filter(|address| !self.managers.contains(address));
        confirmed.into_iter().chain(discovered).chain(unconfirmed).cloned().collect()
    }

    /// Records the manager addresses from a manager's response. Returns whether the context changed.
    ///
    /// `managers` is never modified. The reported list is ignored if it shares no address with this context. In that
    /// case the user reaches the cluster through custom host names or tunnels, so the reported addresses would be
    /// unreachable.
    pub fn learn(&mut self, reported: &[String]) -> bool {
        let known = self.contacts();
        let previous = if self.learned.is_empty() { &self.managers } else { &self.learned };
        let differs = reported.len() != previous.len()
            || reported.iter().any(|address| !previous.contains(address));
        let has_known_address = reported.iter().any(|address| known.contains(address));
        let should_update = differs && has_known_address && reported.len() <= MAX_MANAGERS;
        if should_update {
            self.learned = reported.to_vec();
        }
        should_update
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{ca, member};
    use crate::{Context, Role};

    fn context(managers: &[&str]) -> Context {
        let identity = member(&ca("clusterone"), Role::Admin, "root");
        Context::new("lab", list(managers), &identity).unwrap()
    }

    fn list(addresses: &[&str]) -> Vec<String> {
        addresses.iter().map(|address| (*address).to_owned()).collect()
    }

    #[test]
    fn learns_managers_and_keeps_configured_addresses() {
        let mut context = context(&["a:1"]);
        assert!(!context.learn(&list(&["a:1"])), "already known");
        assert!(context.learn(&list(&["b:1", "a:1", "c:1"])));
        assert!(!context.learn(&list(&["c:1", "b:1", "a:1"])), "in another order");
        assert_eq!(context.contacts(), ["a:1", "b:1", "c:1"]);
        // The configured manager was replaced, so its address is tried last.
        assert!(context.learn(&list(&["b:1", "c:1", "d:1"])));
        assert_eq!(context.contacts(), ["b:1", "c:1", "d:1", "a:1"]);
        assert!(context.learn(&list(&["d:1"])), "overlaps only with learned addresses");
        assert_eq!(context.managers, ["a:1"]);
    }

    #[test]
    fn context_with_tunnel_ignores_reported_addresses() {
        let mut context = context(&["tunnel:1"]);
        assert!(!context.learn(&list(&["a:1", "b:1"])));
        assert_eq!(context.contacts(), ["tunnel:1"]);
    }

    #[test]
    fn learned_addresses_are_persisted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lab.json");
        let mut context = context(&["a:1"]);
        context.learn(&list(&["a:1", "b:1"]));
        context.save(&path).unwrap();
        assert_eq!(Context::load(&path).unwrap().contacts(), ["a:1", "b:1"]);
    }
}
