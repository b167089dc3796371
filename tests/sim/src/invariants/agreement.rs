//! Invariant: managers that have applied the same log entries have the same state.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};

use super::{InvariantViolation, StepObservation, violation};

/// Number of log indexes whose fingerprints are kept. No manager lags further behind than this.
const MAX_FINGERPRINTS: usize = 20_000;

#[derive(Default)]
pub(super) struct StateAgreement {
    /// The hash of the state and the term, by log index.
    fingerprints: BTreeMap<u64, (u64, u64)>,
}

impl StateAgreement {
    pub(super) fn check(&mut self, step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
        for manager in step.managers {
            let mut bytes = Vec::new();
            if let Err(error) = cluster_model::format::encode_state(&manager.view.state, &mut bytes)
            {
                return violation("a state can be written", error.to_string());
            }
            let mut hasher = DefaultHasher::new();
            hasher.write(&bytes);
            let (index, fingerprint) =
                (manager.view.applied_index, (hasher.finish(), manager.view.term));
            let first = *self.fingerprints.entry(index).or_insert(fingerprint);
            if first != fingerprint {
                let text = format!(
                    "manager {} at index {index} holds {fingerprint:x?}, another held {first:x?}",
                    manager.host + 1
                );
                return violation("replicas are equal at equal index", text);
            }
            if self.fingerprints.len() > MAX_FINGERPRINTS {
                self.fingerprints.pop_first();
            }
        }
        Ok(())
    }
}
