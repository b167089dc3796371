//! Registry of local containers whose network namespace other containers may join, as with Docker's `--network
//! container:NAME`. Such containers can reach each other's listening sockets and use the same routes.
//!
//! When the owning container exits, its network loses connectivity. The tasks that joined it are terminated too, and
//! the managers restart them on the owner's new node.

use std::collections::BTreeMap;

use cluster_model::TaskId;
use tokio::sync::watch;

use crate::node::NetworkAttachment;

/// Label on a container that joined another container's network. It holds the owner's task ID, which the worker reads
/// back after a restart.
pub const NETWORK_OWNER_LABEL: &str = "cluster.network-of";

/// A container that has its own network namespace.
#[derive(Clone, Debug)]
pub struct NetworkOwner {
    pub service: String,
    pub slot: u32,
    pub attachment: NetworkAttachment,
}

pub struct SharedNetworks(watch::Sender<BTreeMap<TaskId, NetworkOwner>>);

impl Default for SharedNetworks {
    fn default() -> Self {
        Self(watch::Sender::new(BTreeMap::new()))
    }
}

impl SharedNetworks {
    pub fn register(&self, task: TaskId, owner: NetworkOwner) {
        self.0.send_modify(|owners| drop(owners.insert(task, owner)));
    }

    pub fn unregister(&self, task: TaskId) {
        self.0.send_if_modified(|owners| owners.remove(&task).is_some());
    }

    /// Returns the network of a task of `service`, preferring the task in the given slot.
    pub fn find_by_service(&self, service: &str, slot: u32) -> Option<(TaskId, NetworkAttachment)> {
        let by_task = self.0.borrow();
        let owners = by_task.iter().filter(|(_, owner)| owner.service == service);
        let (task, owner) = owners.min_by_key(|(_, owner)| owner.slot != slot)?;
        Some((*task, owner.attachment.clone()))
    }

    pub fn find_by_task(&self, task: TaskId) -> Option<NetworkAttachment> {
        self.0.borrow().get(&task).map(|owner| owner.attachment.clone())
    }

    /// Waits until the task's container has exited.
    pub async fn wait_unregistered(&self, task: TaskId) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.0.subscribe().wait_for(|by_task| !by_task.contains_key(&task)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn lookup_prefers_same_slot_while_it_is_registered() {
        let networks = SharedNetworks::default();
        for (task, slot) in [(7, 1), (8, 2)] {
            let attachment = NetworkAttachment { netns: None, ip: None, discovery: None };
            networks
                .register(TaskId(task), NetworkOwner { service: "vpn".into(), slot, attachment });
        }
        let owner_for = |slot| networks.find_by_service("vpn", slot).map(|(task, _)| task);
        assert_eq!((owner_for(2), owner_for(9)), (Some(TaskId(8)), Some(TaskId(7))));
        assert!(networks.find_by_service("web", 1).is_none());
        assert!(networks.wait_unregistered(TaskId(8)).now_or_never().is_none());
        networks.unregister(TaskId(8));
        assert!(networks.wait_unregistered(TaskId(8)).now_or_never().is_some());
        assert_eq!(owner_for(2), Some(TaskId(7)));
    }
}
