//! Tests of worker leases under missed heartbeats and leader failures. A *lease* is the time without heartbeats after
//! which a worker counts as down.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::harness::{LEASE, TestCluster, WorkerView, eventually};

#[tokio::test]
async fn tasks_of_unreachable_worker_are_replaced_then_stopped() {
    // The lease is long because the manager closes the idle session one lease after the task was replaced, and this
    // test must use the session before that.
    let lease = LEASE * 4;
    let cluster = TestCluster::with_lease(1, lease).await;
    let manager = &cluster.managers[0];
    let failing = cluster.join_worker("worker-1").await;
    let mut failing_session = failing.connect(manager).await;
    let id = cluster.create_service("web", 1, 8080).await;
    let lost_task = failing_session.run_tasks(1).await.remove(0);
    let mut healthy_session = cluster.join_worker("worker-2").await.connect(manager).await;

    failing_session.stop_heartbeats();
    let start = Instant::now();
    healthy_session.wait_for("the replacement", |view| view.assignments.len() == 1).await;
    let elapsed = start.elapsed();
    assert!(elapsed >= lease / 2, "the worker counts as alive until its lease expires");
    assert_eq!(cluster.node(0, "worker-1").await.state, "down");
    healthy_session.run_tasks(1).await;
    eventually("the old task to be lost", async || {
        let tasks = cluster.tasks(0, &id).await;
        tasks.iter().any(|task| task.id == lost_task && task.observed_state == "lost").then_some(())
    })
    .await;

    // The session is still open, so any message makes the node ready again, and its stale task is stopped.
    failing_session.acknowledge_endpoints(0).await;
    failing_session
        .wait_for("the stale task's shutdown", |view| {
            view.desired_state(&lost_task) == Some("shutdown")
        })
        .await;
    eventually("the node to be ready", async || {
        (cluster.node(0, "worker-1").await.state == "ready").then_some(())
    })
    .await;
}

#[tokio::test]
async fn sessions_survive_failover_and_dead_workers_are_detected() {
    // With a shorter lease, a manager on a busy host would close its sessions before a new leader is elected.
    let lease = LEASE * 2;
    let mut cluster = TestCluster::with_lease(3, lease).await;
    let leader = cluster.leader(0).await.unwrap();
    let followers: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    let healthy = cluster.join_worker("worker-1").await;
    let (failing, on_leader) =
        (cluster.join_worker("worker-2").await, cluster.join_worker("worker-3").await);
    let mut healthy_session = healthy.connect(&cluster.managers[followers[0]]).await;
    let mut failing_session = failing.connect(&cluster.managers[followers[1]]).await;
    // This worker only ever connects to the old leader.
    let mut leader_session = on_leader.connect(&cluster.managers[leader]).await;
    healthy_session.wait_for("all managers", |view| view.managers.len() == 3).await;
    cluster.create_service("web", 3, 8080).await;
    let surviving_tasks = healthy_session.run_tasks(1).await;
    failing_session.run_tasks(1).await;
    leader_session.run_tasks(1).await;

    failing_session.stop_heartbeats();
    leader_session.stop_heartbeats();
    cluster.managers[leader].kill();
    let start = Instant::now();
    healthy_session.wait_for("the replacements", |view| view.assignments.len() == 3).await;
    let elapsed = start.elapsed();
    assert!(elapsed >= lease / 2, "took only {elapsed:?}");
    assert_eq!(healthy_session.view.desired_state(&surviving_tasks[0]), Some("running"));
    for (name, state) in [("worker-1", "ready"), ("worker-2", "down"), ("worker-3", "down")] {
        assert_eq!(cluster.node(followers[0], name).await.state, state, "{name}");
    }

    // The dead manager can be removed, and workers are notified.
    let name = format!("manager-{}", leader + 1);
    let remove = cluster_pb::control::v1::RemoveNodeRequest { node: name, force: false };
    cluster.control(followers[0]).remove_node(remove).await.unwrap();
    healthy_session.wait_for("the new list of managers", |view| view.managers.len() == 2).await;
}

#[tokio::test]
async fn manager_without_leader_closes_worker_sessions() {
    let mut cluster = TestCluster::with_managers(3).await;
    let leader = cluster.leader(0).await.unwrap();
    let followers: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[followers[0]]).await;
    // Only one of three managers remains, so there is no quorum and no leader.
    cluster.managers[leader].kill();
    cluster.managers[followers[1]].kill();
    let status = session.wait_for_close().await;
    assert!(status.message().contains("lost contact with the leader"), "{status:?}");
    // The worker may reconnect, and the manager then serves it for a while, because the worker has no better manager to
    // connect to.
    eventually("a session that lasts for a while", async || {
        let mut reopened = worker.open_session(&cluster.managers[followers[0]]).await;
        reopened.wait_for_sync().await.then_some(())
    })
    .await;
}

#[tokio::test]
async fn stalled_manager_does_not_expire_leases() {
    let cluster = TestCluster::new().await;
    let manager = &cluster.managers[0];
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(manager).await;
    cluster.create_service("web", 1, 8080).await;
    let task = session.run_tasks(1).await.remove(0);

    // Simulate heartbeats that are delayed by the stall.
    session.stop_heartbeats();
    manager.signal(Signal::SIGSTOP);
    // The stall is longer than a lease, but shorter than the idle timeout of a session.
    tokio::time::sleep(LEASE * 3 / 2).await;
    manager.signal(Signal::SIGCONT);
    let message = "a healthy worker was marked as down";
    let is_stopped = |view: &WorkerView| view.desired_state(&task) != Some("running");
    session.assert_never(LEASE / 4, message, is_stopped).await;
    session.resume_heartbeats();
    session.assert_never(LEASE, message, is_stopped).await;
    assert_eq!(cluster.tasks(0, "web").await.len(), 1);
}

#[tokio::test]
async fn leases_do_not_expire_while_a_manager_is_overloaded() {
    let lease = LEASE * 2;
    let mut cluster = TestCluster::with_lease(1, lease).await;
    let spare = cluster.add_spare().await;
    let failing = cluster.join_worker("worker-1").await;
    let mut failing_session = failing.connect(&cluster.managers[0]).await;
    cluster.create_service("web", 1, 8080).await;
    failing_session.run_tasks(1).await;
    let mut healthy_session =
        cluster.join_worker("worker-2").await.connect(&cluster.managers[0]).await;

    // The spare (a non-voting manager) is suspended for four fifths of the time, so it may have missed heartbeats of
    // any worker.
    let stall_spare = async || {
        cluster.managers[spare].signal(Signal::SIGSTOP);
        tokio::time::sleep(Duration::from_millis(800)).await;
        cluster.managers[spare].signal(Signal::SIGCONT);
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    stall_spare().await;
    eventually("the overload warning", async || {
        stall_spare().await;
        let warnings = cluster.info(0).await?.warnings;
        warnings.iter().any(|warning| warning.contains("cannot keep up")).then_some(())
    })
    .await;
    failing_session.stop_heartbeats();
    let duration = lease * 3 / 2;
    let start = Instant::now();
    let keep_stalling = async {
        while start.elapsed() < duration {
            stall_spare().await;
        }
    };
    let has_replacement = |view: &WorkerView| !view.assignments.is_empty();
    let no_replacement = healthy_session.assert_never(
        duration,
        "a lease expired during the overload",
        has_replacement,
    );
    tokio::join!(keep_stalling, no_replacement);
    healthy_session.wait_for("the replacement, after the overload", has_replacement).await;
}

#[tokio::test]
async fn in_flight_report_survives_leader_failure() {
    // The long lease keeps the session open however long the election takes.
    let mut cluster = TestCluster::with_lease(3, LEASE * 10).await;
    let leader = cluster.leader(0).await.unwrap();
    let follower = (leader + 1) % 3;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[follower]).await;
    cluster.create_service("web", 1, 8080).await;
    session.wait_for("an assignment", |view| view.assignments.len() == 1).await;
    let task = session.view.assignments.keys().next().unwrap().clone();
    cluster.managers[leader].kill();
    session.set_task_state(&task, "running").await;
    assert_eq!(cluster.tasks(follower, "web").await[0].observed_state, "running");
}
