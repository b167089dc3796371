//! Measures the planning of 50,000 tasks of 500 services on 5,000 nodes: first the scheduling of existing pending
//! tasks, then the whole path from new services to placed tasks, then planning passes in steady state.
//!
//! `cargo run --release -p cluster-growth --bin cluster-placements [-- spread]`

#![allow(clippy::disallowed_methods, reason = "a benchmark may read the clock")]

#[path = "world.rs"]
mod world;

use std::collections::BTreeSet;
use std::time::Instant;

use cluster_model::{Command, PlanStep, ServiceId};
use cluster_planner::{IdGenerator, PlanScope, plan};

use world::{Shape, World};

const NODES: u64 = 5_000;
const SERVICES: u64 = 500;
const REPLICAS: u32 = 100;

fn main() {
    let spread = std::env::args().nth(1).is_some_and(|arg| arg == "spread");
    let shape = if spread { Shape::Spread } else { Shape::Plain };
    measure_scheduling_only(shape);
    let mut world = World::new(NODES, SERVICES, REPLICAS, shape);
    let mut ids = IdGenerator::new(1);
    let mut placements = 0;
    let (mut planning, mut applying) = (0.0, 0.0);
    loop {
        let start = Instant::now();
        let pass = plan(&world.state, PlanScope::All, 2, &mut ids);
        planning += start.elapsed().as_secs_f64();
        if pass.changes.is_empty() {
            println!("full pass at rest: {:.1} ms", start.elapsed().as_secs_f64() * 1e3);
            break;
        }
        placements += pass.changes.iter().filter(|c| matches!(c, PlanStep::Assign { .. })).count();
        let start = Instant::now();
        world.write(Command::Plan { at_ms: 2, changes: pass.changes });
        applying += start.elapsed().as_secs_f64();
    }
    let one_service = BTreeSet::from([ServiceId(7)]);
    let start = Instant::now();
    let scoped = plan(&world.state, PlanScope::Services(&one_service), 2, &mut ids);
    println!("scoped pass at rest: {:.2} ms", start.elapsed().as_secs_f64() * 1e3);
    assert!(scoped.changes.is_empty());
    println!(
        "{placements} placements on {NODES} nodes: planned in {planning:.2} s, applied in {applying:.2} s"
    );
    println!(
        "{:.0} placements/s planned from new services to nodes for their tasks",
        placements as f64 / planning
    );
}

/// Measures the scheduler alone: all tasks already exist and only need a node.
fn measure_scheduling_only(shape: Shape) {
    let mut world = World::new(NODES, SERVICES, REPLICAS, shape);
    let mut ids = IdGenerator::new(1);
    loop {
        let mut changes = plan(&world.state, PlanScope::All, 2, &mut ids).changes;
        changes.retain(|change| matches!(change, PlanStep::CreateTasks { .. }));
        if changes.is_empty() {
            break;
        }
        world.write(Command::Plan { at_ms: 2, changes });
    }
    let (mut placements, mut planning) = (0, 0.0);
    let no_services = BTreeSet::new();
    loop {
        let start = Instant::now();
        let pass = plan(&world.state, PlanScope::Services(&no_services), 2, &mut ids);
        planning += start.elapsed().as_secs_f64();
        if pass.changes.is_empty() {
            break;
        }
        placements += pass.changes.len();
        world.write(Command::Plan { at_ms: 2, changes: pass.changes });
    }
    println!("{:.0} placements/s of {placements} tasks that wait", placements as f64 / planning);
}
