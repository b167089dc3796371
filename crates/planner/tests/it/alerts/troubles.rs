//! One trouble is one message when it begins, and one when it ends.

use cluster_model::alerts::Kind::{
    self, JobFailed, NodeDown, ServiceDown, ServiceFails, ServiceWaits, Storm, UpdateFailed,
};
use cluster_model::alerts::Phase::{Began, Ended, Reminder};
use cluster_model::alerts::{Warning, WarningKind};
use cluster_model::spec::{Disconnect, FailureAction, Mode, Overlap, RestartCondition, Schedule};
use cluster_model::{Command, NodeId};

use super::{HOUR, MINUTE, OPS, Watched};
use crate::world::{BAD, CRASH, MIB, UNREADY, spec};

#[test]
fn a_thousand_failures_are_one_message_and_no_entries() {
    let mut world = Watched::new(3);
    let api = world.run("api", 25, CRASH);
    world.pass(6);
    let began = world.only(OPS, Began, ServiceFails);
    assert!(began.title.starts_with("api fails: api."), "{began:?}");
    assert!(began.title.ends_with("UTC: exited with code 1") && began.task.is_some(), "{began:?}");
    assert_eq!(began.more, "clusterctl explain api");
    world.pass_in_steps(5 * MINUTE, 5);
    let records = world.records;
    world.pass_in_steps(40 * MINUTE, 5);
    world.is_quiet();
    assert!(records <= 2 && world.records == records, "{records}, then {}", world.records);

    world.healed = true;
    let failures: u32 = world.holders(api).iter().map(|task| task.restarts).sum();
    assert!(failures > 1000, "{failures}");
    world.pass_in_steps(5 * MINUTE, 5);
    world.is_quiet();
    world.pass_in_steps(2 * MINUTE, 5);
    let ended = world.only(OPS, Ended, ServiceFails);
    // The last restart is up to a minute after the cure; the calm that follows does not count.
    let titles = [45, 46]
        .map(|it| format!("api no longer fails, after {it} minutes and {failures} failures"));
    assert!(titles.contains(&ended.title), "{ended:?}");
    assert_eq!(ended.trouble, began.trouble);
    assert!(world.state.monitoring().alerts.troubles.is_empty());
}

#[test]
fn a_crash_loop_outlives_leaders_and_clocks_and_ends_with_its_fix() {
    let mut world = Watched::new(1);
    let api = world.run("api", 1, CRASH);
    world.pass(10);
    world.only(OPS, Began, ServiceFails);
    for turn in 0..6 {
        world.pass(97);
        let now_ms = world.now_ms;
        match turn {
            1 => world.set_clock(now_ms + 5 * HOUR * 1000),
            _ => world.new_leader(),
        }
    }
    world.is_quiet();
    world.set_image(api, "web:2");
    world.pass(15);
    let ended = world.only(OPS, Ended, ServiceFails);
    assert!(
        ended.title.starts_with("api no longer fails since its update, after 9 minutes"),
        "{ended:?}"
    );
    world.new_leader();
    world.pass(10 * MINUTE);
    world.is_quiet();
}

#[test]
fn a_failure_between_two_leaders_is_told_and_an_old_one_is_not() {
    let mut world = Watched::new(2);
    let web = world.run("web", 2, "web:1");
    world.pass(10);
    world.crash(web, 1);
    world.settle();
    world.new_leader();
    world.pass(2);
    world.only(OPS, Began, ServiceFails);
    world.pass(6 * MINUTE);
    assert!(world.only(OPS, Ended, ServiceFails).title.ends_with("and 1 failure"));
    world.new_leader();
    world.pass(MINUTE);
    world.is_quiet();
}

#[test]
fn an_outage_long_after_the_first_failure_is_news() {
    let mut world = Watched::new(2);
    let mut once = spec("web", 2);
    once.task.restart.condition = RestartCondition::None;
    let web = world.start(once);
    world.pass(10);
    world.crash(web, 1);
    world.pass(10 * MINUTE);
    world.only(OPS, Began, ServiceFails);
    world.crash(web, 2);
    world.pass(7);
    assert!(world.only(OPS, Began, ServiceDown).task.is_some());
}

#[test]
fn a_lost_node_with_thirty_services_is_one_message() {
    let mut world = Watched::new(1);
    for number in 0..30 {
        let mut spec = spec(&format!("s{number:02}"), 1);
        match number {
            28 => spec.disconnect = Disconnect::Wait,
            29 => spec.task.reservations.memory_bytes = 512 * MIB,
            _ => {}
        }
        world.start(spec);
    }
    world.pass(5);
    world.join(NodeId(2), 256 * MIB);
    world.cut_off(NodeId(1));
    world.stalled = true;
    world.pass(6);
    let began = world.only(OPS, Began, NodeDown);
    assert_eq!((began.objects.len(), began.details.len()), (31, 11), "{began:#?}");
    assert_eq!(began.details[0], "s28.1 is not replaced for now");
    assert!(began.details[1].starts_with("s29.1 has no node: "), "{began:#?}");
    assert_eq!(began.details[2], "s00: 1 task lost, starting again on node-2");
    world.pass_in_steps(2 * MINUTE, 5);
    world.stalled = false;
    world.pass(5);
    world.pass_in_steps(20 * MINUTE, 30);
    world.new_leader();
    world.pass_in_steps(20 * MINUTE, 30);
    world.is_quiet();

    // It was off, so what was waited for has ended.
    world.bring_back(1);
    let waited = world.state.service_named("s28").unwrap();
    world.crash(waited, 1);
    world.pass(10);
    world.pass_in_steps(10 * MINUTE, 30);
    assert!(world.only(OPS, Ended, NodeDown).title.starts_with("node-1 is back, after 42 minutes"));
}

#[test]
fn what_outlasts_its_cause_gets_a_message_of_its_own() {
    let mut world = Watched::new(1);
    world.run("web", 1, "web:1");
    world.pass(5);
    world.cut_off(NodeId(1));
    world.pass(2 * MINUTE);
    world.only(OPS, Began, NodeDown);
    let (id, at_ms) = (NodeId(1), world.now_ms);
    world.apply(Command::RemoveNode { id, force: true, at_ms }).expect("removed");
    world.pass(30);
    assert!(world.only(OPS, Ended, NodeDown).title.starts_with("node-1 was removed"));
    world.pass(5 * MINUTE);
    assert!(world.only(OPS, Began, ServiceWaits).title.contains("web.1 has no node"));
}

#[test]
fn a_node_that_has_long_been_down_hides_no_later_outage() {
    let mut world = Watched::new(2);
    world.target("nights", &[], true);
    let mut web = spec("web", 2);
    (web.disconnect, web.task.restart.condition) = (Disconnect::Wait, RestartCondition::None);
    let web = world.start(web);
    world.pass(5);
    let node = world.holder(web, 2).node.expect("placed");
    world.cut_off(node);
    world.pass(20 * MINUTE);
    world.only("nights", Began, NodeDown);
    world.crash(web, 1);
    world.pass(7);
    world.only("nights", Began, ServiceDown);
}

#[test]
fn a_storm_stands_for_its_nodes() {
    let mut world = Watched::new(5);
    for name in ["a", "b", "c", "d", "e"] {
        world.run(name, 1, "web:1");
    }
    world.pass(5);
    (1..=4).for_each(|node| world.cut_off(NodeId(node)));
    world.pass(10 * MINUTE);
    assert_eq!(world.only(OPS, Began, Storm).details.len(), 4);
    (1..=4).for_each(|node| world.bring_back(node));
    world.pass(2 * MINUTE);
    world.only(OPS, Ended, Storm);
}

#[test]
fn a_task_without_a_node_is_told_after_a_minute_and_one_that_is_never_ready_after_ten() {
    let mut world = Watched::new(1);
    let mut large = spec("large", 1);
    large.task.reservations.memory_bytes = 2048 * MIB;
    world.start(large);
    world.run("slow", 1, UNREADY);
    world.pass(59);
    world.is_quiet();
    world.pass(MINUTE);
    assert!(world.only(OPS, Began, ServiceWaits).title.contains("memory"));
    world.join(NodeId(2), 4096 * MIB);
    world.pass(7 * MINUTE);
    world.only(OPS, Ended, ServiceWaits);
    world.pass(2 * MINUTE);
    assert_eq!(world.only(OPS, Began, ServiceDown).objects, ["slow"]);
}

#[test]
fn a_failed_update_is_one_message_until_the_next() {
    for (action, image, says) in [
        (FailureAction::Pause, CRASH, "web paused its update to revision 2: 1 of 3 slots failed"),
        (FailureAction::Rollback, BAD, "web was rolled back from revision 2: "),
    ] {
        let mut world = Watched::new(3);
        let mut spec = spec("web", 3);
        spec.update.failure_action = action;
        let web = world.start(spec);
        world.pass(10);
        world.set_image(web, image);
        world.pass(20 * MINUTE);
        let began = world.only(OPS, Began, UpdateFailed);
        assert!(began.title.starts_with(says) && began.task.is_some(), "{began:?}");
        world.set_image(web, "web:3");
        world.pass(10 * MINUTE);
        world.only(OPS, Ended, UpdateFailed);
    }
}

#[test]
fn launches_that_fail_are_one_trouble_until_one_succeeds() {
    assert_one_trouble_until_a_launch_succeeds(Some(1), 3, 1);
}

#[test]
fn failed_launches_are_one_trouble_if_no_success_is_kept() {
    assert_one_trouble_until_a_launch_succeeds(Some(1), 0, 1);
}

#[test]
fn failed_launches_are_one_trouble_if_attempts_are_unlimited() {
    assert_one_trouble_until_a_launch_succeeds(None, 3, 1);
}

#[test]
fn failed_launches_are_one_trouble_if_no_failure_is_kept() {
    assert_one_trouble_until_a_launch_succeeds(Some(1), 3, 0);
}

fn assert_one_trouble_until_a_launch_succeeds(
    max_attempts: Option<u32>,
    keep_succeeded: u32,
    keep_failed: u32,
) {
    let mut world = Watched::new(1);
    let mut job = spec("report", 1);
    job.mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    job.task.container.image = CRASH.into();
    job.task.restart.condition = RestartCondition::OnFailure;
    job.task.restart.max_attempts = max_attempts;
    job.job.schedule = Some(Schedule {
        cron: "* * * * *".into(),
        time_zone: String::new(),
        overlap: Overlap::Forbid,
        starting_deadline_ms: None,
        keep_succeeded,
        keep_failed,
    });
    world.start(job);
    // Every planning pass parses the schedule, which is slow in a debug build.
    let step_seconds = 4;
    world.pass_in_steps(20 * MINUTE, step_seconds);
    let began = world.only(OPS, Began, JobFailed);
    assert!(began.objects == ["report"] && (began.task.is_some() || keep_failed == 0), "{began:?}");
    world.healed = true;
    world.pass_in_steps(5 * MINUTE, step_seconds);
    world.only(OPS, Ended, JobFailed);
}

#[test]
fn a_warning_counts_after_a_minute_and_survives_a_leader_that_does_not_know_it_yet() {
    let mut world = Watched::new(1);
    let warning = |seconds: u64| {
        Warning::new(WarningKind::ManagerOverloaded, "m2", format!("m2 is late by {seconds} s"))
    };
    for seconds in 0..10 * MINUTE {
        world.warnings = vec![warning(seconds)];
        world.pass(1);
        assert_eq!(world.got.is_empty(), seconds < MINUTE);
    }
    world.only(OPS, Began, Kind::Warning);
    assert_eq!(world.records, 1);
    world.new_leader();
    let known = std::mem::take(&mut world.warnings);
    world.pass(10);
    world.warnings = known;
    world.pass(2 * MINUTE);
    world.is_quiet();
    world.warnings.clear();
    world.pass(30);
    world.only(OPS, Ended, Kind::Warning);
}

#[test]
fn reminders_come_after_an_hour_and_then_daily() {
    let mut world = Watched::new(2);
    world.cut_off(NodeId(1));
    world.pass(10);
    let began = world.only(OPS, Began, NodeDown);
    world.pass_in_steps(50 * HOUR, MINUTE);
    let reminders = world.messages(OPS);
    let hours: Vec<u64> =
        reminders.iter().map(|it| (it.at_ms - began.at_ms) / 1000 / HOUR).collect();
    assert_eq!(hours, [1, 25, 49]);
    assert!(reminders.iter().all(|it| it.phase == Reminder && it.trouble == began.trouble));
    assert!(reminders[1].title.starts_with("still, after 1 day: node-1 is down"), "{reminders:?}");
}
