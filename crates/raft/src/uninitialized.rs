//! Uninitialized managers, which have no log entry and have never voted.
//!
//! Only an uninitialized manager may start over under another id. Normally only a joining manager is uninitialized,
//! because a manager becomes a voter after it has replicated the log. An uninitialized voter has therefore lost its
//! log, including the record of its votes. It must not vote, because a second vote in the same term could elect two
//! leaders.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use cluster_pb::raft::v1 as pb;
use tonic::Status;

use super::disk::Disk;
use super::error::StorageError;
use super::log;
use super::node::RaftNode;

impl RaftNode {
    /// Returns whether `dir` contains a Raft log, from which a starting manager would resume.
    pub fn dir_has_log(disk: &dyn Disk, dir: &Path) -> Result<bool, StorageError> {
        let dir = log::log_dir(dir);
        match disk.list(&dir) {
            Ok(names) => Ok(names.iter().any(|name| name.ends_with(".log"))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(StorageError::io("list", &dir)(error)),
        }
    }

    /// Returns whether this manager has no vote, no log entry and no snapshot.
    pub fn is_uninitialized(&self) -> bool {
        let has_voted = self.log().vote().is_some_and(|vote| vote.term > 0);
        !has_voted
            && self.log().purged_and_last() == (None, None)
            && self.snapshots().current().is_none()
    }

    /// Shuts down an uninitialized manager and deletes its log, so that it can start under another id.
    ///
    /// # Errors
    ///
    /// Fails if the manager has voted or stored an entry by now. It is then shut down, but nothing is deleted.
    pub async fn shutdown_and_erase(&self) -> Result<(), StorageError> {
        self.shutdown().await;
        // Check after the shutdown, when no vote request or append can arrive any more.
        if !self.is_uninitialized() {
            let reason =
                "other managers depend on its vote or entries, so it cannot be erased".to_owned();
            return Err(StorageError::Stopped { reason });
        }
        let (disk, dir) = (&self.config().disk, log::log_dir(&self.config().dir));
        let remove = || {
            disk.list(&dir)?.iter().try_for_each(|name| disk.remove(&dir.join(name)))?;
            disk.sync_dir(&dir)
        };
        remove().map_err(StorageError::io("clear", &dir))
    }

    /// Rejects a vote request while this manager is uninitialized.
    pub(super) fn check_can_vote(&self) -> Result<(), Status> {
        if self.is_uninitialized() {
            Err(Status::unavailable("this manager has no log, so it cannot vote"))
        } else {
            Ok(())
        }
    }

    /// Rejects an append if the leader has recorded a log position (`pb::Held`) for this manager, but this manager is
    /// uninitialized.
    pub(super) fn check_log_not_lost(
        &self,
        positions: &BTreeMap<u64, pb::Held>,
    ) -> Result<(), Status> {
        match positions.get(&self.id().0) {
            Some(position) if self.is_uninitialized() => {
                self.rollback_detector().report_lost_log((*position).into());
                Err(Status::unavailable("this manager has lost its log"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::RaftNode;
    use crate::tests::fixture::{TestGroup, TestManager, bootstrap_command};

    #[tokio::test(flavor = "multi_thread")]
    async fn only_uninitialized_manager_can_be_erased() {
        let group = TestGroup::start_unjoined(2, |_| {}).await;
        let [first, joining] = &group.managers[..] else { panic!("two managers") };
        let has_log = |manager: &TestManager| {
            RaftNode::dir_has_log(&*manager.config.disk, &manager.config.dir).unwrap()
        };
        assert!(has_log(joining) && joining.node().is_uninitialized());
        joining.node().shutdown_and_erase().await.unwrap();
        assert!(!has_log(joining));

        first.node().bootstrap(bootstrap_command()).await.unwrap();
        assert!(!first.node().is_uninitialized());
        first.node().shutdown_and_erase().await.unwrap_err();
        assert!(has_log(first));
    }
}
