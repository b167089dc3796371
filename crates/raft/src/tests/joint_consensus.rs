//! Tests of interrupted changes of voters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;

use super::fixture::{TestGroup, bootstrap_command, hang_timeout, poll_until, write_command};
use crate::RaftNode;
use crate::types::{Membership, Node, Payload};

fn voter_sets(node: &RaftNode) -> Vec<BTreeSet<u64>> {
    node.raft().metrics().borrow_watched().membership_config.get_joint_config().clone()
}

/// Starts a group with two voters and one learner.
async fn two_voters_and_a_learner() -> TestGroup {
    let group = TestGroup::start_unjoined(3, |_| {}).await;
    let first = group.managers[0].node();
    first.bootstrap(bootstrap_command()).await.unwrap();
    for (manager, learner) in group.managers[1..].iter().zip([false, true]) {
        first.add_manager(manager.id, &manager.address.to_string(), learner).await.unwrap();
    }
    group
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_finishes_interrupted_joint_change() {
    let mut group = two_voters_and_a_learner().await;
    let nodes: BTreeMap<u64, Node> =
        group.managers.iter().map(|m| (m.id.0, Node::new(m.address))).collect();
    let joint_config =
        || Membership::new(vec![[1, 2].into(), [1, 2, 3].into()], nodes.clone()).expect("two sets");
    let first = group.managers[0].node();
    first.raft().append_membership(joint_config(), Payload::Blank, []).await.unwrap();
    let has_one_voter_set =
        |node: &RaftNode| (voter_sets(node) == [[1, 2, 3].into()]).then_some(());
    poll_until(hang_timeout(), || has_one_voter_set(first))
        .await
        .expect("the group is still in joint consensus");

    // With three voters, the group now tolerates one failure.
    group.managers[1].kill().await;
    let leader = group.leader().await;
    group.managers[leader].node().propose(write_command(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_request_does_not_interrupt_change() {
    let group = two_voters_and_a_learner().await;
    let first = group.managers[0].node();
    let learner_id = group.managers[2].id;
    for round in 0..20 {
        let timeout = Duration::from_micros(500 * round);
        // The change may or may not finish before the timeout.
        let _ = tokio::time::timeout(timeout, first.promote_learner(learner_id)).await;
        // Whether or not the change was started, the group must end up with a single voter set.
        let has_one_voter_set = || (voter_sets(first).len() == 1).then_some(());
        poll_until(hang_timeout(), has_one_voter_set)
            .await
            .expect("the group is still in joint consensus");
        first.demote_voter(learner_id).await.unwrap();
        assert_eq!(voter_sets(first), [[1, 2].into()]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn learner_without_the_log_does_not_become_a_voter() {
    let mut group = TestGroup::start_unjoined(2, |_| {}).await;
    group.managers[1].kill().await;
    let (first, second) = (group.managers[0].node(), &group.managers[1]);
    first.bootstrap(bootstrap_command()).await.unwrap();
    first.raft().add_learner(second.id.0, Node::new(second.address), false).await.unwrap();
    first.promote_learner(second.id).await.unwrap_err();
    first.swap_voter(second.id, first.id()).await.unwrap_err();
    assert_eq!(voter_sets(first), [[1].into()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_leader_does_not_count_on_a_dead_voter() {
    let mut group = TestGroup::start(3, |_| {}).await;
    let dead = group.leader().await;
    group.managers[dead].kill().await;
    let leader = group.leader().await;
    let follower = group.managers[3 - dead - leader].id;
    let node = group.managers[leader].node();
    node.demote_voter(follower).await.unwrap_err();
    node.remove_manager(follower).await.unwrap_err();
    assert_eq!(voter_sets(node), [[1, 2, 3].into()]);
    node.propose(write_command(1)).await.unwrap();
    node.remove_manager(group.managers[dead].id).await.unwrap();
}
