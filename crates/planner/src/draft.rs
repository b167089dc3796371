//! The changes that a pass has decided so far, and the speculative copy of the state on which it plans.
//!
//! Applying a change costs several times as much as deciding it, because `apply` validates it again and maintains all
//! indexes. So changes are applied lazily, when a later step needs to see them in the state. Most placements are never
//! applied, because the pass ends first.

use cluster_model::command::WRITTEN_BY_THIS_PLAN;
use cluster_model::{ApplyReply, Command, PlanStep, State};

use crate::checks;

pub(crate) struct PlanDraft {
    now_ms: u64,
    changes: Vec<PlanStep>,
    state: SpeculativeState,
    /// The state with all changes applied, created on demand by [`PlanDraft::preview`].
    preview: Option<SpeculativeState>,
}

/// A state to which a prefix of the changes has been applied.
#[derive(Clone)]
struct SpeculativeState {
    state: State,
    applied: usize,
    refused: u32,
}

impl SpeculativeState {
    fn apply_pending(&mut self, changes: &mut Vec<PlanStep>, now_ms: u64) {
        if changes.len() == self.applied {
            return;
        }
        let pending = changes.split_off(self.applied);
        let command = Command::Plan { at_ms: now_ms, changes: pending };
        let outcome = cluster_model::apply(&mut self.state, WRITTEN_BY_THIS_PLAN, &command);
        if let Ok(ApplyReply::Counted { refused, .. }) = outcome.reply {
            self.refused += refused;
        }
        if let Command::Plan { changes: mut pending, .. } = command {
            changes.append(&mut pending);
        }
        self.applied = changes.len();
    }
}

impl PlanDraft {
    pub fn new(view: &State, now_ms: u64) -> Self {
        let state = SpeculativeState { state: view.clone(), applied: 0, refused: 0 };
        Self { now_ms, changes: Vec::new(), state, preview: None }
    }

    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub fn changes(&self) -> &[PlanStep] {
        &self.changes
    }

    /// Returns the state without the changes that were added since the last [`PlanDraft::apply_pending`].
    pub fn state(&self) -> &State {
        &self.state.state
    }

    pub fn push(&mut self, change: PlanStep) {
        self.changes.push(change);
    }

    /// Applies the changes that are not in the state yet.
    pub fn apply_pending(&mut self) {
        self.state.apply_pending(&mut self.changes, self.now_ms);
    }

    /// Returns the state as it will be with all changes applied, without modifying the draft's own state. Debug checks
    /// use this.
    pub fn preview(&mut self) -> State {
        let preview = self.preview.get_or_insert_with(|| self.state.clone());
        preview.apply_pending(&mut self.changes, self.now_ms);
        preview.state.clone()
    }

    /// Returns the changes, and the number of applied changes that `apply` refused. With debug checks enabled, all
    /// changes are applied first; otherwise the pending ones are not counted.
    pub fn finish(mut self) -> (Vec<PlanStep>, u32) {
        if checks::are_enabled() {
            self.apply_pending();
        }
        (self.changes, self.state.refused)
    }
}
