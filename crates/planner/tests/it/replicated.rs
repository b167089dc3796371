//! Tests of scaling replicated services up and down.

use cluster_model::{DesiredState, NodeId, ObservedState, PlanStep, TaskReason};

use crate::world::{BAD_IMAGE, TestWorld, spec};

#[test]
fn new_service_is_created_and_placed_in_one_plan() {
    let mut world = TestWorld::with_nodes(3);
    let web = world.create(1, spec("web", 2));
    let changes = world.run_planner();
    assert_eq!(changes.len(), 3, "{changes:?}");
    assert!(matches!(&changes[0], PlanStep::CreateTasks { tasks, .. } if tasks.len() == 2));
    assert!(matches!(&changes[1..], [PlanStep::Assign { .. }, PlanStep::Assign { .. }]));
    let desired: Vec<DesiredState> =
        world.slot_tasks(web).iter().map(|task| task.desired).collect();
    assert_eq!(desired, [DesiredState::Running, DesiredState::Running]);
    world.settle();
    assert_eq!(world.serving_tasks(web).len(), 2);
}

#[test]
fn scale_up_keeps_tasks_and_fills_lowest_slots() {
    let mut world = TestWorld::with_nodes(2);
    let web = world.create(1, spec("web", 2));
    world.settle();
    let before: Vec<_> = world.serving_tasks(web).into_iter().cloned().collect();
    world.scale(web, 4);
    world.settle();
    assert_eq!(
        world.serving_tasks(web).iter().map(|task| task.slot).collect::<Vec<_>>(),
        [1, 2, 3, 4]
    );
    for task in before {
        assert_eq!(world.state.task(task.id), Some(&task));
    }
    assert_eq!(world.tasks_per_node(web), [2, 2]);
}

#[test]
fn scale_down_removes_non_running_tasks_first() {
    let mut world = TestWorld::with_nodes(3);
    let web = world.create(1, spec("web", 3));
    world.settle();
    let second = world.slot_task(web, 2).id;
    world.exit_task(second, ObservedState::Failed);
    world.scale(web, 2);
    world.settle();
    let slots: Vec<u32> = world.serving_tasks(web).iter().map(|task| task.slot).collect();
    assert_eq!(slots, [1, 3]);
    assert_eq!(world.tasks(web).len(), 2, "the removed slot keeps no history");
}

#[test]
fn scale_down_balances_nodes_then_removes_highest_slot() {
    let mut world = TestWorld::with_nodes(1);
    let web = world.create(1, spec("web", 3));
    world.settle();
    world.join(NodeId(2), 1 << 30);
    world.scale(web, 5);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [3, 2]);
    world.scale(web, 4);
    world.settle();
    assert_eq!(world.tasks_per_node(web), [2, 2]);
    assert_eq!(
        world.serving_tasks(web).iter().map(|task| task.slot).collect::<Vec<_>>(),
        [1, 2, 4, 5]
    );
    world.scale(web, 3);
    world.settle();
    assert_eq!(
        world.serving_tasks(web).iter().map(|task| task.slot).collect::<Vec<_>>(),
        [1, 2, 4]
    );
    world.scale(web, 0);
    world.settle();
    assert!(world.tasks(web).is_empty());
}

#[test]
fn new_task_waits_while_its_predecessor_stops() {
    let mut world = TestWorld::with_nodes(1);
    let web = world.create(1, spec("web", 2));
    world.settle();
    world.scale(web, 1);
    world.run_planner();
    world.scale(web, 2);
    world.run_planner();
    assert_eq!(world.slot_task(web, 2).desired, DesiredState::Ready);
    world.settle();
    assert_eq!(world.serving_tasks(web).len(), 2);
}

#[test]
fn failing_service_does_not_block_others() {
    let mut world = TestWorld::with_nodes(2);
    let bad = world.create(1, {
        let mut spec = spec("bad", 2);
        spec.task.container.image = BAD_IMAGE.into();
        spec
    });
    let web = world.create(2, spec("web", 2));
    for _ in 0..20 {
        world.run_planner();
        world.step_agents();
    }
    assert_eq!(world.serving_tasks(web).len(), 2);
    assert!(world.serving_tasks(bad).is_empty());
    assert!(world.slot_tasks(bad).iter().all(|task| task.reason == TaskReason::Restart));
}

#[test]
fn planning_pass_is_bounded_and_shared_fairly() {
    let mut world = TestWorld::with_nodes(3);
    let large = world.create(1, spec("large", 30_000));
    let small = world.create(2, spec("small", 3));
    world.run_planner();
    assert_eq!(world.slot_tasks(large).len() + world.slot_tasks(small).len(), 10_000);
    assert_eq!(world.slot_tasks(small).len(), 3);
    assert_eq!(world.wake_at_ms, Some(world.now_ms));
    for _ in 0..5 {
        world.run_planner();
    }
    assert_eq!(world.slot_tasks(large).len(), 30_000);
    assert_eq!(world.tasks_per_node(large), [10_000; 3]);
}
