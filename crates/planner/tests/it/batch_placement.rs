//! A planning pass may defer applying its placements to the state, but must decide as if it had applied each one at
//! once.

use cluster_model::{NodeId, ServiceId, Task};
use proptest::prelude::*;

use crate::placement_params::{
    NodeParams, PlacementParams, any_node_params, any_placement_params, build_world,
};
use crate::world::{TestWorld, spec};

fn create_service(world: &mut TestWorld, number: u64, params: &PlacementParams) {
    let mut spec = spec(&format!("s{number}"), params.replicas);
    params.apply_to(&mut spec);
    // Use equal priorities, because preemption depends on which tasks are already placed.
    spec.priority = 50;
    world.create(number, spec);
}

type SlotPlacement = (ServiceId, u32, Option<NodeId>);

fn placements(world: &TestWorld) -> Vec<SlotPlacement> {
    let to_placement = |task: &Task| (task.service, task.slot, task.node);
    let mut result: Vec<SlotPlacement> = world.state.tasks().map(to_placement).collect();
    result.sort_unstable();
    result
}

proptest! {
    #[test]
    fn batch_placement_matches_sequential_placement(
        nodes in prop::collection::vec(any_node_params(), 1..9),
        services in prop::collection::vec(any_placement_params(), 2..5),
    ) {
        let place_all = |in_one_pass: bool, nodes: &[NodeParams]| {
            let mut world = build_world(nodes);
            for (number, params) in (1..).zip(&services) {
                create_service(&mut world, number, params);
                if !in_one_pass {
                    world.run_planner();
                }
            }
            world.run_planner();
            placements(&world)
        };
        prop_assert_eq!(place_all(true, &nodes), place_all(false, &nodes));
    }
}
