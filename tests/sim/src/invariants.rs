//! Safety invariants that must hold after every step, one in each submodule, and the input that they check.
//!
//! The checks inspect the managers' in-memory state and the existing containers directly. They never rely on the status
//! that a component reports about itself.

mod addresses;
mod agreement;
mod assignment_order;
mod capacity;
mod durability;
mod leadership;
mod reads;
mod slots;
mod task_progress;
mod watches;

use cluster_model::NodeId;
use cluster_raft::{LeadershipState, StateView};

use cluster_worker::assignments::AssignmentStamp;

use crate::client::HistoryEntry;

/// The state of one running manager.
pub struct ManagerObservation {
    pub host: usize,
    pub view: StateView,
    pub leadership: LeadershipState,
    pub id: NodeId,
}

/// The input of the invariant checks after one simulation step.
pub struct StepObservation<'a> {
    /// Running managers whose view or leadership has changed since the last check.
    pub managers: &'a [ManagerObservation],
    /// The host index of each worker, with the stamp of its persisted assignments.
    pub workers: &'a [(usize, AssignmentStamp)],
    /// Requests that have finished since the last check.
    pub requests: &'a [HistoryEntry],
}

/// A violated invariant.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{invariant}: {text}")]
pub struct InvariantViolation {
    pub invariant: &'static str,
    pub text: String,
}

/// Runs all invariant checks, and keeps their state between steps.
#[derive(Default)]
pub struct InvariantChecker {
    agreement: agreement::StateAgreement,
    leadership: leadership::SingleLeader,
    task_progress: task_progress::TaskProgress,
    durability: durability::DurabilityCheck,
    reads: reads::LinearizabilityCheck,
    assignment_order: assignment_order::AssignmentOrder,
}

impl InvariantChecker {
    /// Checks all invariants for one step.
    pub fn check(&mut self, step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
        self.leadership.check(step)?;
        self.agreement.check(step)?;
        self.task_progress.check(step)?;
        self.assignment_order.check(step)?;
        slots::check(step)?;
        capacity::check(step)?;
        addresses::check(step)?;
        self.reads.check(step)?;
        watches::check(step)?;
        self.durability.check(step)
    }

    /// Forgets which assignments a worker had, because its disk was rolled back.
    pub fn forget_assignments(&mut self, worker: usize) {
        self.assignment_order.last_stamps.remove(&worker);
    }

    /// Runs the checks that require that all requests have finished and that all managers have applied `index`.
    pub fn check_final(&self, index: u64) -> Result<(), InvariantViolation> {
        self.reads.check_final()?;
        self.durability.check_final(index)
    }
}

fn violation(invariant: &'static str, text: String) -> Result<(), InvariantViolation> {
    Err(InvariantViolation { invariant, text })
}
