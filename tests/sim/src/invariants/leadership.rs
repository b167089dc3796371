//! Invariant: each Raft term has at most one leader.

use std::collections::BTreeMap;

use cluster_model::NodeId;

use super::{InvariantViolation, StepObservation, violation};

#[derive(Default)]
pub(super) struct SingleLeader {
    leader_by_term: BTreeMap<u64, NodeId>,
}

impl SingleLeader {
    pub(super) fn check(&mut self, step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
        for manager in step.managers {
            if !manager.leadership.this_node_leads_and_caught_up {
                continue;
            }
            let term = manager.leadership.term;
            let first = *self.leader_by_term.entry(term).or_insert(manager.id);
            if first != manager.id {
                let text = format!("{first} and {} lead in term {term}", manager.id);
                return violation("one leader a term", text);
            }
        }
        Ok(())
    }
}
