//! Random node and container faults, shared by the property tests.

use cluster_model::{Command, NodeAvailability, NodeId, ObservedState, TaskId};
use proptest::prelude::*;

use crate::world::{MIB, TestWorld};

pub const NODE_COUNT: u64 = 4;

/// Weight of faults and agent steps in `prop_oneof!`, relative to operator commands and planning passes.
pub const FAULT_WEIGHT: u32 = 42;

#[derive(Clone, Debug)]
pub enum ClusterFault {
    Join {
        node: u64,
    },
    Disconnect {
        node: u64,
    },
    RemoveNode {
        node: u64,
    },
    SetAvailability {
        node: u64,
        availability: NodeAvailability,
    },
    SetRack {
        node: u64,
        is_rack_a: bool,
    },
    /// A running container on a connected node exits.
    Exit {
        index: usize,
        state: ObservedState,
    },
    /// Not a fault: the node's agent takes one step.
    StepAgent {
        node: u64,
    },
    AdvanceTime {
        ms: u64,
    },
}

pub fn any_fault() -> impl Strategy<Value = ClusterFault> {
    let node = 1..=NODE_COUNT;
    let availability = prop_oneof![
        2 => Just(NodeAvailability::Active),
        1 => Just(NodeAvailability::Pause),
        1 => Just(NodeAvailability::Drain)
    ];
    let state = prop_oneof![Just(ObservedState::Failed), Just(ObservedState::Complete)];
    prop_oneof![
        2 => node.clone().prop_map(|node| ClusterFault::Join { node }),
        3 => node.clone().prop_map(|node| ClusterFault::Disconnect { node }),
        1 => node.clone().prop_map(|node| ClusterFault::RemoveNode { node }),
        3 => (node.clone(), availability)
            .prop_map(|(node, availability)| ClusterFault::SetAvailability { node, availability }),
        3 => (node.clone(), any::<bool>()).prop_map(|(node, is_rack_a)| ClusterFault::SetRack { node, is_rack_a }),
        4 => (any::<usize>(), state).prop_map(|(index, state)| ClusterFault::Exit { index, state }),
        20 => node.prop_map(|node| ClusterFault::StepAgent { node }),
        6 => prop_oneof![Just(10u64), Just(1_100), Just(4_000), Just(25_000), Just(70_000)]
            .prop_map(|ms| ClusterFault::AdvanceTime { ms }),
    ]
}

impl ClusterFault {
    pub fn inject(&self, world: &mut TestWorld) {
        match *self {
            Self::Join { node } => world.join(NodeId(node), 1024 * MIB),
            Self::Disconnect { node } => world.disconnect(NodeId(node)),
            Self::RemoveNode { node } => {
                let (id, at_ms) = (NodeId(node), world.now_ms);
                // The command is rejected if the node does not exist.
                let _ = world.apply(Command::RemoveNode { id, force: true, at_ms });
            }
            Self::SetAvailability { node, availability } => {
                world.set_availability(NodeId(node), availability)
            }
            Self::SetRack { node, is_rack_a } => {
                world.set_label(NodeId(node), "rack", if is_rack_a { "a" } else { "b" });
            }
            Self::Exit { index, state } => exit_container(world, index, state),
            Self::StepAgent { node } => {
                world.step_agent(NodeId(node));
            }
            Self::AdvanceTime { ms } => world.advance_time(ms),
        }
    }
}

fn exit_container(world: &mut TestWorld, index: usize, state: ObservedState) {
    let running: Vec<TaskId> = world
        .state
        .tasks()
        .filter(|task| task.status.state == ObservedState::Running)
        .filter(|task| task.node.is_some_and(|node| !world.disconnected.contains(&node)))
        .map(|task| task.id)
        .collect();
    if !running.is_empty() {
        world.exit_task(running[index % running.len()], state);
    }
}
