//! Invariant: a worker never replaces its persisted assignments with older ones.

use std::collections::BTreeMap;

use cluster_worker::assignments::AssignmentStamp;

use super::{InvariantViolation, StepObservation, violation};

#[derive(Default)]
pub(super) struct AssignmentOrder {
    pub last_stamps: BTreeMap<usize, AssignmentStamp>,
}

impl AssignmentOrder {
    pub(super) fn check(&mut self, step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
        for (worker, stamp) in step.workers {
            let before = self.last_stamps.insert(*worker, *stamp).unwrap_or_default();
            if *stamp < before {
                let text = format!("worker {worker} held {before} and went back to {stamp}");
                return violation("workers never go back", text);
            }
        }
        Ok(())
    }
}
