//! Tests of cron schedules: computing scheduled times, and launching jobs when they are due. A *launch* is the job that
//! a scheduled service, its parent, creates for one scheduled time.

use std::sync::Arc;

use cluster_model::spec::{JobSchedule, OverlapPolicy, ServiceMode};
use cluster_model::{Command, JobOutcome, NodeId, PlanStep, Service, ServiceId};
use cluster_planner::forecast::forecast;
use cluster_planner::{IdGenerator, PlanScope, PlanTime, cron};

use crate::world::{BAD_IMAGE, LONG_JOB_IMAGE, TestWorld, spec};

const MINUTE: u64 = 60_000;

fn schedule(cron: &str, time_zone: &str) -> JobSchedule {
    JobSchedule {
        cron: cron.into(),
        time_zone: time_zone.into(),
        overlap: OverlapPolicy::Forbid,
        starting_deadline_ms: None,
        keep_succeeded: 3,
        keep_failed: 1,
    }
}

fn parse_timestamp_ms(text: &str) -> u64 {
    let time: croner_jiff::Timestamp = text.parse().expect("a time");
    u64::try_from(time.as_millisecond()).expect("after 1970")
}

fn next_times(cron: &str, time_zone: &str, from: &str, count: usize) -> Vec<String> {
    let schedule = schedule(cron, time_zone);
    let mut after_ms = parse_timestamp_ms(from);
    let mut times = Vec::new();
    for _ in 0..count {
        after_ms = cron::next_after(&schedule, after_ms).expect("has a next time");
        let at_ms = i64::try_from(after_ms).expect("fits");
        times.push(croner_jiff::Timestamp::from_millisecond(at_ms).expect("a time").to_string());
    }
    times
}

#[test]
fn validation_errors_name_field_rule_and_example() {
    let error = |cron: &str| cron::validate(cron, "").expect_err(cron);
    for (text, field) in [
        ("61 * * * *", "minute `61`"),
        ("* 24 * * *", "hour `24`"),
        ("* * 0 * *", "day of month `0`"),
        ("* * * 13 *", "month `13`"),
        ("* * * * 8", "day of week `8`"),
        ("*/0 * * * *", "minute `*/0`"),
        ("5-1 * * * *", "minute `5-1`"),
        ("x * * * *", "minute `x`"),
    ] {
        let error = error(text);
        assert!(error.contains(field) && error.contains("`*/5 * * * *`"), "{error}");
    }
    for text in ["", "* * * *", "0 * * * * *", "* * * * * * *"] {
        assert!(error(text).contains("not 5"), "{}", error(text));
    }
    assert!(error("0 0 31 2 *").contains("never"));
    assert!(error(&"1,".repeat(200)).contains("bytes"));
    assert!(
        cron::validate("0 0 * * *", "Mars/Olympus").expect_err("invalid").contains("Europe/Berlin")
    );
    for (valid, zone) in [
        ("*/5 * * * *", ""),
        ("0 2 29 2 *", "UTC"),
        ("@daily", ""),
        ("0,30 9-17 * JAN-MAR MON-FRI", "Europe/Berlin"),
    ] {
        assert_eq!(cron::validate(valid, zone), Ok(()));
    }
}

#[test]
fn scheduled_times_follow_the_time_zone() {
    let times = next_times("30 9 * * *", "America/New_York", "2026-01-10T00:00:00Z", 2);
    assert_eq!(times, ["2026-01-10T14:30:00Z", "2026-01-11T14:30:00Z"]);
    let times = next_times("*/20 * * * *", "", "2026-01-10T00:00:00Z", 3);
    assert_eq!(times, ["2026-01-10T00:20:00Z", "2026-01-10T00:40:00Z", "2026-01-10T01:00:00Z"]);
}

#[test]
fn time_skipped_by_dst_fires_after_the_gap() {
    // In Berlin 02:00 becomes 03:00 on 29 March 2026.
    let times = next_times("30 2 * * *", "Europe/Berlin", "2026-03-28T00:00:00Z", 3);
    assert_eq!(times, ["2026-03-28T01:30:00Z", "2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"]);
    let times = next_times("*/30 * * * *", "Europe/Berlin", "2026-03-29T00:15:00Z", 3);
    assert_eq!(times, ["2026-03-29T00:30:00Z", "2026-03-29T01:00:00Z", "2026-03-29T01:30:00Z"]);
}

#[test]
fn repeated_dst_hour_fires_fixed_times_once_and_intervals_twice() {
    // In Berlin 03:00 becomes 02:00 on 25 October 2026.
    let times = next_times("30 2 * * *", "Europe/Berlin", "2026-10-24T12:00:00Z", 2);
    assert_eq!(times, ["2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"]);
    let times = next_times("*/30 * * * *", "Europe/Berlin", "2026-10-25T00:15:00Z", 4);
    let expected = [
        "2026-10-25T00:30:00Z",
        "2026-10-25T01:00:00Z",
        "2026-10-25T01:30:00Z",
        "2026-10-25T02:00:00Z",
    ];
    assert_eq!(times, expected);
}

fn create_cron_job(world: &mut TestWorld, edit: impl FnOnce(&mut JobSchedule)) -> ServiceId {
    let mut spec = spec("backup", 0);
    spec.mode = ServiceMode::ReplicatedJob { completions: 1, max_concurrent: 0 };
    let mut schedule = schedule("*/5 * * * *", "");
    edit(&mut schedule);
    spec.job.schedule = Some(schedule);
    world.create(1, spec)
}

fn launches(world: &TestWorld) -> Vec<&Service> {
    world.state.services().filter(|service| service.parent.is_some()).collect()
}

/// Advances to `offset_ms` after the start of a later five-minute period, then settles.
fn advance_periods(world: &mut TestWorld, periods: u64, offset_ms: u64) {
    let period = 5 * MINUTE;
    let target = (world.now_ms / period + periods) * period + offset_ms;
    world.advance_time(target - world.now_ms);
    world.settle();
}

#[test]
fn schedule_launches_jobs_but_runs_no_tasks() {
    let mut world = TestWorld::with_nodes(1);
    let parent = create_cron_job(&mut world, |_| {});
    world.settle();
    assert!(launches(&world).is_empty() && world.tasks(parent).is_empty());
    assert_eq!(world.wake_at_ms, Some(1_200_000));
    world.advance_time(200_000);
    world.settle();
    assert_eq!(launches(&world).len(), 1);
    assert_eq!(launches(&world)[0].run.outcome, JobOutcome::Succeeded);
    assert!(world.tasks(parent).is_empty());
    advance_periods(&mut world, 1, 0);
    assert_eq!(launches(&world).len(), 2);
}

#[test]
fn only_the_last_missed_time_is_launched() {
    let mut world = TestWorld::with_nodes(1);
    create_cron_job(&mut world, |_| {});
    world.settle();
    advance_periods(&mut world, 7, 90_000);
    assert_eq!(launches(&world).len(), 1);
    world.settle();
    assert_eq!(launches(&world).len(), 1);
}

#[test]
fn two_leaders_launch_a_scheduled_time_once() {
    let mut world = TestWorld::with_nodes(1);
    create_cron_job(&mut world, |schedule| schedule.overlap = OverlapPolicy::Allow);
    world.settle();
    world.advance_time(200_000);
    let first_plan =
        cluster_planner::plan(&world.state, PlanScope::All, world.now_ms, &mut IdGenerator::new(1));
    let second_plan = cluster_planner::plan(
        &world.state,
        PlanScope::All,
        world.now_ms + 7,
        &mut IdGenerator::new(2),
    );
    assert!(matches!(first_plan.changes[0], PlanStep::Launch { .. }), "{first_plan:?}");
    world.apply_plan(first_plan.changes.clone());
    world.apply_plan(second_plan.changes);
    world.apply_plan(first_plan.changes);
    world.settle();
    assert_eq!(launches(&world).len(), 1);
}

/// Plans and applies until nothing is left to do at the wall-clock time `wall_ms`, and returns the next wake-up time.
/// Cluster time advances independently.
fn settle_at(world: &mut TestWorld, wall_ms: u64) -> Option<u64> {
    loop {
        let now = PlanTime { wall_ms, ..world.now_ms.into() };
        let plan = cluster_planner::plan(
            &world.state,
            PlanScope::All,
            now,
            &mut IdGenerator::new(world.now_ms),
        );
        if plan.changes.is_empty() {
            return plan.wake_at_ms;
        }
        world.apply_plan(plan.changes);
        world.now_ms += 1;
    }
}

/// The wall clock jumps if the host booted with a wrong date or was suspended.
#[test]
fn launches_follow_wall_clock_jumps() {
    let mut world = TestWorld::with_nodes(1);
    let parent = create_cron_job(&mut world, |schedule| schedule.overlap = OverlapPolicy::Allow);
    let last_launch =
        |world: &TestWorld| world.state.service(parent).expect("exists").last_launch_ms;
    let (period, started_ms) = (5 * MINUTE, last_launch(&world));
    // The clock jumps two hours ahead: one launch for the last missed time, and the next launch five minutes later.
    let ahead_ms = (started_ms / period + 24) * period + 1_000;
    let wake_at = settle_at(&mut world, ahead_ms).expect("a next launch time");
    assert_eq!((launches(&world).len(), last_launch(&world)), (1, ahead_ms - 1_000));
    assert!((period - 1_000).abs_diff(wake_at - world.now_ms) < 10, "{wake_at}");
    // The clock jumps back by less than the possible clock skew between managers: the launch is not repeated.
    settle_at(&mut world, ahead_ms - 2 * period + 1_000);
    assert_eq!((launches(&world).len(), last_launch(&world)), (1, ahead_ms - 1_000));
    // The clock returns to the correct time: the next launch is not delayed by two hours.
    let correct_ms = (started_ms / period + 1) * period - 1_000;
    settle_at(&mut world, correct_ms);
    assert_eq!((launches(&world).len(), last_launch(&world)), (1, correct_ms));
    settle_at(&mut world, correct_ms + 1_000);
    assert_eq!((launches(&world).len(), last_launch(&world)), (2, correct_ms + 1_000));
}

#[test]
fn launch_past_starting_deadline_is_skipped() {
    let mut world = TestWorld::with_nodes(1);
    let parent =
        create_cron_job(&mut world, |schedule| schedule.starting_deadline_ms = Some(30_000));
    world.settle();
    advance_periods(&mut world, 1, 31_000);
    assert!(launches(&world).is_empty());
    let events = &world.state.service(parent).expect("exists").events;
    assert!(events.iter().any(|e| e.text.contains("starting deadline")), "{events:?}");
    advance_periods(&mut world, 1, 30_000);
    assert_eq!(launches(&world).len(), 1);
}

#[test]
fn overlap_policy_forbids_replaces_or_allows() {
    for (overlap, expected_count) in
        [(OverlapPolicy::Forbid, 1), (OverlapPolicy::Replace, 1), (OverlapPolicy::Allow, 2)]
    {
        let mut world = TestWorld::with_nodes(1);
        let parent = create_cron_job(&mut world, |schedule| schedule.overlap = overlap);
        world.update_service(parent, |spec| spec.task.container.image = LONG_JOB_IMAGE.into());
        world.settle();
        advance_periods(&mut world, 1, 0);
        let first = launches(&world)[0].id;
        advance_periods(&mut world, 1, 0);
        assert_eq!(launches(&world).len(), expected_count, "{overlap:?}");
        assert_eq!(world.state.service(first).is_some(), overlap != OverlapPolicy::Replace);
        assert_eq!(world.containers.len(), expected_count);
        let events = &world.state.service(parent).expect("exists").events;
        let skipped = events.iter().any(|event| event.text.contains("skipped a run"));
        assert_eq!(skipped, overlap == OverlapPolicy::Forbid);
    }
}

#[test]
fn launch_history_is_limited_per_outcome() {
    let mut world = TestWorld::with_nodes(1);
    let parent = create_cron_job(&mut world, |schedule| schedule.keep_succeeded = 2);
    world.settle();
    for _ in 0..5 {
        advance_periods(&mut world, 1, 0);
    }
    assert_eq!(launches(&world).len(), 2);
    world.update_service(parent, |spec| {
        spec.task.container.image = BAD_IMAGE.into();
        spec.task.restart.condition = cluster_model::spec::RestartCondition::None;
    });
    for _ in 0..4 {
        advance_periods(&mut world, 1, 0);
    }
    let failed = |service: &&&Service| service.run.outcome == JobOutcome::Failed;
    assert_eq!(launches(&world).iter().filter(failed).count(), 1);
    assert_eq!(launches(&world).len(), 3);
}

#[test]
fn removing_scheduled_service_removes_its_launches() {
    let mut world = TestWorld::with_nodes(1);
    let parent = create_cron_job(&mut world, |schedule| schedule.overlap = OverlapPolicy::Allow);
    world.update_service(parent, |spec| spec.task.container.image = LONG_JOB_IMAGE.into());
    world.settle();
    advance_periods(&mut world, 1, 0);
    advance_periods(&mut world, 1, 0);
    let at_ms = world.now_ms;
    world.apply(Command::RemoveService { id: parent, at_ms, version: None }).expect("removed");
    world.settle();
    assert_eq!((world.state.services().count(), world.state.task_count()), (0, 0));
    assert!(world.containers.is_empty());
}

#[test]
fn changed_schedule_does_not_catch_up() {
    let mut world = TestWorld::with_nodes(1);
    let parent = create_cron_job(&mut world, |schedule| schedule.cron = "0 0 1 1 *".into());
    world.settle();
    world.advance_time(3 * 3600 * 1000 + 90_000);
    world.update_service(parent, |spec| {
        spec.job.schedule = Some(schedule("0 * * * *", ""));
    });
    world.settle();
    assert!(launches(&world).is_empty());
    assert_eq!(world.wake_at_ms.map(|at_ms| at_ms % 3_600_000), Some(0));
    assert!(world.state.node(NodeId(1)).is_some());
}

/// A running launch makes the planning pass visit its parent's schedule too.
#[test]
fn forecast_launches_no_scheduled_jobs() {
    let mut world = TestWorld::with_nodes(1);
    create_cron_job(&mut world, |schedule| schedule.overlap = OverlapPolicy::Allow);
    world.settle();
    world.advance_time(6 * 60_000);
    world.run_planner();
    assert!(world.state.services().any(|service| service.parent.is_some()), "it was launched");
    let web = Arc::new(spec("web", 1));
    let command = Command::create_service(ServiceId(99), web, world.now_ms);
    let result = forecast(&world.state, &[command], world.now_ms, 7).expect("accepted");
    assert!(!result.truncated, "the forecast converges");
    let names: Vec<&str> = result.started.iter().map(|effect| effect.name.as_str()).collect();
    assert_eq!(names, ["web"]);
}
