//! Tests of stop-first rolling updates: parallelism, monitoring and completion.

use cluster_model::spec::{CountOrPercent, FailureAction, RestartCondition};
use cluster_model::{
    Command, DesiredState, NodeId, ObservedState, RolloutKind, RolloutState, ServiceId, TaskReason,
};

use crate::world::{BAD_IMAGE, CRASH_IMAGE, TestWorld, UNREADY_IMAGE, spec};

fn world_with_replicas(replicas: u32) -> (TestWorld, ServiceId) {
    let mut world = TestWorld::with_nodes(3);
    let web = world.create(1, spec("web", replicas));
    world.settle();
    (world, web)
}

fn revisions(world: &TestWorld, web: ServiceId) -> Vec<u32> {
    world.slot_tasks(web).iter().map(|task| task.revision).collect()
}

#[test]
fn stop_first_replaces_one_slot_at_a_time() {
    let (mut world, web) = world_with_replicas(4);
    world.set_image(web, "web:2");
    let mut seen = Vec::new();
    for _ in 0..100 {
        world.run_planner();
        assert!(world.serving_tasks(web).len() >= 3);
        let counts = (world.serving_count(web, 1), world.serving_count(web, 2));
        if counts.0 + counts.1 == 4 && seen.last() != Some(&counts) {
            seen.push(counts);
        }
        world.step_agents();
        world.advance_time(100);
    }
    assert_eq!(seen, [(4, 0), (3, 1), (2, 2), (1, 3), (0, 4)]);
    assert_eq!(world.serving_tasks(web).len(), 4);
    assert!(world.serving_tasks(web).iter().all(|task| task.reason == TaskReason::Update));
}

#[test]
fn old_task_runs_until_replacement_is_prepared() {
    let (mut world, web) = world_with_replicas(1);
    world.set_image(web, "web:2");
    let desired_states = |world: &TestWorld| {
        let tasks = world.tasks(web);
        let mut states: Vec<_> = tasks.iter().map(|task| (task.revision, task.desired)).collect();
        states.sort_unstable();
        states
    };
    let expected = [
        [(1, DesiredState::Running), (2, DesiredState::Ready)],
        [(1, DesiredState::Shutdown), (2, DesiredState::Ready)],
        [(1, DesiredState::Shutdown), (2, DesiredState::Running)],
    ];
    let mut seen = Vec::new();
    while seen.len() < expected.len() {
        world.run_planner();
        if seen.last() != Some(&desired_states(&world)) {
            seen.push(desired_states(&world));
        }
        world.step_agents();
    }
    assert_eq!(seen, expected);
}

/// The reservations do not allow two tasks on the node. A host port would have the same effect.
#[test]
fn old_task_stops_first_without_spare_capacity() {
    let mut world = TestWorld::with_nodes(1);
    let mut spec = spec("web", 1);
    spec.task.reservations.memory_bytes = 600 << 20;
    let web = world.create(1, spec);
    world.settle();
    world.set_image(web, "web:2");
    world.settle_with_timers();
    assert_eq!(world.serving_count(web, 2), 1);
    assert!(!world.rollout(web).message.contains("no room"), "stop-first is the requested order");
}

/// A container that exits immediately is detected only after the old task has stopped.
#[test]
fn slot_with_failed_update_returns_to_previous_revision() {
    let (mut world, web) = world_with_replicas(1);
    world.set_image(web, CRASH_IMAGE);
    world.settle_with_timers();
    assert_eq!(world.rollout(web).state, RolloutState::Paused);
    assert_eq!(world.serving_count(web, 1), 1);
}

#[test]
fn slot_returns_to_previous_revision_without_restart_policy() {
    let mut world = TestWorld::with_nodes(1);
    let mut spec = spec("web", 1);
    spec.task.restart.condition = RestartCondition::None;
    let web = world.create(1, spec);
    world.settle();
    world.set_image(web, CRASH_IMAGE);
    world.settle_with_timers();
    assert_eq!(world.rollout(web).state, RolloutState::Paused);
    assert_eq!(world.serving_count(web, 1), 1);
}

#[test]
fn one_shot_service_runs_each_release_once() {
    for (condition, final_state) in [
        (RestartCondition::OnFailure, ObservedState::Complete),
        (RestartCondition::None, ObservedState::Complete),
        (RestartCondition::None, ObservedState::Failed),
    ] {
        let mut world = TestWorld::with_nodes(1);
        let mut spec = spec("migrate", 1);
        spec.task.restart.condition = condition;
        let migrate = world.create(1, spec);
        for release in 1..=3 {
            if release > 1 {
                world.set_image(migrate, &format!("migrate:{release}"));
            }
            world.settle();
            assert_eq!(revisions(&world, migrate), [release]);
            let task = world.slot_task(migrate, 1).id;
            world.exit_task(task, final_state);
            world.settle_with_timers();
            assert!(world.slot_tasks(migrate).is_empty(), "a task follows release {release}");
        }
    }
}

#[test]
fn scaling_alone_replaces_no_tasks() {
    let (mut world, web) = world_with_replicas(2);
    world.scale(web, 3);
    world.settle();
    assert_eq!(revisions(&world, web), [1, 1, 1]);
}

#[test]
fn bad_revision_takes_down_at_most_one_slot() {
    for (image, min_serving) in [(BAD_IMAGE, 4), (CRASH_IMAGE, 3)] {
        let (mut world, web) = world_with_replicas(4);
        world.set_image(web, image);
        for _ in 0..300 {
            world.run_planner();
            let old_serving =
                world.serving_tasks(web).iter().filter(|task| task.revision == 1).count();
            assert!(old_serving >= min_serving, "{image}");
            world.step_agents();
            world.advance_time(500);
        }
        assert_eq!(world.serving_count(web, 1), 4, "{image}");
        world.set_image(web, "web:3");
        world.settle_with_timers();
        assert_eq!(revisions(&world, web), [3, 3, 3, 3]);
        assert_eq!(world.serving_tasks(web).len(), 4);
    }
}

#[test]
fn exhausted_restart_attempts_halt_the_update() {
    let (mut world, web) = world_with_replicas(3);
    world.update_service(web, |spec| {
        spec.task.container.image = CRASH_IMAGE.into();
        spec.task.restart.max_attempts = Some(1);
    });
    world.settle_with_timers();
    assert_eq!(world.serving_count(web, 1), 3);
}

#[test]
fn unplaceable_revision_stops_no_tasks() {
    let (mut world, web) = world_with_replicas(3);
    world.update_service(web, |spec| {
        spec.task.placement.constraints = vec!["node.labels.rack==x".parse().expect("parses")];
    });
    world.settle_with_timers();
    assert_eq!(world.serving_count(web, 1), 3);
}

#[test]
fn non_running_slots_are_updated_first() {
    let (mut world, web) = world_with_replicas(3);
    let slot_3_task = world.slot_task(web, 3).id;
    world.exit_task(slot_3_task, ObservedState::Failed);
    world.set_image(web, "web:2");
    world.run_planner();
    assert_eq!(revisions(&world, web), [1, 1, 2]);
    world.settle_with_timers();
    assert_eq!(revisions(&world, web), [2, 2, 2]);
}

#[test]
fn second_update_during_rollout_converges() {
    let (mut world, web) = world_with_replicas(4);
    world.set_image(web, "web:2");
    for _ in 0..8 {
        world.run_planner();
        world.step_agents();
        world.advance_time(100);
    }
    assert!(revisions(&world, web).contains(&1) && revisions(&world, web).contains(&2));
    world.set_image(web, "web:3");
    world.settle_with_timers();
    assert_eq!(revisions(&world, web), [3, 3, 3, 3]);
    assert_eq!(world.serving_tasks(web).len(), 4);
}

#[test]
fn pending_tasks_do_not_block_the_update() {
    let mut world = TestWorld::with_nodes(1);
    let mut spec = spec("web", 5);
    spec.task.reservations.memory_bytes = 300 << 20;
    let web = world.create(1, spec);
    world.settle();
    assert_eq!(world.serving_tasks(web).len(), 3);
    world.set_image(web, "web:2");
    world.settle_with_timers();
    assert_eq!(revisions(&world, web), [2; 5]);
    assert_eq!(world.serving_tasks(web).len(), 3);
}

#[test]
fn node_loss_does_not_spread_a_bad_revision() {
    let (mut world, web) = world_with_replicas(6);
    world.set_image(web, BAD_IMAGE);
    world.run_planner();
    world.step_agents();
    world.run_planner();
    let node = world.serving_tasks(web)[2].node.expect("placed");
    world.disconnect(node);
    world.advance_time(4_000);
    for _ in 0..10 {
        world.run_planner();
        world.step_agents();
    }
    let old_serving = world.serving_tasks(web).iter().filter(|task| task.revision == 1).count();
    assert_eq!(old_serving, 6);
}

#[test]
fn update_and_rollback_use_own_parallelism_and_delay() {
    let (mut world, web) = world_with_replicas(5);
    world.update_service(web, |spec| {
        spec.task.container.image = "web:2".into();
        spec.update.parallelism = CountOrPercent::Count(2);
        spec.update.delay_ms = 4_000;
        spec.rollback.parallelism = CountOrPercent::Count(3);
        spec.rollback.delay_ms = 1_000;
    });
    let mut seen = Vec::new();
    let mut observe_counts = |world: &mut TestWorld, duration_ms| {
        for _ in 0..duration_ms / 50 {
            world.run_for(50);
            assert!(world.serving_tasks(web).len() >= 2, "more than the bounds allow are down");
            let counts = (world.serving_count(web, 1), world.serving_count(web, 2));
            if counts.0 + counts.1 == 5 && seen.last() != Some(&counts) {
                seen.push(counts);
            }
        }
        std::mem::take(&mut seen)
    };
    let started_ms = world.now_ms;
    assert_eq!(observe_counts(&mut world, 20_000), [(5, 0), (3, 2), (1, 4), (0, 5)]);
    let rollout = world.rollout(web);
    assert_eq!((rollout.state, rollout.total, rollout.done), (RolloutState::Completed, 5, 5));
    assert!(rollout.since_ms > started_ms + 8_000 + 5_000, "delays and the last monitor time");
    world.roll_back(web).expect("rolled back");
    assert_eq!(observe_counts(&mut world, 12_000), [(0, 5), (3, 2), (5, 0)]);
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
}

/// The settle time is how long a new task must serve before the next slot is updated. It applies only to the first
/// tasks of a revision; after that, the next slot is updated as soon as the previous one serves.
#[test]
fn rollout_waits_only_once_for_revision_to_prove_stable() {
    let (mut world, web) = world_with_replicas(10);
    world.update_service(web, |spec| {
        spec.task.container.image = "web:2".into();
        spec.update.parallelism = CountOrPercent::Count(2);
    });
    let started_ms = world.now_ms;
    while world.serving_count(web, 2) < 10 {
        assert!(world.serving_tasks(web).len() >= 8);
        world.run_for(50);
    }
    // Each task start takes four steps of 50 ms, with one planner step between two starts.
    let took_ms = world.now_ms - started_ms;
    assert!((1_000..=2_500).contains(&took_ms), "{took_ms} ms");
    assert_eq!(world.rollout(web).state, RolloutState::Running);
    world.run_for(5_500);
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
}

#[test]
fn parallelism_accepts_zero_and_percentages() {
    for (parallelism, at_once) in [(CountOrPercent::Count(0), 5), (CountOrPercent::Percent(50), 3)]
    {
        let (mut world, web) = world_with_replicas(5);
        world.update_service(web, |spec| {
            spec.task.container.image = "web:2".into();
            spec.update.parallelism = parallelism;
        });
        world.run_planner();
        assert_eq!(
            revisions(&world, web).iter().filter(|revision| **revision == 2).count(),
            at_once
        );
    }
}

#[test]
fn unready_task_counts_toward_parallelism() {
    let (mut world, web) = world_with_replicas(3);
    world.set_image(web, UNREADY_IMAGE);
    world.run_for(30_000);
    assert_eq!(revisions(&world, web), [2, 1, 1]);
    assert_eq!(world.rollout(web).state, RolloutState::Running);
    world.images_fixed = true;
    world.settle_with_timers();
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
}

/// The old task exits before the new task starts, however long its grace period is.
#[test]
fn replacement_starts_after_old_exit_is_reported() {
    let (mut world, web) = world_with_replicas(1);
    let old = world.slot_task(web, 1).clone();
    let nodes: Vec<NodeId> = [1, 2, 3].map(NodeId).to_vec();
    world.set_image(web, "web:2");
    for _ in 0..20 {
        world.run_planner();
        for node in nodes.iter().filter(|node| Some(**node) != old.node) {
            world.step_agent(*node);
        }
        world.advance_time(10_000);
    }
    assert_eq!(world.slot_task(web, 1).desired, DesiredState::Ready);
    assert_eq!(world.serving_tasks(web).len(), 0);
    world.exit_task(old.id, ObservedState::Shutdown);
    world.settle();
    assert_eq!(world.serving_count(web, 2), 1);
}

/// Changes that do not affect the task spec replace no tasks.
#[test]
fn labels_scaling_and_node_loss_do_not_disturb_rollout() {
    let (mut world, web) = world_with_replicas(6);
    world.update_service(web, |spec| {
        spec.task.container.image = "web:2".into();
        spec.update.delay_ms = 3_000;
    });
    world.run_for(4_000);
    let started_ms = world.rollout(web).started_at_ms;
    let updated = world.serving_count(web, 2);
    assert!(updated > 0);
    world.update_service(web, |spec| {
        spec.labels.insert("team".into(), "a".into());
    });
    world.scale(web, 7);
    world.disconnect(NodeId(2));
    world.advance_time(4_000);
    world.run_for(2_000);
    let rollout = world.rollout(web);
    assert_eq!((rollout.state, rollout.started_at_ms), (RolloutState::Running, started_ms));
    assert_eq!(rollout.failures, 0, "a lost node is no failure");
    world.settle_with_timers();
    assert_eq!(revisions(&world, web), [2; 7]);
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
    world.update_service(web, |spec| {
        spec.labels.insert("team".into(), "b".into());
    });
    assert!(world.run_planner().is_empty());
}

#[test]
fn rollout_without_slots_completes() {
    let (mut world, web) = world_with_replicas(2);
    world.set_image(web, BAD_IMAGE);
    world.run_planner();
    world.scale(web, 0);
    world.settle();
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
    assert_eq!(world.tasks(web).len(), 0);
}

#[test]
fn constraint_change_moves_only_violating_tasks() {
    let (mut world, web) = world_with_replicas(3);
    for node in [1, 2] {
        world.set_label(NodeId(node), "rack", "a");
    }
    let before = world.serving_tasks(web).into_iter().cloned().collect::<Vec<_>>();
    world.update_service(web, |spec| {
        spec.task.placement.constraints = vec!["node.labels.rack==a".parse().expect("parses")];
    });
    assert_eq!(world.rollout(web).total, 1);
    world.settle_with_timers();
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
    for task in before.iter().filter(|task| task.node != Some(NodeId(3))) {
        assert_eq!(world.state.task(task.id), Some(task), "the task meets the new constraint");
    }
    assert_eq!(world.serving_tasks(web).len(), 3);
    assert_eq!(world.tasks_per_node(web)[2], 0);
    // After the rollout, the new constraint also evicts an old task whose own revision never had that constraint.
    world.set_label(NodeId(1), "rack", "b");
    world.settle_with_timers();
    assert_eq!(world.tasks_per_node(web), [0, 3, 0]);
}

#[test]
fn rollback_skips_slots_on_the_old_revision() {
    let (mut world, web) = world_with_replicas(4);
    world.update_service(web, |spec| {
        spec.task.container.image = "web:2".into();
        spec.update.delay_ms = 60_000;
    });
    world.run_for(5_000);
    let old: Vec<_> =
        world.serving_tasks(web).into_iter().filter(|task| task.revision == 1).cloned().collect();
    assert_eq!(old.len(), 3);
    world.roll_back(web).expect("rolled back");
    assert_eq!(world.rollout(web).total, 1);
    world.settle_with_timers();
    for task in old {
        assert_eq!(world.state.task(task.id), Some(&task));
    }
    assert_eq!(world.serving_count(web, 1), 4);
    let rollout = world.rollout(web);
    assert_eq!((rollout.state, rollout.done), (RolloutState::Completed, 1));
}

#[test]
fn plan_with_two_rollout_writes_is_accepted() {
    let (mut world, web) = world_with_replicas(1);
    world.update_service(web, |spec| {
        spec.task.container.image = "web:2".into();
        spec.update.canary = 1;
        spec.update.auto_promote = true;
        spec.update.monitor_ms = 0;
    });
    world.settle();
    // Promotion, replacement and completion happen in one plan. `TestWorld::run_planner` asserts that no change was
    // rejected.
    let plans = world.log.iter().filter_map(|command| match command {
        Command::Plan { changes, .. } => Some(changes),
        _ => None,
    });
    let is_rollout_write = |change: &&cluster_model::PlanStep| {
        matches!(change, cluster_model::PlanStep::SetRollout { .. })
    };
    assert!(plans.map(|changes| changes.iter().filter(is_rollout_write).count()).max() >= Some(2));
    assert_eq!(world.rollout(web).state, RolloutState::Completed);
}

/// The replacement is ready in the same pass in which the progress deadline is found to have expired.
#[test]
fn update_past_its_deadline_stops_no_more_tasks() {
    let (mut world, web) = world_with_replicas(1);
    world.update_service(web, |spec| {
        spec.task.container.image = "web:2".into();
        spec.update.progress_deadline_ms = Some(20_000);
        spec.update.failure_action = FailureAction::Rollback;
    });
    world.run_planner();
    let is_replacement_ready = |world: &TestWorld| {
        let tasks = world.tasks(web);
        tasks.iter().any(|task| task.revision == 2 && task.status.state == ObservedState::Ready)
    };
    while !is_replacement_ready(&world) {
        world.step_agents();
    }
    world.advance_time(70_000);
    world.run_planner();
    assert_eq!(world.rollout(web).kind, RolloutKind::Rollback);
    assert_eq!(world.serving_count(web, 1), 1);
    assert!(world.serving_tasks(web).iter().all(|task| task.desired == DesiredState::Running));
}
