//! Chooses the number of managers for a run, and the drill that it starts with.
//!
//! Most runs have three managers. About one run in six has five, and in about one in four a spare joins. Three runs in
//! ten start with a drill.

use super::drill::Drill;
use crate::rng::SimRng;

/// The managers of a run. Most runs have three, like most real clusters. Some have more, or change their voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ManagerTopology {
    /// Number of voters at the start and at the end of the run.
    pub(super) voters: usize,
    /// Number of managers that join later, while users promote and demote managers.
    pub(super) spares: usize,
    /// The scripted scenario that runs before random faults are injected.
    pub(super) drill: Option<Drill>,
}

impl ManagerTopology {
    pub(super) const DEFAULT: Self = Self { voters: 3, spares: 0, drill: None };

    pub(super) fn random(rng: &mut SimRng) -> Self {
        match rng.in_range(0..100) {
            0..10 => Self::for_drill(Drill::PutBack),
            10..20 => Self::for_drill(Drill::Bridge),
            20..26 => Self::for_drill(Drill::DeadVoter),
            26..46 => Self { voters: 3, spares: 1, drill: None },
            96..100 => Self::for_drill(Drill::WrongDate),
            46..52 => Self { voters: 5, spares: 0, drill: None },
            _ => Self::DEFAULT,
        }
    }

    /// Returns the topology that a drill needs.
    pub(super) fn for_drill(drill: Drill) -> Self {
        let (voters, spares) = match drill {
            Drill::PutBack | Drill::WrongDate => (3, 0),
            Drill::Bridge => (5, 0),
            Drill::DeadVoter => (3, 1),
        };
        Self { voters, spares, drill: Some(drill) }
    }

    pub(super) fn managers(self) -> usize {
        self.voters + self.spares
    }
}
