//! Tests of rebalancing.

use cluster_model::spec::DisconnectPolicy;
use cluster_model::{
    Command, NodeAvailability, NodeId, ObservedState, ServiceId, ServiceSpec, TaskId, testing,
};
use cluster_planner::rebalance::{
    AutoRebalancer, EXEMPTION_LABEL, RebalanceRequest, TaskMove, move_in_progress,
};
use proptest::prelude::*;

use crate::world::TestWorld;

const REQUEST: RebalanceRequest = RebalanceRequest { moves_single_replicas: true, since_index: 0 };

/// Returns a cluster whose services all run on the first node.
fn crowded(nodes: u64, specs: impl IntoIterator<Item = ServiceSpec>) -> TestWorld {
    let mut world = TestWorld::with_nodes(nodes);
    world.raise_version();
    world.apply(Command::Bootstrap(Box::new(testing::cluster(1)))).expect("a new cluster");
    world.apply(Command::SetRebalancing(true)).expect("a valid step");
    (2..=nodes).for_each(|node| world.set_availability(NodeId(node), NodeAvailability::Pause));
    for (id, spec) in (1..).zip(specs) {
        world.create(id, spec);
    }
    world.settle();
    (2..=nodes).for_each(|node| world.set_availability(NodeId(node), NodeAvailability::Active));
    world.settle();
    world
}

fn start(world: &mut TestWorld, next: &TaskMove) -> TaskId {
    let id = TaskId(next.task.id.0.wrapping_mul(31).wrapping_add(world.now_ms));
    world.apply_plan(vec![next.start(id)]);
    assert!(move_in_progress(&world.state, world.now_ms).is_some());
    id
}

/// Completes a move, during which no replica may be missing unless the move was announced as an interruption.
fn complete(world: &mut TestWorld, next: &TaskMove) {
    let replicas = world.serving_count(next.task.service, next.task.revision);
    let id = start(world, next);
    while !world.run_planner().is_empty() | world.step_agents() {
        let serving = world.serving_count(next.task.service, next.task.revision);
        assert!(if next.interrupts { serving <= replicas } else { serving >= replicas });
    }
    assert_eq!(
        world.state.task(id).map(|task| (task.node, task.is_serving())),
        Some((Some(next.to), true))
    );
    assert_eq!(move_in_progress(&world.state, world.now_ms), None);
}

/// Runs the automatic mode at its interval, and returns the number of moves.
fn run_for(world: &mut TestWorld, rebalancer: &mut AutoRebalancer, seconds: u64) -> usize {
    let mut moves = 0;
    for _ in 0..seconds / 10 {
        world.now_ms += 10_000;
        if let Some(next) = rebalancer.plan(&world.state, world.now_ms) {
            complete(world, &next);
            moves += 1;
        }
    }
    moves
}

#[test]
fn automatic_mode_only_separates_replicas_after_the_wait() {
    let mut exempt = testing::service("exempt", 2);
    exempt.labels.insert(EXEMPTION_LABEL.into(), "false".into());
    let mut world = crowded(3, [testing::service("web", 3), testing::service("single", 1), exempt]);
    let mut rebalancer = AutoRebalancer::new(world.now_ms);
    assert_eq!(run_for(&mut world, &mut rebalancer, 290), 0);
    assert_eq!(run_for(&mut world, &mut rebalancer, 20), 1);
    assert_eq!(run_for(&mut world, &mut rebalancer, 600), 1);
    assert_eq!(world.tasks_per_node(ServiceId(1)), [1, 1, 1]);
}

#[test]
fn upgraded_cluster_does_not_rebalance_by_itself() {
    let mut world = crowded(2, [testing::service("web", 2)]);
    world.apply(Command::SetRebalancing(false)).unwrap();
    let mut rebalancer = AutoRebalancer::new(world.now_ms);
    assert_eq!(run_for(&mut world, &mut rebalancer, 600), 0);
}

#[test]
fn failed_replacement_leaves_the_old_task_and_rests_the_service() {
    let mut world = crowded(3, [testing::service("web", 2)]);
    let next = REQUEST.next_move(&world.state, world.now_ms).unwrap();
    let id = start(&mut world, &next);
    world.run_planner();
    world.exit_task(id, ObservedState::Failed);
    world.settle();
    assert!(world.state.task(next.task.id).unwrap().is_serving());
    assert_eq!(REQUEST.next_move(&world.state, world.now_ms), None);
    let mut rebalancer = AutoRebalancer::new(world.now_ms);
    assert_eq!(run_for(&mut world, &mut rebalancer, 3500), 0);
    assert_eq!(run_for(&mut world, &mut rebalancer, 200), 1);
}

#[test]
fn single_replica_moves_only_on_request_and_never_runs_twice_if_it_must_not() {
    let single =
        |name| ServiceSpec { disconnect: DisconnectPolicy::Wait, ..testing::service(name, 1) };
    let mut world = crowded(2, [single("a"), single("b")]);
    assert_eq!(
        RebalanceRequest { moves_single_replicas: false, ..REQUEST }
            .next_move(&world.state, world.now_ms),
        None
    );
    let next = REQUEST.next_move(&world.state, world.now_ms).unwrap();
    assert!(next.interrupts);
    complete(&mut world, &next);
    assert_eq!(REQUEST.next_move(&world.state, world.now_ms), None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn moves_end_with_an_even_cluster(nodes in 2..6u64, replicas in prop::collection::vec(1..8u32, 1..5)) {
        let specs = replicas.iter().enumerate().map(|(index, replicas)| testing::service(&format!("s{index}"), *replicas));
        let mut world = crowded(nodes, specs);
        let forecast = REQUEST.forecast(&world.state, world.now_ms, 1000);
        prop_assert!(forecast.len() <= 2 * replicas.iter().sum::<u32>() as usize);
        for _ in &forecast {
            let next = REQUEST.next_move(&world.state, world.now_ms).unwrap();
            complete(&mut world, &next);
        }
        prop_assert_eq!(REQUEST.next_move(&world.state, world.now_ms), None);
        for (id, replicas) in (1..).zip(replicas) {
            let most = world.tasks_per_node(ServiceId(id)).into_iter().max().unwrap();
            prop_assert_eq!(most as u64, u64::from(replicas).div_ceil(nodes));
        }
    }
}
