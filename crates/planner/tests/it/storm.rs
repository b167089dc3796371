//! Tests of the storm guard, which suspends rescheduling when most nodes become unreachable at once.

use cluster_model::{Command, NodeAvailability, NodeId, PlanStep};
use cluster_planner::{UnreachableTasks, liveness, storm};

use crate::world::{LEASE_MS, TestWorld, spec};

fn lose_nodes(world: &mut TestWorld, nodes: impl IntoIterator<Item = u64>) {
    for node in nodes {
        world.disconnect(NodeId(node));
    }
    world.advance_time(LEASE_MS + 1);
    world.settle();
}

#[test]
fn storm_suspends_rescheduling_until_nodes_return() {
    let mut world = TestWorld::with_nodes(10);
    let web = world.create(1, spec("web", 20));
    world.settle();
    let before: Vec<_> = world.tasks(web).iter().map(|task| task.id).collect();
    lose_nodes(&mut world, 1..=6);
    let storm = storm::detect(&world.state, world.now_ms).expect("a storm");
    assert_eq!((storm.down, storm.total), (6, 10));
    assert!(storm.text.contains("6 of 10 nodes"), "{}", storm.text);
    let task_on_down_node = world
        .slot_tasks(web)
        .into_iter()
        .find(|t| t.node == Some(NodeId(1)))
        .expect("not replaced");
    assert_eq!(
        UnreachableTasks::new(&world.state, world.now_ms)
            .wait_reason(task_on_down_node)
            .expect("has a reason"),
        "node node-1 is down with 6 of the 10 nodes of the cluster; nothing is replaced until at most \
         half are (storm guard)"
    );
    world.advance_time(3_600_000);
    world.settle();
    world.disconnected.clear();
    world.settle();
    assert_eq!(storm::detect(&world.state, world.now_ms), None);
    let after: Vec<_> = world.tasks(web).iter().map(|task| task.id).collect();
    assert_eq!(before, after, "nothing was needlessly moved");
}

#[test]
fn rescheduling_resumes_when_at_most_half_are_down() {
    let mut world = TestWorld::with_nodes(6);
    let web = world.create(1, spec("web", 6));
    world.settle();
    lose_nodes(&mut world, 1..=4);
    assert!(storm::detect(&world.state, world.now_ms).is_some());
    world.disconnected.retain(|node| *node != NodeId(1));
    world.settle();
    assert!(storm::detect(&world.state, world.now_ms).is_some(), "the other nodes may return soon");
    assert!(world.wake_at_ms.is_some_and(|at_ms| at_ms <= world.now_ms + storm::RETURN_GRACE_MS));
    world.advance_time(storm::RETURN_GRACE_MS + 1);
    world.settle();
    assert_eq!(storm::detect(&world.state, world.now_ms), None);
    let has_task = |node: NodeId| world.slot_tasks(web).iter().any(|t| t.node == Some(node));
    assert!(![2, 3, 4].into_iter().any(|node| has_task(NodeId(node))));
    assert_eq!(world.serving_tasks(web).len(), 6);
}

#[test]
fn removing_or_draining_a_node_ends_the_storm() {
    let mut world = TestWorld::with_nodes(5);
    let web = world.create(1, spec("web", 5));
    world.settle();
    lose_nodes(&mut world, 1..=3);
    let at_ms = world.now_ms;
    world.apply(Command::RemoveNode { id: NodeId(1), force: false, at_ms }).expect("removed");
    world.settle();
    assert!(storm::detect(&world.state, world.now_ms).is_none(), "2 of 4 are no storm");
    assert_eq!(world.serving_tasks(web).len(), 5);

    let mut world = TestWorld::with_nodes(5);
    let web = world.create(1, spec("web", 5));
    world.settle();
    lose_nodes(&mut world, 1..=3);
    world.set_availability(NodeId(1), NodeAvailability::Drain);
    world.settle();
    assert_eq!(world.serving_tasks(web).len(), 5);
}

#[test]
fn small_or_gradual_losses_are_not_a_storm() {
    let mut world = TestWorld::with_nodes(3);
    let web = world.create(1, spec("web", 3));
    world.settle();
    lose_nodes(&mut world, 1..=2);
    assert_eq!(storm::detect(&world.state, world.now_ms), None);
    assert_eq!(world.serving_tasks(web).len(), 3);

    let mut world = TestWorld::with_nodes(5);
    for node in 1..=4 {
        lose_nodes(&mut world, [node]);
        world.advance_time(20_000);
    }
    assert_eq!(storm::detect(&world.state, world.now_ms), None);
}

#[test]
fn storms_are_assessed_per_zone() {
    let mut world = TestWorld::with_nodes(9);
    for node in 1..=9 {
        world.set_label(NodeId(node), "zone", if node <= 4 { "a" } else { "b" });
    }
    let web = world.create(1, spec("web", 9));
    world.settle();
    lose_nodes(&mut world, [1, 2, 3, 9]);
    let storm = storm::detect(&world.state, world.now_ms).expect("a storm");
    assert_eq!((storm.zones, storm.down, storm.total), (vec!["a".to_owned()], 3, 4));
    let has_task = |node: u64| world.slot_tasks(web).iter().any(|t| t.node == Some(NodeId(node)));
    assert!(
        has_task(1) && has_task(2) && has_task(3) && !has_task(9),
        "the other zone is replaced"
    );
}

#[test]
fn nodes_lost_together_are_marked_down_together() {
    let world = TestWorld::with_nodes(5);
    // The last heartbeats of four nodes arrived within one second. Node 5 is healthy.
    let last_heartbeats = |now_ms: u64| {
        move |id: NodeId| Some(if id == NodeId(5) { now_ms } else { 10_000 + 250 * id.0 })
    };
    let plan = |now_ms: u64| liveness::plan(&world.state, &last_heartbeats(now_ms), 3_000, now_ms);
    let early_plan = plan(13_251);
    assert_eq!(early_plan.changes, []);
    assert!(early_plan.wake_at_ms.is_some_and(|at_ms| at_ms <= 14_001));
    let down_count = plan(14_001).changes.len();
    assert_eq!(down_count, 4);

    // The planner waits for other nodes whose heartbeats are late, but only for a bounded time. Then it marks node 1 as
    // down alone.
    let fixed_heartbeats = |id: NodeId| Some(if id == NodeId(1) { 10_000 } else { 12_500 });
    let plan = liveness::plan(&world.state, &fixed_heartbeats, 3_000, 14_501);
    assert!(matches!(plan.changes[..], [PlanStep::NodeDown { node: NodeId(1), .. }]), "{plan:?}");
}
