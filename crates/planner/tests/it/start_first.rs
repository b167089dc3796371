//! Tests of start-first updates, in which the old task serves until the new task does.

use cluster_model::spec::{CountOrPercent, PortSpec, UpdateOrder};
use cluster_model::{
    NodeAvailability, NodeId, ObservedState, RolloutAction, RolloutState, ServiceId, Task,
    TaskReason,
};

use crate::world::{BAD_IMAGE, CRASH_IMAGE, LEASE_MS, MIB, TestWorld, UNREADY_IMAGE, spec};

fn start_first_world(nodes: u64, replicas: u32) -> (TestWorld, ServiceId) {
    let mut world = TestWorld::with_nodes(nodes);
    let mut spec = spec("web", replicas);
    spec.update.order = UpdateOrder::StartFirst;
    spec.rollback.order = UpdateOrder::StartFirst;
    spec.task.reservations.memory_bytes = 100 * MIB;
    let web = world.create(1, spec);
    world.settle();
    world.advance_time(10);
    (world, web)
}

/// Returns the new tasks that run beside an old task in the same slot.
fn surge_tasks(world: &TestWorld, web: ServiceId) -> Vec<&Task> {
    let tasks = world.slot_tasks(web);
    let old_task_id = |task: &Task| world.slot_task(web, task.slot).id;
    tasks.into_iter().filter(|task| old_task_id(task) != task.id).collect()
}

#[test]
fn old_tasks_stop_only_after_new_ones_serve() {
    let (mut world, web) = start_first_world(3, 5);
    world.update_service(web, |spec| {
        spec.task.container.image = UNREADY_IMAGE.into();
        spec.update.parallelism = CountOrPercent::Count(2);
    });
    world.run_for(20_000);
    assert_eq!(world.serving_count(web, 1), 5);
    assert_eq!(surge_tasks(&world, web).len(), 2);
    world.images_fixed = true;
    while world.rollout(web).state != RolloutState::Completed {
        world.run_for(50);
        assert!(world.serving_tasks(web).len() >= 5, "never fewer than the replica count");
    }
    assert_eq!(world.serving_count(web, 2), 5);
    assert_eq!(world.slot_tasks(web).len(), 5);
}

#[test]
fn failed_new_task_is_stopped_and_old_one_kept() {
    for image in [BAD_IMAGE, CRASH_IMAGE] {
        let (mut world, web) = start_first_world(3, 3);
        let old: Vec<Task> = world.serving_tasks(web).into_iter().cloned().collect();
        world.set_image(web, image);
        world.run_for(5_000);
        let rollout = world.rollout(web);
        assert_eq!((rollout.state, rollout.failures), (RolloutState::Paused, 1), "{image}");
        for task in &old {
            assert_eq!(world.state.task(task.id), Some(task), "{image}");
        }
        assert_eq!(world.slot_tasks(web).len(), 3);
        assert!(world.tasks(web).iter().any(|task| task.reason == TaskReason::Withdrawn));
    }
}

#[test]
fn failed_new_task_is_retried_within_failure_ratio() {
    let (mut world, web) = start_first_world(3, 3);
    world.update_service(web, |spec| {
        spec.task.container.image = CRASH_IMAGE.into();
        spec.update.max_failure_ratio_ppm = 400_000;
    });
    while world.rollout(web).failures == 0 {
        world.run_for(50);
    }
    world.run_for(50);
    assert!(
        surge_tasks(&world, web).iter().any(|task| task.restarts > 0),
        "the new task is retried"
    );
    assert_eq!(world.serving_count(web, 1), 3);
    world.images_fixed = true;
    world.settle_with_timers();
    assert_eq!(world.serving_count(web, 2), 3);
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
}

#[test]
fn new_task_out_of_attempts_pauses_the_rollout() {
    let (mut world, web) = start_first_world(3, 1);
    world.update_service(web, |spec| {
        spec.task.container.image = CRASH_IMAGE.into();
        spec.task.restart.max_attempts = Some(1);
        spec.update.max_failure_ratio_ppm = 1_000_000;
    });
    world.settle_with_timers();
    let rollout = world.rollout(web);
    assert_eq!(rollout.state, RolloutState::Paused);
    assert!(rollout.message.contains("allows no other attempt"), "{}", rollout.message);
    assert_eq!(world.serving_count(web, 1), 1);
    assert_eq!(world.slot_tasks(web).len(), 1);
}

#[test]
fn slot_falls_back_to_stop_first_without_capacity() {
    let (mut world, web) = start_first_world(1, 1);
    world.update_service(web, |spec| spec.task.reservations.memory_bytes = 900 * MIB);
    world.settle_with_timers();
    assert_eq!(world.serving_count(web, 2), 1, "the first update fits beside the old task");
    world.update_service(web, |spec| spec.task.container.image = "web:2".into());
    world.run_planner();
    let expected = "slot 1 is replaced stop-first: no room to start it beside the old task";
    assert_eq!(&*world.rollout(web).message, expected);
    world.settle_with_timers();
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
    assert_eq!(world.slot_task(web, 1).revision, 3);
    let events = &world.state.service(web).expect("exists").events;
    assert!(events.iter().any(|event| event.text.contains(expected)), "{events:?}");
}

#[test]
fn unplaceable_update_keeps_old_tasks_and_pauses_at_deadline() {
    let unplaceable_edits: [fn(&mut cluster_model::spec::TaskSpec); 2] = [
        |task| {
            task.placement.constraints = vec!["node.labels.rack==x".parse().expect("parses")];
        },
        |task| task.reservations.memory_bytes = 5_000 * MIB,
    ];
    for edit in unplaceable_edits {
        let (mut world, web) = start_first_world(2, 2);
        world.update_service(web, |spec| {
            edit(&mut spec.task);
            spec.task.container.image = "web:2".into();
            spec.update.progress_deadline_ms = Some(30_000);
        });
        world.run_for(29_000);
        assert_eq!(world.rollout(web).state, RolloutState::Running);
        assert_eq!(world.serving_count(web, 1), 2);
        world.run_for(2_000);
        let rollout = world.rollout(web);
        assert_eq!(rollout.state, RolloutState::Paused);
        assert!(rollout.message.contains("no suitable node"), "{}", rollout.message);
        assert_eq!(world.serving_count(web, 1), 2);
        assert_eq!(world.slot_tasks(web).len(), 2, "the new task is withdrawn");
    }
}

#[test]
fn host_port_conflict_does_not_trigger_stop_first() {
    let (mut world, web) = start_first_world(1, 1);
    let mut other = spec("other", 1);
    other.task.host_ports = vec![PortSpec::new(80, 80)];
    world.create(2, other);
    world.settle();
    world.update_service(web, |spec| {
        spec.task.host_ports = vec![PortSpec::new(80, 80)];
        // The reservation is too large to fit beside the old task, independently of the port conflict.
        spec.task.reservations.memory_bytes = 1_000 * MIB;
    });
    world.run_for(10_000);
    assert_eq!(world.serving_count(web, 1), 1);
}

#[test]
fn new_task_takes_over_when_old_task_dies() {
    let (mut world, web) = start_first_world(3, 1);
    world.set_image(web, UNREADY_IMAGE);
    world.run_for(1_000);
    let (old, new) = (world.slot_task(web, 1).id, surge_tasks(&world, web)[0].id);
    world.exit_task(old, ObservedState::Failed);
    world.run_planner();
    assert_eq!(world.slot_tasks(web).iter().map(|task| task.id).collect::<Vec<_>>(), [new]);
    world.images_fixed = true;
    world.settle_with_timers();
    assert_eq!(world.serving_tasks(web).iter().map(|task| task.id).collect::<Vec<_>>(), [new]);
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
}

#[test]
fn update_survives_losing_the_old_or_new_task() {
    for lose_old in [true, false] {
        let (mut world, web) = start_first_world(3, 1);
        world.set_image(web, UNREADY_IMAGE);
        world.run_for(1_000);
        let (old, new) = (world.slot_task(web, 1).clone(), surge_tasks(&world, web)[0].clone());
        assert_ne!(old.node, new.node);
        let lost = if lose_old { &old } else { &new };
        world.disconnect(lost.node.expect("placed"));
        world.advance_time(LEASE_MS + 1);
        world.run_for(1_000);
        assert_eq!(world.rollout(web).failures, 0);
        if lose_old {
            assert_eq!(world.slot_task(web, 1).id, new.id);
            assert_eq!(world.slot_tasks(web).len(), 1);
        } else {
            assert_eq!(world.slot_task(web, 1).id, old.id);
            assert_eq!(surge_tasks(&world, web).len(), 1, "another new task starts");
        }
        world.images_fixed = true;
        world.settle_with_timers();
        assert_eq!(world.serving_count(web, 2), 1);
    }
}

#[test]
fn scale_down_and_drain_handle_slots_with_two_tasks() {
    let (mut world, web) = start_first_world(3, 2);
    world.update_service(web, |spec| {
        spec.task.container.image = UNREADY_IMAGE.into();
        spec.update.parallelism = CountOrPercent::Count(2);
    });
    world.run_for(1_000);
    assert_eq!(world.slot_tasks(web).len(), 4);
    world.scale(web, 1);
    world.run_for(1_000);
    assert_eq!(world.slot_tasks(web).len(), 2);
    for node in [1, 2, 3] {
        world.set_availability(NodeId(node), NodeAvailability::Drain);
        world.run_for(2_000);
        let remaining =
            world.state.tasks_of_node(NodeId(node)).filter(|task| task.holds_resources());
        assert_eq!(remaining.count(), 0, "node {node} is not empty");
        assert_eq!(world.serving_count(web, 1), 1);
        world.set_availability(NodeId(node), NodeAvailability::Active);
    }
    world.images_fixed = true;
    world.settle_with_timers();
    assert_eq!((world.serving_count(web, 2), world.slot_tasks(web).len()), (1, 1));
}

#[test]
fn paused_rollout_stops_the_old_task_after_the_new_one_has_settled() {
    for (by_user, ready_before_pause) in [(true, false), (true, true), (false, false)] {
        let case = format!("by user: {by_user}, ready before the pause: {ready_before_pause}");
        let (mut world, web) = start_first_world(3, 2);
        world.update_service(web, |spec| {
            spec.task.container.image = UNREADY_IMAGE.into();
            spec.update.monitor_ms = 500;
            spec.update.parallelism = CountOrPercent::Count(if by_user { 1 } else { 2 });
        });
        // A task that ends counts as a failure only within the monitor time.
        world.run_for(if by_user { 2_000 } else { 300 });
        if ready_before_pause {
            world.images_fixed = true;
            world.settle();
        }
        let paused_state = if by_user {
            world.apply_rollout_action(web, RolloutAction::Pause).expect("paused");
            RolloutState::PausedByUser
        } else {
            let failing = surge_tasks(&world, web)[1].id;
            world.exit_task(failing, ObservedState::Failed);
            RolloutState::Paused
        };
        world.run_planner();
        world.images_fixed = true;
        world.run_for(400);
        assert_eq!((world.serving_count(web, 1), world.serving_count(web, 2)), (2, 1), "{case}");
        world.run_for(200);
        assert_eq!((world.serving_count(web, 1), world.serving_count(web, 2)), (1, 1), "{case}");
        world.settle_with_timers();
        assert_eq!(
            (world.rollout(web).state, world.rollout(web).done),
            (paused_state, 1),
            "{case}"
        );
    }
}
