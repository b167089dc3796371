//! Snapshots that cannot be written.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::fixture::{Group, hang_timeout, within, write};
use crate::disk::sim::SimDisk;

#[tokio::test(flavor = "multi_thread")]
async fn managers_go_on_without_room_for_a_snapshot_and_write_it_later() {
    let disks = Mutex::new(Vec::new());
    let group = Group::start(3, |config| {
        let disk = SimDisk::default();
        disks.lock().unwrap().push(disk.clone());
        config.disk = Arc::new(disk);
        config.snapshot_every = 50;
        config.timing.snapshot_again = Duration::from_millis(200);
    })
    .await;
    let disks = disks.into_inner().unwrap();
    // The log has its segment; anything new does not fit.
    disks.iter().for_each(|disk| disk.limit_space(100));
    let failures = || -> Vec<String> {
        group.managers.iter().filter_map(|manager| manager.node().snapshot_failure()).collect()
    };
    for number in 1000..1100 {
        group.managers[0].node().propose(write(number)).await.unwrap();
    }
    let all = || (failures().len() == 3).then(failures);
    let said = within(hang_timeout(), all).await.expect("all say that it failed");
    assert!(said.iter().all(|reason| reason.contains("No space left")), "{said:?}");
    // A failed write of the small file `heard` leaves an empty file, which the next write replaces.
    let unfinished = |disk: &SimDisk| {
        disk.paths().iter().any(|path| {
            path.extension().is_some_and(|kind| kind == "tmp") && !path.ends_with("heard.tmp")
        })
    };
    // Each retry of the snapshot creates a temporary file and removes it again.
    let none = || (!disks.iter().any(unfinished)).then_some(());
    within(hang_timeout(), none).await.expect("an unfinished file takes room");
    group.managers[1].node().propose(write(2000)).await.expect("the log has room");

    disks.iter().for_each(SimDisk::recover);
    let saved = || {
        let saved = |node: &crate::RaftNode| node.status().snapshot.is_some();
        (failures().is_empty() && group.managers.iter().all(|m| saved(m.node()))).then_some(())
    };
    within(hang_timeout(), saved).await.expect("they are written once there is room");
    let index = group.managers[2].node().propose(write(2001)).await.unwrap().index;
    group.agree_at(index).await;
}
