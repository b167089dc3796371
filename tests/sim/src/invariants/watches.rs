//! Invariant: the events of a watch are in order. The log index increases, and the service's version never decreases.

use crate::client::Operation;

use super::{InvariantViolation, StepObservation, violation};

pub(super) fn check(step: &StepObservation<'_>) -> Result<(), InvariantViolation> {
    for request in step.requests {
        let Operation::Watch { id, events: seen } = &request.operation else { continue };
        for pair in seen.windows(2) {
            let ((index, version), (next_index, next_version)) = (pair[0], pair[1]);
            if next_index <= index || next_version < version {
                let text = format!(
                    "a watch of {id} showed version {version} at index {index} and then \
                     {next_version} at {next_index}"
                );
                return violation("watches go forward", text);
            }
        }
    }
    Ok(())
}
