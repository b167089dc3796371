//! Changes of the voters that are cut off.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;

use super::fixture::{Group, bootstrap, hang_timeout, within, write};
use crate::RaftNode;
use crate::types::{Membership, Node, Payload};

fn voters(node: &RaftNode) -> Vec<BTreeSet<u64>> {
    node.raft().metrics().borrow_watched().membership_config.get_joint_config().clone()
}

/// Two voters and a manager that only learns.
async fn two_and_a_spare() -> Group {
    let group = Group::strangers(3, |_| {}).await;
    let first = group.managers[0].node();
    first.bootstrap(bootstrap()).await.unwrap();
    for (manager, learner) in group.managers[1..].iter().zip([false, true]) {
        first.add_manager(manager.id, &manager.address.to_string(), learner).await.unwrap();
    }
    group
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_leads_finishes_a_change_that_was_left_half_done() {
    let mut group = two_and_a_spare().await;
    let nodes: BTreeMap<u64, Node> =
        group.managers.iter().map(|m| (m.id.0, Node::new(m.address))).collect();
    let half_done =
        || Membership::new(vec![[1, 2].into(), [1, 2, 3].into()], nodes.clone()).expect("two sets");
    let first = group.managers[0].node();
    first.raft().append_membership(half_done(), Payload::Blank, []).await.unwrap();
    let whole = |node: &RaftNode| (voters(node) == [[1, 2, 3].into()]).then_some(());
    within(hang_timeout(), || whole(first)).await.expect("the second step is missing");

    // Now one may fail.
    group.managers[1].kill().await;
    let leader = group.leader().await;
    group.managers[leader].node().propose(write(1)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_goes_away_does_not_cut_a_change() {
    let group = two_and_a_spare().await;
    let first = group.managers[0].node();
    let spare = group.managers[2].id;
    for round in 0..20 {
        let patience = Duration::from_micros(500 * round);
        // It may well be done in time.
        let _ = tokio::time::timeout(patience, first.promote_here(spare)).await;
        // Also what was not begun is whole.
        let whole = || (voters(first).len() == 1).then_some(());
        within(hang_timeout(), whole).await.expect("the change is left half-done");
        first.demote_here(spare).await.unwrap();
        assert_eq!(voters(first), [[1, 2].into()]);
    }
}
