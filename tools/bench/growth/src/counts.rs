//! Planner and state machine workloads whose instructions `cargo xtask bench check` counts. Each run executes one case
//! at one size.
//!
//! A case either only builds the cluster state (a baseline), or builds it and runs an operation; the difference is the
//! cost of the operation. No case reads a clock, so the counts of one build are repeatable.

#[path = "world.rs"]
mod world;

use std::collections::BTreeSet;

use cluster_model::{
    Command, NodeId, ObservedState, PlanStep, ServiceId, State, StatusReport, TaskId, apply,
};
use cluster_planner::{IdGenerator, PlanScope, plan};

use world::{Shape, World};

/// Number of nodes for each unit of `SIZE`. The number of services scales in the same way.
const NODES: u64 = 100;
const SERVICES: u64 = 10;
const REPLICAS: u32 = 100;

fn main() {
    cluster_planner::checks::disable();
    let mut args = std::env::args().skip(1);
    let case = args.next().unwrap_or_default();
    let size = args.next().and_then(|size| size.parse().ok()).filter(|size| *size > 0);
    let Some(count) = size.and_then(|size| run_case(&case, size)) else {
        eprintln!(
            "usage: cluster-counts CASE SIZE\n  CASE: world, world-spread, place, place-spread, rest, one, add, \
             report or compare\n  SIZE: hundreds of nodes"
        );
        std::process::exit(2);
    };
    println!("{case}: {count}");
}

fn run_case(case: &str, size: u64) -> Option<usize> {
    let world = |shape| World::new(NODES * size, SERVICES * size, REPLICAS, shape);
    let placed_world = || {
        let mut world = world(Shape::Plain);
        place_all_tasks(&mut world);
        world
    };
    Some(match case {
        "world" => world(Shape::Plain).index as usize,
        "world-spread" => world(Shape::Spread).index as usize,
        "place" => place_all_tasks(&mut world(Shape::Plain)),
        "place-spread" => place_all_tasks(&mut world(Shape::Spread)),
        "rest" => plan_steady_state(&placed_world()),
        "one" => plan_one_service(&placed_world()),
        "add" => add_services(&mut placed_world()),
        "report" => report_all_running(&mut placed_world()),
        "compare" => diff_states(&mut placed_world()),
        _ => return None,
    })
}

/// Plans and applies changes until none are left. Returns the number of placed tasks.
fn place_all_tasks(world: &mut World) -> usize {
    let mut ids = IdGenerator::new(1);
    let mut placed = 0;
    loop {
        let pass = plan(&world.state, PlanScope::All, 2, &mut ids);
        if pass.changes.is_empty() {
            return placed;
        }
        placed += pass.changes.iter().filter(|c| matches!(c, PlanStep::Assign { .. })).count();
        world.write(Command::Plan { at_ms: 2, changes: pass.changes });
    }
}

/// Runs one full planning pass that produces no changes.
fn plan_steady_state(world: &World) -> usize {
    plan(&world.state, PlanScope::All, 2, &mut IdGenerator::new(1)).changes.len()
}

/// Runs 100 planning passes over a single service, none of which produces changes.
fn plan_one_service(world: &World) -> usize {
    let service_ids = BTreeSet::from([ServiceId(7)]);
    let pass = |_| {
        plan(&world.state, PlanScope::Services(&service_ids), 2, &mut IdGenerator::new(1))
            .changes
            .len()
    };
    (0..100).map(pass).sum()
}

/// Creates, plans and places 100 new services of one task each.
fn add_services(world: &mut World) -> usize {
    let (before, mut ids) = (world.state.task_count(), IdGenerator::new(2));
    let first = world.state.services().count() as u64 + 1;
    for number in first..first + 100 {
        world.create_service(number, 1, Shape::Plain);
        let service_ids = BTreeSet::from([ServiceId(number)]);
        let changes = plan(&world.state, PlanScope::Services(&service_ids), 2, &mut ids).changes;
        assert!(changes.iter().any(|change| matches!(change, PlanStep::Assign { .. })));
        world.write(Command::Plan { at_ms: 2, changes });
    }
    world.state.task_count() - before
}

/// Reports all tasks as running.
fn report_all_running(world: &mut World) -> usize {
    let running =
        |(task, node): (TaskId, NodeId)| (node, StatusReport::new(task, ObservedState::Running, 3));
    let tasks = world.state.tasks().filter_map(|task| Some((task.id, task.node?)));
    let reports: Vec<_> = tasks.map(running).collect();
    let count = reports.len();
    world.write(Command::RecordStatus { reports });
    count
}

/// Applies one status report and compares the states before and after it, 100 times.
fn diff_states(world: &mut World) -> usize {
    let mut changed = 0;
    let tasks: Vec<_> =
        world.state.tasks().take(100).filter_map(|task| Some((task.id, task.node?))).collect();
    for (task, node) in tasks {
        let before: State = world.state.clone();
        let report = StatusReport::new(task, ObservedState::Running, 3);
        let command = Command::RecordStatus { reports: vec![(node, report)] };
        world.index += 1;
        assert!(apply(&mut world.state, world.index, &command).reply.is_ok());
        changed += world.state.changes(&before).tasks.len();
    }
    changed
}
