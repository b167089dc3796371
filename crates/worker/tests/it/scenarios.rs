//! Tests how a worker executes the managers' assignments and reports task status.

use std::path::Path;
use std::time::Duration;

use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_pb::dispatcher::v1::worker_message::Item as FromWorker;
use cluster_pb::types::v1 as types;
use cluster_runtime::{ContainerState, Runtime, SimulationScript};
use cluster_wire::assignment_state::{self, AssignmentState};

use crate::mock_manager::{HANG_TIMEOUT, MockManager};
use crate::simulated_host::{SimulatedHost, container, id, task};

async fn setup() -> (MockManager, SimulatedHost) {
    let manager = MockManager::start().await;
    let host = SimulatedHost::new(&manager);
    (manager, host)
}

#[tokio::test(flavor = "multi_thread")]
async fn task_runs_leaves_balancers_stops_and_is_removed() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, hello) = manager.accept_session().await;
    let description = hello.description.unwrap();
    assert_eq!((description.boot, description.runtime.as_str()), (1, "simulated"));
    assert!(description.capacity.unwrap().memory_bytes > 0);

    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    assert!(
        host.balancers.local_tasks().contains_key(&id(1)),
        "the mesh knows the task before it is reported"
    );
    session
        .expect_message(|message| matches!(message, FromWorker::Heartbeat(_)).then_some(()))
        .await;

    let mut stop = task(1, "shutdown");
    stop.spec = None;
    stop.withdrawn = 11;
    session.assign(11, false, vec![stop]).await;
    // The stop signal waits for other workers' load balancers, so no shutdown may be reported yet.
    let task_id = id(1);
    let premature_report = tokio::time::timeout(
        Duration::from_millis(300),
        session.await_state_unacked(&task_id, "shutdown"),
    );
    assert!(premature_report.await.is_err(), "the task stopped before it was withdrawn");
    session.send(ToWorker::Withdrawn(pb::Withdrawn { version: 11 })).await;
    let report = session.await_state(&id(1), "shutdown").await;
    assert_eq!(report.exit_code, Some(143));
    host.await_containers(&[&id(1)]).await;
    assert!(host.balancers.local_tasks().is_empty());

    session.send_assignments(12, false, vec![], vec![id(1)]).await;
    host.await_containers(&[]).await;
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_task_waits_until_desired_running() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "ready")]).await;
    session.await_state(&id(1), "ready").await;
    let state = host.runtime.inspect(&container(1)).await.unwrap().unwrap().state;
    assert_eq!(state, ContainerState::Created);
    session.assign(11, false, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exits_are_reported_with_their_cause() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let tasks = (1..=4).map(|number| task(number, "running")).collect();
    session.assign(10, true, tasks).await;
    for number in 1..=4 {
        session.await_state(&id(number), "running").await;
    }
    host.runtime.simulate_exit(&container(1), Some(3), None);
    let report = session.await_state(&id(1), "failed").await;
    assert_eq!((report.exit_code, report.error.as_str()), (Some(3), "exited with code 3"));
    host.runtime.simulate_exit(&container(2), None, Some(9));
    let report = session.await_state(&id(2), "failed").await;
    assert_eq!(report.error, "killed by signal 9 (SIGKILL)");
    host.runtime.simulate_oom_kill(&container(3));
    let report = session.await_state(&id(3), "failed").await;
    assert!(report.oom && report.error.starts_with("out of memory"), "{report:?}");
    host.runtime.simulate_exit(&container(4), Some(0), None);
    session.await_state(&id(4), "complete").await;
    // Containers are retained until the managers remove their tasks, because users may still read the output.
    assert_eq!(host.containers().await.len(), 4);
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unstartable_tasks_are_rejected_with_a_reason() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let edited_task = |number, edit: fn(&mut types::ContainerSpec)| {
        let mut task = task(number, "running");
        task.revision = u32::try_from(number).unwrap();
        edit(task.spec.as_mut().unwrap().container.as_mut().unwrap());
        task
    };
    let tasks = vec![
        edited_task(1, |spec| spec.image = "missing.invalid/web:1".into()),
        edited_task(2, |spec| {
            spec.mounts = vec![types::Mount {
                kind: types::mount::Kind::Bind.into(),
                source: "/no/such/folder".into(),
                target: "/data".into(),
                ..Default::default()
            }];
        }),
        edited_task(3, |spec| spec.stop_signal = Some("SIGNOPE".into())),
        edited_task(4, |spec| spec.image = "Not An Image".into()),
    ];
    session.assign(10, true, tasks).await;
    let expected = [
        (1, "missing.invalid/web:1"),
        (2, "/no/such/folder does not exist"),
        (3, "SIGNOPE"),
        (4, "not an image reference"),
    ];
    for (number, text) in expected {
        let report = session.await_state(&id(number), "rejected").await;
        assert!(report.error.contains(text), "{report:?}");
    }
    assert!(host.containers().await.is_empty());
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unacknowledged_reports_are_resent_in_next_session() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running"), task(2, "running")]).await;
    session.await_state_unacked(&id(1), "running").await;
    session.await_state_unacked(&id(2), "running").await;
    drop(session);

    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running"), task(2, "running")]).await;
    session.await_state(&id(1), "running").await;
    session.await_state(&id(2), "running").await;
    host.runtime.simulate_exit(&container(1), Some(1), None);
    session.await_state(&id(1), "failed").await;
    drop(session);

    // Managers that were recovered from a backup have a much higher term, and lack even the acknowledged reports.
    let (mut session, _) = manager.accept_session().await;
    session.term += 1_000_000;
    session.assign(3, true, vec![task(1, "running"), task(2, "running")]).await;
    session.await_state(&id(1), "failed").await;
    session.await_state(&id(2), "running").await;
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_assignments_are_rejected_without_effect() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    drop(session);

    let (mut session, _) = manager.accept_session().await;
    session.assign(9, true, vec![]).await;
    session.await_close().await;
    assert_eq!(host.containers().await, [id(1)]);

    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    // A gap in the sequence numbers also closes the session.
    session
        .send(ToWorker::Assignments(pb::Assignments {
            version: 11,
            term: 1,
            sequence: 3,
            ..Default::default()
        }))
        .await;
    session.await_close().await;
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_worker_adopts_containers_and_reports_missed_exits() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let all_tasks = || (1..=3).map(|number| task(number, "running")).collect::<Vec<_>>();
    session.assign(10, true, all_tasks()).await;
    for number in 1..=3 {
        session.await_state(&id(number), "running").await;
    }
    let started_before =
        host.runtime.inspect(&container(1)).await.unwrap().unwrap().started_unix_ms;
    host.stop_worker(scope).await;
    drop(session);
    host.runtime.simulate_exit(&container(2), Some(7), None);

    // Without a manager, the worker keeps and supervises all containers.
    let scope = host.start_worker(&["127.0.0.1:9".to_owned()]).await;
    assert_eq!(host.containers().await.len(), 3);
    assert!(host.balancers.local_tasks().contains_key(&id(1)));
    host.stop_worker(scope).await;

    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, hello) = manager.accept_session().await;
    assert_eq!(hello.description.unwrap().boot, 3);
    let missed = session.await_state_unacked(&id(2), "failed").await;
    assert_eq!(missed.exit_code, Some(7));
    // The managers have dropped task 3 in the meantime. Its container is removed only once the full set of assignments
    // arrives.
    assert_eq!(host.containers().await.len(), 3);
    session.assign(12, true, vec![task(1, "running"), task(2, "running")]).await;
    host.await_containers(&[&id(1), &id(2)]).await;
    let started_after = host.runtime.inspect(&container(1)).await.unwrap().unwrap().started_unix_ms;
    assert_eq!(started_before, started_after, "the container was not restarted");
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn matching_assignment_digest_avoids_a_full_set() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, hello) = manager.accept_session().await;
    // `held` is the digest of the assignments that the worker already has.
    assert_eq!(hello.held, assignment_digest(&[]));
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    host.stop_worker(scope).await;

    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, hello) = manager.accept_session().await;
    assert_eq!(hello.held, assignment_digest(&[1]));
    session.confirm_assignments(11).await;
    // The worker reuses the spec of a task that it already holds.
    let mut next = task(2, "running");
    next.spec = None;
    session.assign(12, false, vec![next]).await;
    session.await_state(&id(2), "running").await;
    host.await_containers(&[&id(1), &id(2)]).await;
    host.stop_worker(scope).await;
}

/// Returns the assignment digest for these tasks with the desired state `running`.
fn assignment_digest(numbers: &[u64]) -> Vec<u8> {
    let state_of = |number| AssignmentState::from_pb(&task(number, "running")).unwrap();
    assignment_state::digest(numbers.iter().map(|number| (TaskId(*number), state_of(*number))))
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_containers_are_removed_after_first_full_set() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    host.stop_worker(scope).await;
    drop(session);
    // Simulate a corrupt assignments file.
    std::fs::write(host.dir.path().join("assignments"), b"damaged").unwrap();

    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session
        .expect_message(|message| matches!(message, FromWorker::Heartbeat(_)).then_some(()))
        .await;
    assert_eq!(host.containers().await, [id(1)]);
    session.assign(11, true, vec![]).await;
    host.await_containers(&[]).await;
    let task_dir = Path::new(host.dir.path()).join("tasks").join(id(1));
    let removed = async {
        while task_dir.exists() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, removed).await.expect("the task's files were not removed");
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_task_is_not_retried_after_restart() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let mut unpullable_task = task(1, "running");
    unpullable_task.spec.as_mut().unwrap().container.as_mut().unwrap().image =
        "missing.invalid/x".into();
    session.assign(10, true, vec![unpullable_task.clone()]).await;
    session.await_state_unacked(&id(1), "rejected").await;
    host.stop_worker(scope).await;
    drop(session);
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    unpullable_task.spec = task(1, "running").spec;
    session.assign(11, true, vec![unpullable_task]).await;
    session.await_state(&id(1), "rejected").await;
    assert!(host.containers().await.is_empty());
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_reach_the_balancers_and_are_acknowledged() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let service = pb::ServiceEndpoints {
        service_id: id(900),
        service_name: "web".into(),
        ports: vec![types::PortSpec { published: 80, target: 8080, ..Default::default() }],
        backends: vec![pb::Backend {
            task_id: id(1),
            node_id: id(2),
            address: "10.0.0.2".into(),
            mesh_port: 7101,
        }],
        ..Default::default()
    };
    let full =
        pb::Endpoints { version: 7, full: true, services: vec![service], ..Default::default() };
    session.send(ToWorker::Endpoints(full)).await;
    session.await_endpoints_ack(7).await;
    assert_eq!(host.balancers.endpoints().ports[0].backends[0].target_port, 8080);
    let gone = pb::Endpoints { version: 8, gone: vec![id(900)], ..Default::default() };
    session.send(ToWorker::Endpoints(gone)).await;
    session.await_endpoints_ack(8).await;
    assert!(host.balancers.endpoints().ports.is_empty());
    drop(session);
    // A new session immediately receives the endpoints version that the load balancers have applied.
    let (mut session, _) = manager.accept_session().await;
    session.await_endpoints_ack(8).await;
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fifty_tasks_start_concurrently() {
    let (mut manager, mut host) = setup().await;
    // Instantaneous starts would not overlap.
    host.runtime.set_script(SimulationScript {
        start_duration: Duration::from_millis(200),
        ..SimulationScript::default()
    });
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, (1..=50).map(|number| task(number, "running")).collect()).await;
    for number in 1..=50 {
        session.await_state(&id(number), "running").await;
    }
    assert!(host.runtime.peak_concurrent_starts() > 1, "the tasks started one after the other");
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_are_sent_to_the_requesting_manager() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    let request = pb::LogRequest {
        request_id: "r1".into(),
        task_ids: vec![id(1), id(99)],
        follow: false,
        ..Default::default()
    };
    session.send(ToWorker::LogRequest(request)).await;
    let lines = manager.await_log_lines(1).await;
    assert!(lines.iter().all(|line| line.task_id == id(1) && line.unix_nanos > 0));
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_node_notices_are_sent_in_a_new_session() {
    let (mut manager, mut host) = setup().await;
    let (scope, node) = host.start_with_node(&[manager.address()]).await;
    let (_session, hello) = manager.accept_session().await;
    assert_eq!(hello.description.unwrap().notices, [""; 0]);
    node.advertised.notices.send_replace(vec!["a filter is closed".into()]);
    let (_session, hello) = manager.accept_session().await;
    assert_eq!(hello.description.unwrap().notices, ["a filter is closed"]);
    host.stop_worker(scope).await;
}
