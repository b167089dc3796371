//! Advances a CA rotation to its next phase when the current phase is complete.
//!
//! Nodes confirm each phase themselves. This planner only detects that no confirmation is outstanding, and `apply`
//! checks that again.

use cluster_model::{SecurityCommand, State};

/// Returns the command that advances the rotation, if one is due.
pub fn plan(state: &State, now_ms: u64) -> Option<SecurityCommand> {
    let rotation = state.ca_rotation()?;
    if state.ca_rotation_blockers().next().is_some() {
        return None;
    }
    let (started_at_ms, phase) = (rotation.started_at_ms, rotation.phase);
    Some(SecurityCommand::AdvanceCa { started_at_ms, phase, at_ms: now_ms })
}
