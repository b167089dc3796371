//! Checks the versions of the group's members before a command is appended or a voter is added.

use cluster_model::{ClusterVersion, NodeId, format};

use super::RaftNode;
use crate::peer_versions::VersionConflict;

impl RaftNode {
    /// Checks that every manager can apply an encoded command. On a follower the check always passes, because only the
    /// leader appends.
    pub(crate) fn check_versions(&self, command: &[u8]) -> Result<(), VersionConflict> {
        let required = format::version_of(command);
        let is_leader = || self.leader().is_some_and(|(id, _)| id == self.id());
        // All managers have already agreed on the cluster's version, so a command of that version or an older one needs
        // no check. A manager that is older than the cluster's version stops by itself, and must not block the other
        // managers.
        if required <= self.with_view(|view| view.state.version()) || !is_leader() {
            return Ok(());
        }
        let mut members = self.members();
        // Every supported manager reads the commands of the previous release. For such a command, managers that have not
        // reported a version are therefore skipped.
        members.retain(|member| {
            required > ClusterVersion::PREVIOUS
                || self.peer_versions().reported_version(member.id).is_some()
        });
        members.sort_by_key(|member| member.id);
        members.into_iter().try_for_each(|member| {
            self.peer_versions().check_supports(member.id, member.address, required)
        })
    }

    /// Returns the newest version that all managers are assumed to support, or `None` while still waiting for a manager
    /// to report its version.
    pub fn common_version(&self) -> Option<ClusterVersion> {
        let versions = self.peer_versions();
        self.members().iter().try_fold(versions.own_version(), |common, member| {
            Some(common.min(versions.assumed_version(member.id)?))
        })
    }

    /// Returns whether every manager, reachable or not, has reported at least this version.
    pub fn all_report_version(&self, version: ClusterVersion) -> bool {
        self.members()
            .iter()
            .all(|member| self.peer_versions().reported_version(member.id) >= Some(version))
    }

    /// Checks that a new voter is not older than the oldest current voter or the cluster's version, so that the group
    /// never loses features.
    pub(crate) fn check_new_voter_version(&self, id: NodeId) -> Result<(), String> {
        let versions = self.peer_versions();
        let voters = self.members().into_iter().filter(|member| member.voter && member.id != id);
        let min_version =
            voters.map(|voter| versions.reported_version(voter.id).unwrap_or_default()).min();
        let min_version =
            min_version.unwrap_or_default().max(self.with_view(|view| view.state.version()));
        match versions.reported_version(id) {
            Some(reported) if reported < min_version => Err(format!(
                "manager {id} runs an older program than the others: it has version {reported}, they have {min_version}; start \
                 the newer program there and join again"
            )),
            _ => Ok(()),
        }
    }
}
