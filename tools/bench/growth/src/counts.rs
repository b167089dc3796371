//! Work of which `cargo xtask bench check` counts the instructions: one case at one size in each run.
//!
//! A case is the world alone, or the world and something done in it; the difference is what counts.
//! Nothing here looks at a clock, so that the same build counts the same.

#[path = "world.rs"]
mod world;

use std::collections::BTreeSet;

use cluster_model::{
    Change, Command, NodeId, Observed, ServiceId, State, StatusReport, TaskId, apply,
};
use cluster_planner::{Ids, Scope, plan};

use world::{Shape, World};

/// In each unit of size.
const NODES: u64 = 100;
const SERVICES: u64 = 10;
const REPLICAS: u32 = 100;

fn main() {
    cluster_planner::checks::leave_out();
    let mut args = std::env::args().skip(1);
    let case = args.next().unwrap_or_default();
    let size = args.next().and_then(|size| size.parse().ok()).filter(|size| *size > 0);
    let Some(done) = size.and_then(|size| run(&case, size)) else {
        eprintln!(
            "usage: cluster-counts CASE SIZE\n  CASE: world, world-spread, place, place-spread, rest, one, add, \
             report or compare\n  SIZE: hundreds of nodes"
        );
        std::process::exit(2);
    };
    println!("{case}: {done}");
}

fn run(case: &str, size: u64) -> Option<usize> {
    let world = |shape| World::new(NODES * size, SERVICES * size, REPLICAS, shape);
    let placed = || {
        let mut world = world(Shape::Plain);
        place(&mut world);
        world
    };
    Some(match case {
        "world" => world(Shape::Plain).index as usize,
        "world-spread" => world(Shape::Spread).index as usize,
        "place" => place(&mut world(Shape::Plain)),
        "place-spread" => place(&mut world(Shape::Spread)),
        "rest" => rest(&placed()),
        "one" => one(&placed()),
        "add" => add(&mut placed()),
        "report" => report(&mut placed()),
        "compare" => compare(&mut placed()),
        _ => return None,
    })
}

/// Plans and applies until nothing is left; returns how many tasks were placed.
fn place(world: &mut World) -> usize {
    let mut ids = Ids::new(1);
    let mut placed = 0;
    loop {
        let pass = plan(&world.state, Scope::All, 2, &mut ids);
        if pass.changes.is_empty() {
            return placed;
        }
        placed += pass.changes.iter().filter(|c| matches!(c, Change::Assign { .. })).count();
        world.write(Command::Plan { at_ms: 2, changes: pass.changes });
    }
}

/// A pass over everything that finds nothing.
fn rest(world: &World) -> usize {
    plan(&world.state, Scope::All, 2, &mut Ids::new(1)).changes.len()
}

/// A pass over one service that finds nothing, a hundred times.
fn one(world: &World) -> usize {
    let one = BTreeSet::from([ServiceId(7)]);
    let pass = |_| plan(&world.state, Scope::Services(&one), 2, &mut Ids::new(1)).changes.len();
    (0..100).map(pass).sum()
}

/// A new service of one task is created, planned and placed, a hundred times.
fn add(world: &mut World) -> usize {
    let (before, mut ids) = (world.state.task_count(), Ids::new(2));
    let first = world.state.services().count() as u64 + 1;
    for number in first..first + 100 {
        world.create_service(number, 1, Shape::Plain);
        let new = BTreeSet::from([ServiceId(number)]);
        let changes = plan(&world.state, Scope::Services(&new), 2, &mut ids).changes;
        assert!(changes.iter().any(|change| matches!(change, Change::Assign { .. })));
        world.write(Command::Plan { at_ms: 2, changes });
    }
    world.state.task_count() - before
}

/// All tasks report that they run.
fn report(world: &mut World) -> usize {
    let running =
        |(task, node): (TaskId, NodeId)| (node, StatusReport::new(task, Observed::Running, 3));
    let tasks = world.state.tasks().filter_map(|task| Some((task.id, task.node?)));
    let reports: Vec<_> = tasks.map(running).collect();
    let count = reports.len();
    world.write(Command::RecordStatus { reports });
    count
}

/// Views before and after one report, compared a hundred times.
fn compare(world: &mut World) -> usize {
    let mut changed = 0;
    let tasks: Vec<_> =
        world.state.tasks().take(100).filter_map(|task| Some((task.id, task.node?))).collect();
    for (task, node) in tasks {
        let before: State = world.state.clone();
        let report = StatusReport::new(task, Observed::Running, 3);
        let command = Command::RecordStatus { reports: vec![(node, report)] };
        world.index += 1;
        assert!(apply(&mut world.state, world.index, &command).reply.is_ok());
        changed += world.state.changes(&before).tasks.len();
    }
    changed
}
