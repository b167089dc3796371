//! Managers of two releases in one group: some understand a set of commands that others do not
//! know.

use std::time::Duration;

use bytes::Bytes;
use cluster_model::{ClusterVersion, Command, Envelope, NodeId, format};
use cluster_pb::raft::v1 as pb;
use cluster_pb::raft::v1::raft_client::RaftClient;
use tokio::time::Instant;

use super::fixture::{Group, bootstrap, connector, hang_timeout, write};
use crate::propose::Failure;
use crate::{RaftConfig, RaftNode};

/// The version that managers of 0.3.0 report.
const OLD: ClusterVersion = ClusterVersion(11);
const NEW: ClusterVersion = ClusterVersion::V0_4;

fn newer(command: &Command) -> Bytes {
    format::encode_command(&Envelope { version: NEW, ..command.clone().into() }).unwrap().into()
}

fn understands(version: ClusterVersion) -> impl Fn(&mut RaftConfig) {
    move |config| config.version = version
}

/// Starts a group that was founded by the old release and then upgraded, without raising the cluster's version.
async fn upgraded_group() -> Group {
    let mut group = Group::start(3, understands(OLD)).await;
    for at in 0..3 {
        restart(&mut group, at, NEW).await;
    }
    let leader = group.leader().await;
    let deadline = Instant::now() + hang_timeout();
    while !group.managers[leader].node().all_report(NEW) {
        assert!(Instant::now() < deadline, "a manager did not report its version");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    group
}

/// Restarts a manager as a program of this version.
async fn restart(group: &mut Group, at: usize, version: ClusterVersion) {
    let manager = &mut group.managers[at];
    if manager.is_running() {
        manager.kill().await;
    }
    manager.config.version = version;
    manager.start().await;
}

/// Proposes a newer command at whoever leads, until that is done or refused for good: who leads may
/// change, and a new leader has not heard everybody yet.
async fn propose_newer(group: &Group, number: u64) -> Result<u64, String> {
    let deadline = Instant::now() + hang_timeout();
    loop {
        let leader = group.managers[group.leader().await].node();
        let failure = match leader.propose_here(newer(&write(number)), hang_timeout()).await {
            Ok((index, _)) => return Ok(index),
            Err(Failure::NotUnderstood(reason)) if reason.contains("older program") => {
                return Err(reason);
            }
            Err(failure) => failure,
        };
        assert!(Instant::now() < deadline, "{failure:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// As `propose_newer`, until nobody is taken for an older program any more: the leader believes
/// what it heard last until the upgraded manager speaks.
async fn propose_newer_at_last(group: &Group, number: u64) -> u64 {
    let deadline = Instant::now() + hang_timeout();
    loop {
        match propose_newer(group, number).await {
            Ok(index) => return index,
            Err(reason) => assert!(Instant::now() < deadline, "{reason}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_command_waits_until_every_manager_understands_it() {
    let mut group = Group::start(3, understands(OLD)).await;
    for at in [0, 1] {
        restart(&mut group, at, NEW).await;
    }
    let before = group.managers[0].node().propose(write(100)).await.unwrap();
    // The leader may still name a restarted manager, until that manager has answered it.
    let (address, deadline) =
        (group.managers[2].address.to_string(), Instant::now() + hang_timeout());
    loop {
        let reason = propose_newer(&group, 200).await.unwrap_err();
        if reason.contains(&address) && reason.contains("version 13") {
            break;
        }
        assert!(Instant::now() < deadline, "{reason}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // What all understand goes on, and the group agrees.
    let after = group.managers[2].node().propose(write(101)).await.unwrap();
    assert!(after.index > before.index);
    group.agree_at(after.index).await;
    assert!(group.managers[0].node().view().state.node(NodeId(200)).is_none());

    // The last one is upgraded: it says so by itself, with its first answer.
    restart(&mut group, 2, NEW).await;
    let index = propose_newer_at_last(&group, 200).await;
    group.agree_at(index).await;
    assert!(group.managers[2].node().view().state.node(NodeId(200)).is_some());
}

fn says_so(reason: &str) {
    for text in ["log index", "version 13", "start the newer program"] {
        assert!(reason.contains(text), "does not say `{text}`: {reason}");
    }
}

/// As after a downgrade.
#[tokio::test(flavor = "multi_thread")]
async fn a_manager_that_meets_a_newer_command_stops_and_says_why() {
    let mut group = upgraded_group().await;
    let away = (group.leader().await + 1) % 3;
    group.managers[away].kill().await;
    // The leader heard it while it joined, and takes its word.
    let index = propose_newer(&group, 200).await.unwrap();
    restart(&mut group, away, OLD).await;
    let node = group.managers[away].node().clone();
    says_so(&tokio::time::timeout(hang_timeout(), node.failed()).await.unwrap());
    assert!(node.view().applied_index < index, "it went past what it does not know");
    assert!(node.view().state.node(NodeId(200)).is_none());
    drop(node);
    // The others go on without it, and it comes back once it is upgraded again.
    let other = group.leader().await;
    let later = group.managers[other].node().propose(write(201)).await.unwrap();
    restart(&mut group, away, NEW).await;
    group.agree_at(later.index).await;
    assert!(group.managers[away].node().view().state.node(NodeId(200)).is_some());

    // Now the command is in its own log: as an older program it does not even start.
    group.managers[away].kill().await;
    let mut config = group.managers[away].config.clone();
    config.version = OLD;
    let error = RaftNode::start(config, connector()).await.err().expect("it must not start");
    says_so(&error.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_program_cannot_join_a_group_that_is_past_it() {
    let last_is_older = |config: &mut RaftConfig| {
        config.version = if config.node_id == NodeId(3) { OLD } else { NEW };
    };
    let group = Group::strangers(3, last_is_older).await;
    let first = group.managers[0].node();
    first.bootstrap(bootstrap()).await.unwrap();
    let (second, third) = (&group.managers[1], &group.managers[2]);
    first.add_manager(second.id, &second.address.to_string(), false).await.unwrap();
    let error = first.add_manager(third.id, &third.address.to_string(), false).await.unwrap_err();
    assert!(error.to_string().contains("older program"), "{error}");
    assert_eq!(first.members().len(), 2, "it stays a member");
}

/// So that the loss of a leader holds no newer command up.
#[tokio::test(flavor = "multi_thread")]
async fn followers_know_what_the_others_understand() {
    let mut group = Group::start(3, understands(NEW)).await;
    let all: Vec<u64> = group.managers.iter().map(|manager| manager.id.0).collect();
    let deadline = Instant::now() + hang_timeout();
    for manager in &group.managers {
        while manager.node().peer_versions().all().into_keys().collect::<Vec<_>>() != all {
            assert!(Instant::now() < deadline, "it was not told");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    let leader = group.leader().await;
    group.managers[leader].kill().await;
    propose_newer(&group, 200).await.unwrap();
}

/// A command of the cluster's version does not wait for the version of an unreachable manager.
#[tokio::test(flavor = "multi_thread")]
async fn commands_that_all_know_need_nobodys_word() {
    let mut group = Group::start(3, |_| ()).await;
    let away = (group.leader().await + 1) % 3;
    group.managers[away].kill().await;
    let leader = group.leader().await;
    group.managers[leader].node().propose(write(100)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_append_of_a_newer_release_is_refused_with_the_way_out() {
    let group = Group::start(1, |_| ()).await;
    let manager = &group.managers[0];
    let address = format!("http://{}", manager.address);
    let mut client = RaftClient::connect(address).await.unwrap();
    let newer = pb::AppendRequest { to: manager.id.0, body: vec![9].into(), ..Default::default() };
    let answers = client.append(futures::stream::iter([newer])).await.unwrap();
    let refused = answers.into_inner().message().await.unwrap_err();
    for text in ["newer version (format 9)", "upgrade it"] {
        assert!(refused.message().contains(text), "{refused}");
    }
}

/// The leader may run a newer program, whose answer nobody here can read.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_has_its_own_answer_to_a_command() {
    let group = Group::start(3, |_| ()).await;
    let leader = group.leader().await;
    let follower = group.managers[(leader + 1) % 3].node();
    let body = newer(&write(100));
    let leader = group.managers[leader].node();
    for _ in 0..2 {
        // The second time it is refused.
        let (index, response) = leader.propose_here(body.clone(), hang_timeout()).await.unwrap();
        assert_eq!(follower.own_answer(index, &body).await, Some(response));
    }
}
