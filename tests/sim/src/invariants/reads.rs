//! Invariant: reads and compare-and-set are linearizable for each object. Of two updates that are based on the same
//! version, at most one is acknowledged, and a read sees every write that was acknowledged before the read started.

use std::collections::{BTreeMap, BTreeSet};

use crate::client::{HistoryEntry, Operation, RequestOutcome};

use super::{InvariantViolation, StepObservation, violation};

#[derive(Default)]
pub(super) struct LinearizabilityCheck {
    /// For each service, the time and the version of every acknowledged write.
    acknowledged: BTreeMap<String, Vec<(u64, u64)>>,
    used_base_versions: BTreeSet<(String, u64)>,
    /// For each service, the time of the first request to remove it.
    removal_requested_at: BTreeMap<String, u64>,
    /// For each service, the end time of the first read that did not find it.
    first_not_found_at: BTreeMap<String, u64>,
    /// For each service, the end time and the returned version of every read that found it.
    versions_read: BTreeMap<String, Vec<(u64, u64)>>,
}

const INVARIANT: &str = "reads and compare-and-set are linearizable";

impl LinearizabilityCheck {
    pub(super) fn check(&mut self, step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
        // Requests that are concurrent with a removal may or may not see the service.
        for request in step.requests {
            if let Operation::RemovalRequested { id } = &request.operation {
                let requested_at =
                    self.removal_requested_at.entry(id.clone()).or_insert(request.started_at);
                *requested_at = (*requested_at).min(request.started_at);
            }
        }
        for request in step.requests {
            match &request.operation {
                Operation::Create { outcome: RequestOutcome::Done((id, version)), .. } => {
                    self.record_write(id, *version, request.finished_at);
                }
                Operation::Update {
                    id,
                    base_version: base,
                    outcome: RequestOutcome::Done(version),
                } => {
                    if !self.used_base_versions.insert((id.clone(), *base)) {
                        let text = format!("two changes of {id} from version {base} succeeded");
                        return violation(INVARIANT, text);
                    }
                    self.record_write(id, *version, request.finished_at);
                }
                Operation::Read { id, outcome: RequestOutcome::Done(version) } => {
                    self.check_read(id, *version, request)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn record_write(&mut self, id: &str, version: u64, finished_at: u64) {
        self.acknowledged.entry(id.to_owned()).or_default().push((finished_at, version));
    }

    fn check_read(
        &mut self,
        id: &str,
        version: Option<u64>,
        request: &HistoryEntry,
    ) -> Result<(), InvariantViolation> {
        let newest = |versions: Option<&Vec<(u64, u64)>>| {
            let before = versions
                .into_iter()
                .flatten()
                .filter(|(finished_at, _)| *finished_at < request.started_at);
            before.map(|(_, version)| *version).max()
        };
        let written = newest(self.acknowledged.get(id)).max(newest(self.versions_read.get(id)));
        match version {
            Some(found) => {
                if written.is_some_and(|written| found < written) {
                    let text = format!("a read of {id} found version {found} after {written:?}");
                    return violation(INVARIANT, text);
                }
                if self
                    .first_not_found_at
                    .get(id)
                    .is_some_and(|finished_at| *finished_at < request.started_at)
                {
                    return violation(
                        INVARIANT,
                        format!("a read of {id} found it after it was gone"),
                    );
                }
                self.versions_read
                    .entry(id.to_owned())
                    .or_default()
                    .push((request.finished_at, found));
            }
            // The removal request may still be in flight, so this case is checked at the end of the run.
            None => {
                self.first_not_found_at.entry(id.to_owned()).or_insert(request.finished_at);
            }
        }
        Ok(())
    }

    /// Checks that a read missed a service only after its removal was requested. All requests must have finished.
    pub(super) fn check_final(&self) -> Result<(), InvariantViolation> {
        for (id, finished_at) in &self.first_not_found_at {
            if self
                .removal_requested_at
                .get(id)
                .is_none_or(|requested_at| requested_at > finished_at)
            {
                let text = format!("a read did not find {id}, whose removal was not requested");
                return violation(INVARIANT, text);
            }
        }
        Ok(())
    }
}
