//! Managers whose folder was put back from a copy.

use std::path::Path;
use std::process::Command;

use super::fixture::{Group, hang_timeout, write};

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(copied.success());
}

/// Writes, copies the folder of a manager that does not lead, and writes more. Then that one stops and
/// gets its old folder.
async fn put_back(group: &mut Group) -> usize {
    group.managers[0].node().propose(write(1)).await.unwrap();
    let old = (group.leader().await + 1) % 3;
    let folder = group.managers[old].config.dir.clone();
    let aside = folder.with_extension("copy");
    group.managers[old].kill().await;
    copy(&folder, &aside);
    group.managers[old].start().await;
    let mut index = 0;
    for number in 1000..1100 {
        index = group.managers[0].node().propose(write(number)).await.unwrap().index;
    }
    group.agree_at(index).await;
    group.managers[old].kill().await;
    std::fs::remove_dir_all(&folder).unwrap();
    std::fs::rename(&aside, &folder).unwrap();
    old
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_was_put_back_takes_no_part() {
    let mut group = Group::start(3, |_| {}).await;
    let old = put_back(&mut group).await;
    group.managers[old].start().await;
    let back = group.managers[old].node();
    let reason = tokio::time::timeout(hang_timeout(), back.went_back()).await;
    let reason = reason.expect("it is told");
    assert!(reason.contains("went back in time"), "{reason}");

    // The others cannot use its vote.
    let other = (group.leader().await + 1..).map(|at| at % 3).find(|at| *at != old).unwrap();
    group.managers[other].kill().await;
    let leader = group.running().find(|manager| manager.id != group.managers[old].id).unwrap();
    leader.node().propose(write(5000)).await.expect_err("a majority needs the one that forgot");
    group.managers[other].start().await;
    let leader = group.leader().await;
    group.managers[leader].node().propose(write(5001)).await.unwrap();
}

/// Nobody remembers it but on disk.
#[tokio::test(flavor = "multi_thread")]
async fn also_when_all_start_at_once() {
    let mut group = Group::start(3, |_| {}).await;
    let old = put_back(&mut group).await;
    let others = [(old + 1) % 3, (old + 2) % 3];
    for at in others {
        group.managers[at].node().shutdown().await;
        group.managers[at].kill().await;
    }
    for at in [old, others[0], others[1]] {
        group.managers[at].start().await;
    }
    let back = group.managers[old].node();
    tokio::time::timeout(hang_timeout(), back.went_back()).await.expect("it is told");
    let leader = group.leader().await;
    let view = group.managers[leader].node().read_index().await.unwrap();
    assert_eq!(view.state.node_count(), 101, "nothing that was acknowledged is lost");
}

/// Its certificate alone came back: it looks like a newcomer, who would vote for anybody.
#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_lost_its_log_has_no_vote() {
    let mut group = Group::start(3, |_| {}).await;
    let mut index = 0;
    for number in 1000..1010 {
        index = group.managers[0].node().propose(write(number)).await.unwrap().index;
    }
    group.agree_at(index).await;
    let leader = group.leader().await;
    let [lost, other] = [(leader + 1) % 3, (leader + 2) % 3];
    group.managers[lost].kill().await;
    group.managers[leader].node().shutdown().await;
    group.managers[leader].kill().await;
    std::fs::remove_dir_all(&group.managers[lost].config.dir).unwrap();
    group.managers[lost].start().await;
    let writing = group.managers[other].node().propose(write(2)).await;
    writing.expect_err("a majority needs the one that forgot");

    group.managers[leader].start().await;
    let back = group.managers[lost].node();
    let reason = tokio::time::timeout(hang_timeout(), back.went_back()).await;
    let reason = reason.expect("it is told");
    assert!(reason.contains("went back in time"), "{reason}");
    group.leader().await;
    group.managers[leader].node().propose(write(3)).await.unwrap();
}

/// After a power cut two of three must do.
#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_start_without_the_third() {
    let mut group = Group::start(3, |_| {}).await;
    group.managers[0].node().propose(write(1)).await.unwrap();
    for manager in &mut group.managers {
        manager.kill().await;
    }
    group.managers[1].start().await;
    group.managers[2].start().await;
    let leader = group.leader().await;
    group.managers[leader].node().propose(write(2)).await.unwrap();
}
