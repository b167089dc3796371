//! Invariant: acknowledged writes are never lost. A created service exists until its removal is requested, and every
//! manager that has applied the index of an acknowledged version has at least that version.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::ServiceId;

use crate::client::{Operation, RequestOutcome};

use super::{InvariantViolation, ManagerObservation, StepObservation, violation};

const INVARIANT: &str = "no acknowledged write is lost";

#[derive(Default)]
pub(super) struct DurabilityCheck {
    /// Highest acknowledged version, by service. A version is the log index that wrote it.
    acknowledged: BTreeMap<String, u64>,
    /// Services whose removal was requested, regardless of the response.
    removals: BTreeSet<String>,
}

impl DurabilityCheck {
    pub(super) fn check(&mut self, step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
        for request in step.requests {
            match &request.operation {
                Operation::Create { outcome: RequestOutcome::Done((id, version)), .. }
                | Operation::Update { id, outcome: RequestOutcome::Done(version), .. } => {
                    let highest = self.acknowledged.entry(id.clone()).or_default();
                    *highest = (*highest).max(*version);
                }
                Operation::RemovalRequested { id } => {
                    self.removals.insert(id.clone());
                }
                _ => {}
            }
        }
        step.managers.iter().try_for_each(|manager| self.check_manager(manager))
    }

    /// Checks that the cluster's final log index is not below any acknowledged version.
    pub(super) fn check_final(&self, index: u64) -> Result<(), InvariantViolation> {
        match self.acknowledged.iter().find(|(_, version)| **version > index) {
            Some((id, version)) => {
                let text = format!(
                    "service {id} was acknowledged at version {version}; the cluster is at {index}"
                );
                violation(INVARIANT, text)
            }
            None => Ok(()),
        }
    }

    fn check_manager(&self, manager: &ManagerObservation) -> Result<(), InvariantViolation> {
        for (id, version) in &self.acknowledged {
            if self.removals.contains(id) || *version > manager.view.applied_index {
                continue;
            }
            let service =
                id.parse::<ServiceId>().ok().and_then(|id| manager.view.state.service(id));
            let found = service.map(|service| service.version);
            if found.is_none_or(|found| found < *version) {
                let text = format!(
                    "service {id} was acknowledged at version {version}; manager {} at index {} \
                     has {found:?}",
                    manager.host + 1,
                    manager.view.applied_index
                );
                return violation(INVARIANT, text);
            }
        }
        Ok(())
    }
}
