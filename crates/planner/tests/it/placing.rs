//! Property tests of placement with random nodes, placement rules and priorities.
//!
//! `TestWorld::apply` asserts after every command that no node is overbooked. `TestWorld::run_planner` asserts that
//! `apply` accepts every change that the scheduler proposes, and that a second pass finds no more changes.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::fit::{self, NodeProjection, PlacementRequest};
use cluster_model::spec::CountOrPercent;
use cluster_model::task::RescheduleCause;
use cluster_model::{
    DesiredState, NodeAvailability, NodeId, ObservedState, PlanStep, ServiceId, State, Task,
    TaskId, TaskReason,
};
use cluster_planner::{PlanScope, explain};
use proptest::prelude::*;

use crate::node_resources::edit_node;
use crate::placement_params::{
    PlacementParams, SERVICE_COUNT, any_node_params, any_placement_params, build_world,
};
use crate::world::{MIB, TestWorld, spec};

#[derive(Clone, Debug)]
enum PlacementOp {
    CreateOrUpdate {
        service: u64,
        params: PlacementParams,
    },
    Scale {
        service: u64,
        replicas: u32,
    },
    Exit {
        index: usize,
    },
    StepAgent {
        node: u64,
    },
    SetAvailability {
        node: u64,
        availability: NodeAvailability,
    },
    Plan,
    /// Computes a plan that is applied later, when it is stale.
    DeferPlan,
    ApplyDeferred {
        index: usize,
    },
}

fn any_op() -> impl Strategy<Value = PlacementOp> {
    let availability = prop::sample::select(vec![
        NodeAvailability::Active,
        NodeAvailability::Pause,
        NodeAvailability::Drain,
    ]);
    prop_oneof![
        3 => (1..=SERVICE_COUNT, any_placement_params()).prop_map(|(service, params)| PlacementOp::CreateOrUpdate { service, params }),
        2 => (1..=SERVICE_COUNT, 0u32..8)
            .prop_map(|(service, replicas)| PlacementOp::Scale { service, replicas }),
        1 => any::<usize>().prop_map(|index| PlacementOp::Exit { index }),
        8 => (1u64..6).prop_map(|node| PlacementOp::StepAgent { node }),
        1 => (1u64..6, availability)
            .prop_map(|(node, availability)| PlacementOp::SetAvailability { node, availability }),
        8 => Just(PlacementOp::Plan),
        1 => Just(PlacementOp::DeferPlan),
        1 => any::<usize>().prop_map(|index| PlacementOp::ApplyDeferred { index }),
    ]
}

fn step(world: &mut TestWorld, deferred_plans: &mut Vec<Vec<PlanStep>>, op: &PlacementOp) {
    match op {
        PlacementOp::CreateOrUpdate { service, params } => {
            let id = ServiceId(*service);
            if world.state.service(id).is_some() {
                world.update_service(id, |spec| params.apply_to(spec));
            } else {
                let mut spec = spec(&format!("s{service}"), params.replicas);
                params.apply_to(&mut spec);
                world.create(*service, spec);
            }
        }
        PlacementOp::Scale { service, replicas } => world.scale(ServiceId(*service), *replicas),
        PlacementOp::Exit { index } => {
            let running: Vec<TaskId> = world
                .state
                .tasks()
                .filter(|task| task.status.state == ObservedState::Running)
                .map(|task| task.id)
                .collect();
            if !running.is_empty() {
                world.exit_task(running[index % running.len()], ObservedState::Failed);
            }
        }
        PlacementOp::StepAgent { node } => {
            world.step_agent(NodeId(*node));
        }
        PlacementOp::SetAvailability { node, availability } => {
            world.set_availability(NodeId(*node), *availability)
        }
        PlacementOp::Plan => plan_and_check(world),
        PlacementOp::DeferPlan => deferred_plans.push(world.compute_plan(PlanScope::All).changes),
        PlacementOp::ApplyDeferred { index } => {
            if !deferred_plans.is_empty() {
                let changes = deferred_plans[index % deferred_plans.len()].clone();
                world.apply_plan(changes);
            }
        }
    }
}

fn plan_and_check(world: &mut TestWorld) {
    let before = world.state.clone();
    let changes = world.run_planner();
    check_preemption(&before, &world.state, &changes);
    for task in world.state.unassigned_tasks().filter(|task| task.fills_slot()) {
        assert!(
            task.status.details.message.is_some(),
            "pending without a status message: {task:?}"
        );
        let explanation = explain::task(&world.state, task.id, world.now_ms);
        assert!(explanation.verdict.starts_with("pending: "), "{explanation:?}");
    }
    for task in world.state.tasks().filter(|task| task.fills_slot() && task.node.is_some()) {
        let explanation = explain::task(&world.state, task.id, world.now_ms);
        assert!(explanation.verdict.starts_with("on node-"), "{explanation:?}");
    }
}

fn priority(state: &State, task: &Task) -> u8 {
    state.service(task.service).expect("exists").spec.priority
}

/// Checks that each victim is preempted for a task of much higher priority, and that the preemption is necessary.
fn check_preemption(before: &State, after: &State, changes: &[PlanStep]) {
    let mut by_node: BTreeMap<NodeId, Vec<&Task>> = BTreeMap::new();
    for change in changes {
        if let PlanStep::SetDesired { task, desired: DesiredState::Shutdown, reason } = change
            && *reason == TaskReason::Reschedule(RescheduleCause::Preempted)
        {
            let victim = after.task(*task).expect("exists");
            by_node.entry(victim.node.expect("placed")).or_default().push(victim);
        }
    }
    // The preempting task may end up waiting on another node, because a later victim can free capacity for several
    // tasks.
    let waiting: Vec<&Task> = after
        .unassigned_tasks()
        .filter(|task| {
            let message = task.status.details.message.as_deref();
            message.is_some_and(|message| message.starts_with("waits for room: preempts"))
        })
        .collect();
    // Alternatively, another task of the same priority may have been placed in the remaining capacity first.
    let newly_placed = |id: NodeId| {
        let is_new = |task: &&Task| before.task(task.id).is_none_or(|task| task.node.is_none());
        after.tasks_of_node(id).filter(is_new)
    };
    for (id, victims) in by_node {
        let node = after.node(id).expect("exists");
        let suffix = format!(" on {}", node.name);
        let waits_on_node = |task: &&Task| {
            task.status.details.message.as_deref().is_some_and(|message| message.ends_with(&suffix))
        };
        let preemptors: Vec<&Task> = waiting.iter().copied().filter(waits_on_node).collect();
        for victim in &victims {
            let outranks = |preemptor: &&Task| {
                preemptor.service != victim.service
                    && priority(after, preemptor) >= priority(after, victim) + 10
            };
            let outranked =
                waiting.iter().any(outranks) || newly_placed(id).any(|placed| outranks(&placed));
            assert!(outranked, "{victim:?} is preempted for no task: {preemptors:?}");
        }
        let [preemptor] = preemptors[..] else { continue };
        // Skip the capacity check if the same pass placed or stopped other tasks on this node, or if other tasks are
        // waiting for its capacity.
        let stopped = after.tasks_of_node(id).filter(|task| {
            let old_desired = before.task(task.id).map(|task| task.desired);
            old_desired
                .is_some_and(|old_desired| old_desired < task.desired.min(DesiredState::Shutdown))
        });
        let is_only_waiter = changes.iter().all(|change| match change {
            PlanStep::Explain { task, message, .. } => {
                *task == preemptor.id || !message.ends_with(&suffix)
            }
            _ => true,
        });
        let is_isolated = is_only_waiter
            && before.tasks_of_node(id).count() == after.tasks_of_node(id).count()
            && stopped.count() == victims.len()
            && after.unassigned_tasks().all(|task| {
                task.id == preemptor.id
                    || !task.status.details.message.as_deref().is_some_and(|m| m.contains(&suffix))
            });
        if !is_isolated {
            continue;
        }
        let service = after.service(preemptor.service).expect("exists");
        let spec = service.placement_spec(preemptor.revision).expect("exists");
        let request = PlacementRequest { service: service.id, spec, task: preemptor };
        for spared in &victims {
            let is_gone = |task: &Task| fit::is_stopping(task) && task.id != spared.id;
            let obstacle = fit::find_obstacle(
                after,
                node,
                request,
                NodeProjection { is_gone: &is_gone, incoming: &[] },
            );
            assert!(obstacle.is_some(), "{spared:?} is preempted needlessly for {preemptor:?}");
        }
        let obstacle = fit::find_obstacle(after, node, request, NodeProjection::AFTER_STOPS);
        assert_eq!(obstacle, None, "the victims free too little for {preemptor:?}");
    }
}

/// Checks that in the steady state no pending task fits on any node.
fn check_steady_state(world: &TestWorld) {
    for task in world.state.tasks().filter(|task| task.fills_slot()) {
        if task.node.is_some() {
            assert!(task.is_serving(), "neither serving nor pending: {task:?}");
            continue;
        }
        let service = world.state.service(task.service).expect("exists");
        let spec = service.placement_spec(task.revision).expect("exists");
        let request = PlacementRequest { service: service.id, spec, task };
        for node in world.state.nodes() {
            assert!(fit::fits(&world.state, node, request).is_err(), "{task:?} fits {node:?}");
        }
    }
}

proptest! {
    #[test]
    fn no_overbooking_and_pending_tasks_fit_nowhere(
        nodes in prop::collection::vec(any_node_params(), 1..6),
        ops in prop::collection::vec(any_op(), 1..60),
    ) {
        let mut world = build_world(&nodes);
        let mut deferred_plans = Vec::new();
        for op in &ops {
            step(&mut world, &mut deferred_plans, op);
        }
        world.settle_with_timers();
        check_steady_state(&world);
    }

    /// The scheduler and `apply` agree about every node: a single new task is placed exactly if some node fits.
    #[test]
    fn scheduler_and_apply_agree_on_fit(
        nodes in prop::collection::vec(any_node_params(), 1..6),
        ops in prop::collection::vec(any_op(), 1..30),
        params in any_placement_params(),
    ) {
        let mut world = build_world(&nodes);
        let mut deferred_plans = Vec::new();
        for op in &ops {
            step(&mut world, &mut deferred_plans, op);
        }
        world.settle_with_timers();
        let mut lone = spec("lone", 1);
        params.apply_to(&mut lone);
        // The lowest priority ensures that the task preempts no other.
        lone.priority = 0;
        let lone = world.create(99, lone);
        let plan = world.compute_plan(PlanScope::All);
        let creation: Vec<PlanStep> = plan
            .changes
            .iter()
            .filter(|change| matches!(change, PlanStep::CreateTasks { .. }))
            .cloned()
            .collect();
        let mut unplaced = world.state.clone();
        let command = cluster_model::Command::Plan { at_ms: world.now_ms, changes: creation };
        let _ = cluster_model::apply(&mut unplaced, 1 << 40, &command);
        let task = unplaced.tasks_of_service(lone).next().expect("created").id;
        let accepting_nodes: Vec<NodeId> = unplaced
            .nodes()
            .map(|node| node.id)
            .filter(|node| {
                let mut trial = unplaced.clone();
                let changes = vec![PlanStep::Assign { task, node: *node }];
                let command = cluster_model::Command::Plan { at_ms: world.now_ms, changes };
                let _ = cluster_model::apply(&mut trial, 1 << 41, &command);
                trial.task(task).is_some_and(|task| task.node.is_some())
            })
            .collect();
        let chosen = plan.changes.iter().find_map(|change| match change {
            PlanStep::Assign { task: placed, node } if *placed == task => Some(*node),
            _ => None,
        });
        match chosen {
            Some(node) => prop_assert!(accepting_nodes.contains(&node)),
            None => prop_assert_eq!(accepting_nodes, vec![]),
        }
    }

    /// Each rack gets a share of the tasks that is proportional to its capacity, regardless of the scale-up steps.
    /// Adding replicas never reduces a rack's share.
    #[test]
    fn shares_follow_capacity(
        nodes in prop::collection::vec((1u64..9, 0u8..4), 1..8),
        steps in prop::collection::vec(1u32..12, 1..4),
    ) {
        let mut world = TestWorld::new();
        for (number, (cores, rack)) in (1..).zip(&nodes) {
            world.join(NodeId(number), 1024 * MIB);
            if *rack > 0 {
                world.set_label(NodeId(number), "rack", &rack.to_string());
            }
            edit_node(&mut world, NodeId(number), |node| node.capacity.cpu_nanos = cores * 1_000_000_000);
        }
        let mut web = spec("web", 0);
        web.task.placement.spread_over = vec!["node.labels.rack".parse().expect("parses")];
        let web = world.create(1, web);
        let mut replicas = 0;
        let mut before: BTreeMap<u8, u64> = BTreeMap::new();
        for step in steps {
            replicas += step;
            world.scale(web, replicas);
            world.settle();
            let mut counts: BTreeMap<u8, u64> = BTreeMap::new();
            let mut weight: BTreeMap<u8, u64> = BTreeMap::new();
            for ((cores, rack), tasks) in nodes.iter().zip(world.tasks_per_node(web)) {
                *counts.entry(*rack).or_default() += tasks as u64;
                *weight.entry(*rack).or_default() += cores;
            }
            for (rack, count) in &counts {
                prop_assert!(*count >= before.get(rack).copied().unwrap_or(0));
                for (other_rack, other_count) in &counts {
                    let move_is_better =
                        (2 * count).saturating_sub(1) * weight[other_rack] > (2 * other_count + 1) * weight[rack];
                    prop_assert!(!move_is_better, "{counts:?} for {weight:?}");
                }
            }
            before = counts;
        }
    }

    /// A drain never reduces the number of healthy tasks, starts at most `max_unavailable` replacements at once, and
    /// completes.
    #[test]
    fn drains_respect_the_budget_and_complete(
        replicas in 2u32..9,
        budget in 0u32..4,
        percent in any::<bool>(),
        drained in prop::collection::btree_set(1u64..5, 1..4),
        order in prop::collection::vec(1u64..5, 0..200),
    ) {
        let mut world = TestWorld::with_nodes(4);
        let mut web = spec("web", replicas);
        let max_unavailable = if percent { CountOrPercent::Percent((budget * 25).max(1)) } else { CountOrPercent::Count(budget) };
        web.max_unavailable = max_unavailable;
        let web = world.create(1, web);
        world.settle();
        for node in &drained {
            world.set_availability(NodeId(*node), NodeAvailability::Drain);
        }
        let max_starting = max_unavailable.resolve(replicas).max(1);
        let check = |world: &TestWorld| {
            let healthy = world.serving_tasks(web).len() as u32;
            assert!(healthy >= replicas, "{healthy} of {replicas} run");
            let starting = world.slot_tasks(web).iter().filter(|task| !task.is_serving()).count() as u32;
            assert!(starting <= max_starting, "{starting} tasks are starting, the limit is {max_starting}");
        };
        for node in &order {
            world.run_planner();
            check(&world);
            world.step_agent(NodeId(*node));
            check(&world);
            for node in &drained {
                let explanation = explain::drain(&world.state, NodeId(*node), world.now_ms);
                let live = world.state.tasks_of_node(NodeId(*node));
                prop_assert_eq!(explanation.len(), live.filter(|task| task.holds_resources()).count());
            }
        }
        world.settle();
        check(&world);
        let used_nodes: BTreeSet<NodeId> = world.serving_tasks(web).iter().filter_map(|task| task.node).collect();
        prop_assert!(drained.iter().all(|node| !used_nodes.contains(&NodeId(*node))));
        prop_assert_eq!(world.serving_tasks(web).len() as u32, replicas);
    }
}
