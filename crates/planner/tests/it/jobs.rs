//! Tests of jobs, which run to completion.

use cluster_model::spec::{JobPolicy, RestartPolicy, ServiceMode};
use cluster_model::{
    Command, DesiredState, JobOutcome, NodeAvailability, NodeId, ObservedState, ServiceId,
    ServiceSpec, TaskReason,
};

use crate::world::{BAD_IMAGE, LEASE_MS, LONG_JOB_IMAGE, MIB, TestWorld, spec};

pub fn job_spec(completions: u32, max_concurrent: u32) -> ServiceSpec {
    let mut spec = spec("job", 0);
    spec.mode = ServiceMode::ReplicatedJob { completions, max_concurrent };
    spec
}

fn active_slots(world: &TestWorld, service: ServiceId) -> usize {
    let mut slots: Vec<u32> = world
        .tasks(service)
        .iter()
        .filter(|task| task.fills_slot() || task.holds_resources())
        .map(|task| task.slot)
        .collect();
    slots.dedup();
    slots.len()
}

fn completed_tasks(world: &TestWorld, service: ServiceId) -> usize {
    world.tasks(service).iter().filter(|t| t.status.state == ObservedState::Complete).count()
}

fn outcome(world: &TestWorld, service: ServiceId) -> JobOutcome {
    world.state.service(service).expect("exists").run.outcome
}

/// Runs the job to its end, and asserts that at most `max_active` slots are active at any time.
fn run_job(world: &mut TestWorld, service: ServiceId, max_active: usize) {
    for _ in 0..200 {
        let planned = !world.run_planner().is_empty();
        assert!(active_slots(world, service) <= max_active, "{:#?}", world.tasks(service));
        if !world.step_agents() && !planned {
            match world.wake_at_ms {
                Some(at_ms) => world.advance_time(at_ms.saturating_sub(world.now_ms)),
                None => return,
            }
        }
    }
    panic!("the job does not end: {:#?}", world.tasks(service));
}

#[test]
fn job_keeps_completion_count_and_concurrency_limit() {
    let mut world = TestWorld::with_nodes(3);
    let service = world.create(1, job_spec(7, 2));
    run_job(&mut world, service, 2);
    assert_eq!(completed_tasks(&world, service), 7);
    assert_eq!(outcome(&world, service), JobOutcome::Succeeded);
    assert_eq!(world.tasks(service).len(), 7, "completed tasks are retained");
    assert!(world.tasks(service).iter().all(|t| t.reason == TaskReason::Completed));
    // A finished job starts no more tasks, however much time passes.
    world.advance_time(1_000_000);
    world.settle();
    assert_eq!(world.tasks(service).len(), 7);
}

#[test]
fn update_reruns_all_completions() {
    let mut world = TestWorld::with_nodes(3);
    let service = world.create(1, job_spec(7, 2));
    run_job(&mut world, service, 2);
    world.update_service(service, |spec| spec.task.force_update += 1);
    assert_eq!(outcome(&world, service), JobOutcome::Unfinished);
    run_job(&mut world, service, 2);
    assert_eq!(completed_tasks(&world, service), 7);
    assert!(world.tasks(service).iter().all(|task| task.revision == 2));
    assert_eq!(outcome(&world, service), JobOutcome::Succeeded);
}

#[test]
fn update_during_run_restarts_job_within_concurrency_limit() {
    let mut world = TestWorld::with_nodes(3);
    let mut spec = job_spec(4, 2);
    spec.task.container.image = LONG_JOB_IMAGE.into();
    let service = world.create(1, spec);
    world.settle();
    let done = world.slot_task(service, 1).id;
    world.exit_task(done, ObservedState::Complete);
    world.settle();
    world.set_image(service, "web:2");
    run_job(&mut world, service, 2);
    assert_eq!(completed_tasks(&world, service), 4);
    assert!(world.tasks(service).iter().all(|task| task.revision == 2));
}

fn roll_back(world: &mut TestWorld, id: ServiceId, to: u32) {
    let version = world.state.service(id).expect("exists").version;
    let at_ms = world.now_ms;
    let command = Command::RollBackService { id, version, to: Some(to), at_ms };
    world.apply(command).expect("rolled back");
}

#[test]
fn rollback_reruns_an_earlier_revision() {
    let mut world = TestWorld::with_nodes(1);
    let service = world.create(1, job_spec(2, 0));
    run_job(&mut world, service, 2);
    world.set_image(service, "web:2");
    roll_back(&mut world, service, 1);
    assert_eq!(completed_tasks(&world, service), 0, "the earlier run does not count");
    run_job(&mut world, service, 2);
    assert_eq!(completed_tasks(&world, service), 2);
    // Switch to revision 2 and back without a planning pass in between.
    roll_back(&mut world, service, 2);
    roll_back(&mut world, service, 1);
    assert_eq!(completed_tasks(&world, service), 0);
    run_job(&mut world, service, 2);
    assert_eq!(completed_tasks(&world, service), 2);
}

#[test]
fn exhausted_slot_fails_job_after_other_slots_finish() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = job_spec(3, 1);
    spec.task.container.image = LONG_JOB_IMAGE.into();
    spec.task.restart = RestartPolicy { max_attempts: Some(1), ..RestartPolicy::default() };
    let service = world.create(1, spec);
    world.settle();
    for _ in 0..2 {
        let id = world.slot_tasks(service)[0].id;
        assert_eq!(world.slot_tasks(service)[0].slot, 1);
        world.exit_task(id, ObservedState::Failed);
        world.settle_with_timers();
    }
    assert_eq!(outcome(&world, service), JobOutcome::Unfinished, "the other slots continue");
    for slot in [2, 3] {
        let id = world.slot_task(service, slot).id;
        world.exit_task(id, ObservedState::Complete);
        world.settle();
    }
    assert_eq!(outcome(&world, service), JobOutcome::Failed);
    assert!(world.slot_tasks(service).is_empty());
}

#[test]
fn slot_in_backoff_counts_toward_concurrency_limit() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = job_spec(3, 1);
    spec.task.container.image = BAD_IMAGE.into();
    let service = world.create(1, spec);
    for _ in 0..5 {
        world.settle();
        assert_eq!(world.slot_tasks(service).len(), 1);
        assert_eq!(world.slot_tasks(service)[0].slot, 1);
        let at_ms = world.wake_at_ms.expect("backs off");
        world.advance_time(at_ms.saturating_sub(world.now_ms));
    }
    world.images_fixed = true;
    run_job(&mut world, service, 1);
    assert_eq!(outcome(&world, service), JobOutcome::Succeeded);
}

#[test]
fn node_loss_uses_no_attempt_and_keeps_completions_exact() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = job_spec(4, 2);
    spec.task.container.image = LONG_JOB_IMAGE.into();
    spec.task.restart = RestartPolicy { max_attempts: Some(0), ..RestartPolicy::default() };
    let service = world.create(1, spec);
    world.settle();
    world.disconnect(NodeId(1));
    world.advance_time(LEASE_MS + 1);
    world.settle();
    assert!(world.slot_tasks(service).iter().all(|task| task.node == Some(NodeId(2))));
    world.disconnected.clear();
    world.images_fixed = true;
    run_job(&mut world, service, 2);
    assert_eq!(
        (completed_tasks(&world, service), outcome(&world, service)),
        (4, JobOutcome::Succeeded)
    );
}

#[test]
fn cancelled_drain_starts_no_duplicate() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = job_spec(2, 0);
    spec.task.container.image = LONG_JOB_IMAGE.into();
    let service = world.create(1, spec);
    world.settle();
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    world.run_planner();
    world.set_availability(NodeId(1), NodeAvailability::Active);
    world.settle_with_timers();
    assert_eq!(world.containers.len(), 2);
    world.images_fixed = true;
    world.settle_with_timers();
    assert_eq!(
        (completed_tasks(&world, service), outcome(&world, service)),
        (2, JobOutcome::Succeeded)
    );
}

#[test]
fn task_completing_during_drain_counts_as_completion() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = job_spec(1, 0);
    spec.task.container.image = LONG_JOB_IMAGE.into();
    let service = world.create(1, spec);
    world.settle();
    let first = world.slot_task(service, 1).clone();
    world.set_availability(first.node.expect("placed"), NodeAvailability::Drain);
    world.run_planner();
    world.exit_task(first.id, ObservedState::Complete);
    world.settle();
    assert_eq!(
        (completed_tasks(&world, service), outcome(&world, service)),
        (1, JobOutcome::Succeeded)
    );
    assert!(world.containers.is_empty());
}

#[test]
fn timed_out_job_is_stopped_and_not_restarted() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = job_spec(3, 2);
    spec.task.container.image = LONG_JOB_IMAGE.into();
    spec.job.max_run_duration_ms = Some(60_000);
    let service = world.create(1, spec);
    world.settle();
    assert_eq!(world.wake_at_ms, Some(1_060_000));
    world.advance_time(60_000);
    world.settle_with_timers();
    assert_eq!(outcome(&world, service), JobOutcome::TimedOut);
    assert!(world.containers.is_empty() && world.slot_tasks(service).is_empty());
    assert!(world.tasks(service).iter().all(|t| t.reason == TaskReason::TimedOut));
}

#[test]
fn finished_job_is_removed_after_its_ttl() {
    let mut world = TestWorld::with_nodes(1);
    let mut spec = job_spec(2, 0);
    spec.job = JobPolicy { ttl_after_finished_ms: Some(5_000), ..JobPolicy::default() };
    let service = world.create(1, spec);
    world.settle();
    let finished_at_ms = world.state.service(service).expect("exists").run.finished_at_ms;
    assert_eq!(world.wake_at_ms, Some(finished_at_ms + 5_000));
    world.advance_time(4_999);
    world.settle();
    assert!(world.state.service(service).is_some());
    world.advance_time(1);
    world.settle();
    assert!(world.state.service(service).is_none() && world.state.task_count() == 0);
}

#[test]
fn raising_completions_reopens_a_finished_job() {
    let mut world = TestWorld::with_nodes(2);
    let service = world.create(1, job_spec(2, 1));
    run_job(&mut world, service, 1);
    world.scale(service, 5);
    assert_eq!(outcome(&world, service), JobOutcome::Unfinished);
    run_job(&mut world, service, 1);
    assert_eq!(
        (completed_tasks(&world, service), outcome(&world, service)),
        (5, JobOutcome::Succeeded)
    );
    world.scale(service, 3);
    run_job(&mut world, service, 1);
    assert_eq!(
        (completed_tasks(&world, service), outcome(&world, service)),
        (3, JobOutcome::Succeeded)
    );
}

#[test]
fn global_job_runs_once_per_node_including_new_ones() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = spec("job", 0);
    spec.mode = ServiceMode::GlobalJob;
    let service = world.create(1, spec);
    world.settle();
    assert_eq!(
        (completed_tasks(&world, service), outcome(&world, service)),
        (2, JobOutcome::Succeeded)
    );
    world.join(NodeId(3), 1024 * MIB);
    world.run_planner();
    assert_eq!(outcome(&world, service), JobOutcome::Unfinished);
    world.settle();
    assert_eq!(
        (completed_tasks(&world, service), outcome(&world, service)),
        (3, JobOutcome::Succeeded)
    );
    // A node that leaves and returns does not run the job again.
    world.disconnect(NodeId(1));
    world.advance_time(LEASE_MS + 1);
    world.settle();
    world.disconnected.clear();
    world.set_availability(NodeId(2), NodeAvailability::Drain);
    world.settle();
    world.set_availability(NodeId(2), NodeAvailability::Active);
    world.settle();
    assert_eq!(
        (completed_tasks(&world, service), outcome(&world, service)),
        (3, JobOutcome::Succeeded)
    );
    assert!(world.tasks(service).iter().all(|task| task.desired == DesiredState::Complete));
}

#[test]
fn global_job_does_not_wait_for_unreachable_node() {
    let mut world = TestWorld::with_nodes(2);
    let mut spec = spec("job", 0);
    spec.mode = ServiceMode::GlobalJob;
    spec.task.container.image = LONG_JOB_IMAGE.into();
    let service = world.create(1, spec);
    world.settle();
    world.disconnect(NodeId(2));
    world.advance_time(LEASE_MS + 1);
    let id = world.slot_task(service, 1).id;
    world.exit_task(id, ObservedState::Complete);
    world.settle();
    assert_eq!(outcome(&world, service), JobOutcome::Succeeded);
    world.disconnected.clear();
    world.images_fixed = true;
    world.settle();
    assert_eq!(
        (completed_tasks(&world, service), outcome(&world, service)),
        (2, JobOutcome::Succeeded)
    );
}

#[test]
fn stale_plan_cannot_run_a_slot_twice() {
    let mut world = TestWorld::with_nodes(2);
    let service = world.create(1, job_spec(3, 1));
    let mut stale_plans = Vec::new();
    for _ in 0..40 {
        stale_plans.push(world.compute_plan(cluster_planner::PlanScope::All).changes);
        world.run_planner();
        world.step_agents();
        for stale_plan in stale_plans.clone() {
            world.apply_plan(stale_plan);
            assert!(active_slots(&world, service) <= 1);
        }
    }
    world.settle();
    assert_eq!(
        (completed_tasks(&world, service), outcome(&world, service)),
        (3, JobOutcome::Succeeded)
    );
}
