//! Tests of clock jumps while a timer is pending: no timer fires early, and none is delayed by more than the size of
//! the jump.
//!
//! Like the simulation, these tests move the clock by up to 400 days in either direction.

use cluster_model::spec::{DisconnectPolicy, FailureAction, Mount, MountKind, UpdatePolicy};
use cluster_model::{
    Command, DrainPolicy, JobOutcome, NodeAvailability, NodeId, NodeSpec, PlanStep, RolloutState,
    ServiceId,
};

use crate::jobs::job_spec;
use crate::world::{BAD_IMAGE, CRASH_IMAGE, LONG_JOB_IMAGE, MIB, TestWorld, UNREADY_IMAGE, spec};

const NOW_MS: u64 = 1_790_000_000_000;
const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: i64 = 24 * 3_600_000;
const CLOCK_OFFSETS_MS: [i64; 7] =
    [-400 * DAY_MS, -DAY_MS / 5, -20_000, 0, 20_000, DAY_MS / 5, 400 * DAY_MS];

fn new_world(nodes: u64) -> TestWorld {
    let mut world = TestWorld::new();
    world.now_ms = NOW_MS;
    (1..=nodes).for_each(|node| world.join(NodeId(node), 1024 * MIB));
    world
}

fn jump_clock(world: &mut TestWorld, offset_ms: i64) {
    let to_ms = world.now_ms.checked_add_signed(offset_ms).expect("a date");
    world.set_clock(to_ms);
}

/// Asserts that a one-hour timer fires after an hour, although the clock jumps after 15 minutes, for each of
/// `CLOCK_OFFSETS_MS`. The tolerance covers only the time that tasks need to stop and the one-minute polling interval.
fn assert_takes_an_hour(setup: impl Fn() -> TestWorld, has_fired: impl Fn(&TestWorld) -> bool) {
    for offset_ms in CLOCK_OFFSETS_MS {
        let mut world = setup();
        for minute in 0.. {
            if minute == 15 {
                jump_clock(&mut world, offset_ms);
            }
            world.settle();
            if has_fired(&world) {
                assert!(
                    (60..=63).contains(&minute),
                    "{minute} minutes, clock jump of {offset_ms} ms"
                );
                break;
            }
            assert!(minute < 200, "the timer never fires, clock jump of {offset_ms} ms");
            world.advance_time(MINUTE_MS);
        }
    }
}

#[test]
fn job_timeout_ignores_clock_jumps() {
    let setup = || {
        let mut world = new_world(1);
        let mut job = job_spec(1, 1);
        job.task.container.image = LONG_JOB_IMAGE.into();
        job.job.max_run_duration_ms = Some(HOUR_MS);
        world.create(1, job);
        world
    };
    assert_takes_an_hour(setup, |world| {
        let job = world.state.service(ServiceId(1)).expect("exists");
        job.run.outcome == JobOutcome::TimedOut
    });
}

#[test]
fn finished_job_ttl_ignores_clock_jumps() {
    let setup = || {
        let mut world = new_world(1);
        let mut job = job_spec(1, 1);
        job.job.ttl_after_finished_ms = Some(HOUR_MS);
        world.create(1, job);
        world
    };
    assert_takes_an_hour(setup, |world| world.state.service(ServiceId(1)).is_none());
}

#[test]
fn drain_deadline_ignores_clock_jumps() {
    let setup = || {
        let mut world = new_world(1);
        world.create(1, spec("web", 1));
        world.settle();
        let node = world.state.node(NodeId(1)).expect("joined");
        let drain = DrainPolicy {
            deadline_at_ms: Some(world.now_ms + HOUR_MS),
            force: false,
            keeps_volumes: false,
        };
        let spec = NodeSpec { availability: NodeAvailability::Drain, drain, ..NodeSpec::default() };
        let (id, version, at_ms) = (node.id, node.version, world.now_ms);
        world.apply(Command::UpdateNode { id, version, spec, at_ms }).expect("drained");
        world
    };
    assert_takes_an_hour(setup, |world| world.serving_tasks(ServiceId(1)).is_empty());
}

/// The harness itself asserts that the replacement does not start before the old task has stopped.
#[test]
fn stop_after_timeout_ignores_clock_jumps() {
    let setup = || {
        let mut world = new_world(2);
        let mut db = spec("db", 1);
        db.disconnect = DisconnectPolicy::StopAfter { after_ms: HOUR_MS };
        world.create(1, db);
        world.settle();
        world.disconnect(world.slot_task(ServiceId(1), 1).node.expect("placed"));
        world
    };
    assert_takes_an_hour(setup, |world| {
        !world.serving_tasks(ServiceId(1)).is_empty() && world.containers.len() == 1 && {
            let node = world.slot_task(ServiceId(1), 1).node;
            node.is_some_and(|node| !world.disconnected.contains(&node))
        }
    });
}

#[test]
fn progress_deadline_ignores_clock_jumps() {
    let setup = || {
        let mut world = new_world(1);
        let mut web = spec("web", 1);
        web.update = UpdatePolicy {
            progress_deadline_ms: Some(HOUR_MS),
            failure_action: FailureAction::Pause,
            delay_ms: 0,
            ..UpdatePolicy::default()
        };
        let web = world.create(1, web);
        world.settle_with_timers();
        world.set_image(web, UNREADY_IMAGE);
        world
    };
    assert_takes_an_hour(setup, |world| world.rollout(ServiceId(1)).state == RolloutState::Paused);
}

/// After ten minutes the back-off is one minute, both for tasks that crash and for tasks that cannot start.
#[test]
fn restart_backoff_ignores_clock_jumps() {
    for (image, offset_ms) in CLOCK_OFFSETS_MS
        .iter()
        .flat_map(|offset_ms| [(BAD_IMAGE, *offset_ms), (CRASH_IMAGE, *offset_ms)])
    {
        let mut world = new_world(1);
        let mut web = spec("web", 1);
        web.task.container.image = image.into();
        let web = world.create(1, web);
        let restarts = |world: &TestWorld| world.slot_task(web, 1).restarts;
        let run_minutes = |world: &mut TestWorld, minutes: u64| {
            for _ in 0..minutes * 12 {
                world.settle();
                world.advance_time(5_000);
            }
        };
        run_minutes(&mut world, 10);
        let before = restarts(&world);
        jump_clock(&mut world, offset_ms);
        run_minutes(&mut world, 10);
        let added = restarts(&world) - before;
        assert!(
            (7..=12).contains(&added),
            "{added} restarts in ten minutes, clock jump of {offset_ms} ms: {image}"
        );
    }
}

#[test]
fn transfer_retry_ignores_clock_jumps() {
    for offset_ms in CLOCK_OFFSETS_MS {
        let mut world = new_world(2);
        world.create_volume("data");
        let mut db = spec("db", 1);
        let kind = MountKind::Volume { name: "data".into() };
        db.task.container.mounts = vec![Mount { kind, target: "/data".into(), read_only: false }];
        let db = world.create(1, db);
        world.settle();
        let home = world.slot_task(db, 1).node.expect("placed");
        world.disks.transfers_fail = true;
        world.set_availability(home, NodeAvailability::Drain);
        world.settle();
        world.disks.transfers_fail = false;
        jump_clock(&mut world, offset_ms);
        let mut waited = 0;
        while world.serving_tasks(db).iter().all(|task| task.node == Some(home)) {
            world.settle();
            world.advance_time(5_000);
            waited += 5;
        }
        assert!(waited <= 100, "{waited} s, clock jump of {offset_ms} ms");
    }
}

/// A slot that has exhausted its attempts under a new revision stays exhausted, even if an older task has a later
/// timestamp.
#[test]
fn exhausted_slot_stays_exhausted_after_clock_jump() {
    for offset_ms in CLOCK_OFFSETS_MS {
        let mut world = new_world(1);
        let mut web = spec("web", 1);
        web.task.container.image = CRASH_IMAGE.into();
        web.task.restart.max_attempts = Some(2);
        web.update.failure_action = FailureAction::Continue;
        web.update.max_failure_ratio_ppm = 1_000_000;
        let web = world.create(1, web);
        world.settle_with_timers();
        jump_clock(&mut world, offset_ms);
        world.update_service(web, |spec| spec.task.force_update = 1);
        let count_creations = |world: &TestWorld| {
            let log = world.log.iter().filter_map(|command| match command {
                Command::Plan { changes, .. } => Some(changes),
                _ => None,
            });
            let is_creation = |change: &&PlanStep| matches!(change, PlanStep::CreateTasks { .. });
            log.flatten().filter(is_creation).count()
        };
        let before = count_creations(&world);
        for _ in 0..100 {
            world.settle();
            world.advance_time(10_000);
        }
        let added = count_creations(&world) - before;
        assert_eq!(added, 3, "tasks created, clock jump of {offset_ms} ms");
    }
}
