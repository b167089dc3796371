//! Tests of groups with managers of two releases, in which only some managers support the newer commands.

use std::time::Duration;

use bytes::Bytes;
use cluster_model::{ClusterVersion, Command, Envelope, NodeId, format};
use cluster_pb::raft::v1 as pb;
use cluster_pb::raft::v1::raft_client::RaftClient;
use tokio::time::Instant;

use super::fixture::{TestGroup, bootstrap_command, connector, hang_timeout, write_command};
use crate::propose::AttemptError;
use crate::{RaftConfig, RaftNode};

const OLD: ClusterVersion = ClusterVersion::PREVIOUS;
const NEW: ClusterVersion = ClusterVersion::CURRENT;

fn encode_as_new(command: &Command) -> Bytes {
    format::encode_command(&Envelope { version: NEW, ..command.clone().into() }).unwrap().into()
}

fn with_version(version: ClusterVersion) -> impl Fn(&mut RaftConfig) {
    move |config| config.version = version
}

/// Starts a group that was bootstrapped by the old release and then upgraded, without raising the cluster's version.
async fn upgraded_group() -> TestGroup {
    let mut group = TestGroup::start(3, with_version(OLD)).await;
    for index in 0..3 {
        restart(&mut group, index, NEW).await;
    }
    let leader = group.leader().await;
    let deadline = Instant::now() + hang_timeout();
    while !group.managers[leader].node().all_report_version(NEW) {
        assert!(Instant::now() < deadline, "a manager did not report its version");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    group
}

/// Restarts a manager so that it reports `version`.
async fn restart(group: &mut TestGroup, index: usize, version: ClusterVersion) {
    let manager = &mut group.managers[index];
    if manager.is_running() {
        manager.kill().await;
    }
    manager.config.version = version;
    manager.start().await;
}

/// Proposes a newer command on the current leader until it succeeds or is rejected as unsupported. Retries are needed
/// because the leader may change, and a new leader may not know all versions yet.
async fn propose_newer(group: &TestGroup, number: u64) -> Result<u64, String> {
    let deadline = Instant::now() + hang_timeout();
    loop {
        let leader = group.managers[group.leader().await].node();
        let failure = match leader
            .propose_as_leader(encode_as_new(&write_command(number)), hang_timeout())
            .await
        {
            Ok((index, _)) => return Ok(index),
            Err(AttemptError::Unsupported(reason)) if reason.contains("older program") => {
                return Err(reason);
            }
            Err(failure) => failure,
        };
        assert!(Instant::now() < deadline, "{failure:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Like `propose_newer`, but also retries while a manager is considered too old. The leader uses the last reported
/// version until the upgraded manager responds.
async fn propose_newer_until_accepted(group: &TestGroup, number: u64) -> u64 {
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
async fn newer_command_needs_support_from_every_manager() {
    let mut group = TestGroup::start(3, with_version(OLD)).await;
    for index in [0, 1] {
        restart(&mut group, index, NEW).await;
    }
    let before = group.managers[0].node().propose(write_command(100)).await.unwrap();
    // The error may name a manager that was just upgraded, until that manager reports its new version to the leader.
    let (address, deadline) =
        (group.managers[2].address.to_string(), Instant::now() + hang_timeout());
    loop {
        let reason = propose_newer(&group, 200).await.unwrap_err();
        if reason.contains(&address) && reason.contains(&format!("version {NEW}")) {
            break;
        }
        assert!(Instant::now() < deadline, "{reason}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // Commands that all managers support still succeed, and the group converges.
    let after = group.managers[2].node().propose(write_command(101)).await.unwrap();
    assert!(after.index > before.index);
    group.assert_converged(after.index).await;
    assert!(group.managers[0].node().view().state.node(NodeId(200)).is_none());

    // After its upgrade, the last manager reports the new version in its first response.
    restart(&mut group, 2, NEW).await;
    let log_index = propose_newer_until_accepted(&group, 200).await;
    group.assert_converged(log_index).await;
    assert!(group.managers[2].node().view().state.node(NodeId(200)).is_some());
}

fn assert_newer_command_error(reason: &str) {
    for text in ["log index", &format!("version {NEW}"), "start the newer program"] {
        assert!(reason.contains(text), "the error does not contain `{text}`: {reason}");
    }
}

/// A manager meets an unsupported command after it was downgraded.
#[tokio::test(flavor = "multi_thread")]
async fn manager_stops_with_reason_at_unsupported_command() {
    let mut group = upgraded_group().await;
    let offline = (group.leader().await + 1) % 3;
    group.managers[offline].kill().await;
    // The leader relies on the version that the offline manager reported last.
    let index = propose_newer(&group, 200).await.unwrap();
    restart(&mut group, offline, OLD).await;
    let node = group.managers[offline].node().clone();
    assert_newer_command_error(
        &tokio::time::timeout(hang_timeout(), node.wait_for_failure()).await.unwrap(),
    );
    assert!(node.view().applied_index < index, "the manager skipped the unsupported command");
    assert!(node.view().state.node(NodeId(200)).is_none());
    drop(node);
    // The other managers continue, and the stopped manager catches up once it is upgraded again.
    let leader = group.leader().await;
    let later = group.managers[leader].node().propose(write_command(201)).await.unwrap();
    restart(&mut group, offline, NEW).await;
    group.assert_converged(later.index).await;
    assert!(group.managers[offline].node().view().state.node(NodeId(200)).is_some());

    // The command is now in the manager's own log, so the older release does not even start.
    group.managers[offline].kill().await;
    let mut config = group.managers[offline].config.clone();
    config.version = OLD;
    let error = RaftNode::start(config, connector()).await.err().expect("the start must fail");
    assert_newer_command_error(&error.to_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn older_manager_cannot_join_newer_group() {
    let mut group = TestGroup::start_unjoined(2, with_version(OLD)).await;
    group.managers[0].node().bootstrap(bootstrap_command()).await.unwrap();
    restart(&mut group, 0, NEW).await;
    let (first, second) = (group.managers[0].node(), &group.managers[1]);
    let error = first.add_manager(second.id, &second.address.to_string(), false).await.unwrap_err();
    assert!(error.to_string().contains("older program"), "{error}");
    // openraft publishes a new membership only after it has answered the change.
    let deadline = Instant::now() + hang_timeout();
    while first.members().len() != 1 {
        assert!(Instant::now() < deadline, "the rejected manager is still a member");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Followers need the versions so that a failover does not delay newer commands.
#[tokio::test(flavor = "multi_thread")]
async fn followers_learn_all_peer_versions() {
    let mut group = TestGroup::start(3, with_version(NEW)).await;
    let all_ids: Vec<u64> = group.managers.iter().map(|manager| manager.id.0).collect();
    let deadline = Instant::now() + hang_timeout();
    for manager in &group.managers {
        while manager.node().peer_versions().known_versions().into_keys().collect::<Vec<_>>()
            != all_ids
        {
            assert!(Instant::now() < deadline, "a manager did not learn all versions");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    let leader = group.leader().await;
    group.managers[leader].kill().await;
    propose_newer(&group, 200).await.unwrap();
}

/// A command of the cluster's version does not wait for the version of an unreachable manager.
#[tokio::test(flavor = "multi_thread")]
async fn supported_command_ignores_unreachable_manager() {
    let mut group = TestGroup::start(3, |_| ()).await;
    let offline = (group.leader().await + 1) % 3;
    group.managers[offline].kill().await;
    let leader = group.leader().await;
    group.managers[leader].node().propose(write_command(100)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_append_is_rejected_with_upgrade_hint() {
    let group = TestGroup::start(1, |_| ()).await;
    let manager = &group.managers[0];
    let address = format!("http://{}", manager.address);
    let mut client = RaftClient::connect(address).await.unwrap();
    let newer = pb::AppendRequest { to: manager.id.0, body: vec![9].into(), ..Default::default() };
    let responses = client.append(futures::stream::iter([newer])).await.unwrap();
    let refused = responses.into_inner().message().await.unwrap_err();
    for text in ["newer version (format 9)", "upgrade it"] {
        assert!(refused.message().contains(text), "{refused}");
    }
}

/// A follower must be able to compute a response itself, because it may be unable to decode the response of a leader
/// that runs a newer release.
#[tokio::test(flavor = "multi_thread")]
async fn follower_computes_same_response_as_leader() {
    let group = TestGroup::start(3, |_| ()).await;
    let leader = group.leader().await;
    let follower = group.managers[(leader + 1) % 3].node();
    let body = encode_as_new(&write_command(100));
    let leader = group.managers[leader].node();
    for _ in 0..2 {
        // `apply` refuses the command the second time.
        let (index, response) =
            leader.propose_as_leader(body.clone(), hang_timeout()).await.unwrap();
        assert_eq!(follower.local_response(index, &body).await, Some(response));
    }
}
