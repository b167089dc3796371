//! Measures the memory used by a state with one million tasks, both when built by commands and when decoded from bytes:
//! `cargo run --release -p cluster-growth --bin cluster-memory`.

#![allow(clippy::print_stdout, reason = "the output of this program")]

use std::collections::HashMap;
use std::time::Instant;

use cluster_model::format;
use cluster_model::{Command, NodeId, ObservedState, PlanStep, State, StatusReport, Task, TaskId};
use cluster_planner::{IdGenerator, PlanScope, plan};
use world::{Shape, World};

#[path = "world.rs"]
mod world;

const NODES: u64 = 5_000;
const SERVICES: u64 = 100;
const REPLICAS: u32 = 10_000;

fn main() {
    println!("a task alone: {} bytes", size_of::<Task>());
    let initial_rss = rss_bytes();
    let mut world = build_running_cluster();
    let tasks = world.state.task_count();
    let per_task = |bytes: u64| bytes / tasks as u64;
    let built_rss = rss_bytes();
    println!("made by commands: {} bytes a task", per_task(built_rss - initial_rss));
    let mut bytes = Vec::new();
    cluster_model::apply_entry(
        &mut world.state,
        u64::MAX,
        &cluster_model::Command::RaiseVersion.into(),
    );
    format::encode_state(&world.state, &mut bytes).expect("a state that can be encoded");
    println!("encoded: {} bytes a task", per_task(bytes.len() as u64));
    let before = rss_bytes();
    let start = Instant::now();
    let decoded: State =
        format::decode_state(&mut bytes.as_slice()).expect("what was just encoded");
    let elapsed = start.elapsed().as_secs_f64();
    println!("read back: {} bytes a task, in {elapsed:.2} s", per_task(rss_bytes() - before));
    assert_eq!(decoded.task_count(), tasks, "tasks were lost");
}

/// Places and starts one service after another, as in real use: all tasks of a service run before the next is placed.
fn build_running_cluster() -> World {
    let mut world = World::new(NODES, SERVICES, REPLICAS, Shape::Plain);
    let mut ids = IdGenerator::new(1);
    loop {
        let changes = plan(&world.state, PlanScope::All, 2, &mut ids).changes;
        if changes.is_empty() {
            return world;
        }
        let assigned: HashMap<TaskId, NodeId> = changes
            .iter()
            .filter_map(|change| match change {
                PlanStep::Assign { task, node, .. } => Some((*task, *node)),
                _ => None,
            })
            .collect();
        world.write(Command::Plan { at_ms: 2, changes });
        let running =
            |(id, _): (&TaskId, &NodeId)| StatusReport::new(*id, ObservedState::Running, 3);
        let reports = assigned.iter().map(|entry| (*entry.1, running(entry))).collect();
        world.write(Command::RecordStatus { reports });
    }
}

/// Returns the resident set size of this process.
fn rss_bytes() -> u64 {
    let statm =
        std::fs::read_to_string("/proc/self/statm").expect("failed to read /proc/self/statm");
    let pages = statm.split_whitespace().nth(1).and_then(|pages| pages.parse::<u64>().ok());
    pages.expect("the second field is the number of resident pages") * 4096
}
