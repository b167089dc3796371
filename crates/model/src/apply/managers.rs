//! Applies changes to the managers' Raft group: membership, maintenance settings, the duration of the workers' lease,
//! and recovery after a loss of quorum.

use super::ApplyContext;
use crate::cluster::{MaintenanceSettings, ManagerMember};
use crate::command::{ApplyError, ApplyReply};
use crate::id::NodeId;
use crate::pause_allowance::FixedAllowance;

impl ApplyContext<'_> {
    pub(super) fn put_manager(
        &mut self,
        id: NodeId,
        manager: &ManagerMember,
    ) -> Result<ApplyReply, ApplyError> {
        self.unrevoke_node(id);
        self.edit_cluster(|cluster| {
            cluster.managers.insert(id, manager.clone());
        })
    }

    pub(super) fn remove_manager(&mut self, id: NodeId) -> Result<ApplyReply, ApplyError> {
        if self.state.cluster().is_some_and(|cluster| cluster.managers.contains_key(&id)) {
            self.revoke_node(id);
        }
        self.edit_cluster(|cluster| {
            cluster.managers.remove(&id);
        })
    }

    /// Refuses the command if the cluster object has changed since `version` was read.
    pub(super) fn check_cluster_version(&self, version: u64) -> Result<(), ApplyError> {
        let current = self.state.cluster().ok_or(ApplyError::NotBootstrapped)?.version;
        if current == version {
            return Ok(());
        }
        Err(ApplyError::VersionMoved { kind: "cluster".into(), read: version, current })
    }

    pub(super) fn update_maintenance(
        &mut self,
        version: u64,
        settings: MaintenanceSettings,
    ) -> Result<ApplyReply, ApplyError> {
        self.check_cluster_version(version)?;
        settings.check().map_err(ApplyError::Invalid)?;
        self.edit_cluster(|cluster| cluster.maintenance = settings)
    }

    pub(super) fn set_lease(
        &mut self,
        version: u64,
        lease_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        self.check_cluster_version(version)?;
        let cluster = self.state.cluster().ok_or(ApplyError::NotBootstrapped)?;
        cluster.check_lease(lease_ms).map_err(ApplyError::Invalid)?;
        self.edit_cluster(|cluster| cluster.lease_ms = lease_ms)
    }

    pub(super) fn set_pause_allowance(
        &mut self,
        fixed: FixedAllowance,
    ) -> Result<ApplyReply, ApplyError> {
        self.check_cluster_version(fixed.version)?;
        fixed.check().map_err(ApplyError::Invalid)?;
        self.edit_cluster(|cluster| cluster.pause_allowance_ms = fixed.ms)
    }

    /// Makes `manager` the only member of the group.
    ///
    /// Workers may hold endpoints that are newer than the recovered state, and they ignore older versions. The
    /// endpoints version is therefore set to this entry's index, which exceeds every index that the workers have seen.
    pub(super) fn recover_quorum(
        &mut self,
        version: u64,
        id: NodeId,
        manager: &ManagerMember,
    ) -> Result<ApplyReply, ApplyError> {
        self.check_cluster_version(version)?;
        self.state.tables.endpoints_version = self.index;
        let managers = self.state.cluster().into_iter().flat_map(|cluster| cluster.managers.keys());
        let dropped: Vec<NodeId> = managers.copied().filter(|other| *other != id).collect();
        for other in dropped {
            self.revoke_node(other);
        }
        self.edit_cluster(|cluster| cluster.managers = [(id, manager.clone())].into())
    }
}
