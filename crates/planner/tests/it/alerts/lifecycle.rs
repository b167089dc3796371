//! Each trouble (alert condition) produces one message when it begins and one when it ends. A storm is an outage of
//! most nodes at once.

use cluster_model::alerts::AlertKind::{
    self, JobFailed, NodeDown, ServiceDown, ServiceFails, ServiceWaits, Storm, UpdateFailed,
};
use cluster_model::alerts::AlertPhase::{Began, Ended, Reminder};
use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_model::spec::{
    DisconnectPolicy, FailureAction, JobSchedule, OverlapPolicy, RestartCondition, ServiceMode,
};
use cluster_model::{Command, NodeId};

use super::{AlertWorld, HOUR, MINUTE, OPS};
use crate::world::{BAD_IMAGE, CRASH_IMAGE, MIB, UNREADY_IMAGE, spec};

#[test]
fn repeated_failures_add_no_messages_or_records() {
    let mut world = AlertWorld::new(3);
    let api = world.deploy("api", 25, CRASH_IMAGE);
    world.run_seconds(6);
    let began = world.expect_message(OPS, Began, ServiceFails);
    assert!(began.title.starts_with("api fails: api."), "{began:?}");
    assert!(began.title.ends_with("UTC: exited with code 1") && began.task.is_some(), "{began:?}");
    assert_eq!(began.details_command, "clusterctl explain api");
    world.run_in_steps(5 * MINUTE, 5);
    let records = world.recorded_updates;
    world.run_in_steps(40 * MINUTE, 5);
    world.assert_no_messages();
    assert!(
        records <= 2 && world.recorded_updates == records,
        "{records}, then {}",
        world.recorded_updates
    );

    world.images_fixed = true;
    let failures: u32 = world.slot_tasks(api).iter().map(|task| task.restarts).sum();
    assert!(failures > 1000, "{failures}");
    world.run_in_steps(5 * MINUTE, 5);
    world.assert_no_messages();
    world.run_in_steps(2 * MINUTE, 5);
    let ended = world.expect_message(OPS, Ended, ServiceFails);
    // The last restart comes up to a minute after the fix. The stable period after it is not part of the duration.
    let titles = [45, 46].map(|minutes| {
        format!("api no longer fails, after {minutes} minutes and {failures} failures")
    });
    assert!(titles.contains(&ended.title), "{ended:?}");
    assert_eq!(ended.trouble, began.trouble);
    assert!(world.state.monitoring().alerts.troubles.is_empty());
}

#[test]
fn crash_loop_alert_survives_failover_and_clock_jumps() {
    let mut world = AlertWorld::new(1);
    let api = world.deploy("api", 1, CRASH_IMAGE);
    world.run_seconds(10);
    world.expect_message(OPS, Began, ServiceFails);
    for round in 0..6 {
        world.run_seconds(97);
        let now_ms = world.now_ms;
        match round {
            1 => world.set_clock(now_ms + 5 * HOUR * 1000),
            _ => world.elect_new_leader(),
        }
    }
    world.assert_no_messages();
    world.set_image(api, "web:2");
    world.run_seconds(15);
    let ended = world.expect_message(OPS, Ended, ServiceFails);
    assert!(
        ended.title.starts_with("api no longer fails since its update, after 9 minutes"),
        "{ended:?}"
    );
    world.elect_new_leader();
    world.run_seconds(10 * MINUTE);
    world.assert_no_messages();
}

#[test]
fn failure_during_failover_is_reported_once() {
    let mut world = AlertWorld::new(2);
    let web = world.deploy("web", 2, "web:1");
    world.run_seconds(10);
    world.crash_slot(web, 1);
    world.settle();
    world.elect_new_leader();
    world.run_seconds(2);
    world.expect_message(OPS, Began, ServiceFails);
    world.run_seconds(6 * MINUTE);
    assert!(world.expect_message(OPS, Ended, ServiceFails).title.ends_with("and 1 failure"));
    world.elect_new_leader();
    world.run_seconds(MINUTE);
    world.assert_no_messages();
}

#[test]
fn outage_long_after_first_failure_raises_new_alert() {
    let mut world = AlertWorld::new(2);
    let mut no_restart = spec("web", 2);
    no_restart.task.restart.condition = RestartCondition::None;
    let web = world.create_service(no_restart);
    world.run_seconds(10);
    world.crash_slot(web, 1);
    world.run_seconds(10 * MINUTE);
    world.expect_message(OPS, Began, ServiceFails);
    world.crash_slot(web, 2);
    world.run_seconds(7);
    assert!(world.expect_message(OPS, Began, ServiceDown).task.is_some());
}

#[test]
fn lost_node_with_many_services_sends_one_message() {
    let mut world = AlertWorld::new(1);
    for number in 0..30 {
        let mut spec = spec(&format!("s{number:02}"), 1);
        match number {
            28 => spec.disconnect = DisconnectPolicy::Wait,
            29 => spec.task.reservations.memory_bytes = 512 * MIB,
            _ => {}
        }
        world.create_service(spec);
    }
    world.run_seconds(5);
    world.join(NodeId(2), 256 * MIB);
    world.disconnect(NodeId(1));
    world.workers_stalled = true;
    world.run_seconds(6);
    let began = world.expect_message(OPS, Began, NodeDown);
    assert_eq!((began.objects.len(), began.details.len()), (31, 11), "{began:#?}");
    assert_eq!(began.details[0], "s28.1 is not replaced for now");
    assert!(began.details[1].starts_with("s29.1 has no node: "), "{began:#?}");
    assert_eq!(began.details[2], "s00: 1 task lost, starting again on node-2");
    world.run_in_steps(2 * MINUTE, 5);
    world.workers_stalled = false;
    world.run_seconds(5);
    world.run_in_steps(20 * MINUTE, 30);
    world.elect_new_leader();
    world.run_in_steps(20 * MINUTE, 30);
    world.assert_no_messages();

    // The node was powered off, so the task of `s28`, the service that waited for the node, has exited.
    world.join_node(1);
    let waiting_service = world.state.service_named("s28").unwrap();
    world.crash_slot(waiting_service, 1);
    world.run_seconds(10);
    world.run_in_steps(10 * MINUTE, 30);
    assert!(
        world
            .expect_message(OPS, Ended, NodeDown)
            .title
            .starts_with("node-1 is back, after 42 minutes")
    );
}

#[test]
fn alert_that_outlasts_its_cause_is_reported_separately() {
    let mut world = AlertWorld::new(1);
    world.deploy("web", 1, "web:1");
    world.run_seconds(5);
    world.disconnect(NodeId(1));
    world.run_seconds(2 * MINUTE);
    world.expect_message(OPS, Began, NodeDown);
    let (id, at_ms) = (NodeId(1), world.now_ms);
    world.apply(Command::RemoveNode { id, force: true, at_ms }).expect("removed");
    world.run_seconds(30);
    assert!(world.expect_message(OPS, Ended, NodeDown).title.starts_with("node-1 was removed"));
    world.run_seconds(5 * MINUTE);
    assert!(world.expect_message(OPS, Began, ServiceWaits).title.contains("web.1 has no node"));
}

#[test]
fn old_node_alert_does_not_suppress_later_outage() {
    let mut world = AlertWorld::new(2);
    world.add_target("nights", &[], true);
    let mut web = spec("web", 2);
    (web.disconnect, web.task.restart.condition) = (DisconnectPolicy::Wait, RestartCondition::None);
    let web = world.create_service(web);
    world.run_seconds(5);
    let node = world.slot_task(web, 2).node.expect("placed");
    world.disconnect(node);
    world.run_seconds(20 * MINUTE);
    world.expect_message("nights", Began, NodeDown);
    world.crash_slot(web, 1);
    world.run_seconds(7);
    world.expect_message("nights", Began, ServiceDown);
}

#[test]
fn storm_alert_replaces_node_alerts() {
    let mut world = AlertWorld::new(5);
    for name in ["a", "b", "c", "d", "e"] {
        world.deploy(name, 1, "web:1");
    }
    world.run_seconds(5);
    (1..=4).for_each(|node| world.disconnect(NodeId(node)));
    world.run_seconds(10 * MINUTE);
    assert_eq!(world.expect_message(OPS, Began, Storm).details.len(), 4);
    (1..=4).for_each(|node| world.join_node(node));
    world.run_seconds(2 * MINUTE);
    world.expect_message(OPS, Ended, Storm);
}

#[test]
fn pending_and_unready_tasks_alert_after_their_delays() {
    let mut world = AlertWorld::new(1);
    let mut large = spec("large", 1);
    large.task.reservations.memory_bytes = 2048 * MIB;
    world.create_service(large);
    world.deploy("slow", 1, UNREADY_IMAGE);
    world.run_seconds(59);
    world.assert_no_messages();
    world.run_seconds(MINUTE);
    assert!(world.expect_message(OPS, Began, ServiceWaits).title.contains("memory"));
    world.join(NodeId(2), 4096 * MIB);
    world.run_seconds(7 * MINUTE);
    world.expect_message(OPS, Ended, ServiceWaits);
    world.run_seconds(2 * MINUTE);
    assert_eq!(world.expect_message(OPS, Began, ServiceDown).objects, ["slow"]);
}

#[test]
fn failed_update_alerts_once_until_next_update() {
    for (action, image, expected_title) in [
        (
            FailureAction::Pause,
            CRASH_IMAGE,
            "web paused its update to revision 2: 1 of 3 slots failed",
        ),
        (FailureAction::Rollback, BAD_IMAGE, "web was rolled back from revision 2: "),
    ] {
        let mut world = AlertWorld::new(3);
        let mut spec = spec("web", 3);
        spec.update.failure_action = action;
        let web = world.create_service(spec);
        world.run_seconds(10);
        world.set_image(web, image);
        world.run_seconds(20 * MINUTE);
        let began = world.expect_message(OPS, Began, UpdateFailed);
        assert!(began.title.starts_with(expected_title) && began.task.is_some(), "{began:?}");
        world.set_image(web, "web:3");
        world.run_seconds(10 * MINUTE);
        world.expect_message(OPS, Ended, UpdateFailed);
    }
}

#[test]
fn failed_launches_alert_once_until_one_succeeds() {
    assert_one_alert_until_a_launch_succeeds(Some(1), 3, 1);
}

#[test]
fn failed_launches_alert_once_without_success_history() {
    assert_one_alert_until_a_launch_succeeds(Some(1), 0, 1);
}

#[test]
fn failed_launches_alert_once_with_unlimited_attempts() {
    assert_one_alert_until_a_launch_succeeds(None, 3, 1);
}

#[test]
fn failed_launches_alert_once_without_failure_history() {
    assert_one_alert_until_a_launch_succeeds(Some(1), 3, 0);
}

fn assert_one_alert_until_a_launch_succeeds(
    max_attempts: Option<u32>,
    keep_succeeded: u32,
    keep_failed: u32,
) {
    let mut world = AlertWorld::new(1);
    let mut job = spec("report", 1);
    job.mode = ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    job.task.container.image = CRASH_IMAGE.into();
    job.task.restart.condition = RestartCondition::OnFailure;
    job.task.restart.max_attempts = max_attempts;
    job.job.schedule = Some(JobSchedule {
        cron: "* * * * *".into(),
        time_zone: String::new(),
        overlap: OverlapPolicy::Forbid,
        starting_deadline_ms: None,
        keep_succeeded,
        keep_failed,
    });
    world.create_service(job);
    // Every planning pass parses the schedule, which is slow in a debug build.
    let step_seconds = 4;
    world.run_in_steps(20 * MINUTE, step_seconds);
    let began = world.expect_message(OPS, Began, JobFailed);
    assert!(began.objects == ["report"] && (began.task.is_some() || keep_failed == 0), "{began:?}");
    world.images_fixed = true;
    world.run_in_steps(5 * MINUTE, step_seconds);
    world.expect_message(OPS, Ended, JobFailed);
}

#[test]
fn warning_alerts_after_a_minute_and_survives_failover() {
    let mut world = AlertWorld::new(1);
    let warning = |seconds: u64| {
        ClusterWarning::new(
            WarningKind::ManagerOverloaded,
            "m2",
            format!("m2 is late by {seconds} s"),
        )
    };
    for seconds in 0..10 * MINUTE {
        world.warnings = vec![warning(seconds)];
        world.run_seconds(1);
        assert_eq!(world.received.is_empty(), seconds < MINUTE);
    }
    world.expect_message(OPS, Began, AlertKind::Warning);
    assert_eq!(world.recorded_updates, 1);
    world.elect_new_leader();
    let warnings = std::mem::take(&mut world.warnings);
    world.run_seconds(10);
    world.warnings = warnings;
    world.run_seconds(2 * MINUTE);
    world.assert_no_messages();
    world.warnings.clear();
    world.run_seconds(30);
    world.expect_message(OPS, Ended, AlertKind::Warning);
}

#[test]
fn reminders_follow_after_an_hour_then_daily() {
    let mut world = AlertWorld::new(2);
    world.disconnect(NodeId(1));
    world.run_seconds(10);
    let began = world.expect_message(OPS, Began, NodeDown);
    world.run_in_steps(50 * HOUR, MINUTE);
    let reminders = world.take_messages(OPS);
    let hours: Vec<u64> =
        reminders.iter().map(|reminder| (reminder.at_ms - began.at_ms) / 1000 / HOUR).collect();
    assert_eq!(hours, [1, 25, 49]);
    assert!(
        reminders
            .iter()
            .all(|reminder| reminder.phase == Reminder && reminder.trouble == began.trouble)
    );
    assert!(reminders[1].title.starts_with("still, after 1 day: node-1 is down"), "{reminders:?}");
}
