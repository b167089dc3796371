//! Tests of updates, rollout control, rollbacks, diffs and dry runs.

use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;
use serde_json::Value;

use super::{run, service, task, watch_response};
use crate::testing::fake::ManagerScript;

fn service_response(service: pb::Service) -> control::GetServiceResponse {
    control::GetServiceResponse { service: Some(service), index: 1 }
}

fn rollout(kind: &str, state: &str, message: &str) -> pb::Rollout {
    pb::Rollout {
        kind: kind.into(),
        state: state.into(),
        from: 1,
        to: 2,
        message: message.into(),
        ..Default::default()
    }
}

/// Returns a watch response at log index 7, in which the service has two running tasks and this rollout.
fn watch_rollout(rollout: pb::Rollout) -> control::WatchServiceResponse {
    let running = |slot| task(&format!("t{slot}"), slot, "running", "running");
    let mut response = watch_response(vec![running(1), running(2)]);
    let service = response.service.as_mut().unwrap();
    service.version = 6;
    service.rollout = Some(rollout);
    response.index = 7;
    response
}

fn script(watch: Vec<control::WatchServiceResponse>) -> ManagerScript {
    ManagerScript { service: service_response(service(4, 2)), watch, ..Default::default() }
}

const UPDATE: [&str; 5] = ["service", "update", "--image", "web:2", "web"];

#[test]
fn update_waits_until_rollout_completes() {
    let watch = vec![
        watch_rollout(rollout("update", "running", "")),
        watch_rollout(rollout("update", "completed", "")),
    ];
    let (output, manager) = run(script(watch), &UPDATE);
    assert_eq!(output.code, 0, "{}", output.err);
    assert!(output.err.ends_with("service web converged\n"), "{}", output.err);
    let sent = manager.received::<control::UpdateServiceRequest>().remove(0);
    assert_eq!((sent.id.as_str(), sent.version), ("s1", 4));
}

#[test]
fn paused_or_rolled_back_update_fails_with_reason() {
    let paused = rollout("update", "paused", "task t9 of slot 1 failed: exited with code 7");
    let (output, _manager) = run(script(vec![watch_rollout(paused)]), &UPDATE);
    assert_eq!(output.code, 1);
    assert!(
        output.err.contains(
            "the new version of web failed: task t9 of slot 1 failed: exited with code 7"
        ),
        "{}",
        output.err
    );

    let rollback = |state, message| {
        watch_rollout(pb::Rollout { to: 1, ..rollout("rollback", state, message) })
    };
    let watch = vec![
        watch_rollout(rollout("update", "running", "")),
        rollback("running", "task t9 failed"),
        rollback("completed", "all slots moved"),
    ];
    let (output, _manager) = run(script(watch), &UPDATE);
    assert_eq!(output.code, 1);
    assert!(
        output.err.contains("the update failed; rolling back to revision 1\n"),
        "{}",
        output.err
    );
    // The reason is printed only once.
    assert_eq!(output.err.matches("task t9 failed").count(), 1, "{}", output.err);
    assert!(
        output.err.contains("failed: task t9 failed")
            && output.err.contains("was rolled back to revision 1"),
        "{}",
        output.err
    );
}

#[test]
fn previously_paused_update_is_reported_without_failing() {
    let paused = rollout("update", "paused", "task t9 failed");
    let mut before = service(4, 2);
    before.rollout = Some(paused.clone());
    let script = ManagerScript {
        service: service_response(before),
        watch: vec![watch_rollout(paused)],
        ..Default::default()
    };
    let (output, _manager) = run(script, &["service", "update", "--update-delay", "5s", "web"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert!(
        output.err.contains("web is changed; the update to revision 2 is paused"),
        "{}",
        output.err
    );
    assert!(
        output.err.contains("`clusterctl service update --resume web` continues it"),
        "{}",
        output.err
    );
}

#[test]
fn update_stops_at_canaries_and_promote_completes_it() {
    let waiting = watch_rollout(rollout("update", "awaiting-promotion", ""));
    let (output, _manager) = run(script(vec![waiting.clone()]), &UPDATE);
    assert_eq!(output.code, 0, "{}", output.err);
    assert!(output.err.contains("clusterctl service promote web"), "{}", output.err);

    // A watch response from before the promotion must not be mistaken for the promotion's result.
    let before = control::WatchServiceResponse { index: 6, ..waiting };
    let watch = vec![before, watch_rollout(rollout("update", "completed", ""))];
    let (output, manager) = run(script(watch), &["service", "promote", "web"]);
    assert_eq!((output.code, output.out.as_str()), (0, "s1\n"), "{}", output.err);
    assert!(output.err.contains("converged"), "{}", output.err);
    assert_eq!(manager.received::<control::SteerRolloutRequest>()[0].steer, "promote");
}

#[test]
fn updates_are_paused_and_resumed() {
    let (output, manager) = run(script(Vec::new()), &["service", "update", "--pause", "web"]);
    assert_eq!((output.code, output.out.as_str()), (0, "s1\n"), "{}", output.err);
    assert_eq!(manager.received::<control::SteerRolloutRequest>()[0].steer, "pause");
    let (output, manager) =
        run(script(Vec::new()), &["service", "update", "--resume", "-d", "web"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(manager.received::<control::SteerRolloutRequest>()[0].steer, "resume");
    assert!(manager.received::<control::UpdateServiceRequest>().is_empty());
}

/// An update that changes nothing resumes a paused rollout, as in Docker.
#[test]
fn empty_update_resumes_paused_rollout() {
    for (state, args, resumes, updates) in [
        ("paused", &["service", "update", "-d", "web"][..], 1, 0),
        ("paused-by-user", &["service", "update", "-d", "web"], 1, 0),
        ("paused", &["service", "update", "-d", "--replicas", "7", "web"], 0, 1),
        ("paused", &["service", "update", "-d", "--force", "web"], 0, 1),
        ("running", &["service", "update", "-d", "web"], 0, 1),
    ] {
        let mut before = service(4, 2);
        before.rollout = Some(rollout("update", state, "a task failed"));
        let (output, manager) =
            run(ManagerScript { service: service_response(before), ..Default::default() }, args);
        assert_eq!((output.code, output.out.as_str()), (0, "s1\n"), "{}", output.err);
        assert_eq!(
            (
                manager.received::<control::SteerRolloutRequest>().len(),
                manager.received::<control::UpdateServiceRequest>().len()
            ),
            (resumes, updates),
            "{args:?}"
        );
        assert_eq!(output.err.contains("was resumed"), resumes == 1, "{}", output.err);
    }
}

#[test]
fn rollback_prints_target_revision() {
    let rollback = pb::Rollout { to: 1, ..rollout("rollback", "completed", "") };
    let args = ["service", "rollback", "--to", "1", "web"];
    let (output, manager) = run(script(vec![watch_rollout(rollback)]), &args);
    assert_eq!((output.code, output.out.as_str()), (0, "s1\n"), "{}", output.err);
    assert!(output.err.starts_with("rolling back to revision 1\n"), "{}", output.err);
    let sent = manager.received::<control::RollBackServiceRequest>().remove(0);
    assert_eq!((sent.id.as_str(), sent.version, sent.to), ("s1", 4, 1));
}

#[test]
fn restart_increments_force_update_and_waits() {
    let done = watch_rollout(rollout("update", "completed", ""));
    let (output, manager) = run(script(vec![done]), &["service", "restart", "web"]);
    assert_eq!(output.code, 0, "{}", output.err);
    let sent = manager.received::<control::UpdateServiceRequest>().remove(0);
    assert_eq!(sent.spec.unwrap().task.unwrap().force_update, 1);
}

#[test]
fn version_mismatch_changes_nothing() {
    for line in [
        ["service", "update", "--expect-version", "3", "--force", "web"].as_slice(),
        &["service", "scale", "--expect-version", "3", "web=3"],
        &["service", "rollback", "--expect-version", "3", "web"],
    ] {
        let (output, manager) = run(script(Vec::new()), line);
        assert_eq!(output.code, 1, "{line:?}");
        assert!(output.err.contains("error[E0105]: ") && output.err.contains("version 3, now 4"));
        assert_eq!(manager.script.lock().unwrap().request_count, 1, "only read");
    }
    let (output, manager) =
        run(script(Vec::new()), &["service", "rm", "--expect-version", "4", "web"]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(manager.received::<control::RemoveServiceRequest>()[0].version, Some(4));
    let (output, _manager) =
        run(script(Vec::new()), &["service", "rm", "--expect-version", "4", "a", "b"]);
    assert_eq!(output.code, 2);
}

#[test]
fn scale_down_removes_the_named_tasks() {
    let tasks = vec![task("t1", 1, "running", "running"), task("t2", 2, "running", "running")];
    let script = |desired| ManagerScript {
        service: service_response(service(4, desired)),
        tasks: control::ListTasksResponse { tasks: tasks.clone(), ..Default::default() },
        ..Default::default()
    };
    let line = ["service", "scale", "-d", "web=1", "--remove", "web.2"];
    let (output, manager) = run(script(2), &line);
    assert_eq!(output.code, 0, "{}", output.err);
    let sent = manager.received::<control::UpdateServiceRequest>().remove(0);
    assert_eq!((sent.remove_tasks, sent.spec.unwrap().replicas), (vec!["t2".to_owned()], 1));
    let (output, _manager) = run(script(1), &line);
    assert_eq!(output.code, 2);
    assert!(
        output.err.contains("--remove: names 1 tasks, but the service shrinks by 0"),
        "{}",
        output.err
    );
    let (output, _manager) = run(script(2), &["service", "scale", "a=1", "b=1", "--remove", "x"]);
    assert!(output.code == 2 && output.err.contains("one service at a time"), "{}", output.err);
}

#[test]
fn global_service_cannot_be_scaled() {
    let mut global = service(4, 0);
    global.spec.as_mut().unwrap().mode = pb::service_spec::Mode::Global.into();
    let script =
        || ManagerScript { service: service_response(global.clone()), ..Default::default() };
    let (output, _manager) = run(script(), &["service", "scale", "web=3"]);
    assert!(output.code == 1 && output.err.contains("cannot be scaled"), "{}", output.err);
    let (output, _manager) = run(script(), &["service", "update", "--replicas", "3", "web"]);
    assert!(output.code == 2 && output.err.contains("--replicas: a global"), "{}", output.err);
}

fn revisions() -> Vec<pb::Revision> {
    let revision = |number, image: &str, tasks| pb::Revision {
        number,
        tasks,
        task: Some(pb::TaskSpec {
            container: Some(pb::ContainerSpec { image: image.into(), ..Default::default() }),
            ..Default::default()
        }),
        ..Default::default()
    };
    vec![
        pb::Revision { current: true, ..revision(3, "web:3", 1) },
        pb::Revision { previous: true, ..revision(2, "web:2", 1) },
        revision(1, "web:1", 0),
    ]
}

#[test]
fn history_marks_a_revision_whose_rollout_failed() {
    let failed =
        pb::Service { rollout: Some(rollout("update", "paused", "")), ..Default::default() };
    let script = ManagerScript {
        revisions: revisions(),
        service: service_response(failed),
        ..Default::default()
    };
    let (output, _manager) = run(script, &["service", "history", "web"]);
    assert!(output.out.contains("current, but its rollout failed\n"), "{}", output.out);
}

#[test]
fn history_and_diff_show_revisions() {
    let script = || ManagerScript { revisions: revisions(), ..Default::default() };
    let (output, _manager) = run(script(), &["service", "history", "web"]);
    assert_eq!(
        output.out,
        "REVISION   CREATED   IMAGE   TASKS\n\
         3          never     web:3   1       current\n\
         2          never     web:2   1       previous\n\
         1          never     web:1   0\n"
    );
    let (output, _manager) = run(script(), &["service", "diff", "web"]);
    assert_eq!(output.out, "FIELD             FROM    TO\ncontainer.image   web:2   web:3\n");
    assert_eq!(output.err, "from revision 2 to revision 3\n");
    let (output, _manager) =
        run(script(), &["service", "diff", "web", "--from", "1", "-o", "json"]);
    let json: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(
        json["differences"],
        serde_json::json!([{"field": "container.image", "from": "web:1", "to": "web:3"}])
    );
    let (output, _manager) = run(script(), &["service", "diff", "web", "--to", "9"]);
    assert!(output.code == 1 && output.err.contains("there are 3, 2, 1"), "{}", output.err);
}

fn forecast() -> control::ForecastResponse {
    let step = |action: &str, slot, node: &str, reason: &str| control::Step {
        action: action.into(),
        service_name: "web".into(),
        slot,
        node_name: node.into(),
        reason: reason.into(),
        ..Default::default()
    };
    control::ForecastResponse {
        steps: vec![step("start", 1, "worker-1", "scale up")],
        pending: vec![step("pending", 2, "", "too little memory on 3 nodes")],
        started: 1,
        ..Default::default()
    }
}

#[test]
fn dry_run_prints_forecast_and_changes_nothing() {
    let script = || ManagerScript { forecast: forecast(), ..script(Vec::new()) };
    let line = ["service", "create", "--dry-run", "--name", "web", "web:1"];
    let (output, manager) = run(script(), &line);
    assert_eq!(output.code, 0, "{}", output.err);
    assert_eq!(
        output.out,
        "ACTION    TASK    NODE       FROM   REASON\n\
         start     web.1   worker-1          scale up\n\
         pending   web.2                     too little memory on 3 nodes\n\
         \n\
         1 to start, 0 to stop, 0 to replace, 0 to move, 0 to preempt, 1 without a node\n"
    );
    assert_eq!(output.err, "this is a forecast: nothing was changed\n");
    assert!(manager.script.lock().unwrap().created.is_empty());

    let line = ["service", "update", "--dry-run", "-o", "json", "--replicas", "3", "web"];
    let (output, manager) = run(script(), &line);
    let json: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!((&json["started"], &json["pending"]), (&1.into(), &1.into()));
    assert_eq!(json["steps"][1]["reason"], "too little memory on 3 nodes");
    assert!(manager.received::<control::UpdateServiceRequest>().is_empty());
}

#[test]
fn explain_supports_text_and_json() {
    let explanation = control::ExplainResponse {
        service_name: "web".into(),
        slots: vec![control::SlotExplanation { slot: 1, ..Default::default() }],
        ..Default::default()
    };
    let script = || ManagerScript { explanation: explanation.clone(), ..Default::default() };
    let (output, _manager) = run(script(), &["explain", "web"]);
    assert!(output.out.contains("web.1 has no task"), "{}", output.out);
    let (output, _manager) = run(script(), &["explain", "web", "--output", "json"]);
    let json: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(json["slots"][0]["slot"], 1);
}

#[test]
fn manager_validation_error_names_the_flag() {
    use cluster_wire::{ApiError, Code};
    let message = "field `job.schedule.cron`: `61 * * * *`: minute 61 is not 0-59; write 0-59";
    let script = ManagerScript {
        fail: Some(ApiError::new(Code::InvalidField, message)),
        ..Default::default()
    };
    let (output, _manager) =
        run(script, &["service", "create", "--schedule", "61 * * * *", "web:1"]);
    assert_eq!(output.code, 1);
    assert!(
        output.err.starts_with("error[E0101]: --schedule: `61 * * * *`: minute 61 is not 0-59"),
        "{}",
        output.err
    );
}

#[test]
fn flag_is_named_whatever_the_wording_of_the_error() {
    use cluster_pb::control::v1 as control;
    use cluster_wire::ApiError;
    let reworded =
        |field| ApiError { message: "reworded".into(), ..ApiError::invalid_field(field, "") };
    for (command, expected) in [
        (&["service", "create", "web:1"][..], "--schedule: reworded"),
        (&["cluster", "update", "--trusted-proxy", "::1"], "--trusted-proxy: reworded"),
    ] {
        let script = ManagerScript::default()
            .with_failure::<control::CreateServiceRequest, control::CreateServiceResponse>(reworded("job.schedule.cron"))
            .with_failure::<control::UpdateIngressSettingsRequest, control::UpdateIngressSettingsResponse>(reworded("trusted_proxies[0]"));
        let (output, _manager) = run(script, command);
        assert!(output.code == 1 && output.err.contains(expected), "{}", output.err);
    }
}

#[test]
fn task_that_fails_after_its_update_fails_the_command() {
    for (state, compat, code) in
        [("failed", "0.5", 1), ("failed", "0.4", 0), ("complete", "0.5", 0)]
    {
        let mut response = watch_rollout(rollout("update", "completed", ""));
        response.service.as_mut().unwrap().ports.clear();
        response.tasks.push(pb::Task { revision: 2, ..task("t0", 1, "shutdown", state) });
        let (output, _manager) =
            run(script(vec![response]), &[&UPDATE[..], &["--compat", compat]].concat());
        assert_eq!(output.code, code, "{state} with {compat}: {}", output.err);
        assert_eq!(output.err.contains("service rollback web"), code == 1, "{}", output.err);
    }
}
