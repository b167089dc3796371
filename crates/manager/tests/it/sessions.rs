//! Tests of worker sessions: which messages workers receive, in which order, and when sessions end. A *withdrawal*
//! removes a task from the load balancers before the task is stopped.

use std::time::Duration;

use cluster_model::ClusterVersion;
use cluster_model::TaskId;
use cluster_pb::control::v1 as control;
use cluster_wire::Code;
use cluster_wire::assignment_state::{self, AssignmentState};
use cluster_wire::error::code_of;

use crate::harness::{TestCluster, WorkerView, eventually};

#[tokio::test]
async fn lease_can_be_changed_at_runtime() {
    let cluster = TestCluster::new().await;
    let worker = cluster.join_worker("worker-1").await;
    let mut control = cluster.control(0);
    let version = cluster.info(0).await.unwrap().object_version;
    let update = |lease_ms, strategy: &str| control::UpdateClusterRequest {
        version,
        lease_ms: Some(lease_ms),
        strategy: strategy.into(),
        ..Default::default()
    };
    let error = control.update_cluster(update(1, "bin-pack")).await.unwrap_err();
    assert_eq!(code_of(&error), Some(Code::InvalidField));
    assert_eq!(cluster.info(0).await.unwrap().strategy, "spread", "nothing was changed");
    control.update_cluster(update(60_000, "bin-pack")).await.unwrap();
    let info = cluster.info(0).await.unwrap();
    assert_eq!((info.lease_ms, info.strategy.as_str()), (60_000, "bin-pack"));
    let session = worker.connect(&cluster.managers[0]).await;
    assert_eq!(session.view.welcome.as_ref().unwrap().lease_ms, 60_000);
}

#[tokio::test]
async fn worker_with_assignments_newer_than_the_state_raises_a_warning() {
    let cluster = TestCluster::new().await;
    let mut worker = cluster.join_worker("worker-1").await;
    for (version, expected) in [(1, 0), (1_000_000, 1)] {
        worker.held_stamp = (1, version);
        let _session = worker.connect(&cluster.managers[0]).await;
        let request = control::ListWarningsRequest::default();
        let warnings =
            cluster.control(0).list_warnings(request).await.unwrap().into_inner().warnings;
        let count = warnings.iter().filter(|warning| warning.kind == "state_rolled_back").count();
        assert_eq!(count, expected, "{warnings:?}");
    }
}

#[tokio::test]
async fn task_is_assigned_reported_and_published() {
    let cluster = TestCluster::new().await;
    let worker = cluster.join_worker("worker-1").await;
    let mut session = worker.connect(&cluster.managers[0]).await;
    let welcome = session.view.welcome.clone().expect("welcome comes first");
    assert_eq!((welcome.node_name.as_str(), welcome.lease_ms), ("worker-1", 1500));
    assert_eq!(session.view.managers, [cluster.managers[0].address.clone()]);

    let id = cluster.create_service("web", 1, 8080).await;
    session.wait_for("an assignment", |view| view.assignments.len() == 1).await;
    let assignment = session.view.assignments.values().next().unwrap().clone();
    assert_eq!((assignment.desired_state.as_str(), assignment.slot), ("running", 1));
    assert_eq!(assignment.target_ports, [8080]);
    let container = assignment.spec.unwrap().container.unwrap();
    assert_eq!(container.image, "web:1");
    assert!(session.view.backends[&id].is_empty(), "the task is not running yet");

    let sequence = session.view.assignments_sequence;
    session.set_task_state(&assignment.task_id, "starting").await;
    session.set_task_state(&assignment.task_id, "running").await;
    session.wait_for("the backend", |view| view.backends[&id].len() == 1).await;
    assert_eq!(session.view.assignments_sequence, sequence, "a report causes no new assignments");
    let task = cluster.tasks(0, "web").await.remove(0);
    assert_eq!((task.observed_state.as_str(), task.node_id), ("running", worker.id.clone()));

    // A new session receives the full set of assignments, and repeated reports are harmless.
    let mut second = worker.connect(&cluster.managers[0]).await;
    let status = session.wait_for_close().await;
    assert_eq!(code_of(&status), Some(Code::Stopping));
    assert_eq!(second.view.desired_state(&assignment.task_id), Some("running"));
    assert_eq!(second.view.backends[&id].len(), 1);
    second.set_task_state(&assignment.task_id, "starting").await;
    second.set_task_state(&assignment.task_id, "running").await;
    second.set_task_state(&assignment.task_id, "failed").await;
    second.wait_for("a successor", |view| view.assignments.len() == 2).await;
    second.wait_for("the endpoints", |view| view.backends[&id].is_empty()).await;

    let remove = control::RemoveServiceRequest { service: id.clone(), version: None };
    cluster.control(0).remove_service(remove).await.unwrap();
    second.wait_for("the endpoints to be removed", |view| !view.backends.contains_key(&id)).await;
    let all_removed =
        |view: &WorkerView| view.assignments.values().all(|t| t.desired_state == "remove");
    second.wait_for("removal", all_removed).await;
    let remaining: Vec<String> = second.view.assignments.keys().cloned().collect();
    for task in remaining {
        second.set_task_state(&task, "shutdown").await;
    }
    second.wait_for("all assignments to be removed", |view| view.assignments.is_empty()).await;
}

#[tokio::test]
async fn matching_digest_skips_full_assignment_sync() {
    let cluster = TestCluster::new().await;
    let mut worker = cluster.join_worker("worker-1").await;
    let mut first = worker.connect(&cluster.managers[0]).await;
    let id = cluster.create_service("web", 2, 8080).await;
    let tasks = first.run_tasks(2).await;

    let current = first.view.assignments.iter().map(|(task, assignment)| {
        (task.parse::<TaskId>().unwrap(), AssignmentState::from_pb(assignment).unwrap())
    });
    worker.assignments_digest = assignment_state::digest(current);
    let mut second = worker.connect(&cluster.managers[0]).await;
    assert!(second.view.digest_matched && second.view.assignments.is_empty());
    second.view.assignments = first.view.assignments.clone();
    cluster.scale(&id, 1).await;
    let any_stopped =
        |view: &WorkerView| tasks.iter().any(|task| view.desired_state(task) != Some("running"));
    second.wait_for("one task to be stopped", any_stopped).await;

    // The worker's digest is outdated now, so it receives the full set.
    let third = worker.connect(&cluster.managers[0]).await;
    assert!(!third.view.digest_matched);
    assert_eq!(third.view.assignments.len(), 2);
}

#[tokio::test]
async fn session_from_earlier_boot_is_fenced() {
    let cluster = TestCluster::new().await;
    let mut worker = cluster.join_worker("worker-1").await;
    worker.boot_number = 2;
    let _session = worker.connect(&cluster.managers[0]).await;
    eventually("boot 2", async || {
        let node = cluster.node(0, "worker-1").await;
        (node.description.unwrap().boot == 2).then_some(())
    })
    .await;
    worker.boot_number = 1;
    let status = worker.open_session(&cluster.managers[0]).await.wait_for_close().await;
    assert_eq!(code_of(&status), Some(Code::Stopping));
    assert_eq!(cluster.node(0, "worker-1").await.description.unwrap().boot, 2);
}

#[tokio::test]
async fn withdrawal_completes_after_all_workers_acknowledge() {
    let cluster = TestCluster::new().await;
    let manager = &cluster.managers[0];
    let (worker_1, worker_2) =
        (cluster.join_worker("worker-1").await, cluster.join_worker("worker-2").await);
    let (mut first, mut second) =
        (worker_1.connect(manager).await, worker_2.connect(manager).await);
    let id = cluster.create_service("web", 2, 8080).await;
    let mut tasks = first.run_tasks(1).await;
    tasks.extend(second.run_tasks(1).await);
    first.wait_for("both backends", |view| view.backends[&id].len() == 2).await;

    cluster.scale(&id, 1).await;
    let withdrawal_version = |view: &WorkerView| {
        view.assignments.values().find(|task| task.desired_state != "running").map(|t| t.withdrawn)
    };
    let has_one_backend = |view: &WorkerView| view.backends[&id].len() == 1;
    first.wait_for("the endpoints to shrink", has_one_backend).await;
    second.wait_for("the endpoints to shrink", has_one_backend).await;
    // The assignment may arrive after the endpoints, and at either worker.
    let version = eventually("the withdrawal version", async || {
        for session in [&mut first, &mut second] {
            // Only receive messages for a moment: the condition never holds.
            session.assert_never(Duration::from_millis(20), "", |_| false).await;
        }
        withdrawal_version(&first.view).or(withdrawal_version(&second.view))
    })
    .await;
    assert!(version > 0);
    let task_is_on_first = withdrawal_version(&first.view).is_some();

    first.acknowledge_endpoints(version).await;
    let message = "one worker still routes to the task";
    first
        .assert_never(Duration::from_millis(400), message, |view| view.withdrawn_version >= version)
        .await;
    assert!(second.view.withdrawn_version < version);
    second.acknowledge_endpoints(version).await;
    // Only the worker that runs the task needs the notification.
    let task_session = if task_is_on_first { &mut first } else { &mut second };
    task_session.wait_for("the withdrawal", |view| view.withdrawn_version >= version).await;

    // A worker that was disconnected receives the version when it reconnects.
    let mut reconnected = worker_2.open_session(manager).await;
    reconnected.wait_for("the withdrawal", |view| view.withdrawn_version >= version).await;
}

/// Such a worker would silently ignore parts of its tasks' specs and of its volumes' protection.
#[tokio::test]
async fn worker_before_the_previous_release_is_refused_until_it_is_upgraded() {
    let cluster = TestCluster::new().await;
    let mut worker = cluster.join_worker("older").await;
    worker.feature_version = ClusterVersion(ClusterVersion::PREVIOUS.0 - 1);
    let error = worker.open_session(&cluster.managers[0]).await.wait_for_close().await;
    assert_eq!(code_of(&error), Some(Code::OlderWorker), "{error}");

    worker.feature_version = ClusterVersion::PREVIOUS;
    let mut session = worker.connect(&cluster.managers[0]).await;
    cluster.create_service("web", 1, 0).await;
    session.run_tasks(1).await;
}
