//! Tests of snapshots that cannot be written.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::fixture::{TestGroup, hang_timeout, poll_until, write_command};
use crate::disk::sim::SimDisk;

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_failure_on_full_disk_is_retried() {
    let disks = Mutex::new(Vec::new());
    let group = TestGroup::start(3, |config| {
        let disk = SimDisk::default();
        disks.lock().unwrap().push(disk.clone());
        config.disk = Arc::new(disk);
        config.snapshot_entries = 50;
        config.timing.snapshot_retry_delay = Duration::from_millis(200);
    })
    .await;
    let disks = disks.into_inner().unwrap();
    // The log's segment is preallocated, but no new file fits.
    disks.iter().for_each(|disk| disk.limit_space(100));
    let failures = || -> Vec<String> {
        group.managers.iter().filter_map(|manager| manager.node().snapshot_failure()).collect()
    };
    for number in 1000..1100 {
        group.managers[0].node().propose(write_command(number)).await.unwrap();
    }
    let all_failed = || (failures().len() == 3).then(failures);
    let reasons = poll_until(hang_timeout(), all_failed)
        .await
        .expect("all managers report the failed snapshot");
    assert!(reasons.iter().all(|reason| reason.contains("No space left")), "{reasons:?}");
    // Ignore `heard.tmp`, the temporary file for the peers' log positions. A failed write leaves it behind empty, and
    // the next write replaces it.
    let has_tmp_file = |disk: &SimDisk| {
        disk.paths().iter().any(|path| {
            path.extension().is_some_and(|extension| extension == "tmp")
                && !path.ends_with("heard.tmp")
        })
    };
    // Each retry of the snapshot creates a temporary file and removes it again.
    let no_tmp_files = || (!disks.iter().any(has_tmp_file)).then_some(());
    poll_until(hang_timeout(), no_tmp_files).await.expect("a temporary file was left behind");
    group.managers[1].node().propose(write_command(2000)).await.expect("the log still has space");

    disks.iter().for_each(SimDisk::clear_faults);
    let all_saved = || {
        let has_snapshot = |node: &crate::RaftNode| node.status().snapshot_index.is_some();
        (failures().is_empty() && group.managers.iter().all(|m| has_snapshot(m.node())))
            .then_some(())
    };
    poll_until(hang_timeout(), all_saved).await.expect("snapshots are written once there is space");
    let index = group.managers[2].node().propose(write_command(2001)).await.unwrap().index;
    group.assert_converged(index).await;
}
