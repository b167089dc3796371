use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::timeout;

use super::fixture::{TestGroup, bootstrap_command, hang_timeout, poll_until, write_command};
use crate::leadership::is_caught_up;

/// Each tick of openraft's timer publishes the metrics, so they stay unchanged only while the timer is stopped.
#[tokio::test(flavor = "multi_thread")]
async fn timer_stops_while_the_leader_is_alone() {
    let group = TestGroup::start_unjoined(2, |_| {}).await;
    let (leader, joining) = (group.managers[0].node(), &group.managers[1]);
    leader.bootstrap(bootstrap_command()).await.unwrap();
    let mut metrics = leader.raft().metrics();
    let quiet_period = joining.config.timing.heartbeat_interval * 5;
    let become_quiet = async { while timeout(quiet_period, metrics.changed()).await.is_ok() {} };
    timeout(hang_timeout(), become_quiet).await.expect("the timer stops");

    leader.add_manager(joining.id, &joining.address.to_string(), false).await.unwrap();
    let last_acked = || leader.raft().metrics().borrow_watched().last_quorum_acked;
    for _ in 0..10 {
        let before = last_acked();
        let is_acked_again = || (last_acked() > before).then_some(());
        poll_until(hang_timeout(), is_acked_again).await.expect("heartbeats are sent");
    }
}

/// Both in-flight and later writes succeed during a leadership handover.
#[tokio::test(flavor = "multi_thread")]
async fn writes_succeed_during_leadership_handover() {
    let group = TestGroup::start(3, |_| {}).await;
    let next_number = Arc::new(AtomicU64::new(1000));
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = group
        .managers
        .iter()
        .flat_map(|manager| {
            (0..4).map(|_| {
                let (node, next_number, stop) =
                    (manager.node().clone(), next_number.clone(), stop.clone());
                tokio::spawn(async move {
                    let mut failed = Vec::new();
                    while !stop.load(Ordering::Relaxed) {
                        let number = next_number.fetch_add(1, Ordering::Relaxed);
                        if let Err(error) = node.propose(write_command(number)).await {
                            failed.push(format!("{number}: {error}"));
                        }
                    }
                    failed
                })
            })
        })
        .collect();
    for _ in 0..3 {
        let before = next_number.load(Ordering::Relaxed);
        let has_progress = || (next_number.load(Ordering::Relaxed) > before + 100).then_some(());
        poll_until(hang_timeout(), has_progress).await.expect("writes make progress");
        let leader = group.leader().await;
        let old_leader = group.managers[leader].node();
        let successor =
            old_leader.hand_over_leadership().await.expect("another manager becomes the leader");
        assert_ne!(successor, group.managers[leader].id);
        assert!(
            is_caught_up(&old_leader.raft().metrics().borrow_watched()),
            "the old leader has not caught up"
        );
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        assert_eq!(writer.await.unwrap(), Vec::<String>::new());
    }
    let follower = (group.leader().await + 1) % 3;
    assert_eq!(
        group.managers[follower].node().hand_over_leadership().await,
        None,
        "a follower cannot hand over"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn voters_can_be_promoted_demoted_and_swapped() {
    let group = TestGroup::start_unjoined(4, |_| {}).await;
    let first = group.managers[0].node();
    first.bootstrap(super::fixture::bootstrap_command()).await.unwrap();
    let address = |index: usize| group.managers[index].address.to_string();
    let id = |index: usize| group.managers[index].id;
    first.add_manager(id(1), &address(1), false).await.unwrap();
    first.add_manager(id(2), &address(2), true).await.unwrap();
    first.add_manager(id(3), &address(3), true).await.unwrap();
    let voters = || {
        let members = first.members();
        members
            .into_iter()
            .filter(|member| member.voter)
            .map(|member| member.id.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(voters(), [1, 2]);
    let statuses = first.peer_statuses().expect("the first manager is the leader");
    assert_eq!(statuses.len(), 4);
    let all_caught_up = || {
        let statuses = first.peer_statuses()?;
        statuses
            .iter()
            .all(|status| status.since_last_contact.is_some() && status.lag == 0)
            .then_some(())
    };
    poll_until(hang_timeout(), all_caught_up)
        .await
        .expect("all managers respond, including learners");
    assert_eq!(group.managers[1].node().peer_statuses(), None, "only the leader has peer statuses");
    first.promote_learner(id(2)).await.unwrap();
    assert_eq!(voters(), [1, 2, 3]);
    first.swap_voter(id(3), id(2)).await.unwrap();
    assert_eq!(voters(), [1, 2, 4]);
    first.demote_voter(id(3)).await.unwrap();
    assert_eq!(voters(), [1, 2]);
    assert_eq!(first.members().len(), 4, "demoted voters remain learners");
    let index = first.propose(write_command(77)).await.unwrap().index;
    group.assert_converged(index).await;
}
