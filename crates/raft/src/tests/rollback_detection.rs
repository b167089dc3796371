//! Tests of managers whose directory was restored from an old copy.

use std::path::Path;
use std::process::Command;

use super::fixture::{TestGroup, hang_timeout, write_command};

fn copy_dir(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(copied.success());
}

/// Writes, copies a follower's directory, and writes more. Then stops the follower, restores the copy, and returns the
/// follower's index.
async fn roll_back_a_follower(group: &mut TestGroup) -> usize {
    group.managers[0].node().propose(write_command(1)).await.unwrap();
    let restored = (group.leader().await + 1) % 3;
    let dir = group.managers[restored].config.dir.clone();
    let backup = dir.with_extension("copy");
    group.managers[restored].kill().await;
    copy_dir(&dir, &backup);
    group.managers[restored].start().await;
    let mut index = 0;
    for number in 1000..1100 {
        index = group.managers[0].node().propose(write_command(number)).await.unwrap().index;
    }
    group.assert_converged(index).await;
    group.managers[restored].kill().await;
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&backup, &dir).unwrap();
    restored
}

#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_manager_does_not_participate() {
    let mut group = TestGroup::start(3, |_| {}).await;
    let restored = roll_back_a_follower(&mut group).await;
    group.managers[restored].start().await;
    let node = group.managers[restored].node();
    let reason = tokio::time::timeout(hang_timeout(), node.wait_for_log_rollback()).await;
    let reason = reason.expect("the rollback is detected");
    assert!(reason.contains("went back in time"), "{reason}");

    // The restored manager does not count towards the quorum.
    let other_follower = (group.leader().await + 1..)
        .map(|index| index % 3)
        .find(|index| *index != restored)
        .unwrap();
    group.managers[other_follower].kill().await;
    let leader = group.running().find(|manager| manager.id != group.managers[restored].id).unwrap();
    leader
        .node()
        .propose(write_command(5000))
        .await
        .expect_err("no quorum without the restored manager");
    group.managers[other_follower].start().await;
    let leader = group.leader().await;
    group.managers[leader].node().propose(write_command(5001)).await.unwrap();
}

/// After a restart of all managers, only the persisted positions can reveal the rollback.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_is_detected_after_full_restart() {
    let mut group = TestGroup::start(3, |_| {}).await;
    let restored = roll_back_a_follower(&mut group).await;
    let others = [(restored + 1) % 3, (restored + 2) % 3];
    for index in others {
        group.managers[index].node().shutdown().await;
        group.managers[index].kill().await;
    }
    for index in [restored, others[0], others[1]] {
        group.managers[index].start().await;
    }
    let node = group.managers[restored].node();
    tokio::time::timeout(hang_timeout(), node.wait_for_log_rollback())
        .await
        .expect("the rollback is detected");
    let leader = group.leader().await;
    let view = group.managers[leader].node().linearizable_read().await.unwrap();
    assert_eq!(view.state.node_count(), 101, "no acknowledged write is lost");
}

/// Only the manager's certificate was restored, not its log. The manager then looks like a new manager, and without a
/// check it would vote for any candidate.
#[tokio::test(flavor = "multi_thread")]
async fn manager_with_lost_log_does_not_vote() {
    let mut group = TestGroup::start(3, |_| {}).await;
    let mut index = 0;
    for number in 1000..1010 {
        index = group.managers[0].node().propose(write_command(number)).await.unwrap().index;
    }
    group.assert_converged(index).await;
    let leader = group.leader().await;
    let [lost, other] = [(leader + 1) % 3, (leader + 2) % 3];
    group.managers[lost].kill().await;
    group.managers[leader].node().shutdown().await;
    group.managers[leader].kill().await;
    std::fs::remove_dir_all(&group.managers[lost].config.dir).unwrap();
    group.managers[lost].start().await;
    let result = group.managers[other].node().propose(write_command(2)).await;
    result.expect_err("no quorum without the manager that lost its log");

    group.managers[leader].start().await;
    let node = group.managers[lost].node();
    let reason = tokio::time::timeout(hang_timeout(), node.wait_for_log_rollback()).await;
    let reason = reason.expect("the lost log is detected");
    assert!(reason.contains("went back in time"), "{reason}");
    group.leader().await;
    group.managers[leader].node().propose(write_command(3)).await.unwrap();
}

/// After a power outage, two of three managers must be enough to start.
#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_managers_start_without_the_third() {
    let mut group = TestGroup::start(3, |_| {}).await;
    group.managers[0].node().propose(write_command(1)).await.unwrap();
    for manager in &mut group.managers {
        manager.kill().await;
    }
    group.managers[1].start().await;
    group.managers[2].start().await;
    let leader = group.leader().await;
    group.managers[leader].node().propose(write_command(2)).await.unwrap();
}
