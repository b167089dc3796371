//! Runs openraft's storage test suite against this crate's log and state machine, with real files.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use cluster_daemon::BackgroundExecutor;
use cluster_model::ClusterVersion;

use crate::config::ThreadingMode;
use crate::disk::{Disk, OsDisk};
use crate::log::{LogOwner, LogSettings, RaftLog};
use crate::snapshot::SnapshotStore;
use crate::state_machine::{StateMachine, StatePublisher};
use crate::storage::LogStore;
use crate::types::Types;

struct DiskStoreBuilder;

impl StoreBuilder<Types, LogStore, StateMachine, TempDir> for DiskStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<Types>> {
        let dir = TempDir::new().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(OsDisk);
        let snapshots =
            SnapshotStore::open(disk.clone(), &dir.path().join("snapshots"), 1).unwrap();
        let machine = StateMachine::open(
            snapshots,
            StatePublisher::new(),
            ClusterVersion::CURRENT,
            BackgroundExecutor::default(),
        )
        .unwrap();
        let owner = LogOwner { cluster_id: 1, node_id: 1 };
        let settings = LogSettings { segment_bytes: 8192, cache_bytes: 2048 };
        let (log, _thread) =
            RaftLog::open(disk, &dir.path().join("log"), owner, settings, ThreadingMode::Dedicated)
                .unwrap();
        Ok((dir, LogStore(log), machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn store_passes_openraft_test_suite() {
    Suite::test_all(DiskStoreBuilder).await.unwrap();
}
