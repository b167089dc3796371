//! The managers' own group: its upkeep, and its new beginning after a recovery.

use super::Step;
use crate::cluster::{Manager, Upkeep};
use crate::command::{Refusal, Reply};
use crate::id::NodeId;

impl Step<'_> {
    pub(super) fn put_manager(&mut self, id: NodeId, manager: &Manager) -> Result<Reply, Refusal> {
        self.readmit(id);
        self.edit_cluster(|cluster| {
            cluster.managers.insert(id, manager.clone());
        })
    }

    pub(super) fn remove_manager(&mut self, id: NodeId) -> Result<Reply, Refusal> {
        if self.state.cluster().is_some_and(|cluster| cluster.managers.contains_key(&id)) {
            self.revoke(id);
        }
        self.edit_cluster(|cluster| {
            cluster.managers.remove(&id);
        })
    }

    /// Refuses unless the cluster object is the one that was read.
    pub(super) fn same_cluster(&self, version: u64) -> Result<(), Refusal> {
        let current = self.state.cluster().ok_or(Refusal::NotBootstrapped)?.version;
        if current == version {
            return Ok(());
        }
        Err(Refusal::VersionMoved { kind: "cluster".into(), read: version, current })
    }

    pub(super) fn update_upkeep(&mut self, version: u64, upkeep: Upkeep) -> Result<Reply, Refusal> {
        self.same_cluster(version)?;
        upkeep.check().map_err(Refusal::Invalid)?;
        self.edit_cluster(|cluster| cluster.upkeep = upkeep)
    }

    pub(super) fn set_lease(&mut self, version: u64, lease_ms: u64) -> Result<Reply, Refusal> {
        self.same_cluster(version)?;
        let cluster = self.state.cluster().ok_or(Refusal::NotBootstrapped)?;
        cluster.check_lease(lease_ms).map_err(Refusal::Invalid)?;
        self.edit_cluster(|cluster| cluster.lease_ms = lease_ms)
    }

    /// Workers may follow endpoints that are newer than the state that was taken over; with the
    /// index of this entry, which is beyond all they saw, the present ones are news to them.
    pub(super) fn recover(
        &mut self,
        version: u64,
        id: NodeId,
        manager: &Manager,
    ) -> Result<Reply, Refusal> {
        self.same_cluster(version)?;
        self.state.tables.endpoints_version = self.index;
        let managers = self.state.cluster().into_iter().flat_map(|cluster| cluster.managers.keys());
        let dropped: Vec<NodeId> = managers.copied().filter(|other| *other != id).collect();
        for other in dropped {
            self.revoke(other);
        }
        self.edit_cluster(|cluster| cluster.managers = [(id, manager.clone())].into())
    }
}
