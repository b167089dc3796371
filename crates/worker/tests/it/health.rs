//! Tests probes, host ports, draining, fencing and disk errors on a simulated host, where the test controls timing and
//! probe results.

use std::time::Duration;

use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_pb::dispatcher::v1::worker_message::Item as FromWorker;
use cluster_pb::types::v1 as types;
use cluster_runtime::{ContainerState, Runtime, ScriptedExec};
use cluster_worker::node::simulated::CLOSED_PORT;
use tokio::net::TcpListener;

use crate::mock_manager::{MockManager, MockSession};
use crate::real_host::{probe, tcp_check};
use crate::simulated_host::{SimulatedHost, container, id, task};

pub async fn setup() -> (MockManager, SimulatedHost) {
    let manager = MockManager::start().await;
    let host = SimulatedHost::new(&manager);
    (manager, host)
}

pub fn edited_task(number: u64, edit: impl FnOnce(&mut types::TaskSpec)) -> pb::Assignment {
    let mut task = task(number, "running");
    task.revision = u32::try_from(number).unwrap();
    edit(task.spec.as_mut().unwrap());
    task
}

pub fn exec_probe() -> types::Probe {
    let command = vec!["/check".to_owned()];
    probe(types::probe::Check::Exec(types::probe::Exec { command }))
}

pub async fn wait_for_readiness(session: &mut MockSession, ready: bool) -> pb::TaskReport {
    loop {
        let report = session.await_state(&id(1), "running").await;
        if report.ready == ready {
            return report;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn readiness_failure_stops_traffic_and_liveness_failure_stops_task() {
    let (mut manager, mut host) = setup().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let tcp_port = listener.local_addr().unwrap().port();
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let probed = edited_task(1, |spec| {
        spec.health = Some(types::Health {
            liveness: Some(exec_probe()),
            readiness: Some(probe(tcp_check(tcp_port.into()))),
            ..Default::default()
        });
    });
    session.assign(10, true, vec![probed]).await;
    wait_for_readiness(&mut session, true).await;
    drop(listener);
    let down = wait_for_readiness(&mut session, false).await;
    assert!(down.message.starts_with("not ready: connecting to 127.0.0.1"), "{down:?}");
    let state = host.runtime.inspect(&container(1)).await.unwrap().unwrap().state;
    assert_eq!(state, ContainerState::Running, "a readiness failure only stops traffic");
    host.runtime.set_exec_behaviour("/check", ScriptedExec::Exit(7, "no database".into()));
    let report = session.await_state(&id(1), "failed").await;
    assert_eq!(report.error, "unhealthy: /check: exit code 7: no database");
    // The Docker API redacts the check's output by its position in this message.
    assert_eq!(
        cluster_wire::legacy::strip_health_check_output(&report.error),
        "unhealthy: /check: exit code 7"
    );
    assert_eq!(report.exit_code, Some(143));
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_published_port_is_reported_until_fixed() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let closed_port_task =
        pb::Assignment { target_ports: vec![CLOSED_PORT.into()], ..task(1, "running") };
    session.assign(10, true, vec![closed_port_task]).await;
    // The worker first waits for the task to start listening. When that wait times out, the task becomes ready with a
    // warning.
    let waiting = wait_for_readiness(&mut session, false).await;
    assert!(waiting.message.ends_with("yet"), "{waiting:?}");
    let ready = wait_for_readiness(&mut session, true).await;
    assert!(ready.message.contains("nothing listens on port"), "{ready:?}");
    // Correcting the route's port clears the warning long before the next periodic check.
    let corrected = pb::Assignment { target_ports: vec![3000], ..task(1, "running") };
    session.assign(11, true, vec![corrected]).await;
    let cleared =
        async { while !wait_for_readiness(&mut session, true).await.message.is_empty() {} };
    tokio::time::timeout(Duration::from_secs(4), cleared)
        .await
        .expect("the warning was not cleared");
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unhealthy_task_stays_unhealthy_across_worker_restart() {
    let (mut manager, mut host) = setup().await;
    host.runtime
        .set_script(cluster_runtime::SimulationScript { ignore_stop: true, ..Default::default() });
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let ignores_stop = edited_task(1, |spec| {
        let container = spec.container.as_mut().unwrap();
        container.entrypoint = vec!["stubborn".into()];
        container.stop_grace_period_ms = Some(60_000);
        spec.health = Some(types::Health { liveness: Some(exec_probe()), ..Default::default() });
    });
    session.assign(10, true, vec![ignores_stop]).await;
    wait_for_readiness(&mut session, true).await;
    host.runtime.set_exec_behaviour("/check", ScriptedExec::Exit(1, String::new()));
    let report = wait_for_readiness(&mut session, false).await;
    assert!(report.message.starts_with("unhealthy: "), "{report:?}");
    host.stop_worker(scope).await;
    drop(session);
    // The container finally exits while the worker is down.
    host.runtime.simulate_exit(&container(1), Some(0), None);
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let report = session.await_state(&id(1), "failed").await;
    assert_eq!(report.error, "unhealthy: /check: exit code 1");
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_ends_when_connections_close_or_container_exits() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    // `withdrawn` is the endpoints version that removes the task from the load balancers.
    let draining_task = |number, desired: &str, withdrawn| {
        let mut task = edited_task(number, |spec| spec.drain_timeout_ms = 60_000);
        (task.desired_state, task.withdrawn) = (desired.into(), withdrawn);
        task
    };
    let tasks = |desired, withdrawn| {
        vec![draining_task(1, desired, withdrawn), draining_task(2, desired, withdrawn)]
    };
    session.assign(10, true, tasks("running", 0)).await;
    for number in [1, 2] {
        session.await_state(&id(number), "running").await;
        host.balancers.set_busy(&id(number), true);
    }
    session.assign(11, false, tasks("shutdown", 11)).await;
    session.send(ToWorker::Withdrawn(pb::Withdrawn { version: 11 })).await;
    let task_id = id(1);
    let premature_report = session.await_state_unacked(&task_id, "shutdown");
    assert!(tokio::time::timeout(Duration::from_millis(800), premature_report).await.is_err());
    host.balancers.set_busy(&id(1), false);
    let report = session.await_state(&id(1), "shutdown").await;
    assert_eq!(report.exit_code, Some(143));
    host.runtime.simulate_exit(&container(2), Some(0), None);
    assert_eq!(session.await_state(&id(2), "shutdown").await.exit_code, Some(0));
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_port_belongs_to_one_task_at_a_time() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let host_port_task = |number| {
        edited_task(number, |spec| {
            spec.host_ports = vec![types::PortSpec {
                published: 53,
                target: 5353,
                host: true,
                ..Default::default()
            }];
        })
    };
    session.assign(10, true, vec![host_port_task(1)]).await;
    session.await_state(&id(1), "running").await;
    session.assign(11, false, vec![host_port_task(2)]).await;
    let report = session.await_state(&id(2), "rejected").await;
    assert!(report.error.contains("host port 53"), "{report:?}");
    assert_eq!(host.balancers.host_ports().len(), 1);
    host.runtime.simulate_exit(&container(1), Some(0), None);
    session.await_state(&id(1), "complete").await;
    assert!(host.balancers.host_ports().is_empty());
    session.assign(12, false, vec![host_port_task(3)]).await;
    session.await_state(&id(3), "running").await;
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_after_task_does_not_start_without_heartbeat_acks() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let fenced_task = |desired: &str| {
        let mut task = task(1, desired);
        task.stop_after_ms = 300;
        task
    };
    session.assign(10, true, vec![fenced_task("ready")]).await;
    session.await_state(&id(1), "ready").await;
    manager.set_heartbeat_acks(false);
    tokio::time::sleep(Duration::from_millis(600)).await;
    session.assign(11, false, vec![fenced_task("running")]).await;
    let task_id = id(1);
    let premature_report = session.await_state_unacked(&task_id, "running");
    assert!(tokio::time::timeout(Duration::from_millis(400), premature_report).await.is_err());
    let state = host.runtime.inspect(&container(1)).await.unwrap().unwrap().state;
    assert_eq!(state, ContainerState::Created, "the container stays prepared");
    manager.set_heartbeat_acks(true);
    session.await_state(&id(1), "running").await;
    host.stop_worker(scope).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_after_task_waits_for_first_heartbeat_ack() {
    let (mut manager, mut host) = setup().await;
    manager.set_heartbeat_acks(false);
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    let mut fenced_task = task(1, "running");
    fenced_task.stop_after_ms = 60_000;
    let mut unfenced_task = task(2, "running");
    unfenced_task.revision = 2;
    session.assign(10, true, vec![fenced_task, unfenced_task]).await;
    session.await_state(&id(2), "running").await;
    let task_id = id(1);
    let premature_report = session.await_state_unacked(&task_id, "running");
    assert!(tokio::time::timeout(Duration::from_millis(400), premature_report).await.is_err());
    manager.set_heartbeat_acks(true);
    session.await_state(&id(1), "running").await;
    host.stop_worker(scope).await;
}

/// Simulates a full disk. Within the same session, the worker reports the error and reports new tasks as lost. The
/// running container can still be stopped, and the worker resumes once the assignments file is writable again.
#[tokio::test(flavor = "multi_thread")]
async fn unwritable_assignments_block_new_tasks_but_not_stops() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;

    let assignments_file = host.dir.path().join("assignments");
    std::fs::remove_file(&assignments_file).unwrap();
    std::fs::create_dir_all(assignments_file.join("in-the-way")).unwrap();
    session.assign(11, false, vec![task(2, "running")]).await;
    let lost = session.await_state(&id(2), "lost").await;
    assert!(lost.error.contains("its assignments cannot be written down: "), "{lost:?}");
    let heartbeat_error = |expected: &'static str| {
        move |message| match message {
            FromWorker::Heartbeat(heartbeat) if heartbeat.trouble.contains(expected) => {
                Some(heartbeat.trouble)
            }
            _ => None,
        }
    };
    let message =
        session.expect_message(heartbeat_error("its assignments cannot be written down: ")).await;
    assert!(message.contains("assignments"), "{message}");
    host.await_containers(&[&id(1)]).await;
    session.send_assignments(12, false, vec![task(1, "shutdown")], vec![id(2)]).await;
    session.await_state(&id(1), "shutdown").await;

    std::fs::remove_dir_all(&assignments_file).unwrap();
    session
        .expect_message(|message| {
            matches!(message, FromWorker::Heartbeat(heartbeat) if heartbeat.trouble.is_empty())
                .then_some(())
        })
        .await;
    assert!(
        assignments_file.is_file(),
        "the node is healthy although its assignments are not saved"
    );
    host.stop_worker(scope).await;
}

/// The disk is unwritable and has lost the assignments. The running task must not be reported as lost, because the
/// managers would then start a replacement while it still runs.
#[tokio::test(flavor = "multi_thread")]
async fn running_task_is_not_reported_lost_on_disk_error() {
    let (mut manager, mut host) = setup().await;
    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(10, true, vec![task(1, "running")]).await;
    session.await_state(&id(1), "running").await;
    host.stop_worker(scope).await;
    drop(session);
    let assignments_file = host.dir.path().join("assignments");
    std::fs::remove_file(&assignments_file).unwrap();
    for path in [assignments_file.clone(), assignments_file.with_extension("damaged")] {
        std::fs::create_dir_all(path.join("in-the-way")).unwrap();
    }

    let scope = host.start_worker(&[manager.address()]).await;
    let (mut session, _) = manager.accept_session().await;
    session.assign(11, true, vec![task(1, "running"), task(2, "running")]).await;
    session.await_state(&id(2), "lost").await;
    std::fs::remove_dir_all(&assignments_file).unwrap();
    session.await_state(&id(1), "running").await;
    host.await_containers(&[&id(1)]).await;
    host.stop_worker(scope).await;
}
