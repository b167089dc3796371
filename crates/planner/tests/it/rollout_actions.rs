//! Tests of pausing, resuming and rolling back rollouts.

use cluster_model::{NodeId, ObservedState, RolloutAction, RolloutState, ServiceId};

use crate::world::{BAD_IMAGE, CRASH_IMAGE, LEASE_MS, TestWorld, spec};

fn world_with_replicas(replicas: u32) -> (TestWorld, ServiceId) {
    let mut world = TestWorld::with_nodes(3);
    let web = world.create(1, spec("web", replicas));
    world.settle();
    world.advance_time(10_000);
    (world, web)
}

#[test]
fn paused_rollout_only_replaces_lost_tasks() {
    let (mut world, web) = world_with_replicas(6);
    world.set_image(web, "web:2");
    world.run_for(600);
    world.apply_rollout_action(web, RolloutAction::Pause).expect("paused");
    world.run_for(2_000);
    assert_eq!((world.serving_count(web, 1), world.serving_count(web, 2)), (5, 1));
    let failed = world.serving_tasks(web)[3].id;
    world.exit_task(failed, ObservedState::Failed);
    world.disconnect(NodeId(1));
    world.advance_time(LEASE_MS + 1);
    world.run_for(1_000);
    assert_eq!(
        (world.serving_count(web, 1), world.serving_count(web, 2)),
        (5, 1),
        "slots keep their revisions"
    );
    // Wait longer than any deadline.
    world.advance_time(10_000_000);
    world.settle();
    assert_eq!(world.rollout(web).state, RolloutState::PausedByUser);
    assert!(world.apply_rollout_action(web, RolloutAction::Pause).is_err());
    world.apply_rollout_action(web, RolloutAction::Resume).expect("resumed");
    world.settle_with_timers();
    assert_eq!(world.serving_count(web, 2), 6);
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
    assert!(world.apply_rollout_action(web, RolloutAction::Resume).is_err());
}

#[test]
fn new_slots_of_paused_rollout_get_previous_revision() {
    let (mut world, web) = world_with_replicas(3);
    world.set_image(web, BAD_IMAGE);
    world.run_for(2_000);
    assert_eq!(world.rollout(web).state, RolloutState::Paused);
    world.scale(web, 6);
    world.run_for(2_000);
    assert_eq!(world.serving_count(web, 1), 6);
}

#[test]
fn slot_out_of_attempts_reverts_in_paused_rollout() {
    let (mut world, web) = world_with_replicas(3);
    world.update_service(web, |spec| {
        spec.task.container.image = CRASH_IMAGE.into();
        spec.task.restart.max_attempts = Some(0);
    });
    world.settle_with_timers();
    assert_eq!(world.rollout(web).state, RolloutState::Paused);
    assert_eq!(world.serving_count(web, 1), 3);
}

#[test]
fn resume_resets_the_failure_count() {
    let (mut world, web) = world_with_replicas(4);
    world.set_image(web, CRASH_IMAGE);
    world.run_for(5_000);
    assert_eq!(world.rollout(web).state, RolloutState::Paused);
    world.images_fixed = true;
    world.run_for(100_000);
    assert_eq!((world.serving_count(web, 1), world.serving_count(web, 2)), (4, 0));
    world.apply_rollout_action(web, RolloutAction::Resume).expect("resumed");
    world.settle_with_timers();
    let rollout = world.rollout(web);
    assert_eq!((rollout.state, rollout.failures), (RolloutState::Completed, 0));
    assert_eq!(world.serving_count(web, 2), 4);
}

/// If an update starts during the rollback of a failed one, its rollback target is the last good revision.
#[test]
fn rollback_never_targets_a_failed_revision() {
    let (mut world, web) = world_with_replicas(3);
    let with_auto_rollback = |spec: &mut cluster_model::spec::ServiceSpec, image: &str| {
        spec.task.container.image = image.into();
        spec.update.failure_action = cluster_model::spec::FailureAction::Rollback;
    };
    world.update_service(web, |spec| with_auto_rollback(spec, BAD_IMAGE));
    world.run_for(1_000);
    assert_eq!(world.rollout(web).to, 1, "rolled back");
    assert!(world.roll_back(web).is_err(), "the previous revision is the failed one");
    // A second bad update starts before the rollback has finished.
    world.update_service(web, |spec| with_auto_rollback(spec, CRASH_IMAGE));
    assert_eq!(world.rollout(web).from, 1);
    world.settle_with_timers();
    let service = world.state.service(web).expect("exists");
    assert_eq!(service.revision, 1);
    assert!(world.serving_tasks(web).iter().all(|task| service.is_current(task.revision)));
    assert_eq!(world.serving_tasks(web).len(), 3);
}
