//! Rollout gates on a simulated machine.

use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_pb::types::v1::task_conditions::Reason;
use cluster_runtime::ExecAnswer;
use cluster_worker::node::simulated::SILENT_PORT;

use crate::manager::Session;
use crate::site::{container, id, task};
use crate::wellbeing::{begin, check, says, with};

const HOUR_MS: u64 = 3_600_000;

/// A task that listens on one of its two routed ports.
fn with_closed_port(timeout_ms: Option<u64>) -> pb::Assignment {
    let ports = vec![80, SILENT_PORT.into()];
    let gate = pb::RolloutGate { routed_ports: ports.clone(), timeout_ms, ..Default::default() };
    pb::Assignment { target_ports: ports, gate: Some(gate), ..task(1, "running") }
}

/// A task whose health check stops nothing by itself, as in an ordinary Compose file.
fn keeping_unhealthy(gate: pb::RolloutGate) -> pb::Assignment {
    let task = with(1, |spec| {
        spec.health = Some(types::Health { liveness: Some(check()), ..Default::default() });
        spec.container.as_mut().unwrap().options.get_or_insert_default().keep_unhealthy = true;
    });
    pb::Assignment { gate: Some(gate), ..task }
}

async fn message_with(session: &mut Session, text: &str) -> pb::TaskReport {
    loop {
        let report = session.recorded(&id(1), "running").await;
        if report.message.contains(text) {
            return report;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_does_not_pass_its_gate_fails_with_the_cause() {
    let timeout_ms = Some(300);
    let health = pb::RolloutGate { requires_health: true, timeout_ms, ..Default::default() };
    for (task, cause) in [
        (with_closed_port(timeout_ms), "nothing listens on it"),
        (keeping_unhealthy(health), "unhealthy: /check: exit code 7"),
    ] {
        let (mut manager, mut site) = begin().await;
        site.runtime.answer_exec("/check", ExecAnswer::Exit(7, String::new()));
        let scope = site.start(&[manager.address()]).await;
        let (mut session, _) = manager.session().await;
        session.assign(10, true, vec![task]).await;
        let report = session.recorded(&id(1), "failed").await;
        assert!(
            report.error.contains(cause)
                && report.conditions.as_ref().unwrap().reason() == Reason::FailedGate,
            "{report:?}"
        );
        site.stop(scope).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_may_pass_late_and_the_monitor_time_begins_then() {
    for (monitor_ms, reason) in [(HOUR_MS, Reason::FailedGate), (0, Reason::FailedWhileReady)] {
        let (mut manager, mut site) = begin().await;
        site.runtime.answer_exec("/check", ExecAnswer::Exit(7, String::new()));
        let scope = site.start(&[manager.address()]).await;
        let (mut session, _) = manager.session().await;
        let gate = pb::RolloutGate { requires_health: true, monitor_ms, ..Default::default() };
        session.assign(10, true, vec![keeping_unhealthy(gate)]).await;
        assert!(!message_with(&mut session, "unhealthy: ").await.ready);
        site.runtime.answer_exec("/check", ExecAnswer::Exit(0, String::new()));
        assert_eq!(says(&mut session, true).await.message, "");
        site.runtime.end(&container(1), Some(1), None);
        assert_eq!(session.recorded(&id(1), "failed").await.conditions.unwrap().reason(), reason);
        site.stop(scope).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gate_survives_a_restart_of_the_worker_and_follows_a_corrected_route() {
    let (mut manager, mut site) = begin().await;
    for is_restarted in [false, true] {
        let scope = site.start(&[manager.address()]).await;
        let (mut session, _) = manager.session().await;
        session.assign(10, true, vec![with_closed_port(None)]).await;
        assert!(!session.recorded(&id(1), "running").await.ready);
        if is_restarted {
            let corrected = pb::Assignment { target_ports: vec![80], ..with_closed_port(None) };
            session.assign(11, true, vec![corrected]).await;
            says(&mut session, true).await;
        }
        site.stop(scope).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_whose_predecessor_was_unhealthy_is_kept_and_reports_all_its_conditions() {
    let (mut manager, mut site) = begin().await;
    site.runtime.answer_exec("/check", ExecAnswer::Exit(7, String::new()));
    let scope = site.start(&[manager.address()]).await;
    let (mut session, _) = manager.session().await;
    let gate = pb::RolloutGate { timeout_ms: Some(1), ..Default::default() };
    let mut task =
        pb::Assignment { target_ports: vec![SILENT_PORT.into()], ..keeping_unhealthy(gate) };
    session.assign(10, true, vec![task.clone()]).await;
    let running = message_with(&mut session, "unhealthy: /check: exit code 7; port").await;
    assert!(running.ready);
    task.desired_state = "shutdown".into();
    session.assign(11, true, vec![task]).await;
    assert_eq!(session.recorded(&id(1), "shutdown").await.message, running.message);
    site.stop(scope).await;
}
