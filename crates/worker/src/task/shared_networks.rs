//! Containers here whose network others may use, as with Docker's `--network container:NAME`: what listens in one is
//! there for the other, and all that the other sends goes the same way.
//!
//! When the owner ends, its network leads nowhere any more. Tasks that used it end, too, and the managers start them
//! anew where the owner runs then.

use std::collections::BTreeMap;

use cluster_model::TaskId;
use tokio::sync::watch;

use crate::node::Attached;

/// Of containers that use another one's network: that task, for the next start of the worker.
pub const LABEL: &str = "cluster.network-of";

/// A container that has a network of its own.
#[derive(Clone, Debug)]
pub struct Owner {
    pub service: String,
    pub slot: u32,
    pub attached: Attached,
}

pub struct SharedNetworks(watch::Sender<BTreeMap<TaskId, Owner>>);

impl Default for SharedNetworks {
    fn default() -> Self {
        Self(watch::Sender::new(BTreeMap::new()))
    }
}

impl SharedNetworks {
    pub fn offer(&self, task: TaskId, owner: Owner) {
        self.0.send_modify(|all| drop(all.insert(task, owner)));
    }

    pub fn withdraw(&self, task: TaskId) {
        self.0.send_if_modified(|all| all.remove(&task).is_some());
    }

    /// That of the service's same slot, or else of any.
    pub fn of_service(&self, service: &str, slot: u32) -> Option<(TaskId, Attached)> {
        let all = self.0.borrow();
        let owners = all.iter().filter(|(_, owner)| owner.service == service);
        let (task, owner) = owners.min_by_key(|(_, owner)| owner.slot != slot)?;
        Some((*task, owner.attached.clone()))
    }

    pub fn of_task(&self, task: TaskId) -> Option<Attached> {
        self.0.borrow().get(&task).map(|owner| owner.attached.clone())
    }

    /// Returns once the task's container has ended.
    pub async fn gone(&self, task: TaskId) {
        // The sender is ours, so it does not end before.
        let _ = self.0.subscribe().wait_for(|all| !all.contains_key(&task)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_slot_uses_the_network_of_its_own_number_as_long_as_that_is_there() {
        let networks = SharedNetworks::default();
        for (task, slot) in [(7, 1), (8, 2)] {
            let attached = Attached { netns: None, ip: None, neighbourhood: None };
            networks.offer(TaskId(task), Owner { service: "vpn".into(), slot, attached });
        }
        let of = |slot| networks.of_service("vpn", slot).map(|(task, _)| task);
        assert_eq!((of(2), of(9)), (Some(TaskId(8)), Some(TaskId(7))));
        assert!(networks.of_service("web", 1).is_none());
        assert!(networks.gone(TaskId(8)).now_or_never().is_none());
        networks.withdraw(TaskId(8));
        assert!(networks.gone(TaskId(8)).now_or_never().is_some());
        assert_eq!(of(2), Some(TaskId(7)));
    }
}
