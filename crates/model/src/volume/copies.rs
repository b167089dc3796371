//! Second copies, and how one takes over.
//!
//! *Flow*: the home ships differences to another node, and reports when the copy is current or late. A container that
//! has the part runs only while a manager or that node answers its worker: that is its *lease*. When the home is down,
//! the other node is told to take over: it stops answering, waits for the end of the lease, and reports. Once the
//! managers have waited for their part of the lease too, one entry of the log makes it the home.
//! *On failure* before that entry nothing has changed: a home that returns ends the takeover.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Part;
use crate::id::NodeId;
use crate::is_default;
use crate::mutants::{Mutant, is};
use crate::state::State;

/// Without an answer for so long, a worker stops the containers that have a leased part.
pub const LEASE_STOP_MS: u64 = 15_000;
/// After so long their shims kill them, whatever their grace period is.
pub const LEASE_KILL_MS: u64 = 25_000;
/// After so long they have surely ended.
pub const LEASE_OVER_MS: u64 = LEASE_KILL_MS + 5_000;
/// A copy is replaced when its node has been down, or has failed to store it, for this long.
pub const REPLACE_AFTER_MS: u64 = 10 * 60 * 1000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecondCopy {
    pub node: NodeId,
    /// Always higher than the part's, whose epoch it becomes.
    pub epoch: u64,
    /// Random. What was reported under another one does not count.
    pub ticket: u64,
    pub state: CopyState,
    /// When it got this state.
    pub since_ms: u64,
    /// The home enforces the lease before it reports the copy as current.
    #[serde(default, skip_serializing_if = "is_default")]
    pub leased: bool,
    /// It was current under this ticket.
    #[serde(default, skip_serializing_if = "is_default")]
    pub confirmed: bool,
    /// Earlier epochs on its node that it goes on from, until it is current.
    #[serde(default, skip_serializing_if = "is_default")]
    pub continues: Vec<u64>,
    /// The number of the [`super::restoring::Aside`] that their writable data becomes; 0: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sets_aside: u64,
    /// Why data does not get there.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trouble: Option<String>,
    /// The home says that its own file system has I/O errors.
    #[serde(default, skip_serializing_if = "is_default")]
    pub home_failed: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub takeover: Option<Takeover>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum CopyState {
    /// Not whole: it never takes over.
    Filling,
    Current,
    /// It has what was written until then, if that is known.
    Late {
        as_of_ms: Option<u64>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Takeover {
    /// The log index of the order.
    pub order: u64,
    pub begun_at_ms: u64,
    pub cause: Cause,
    /// A user has accepted what a late copy lacks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub accepts_loss: bool,
    /// The node of the copy has done its waiting.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ready: bool,
}

/// Why the home's containers will have ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cause {
    /// It is down, and the lease runs out.
    Down,
    /// It is down, and a user vouches that it is off.
    Off,
    /// Its file system has I/O errors. The part is closed, and the home reports the end of its tasks.
    Failed,
}

impl SecondCopy {
    pub(crate) fn new(node: NodeId, epoch: u64, ticket: u64, leased: bool, at_ms: u64) -> Self {
        Self {
            node,
            epoch,
            ticket,
            state: CopyState::Filling,
            since_ms: at_ms,
            leased,
            confirmed: false,
            continues: Vec::new(),
            sets_aside: 0,
            trouble: None,
            home_failed: false,
            takeover: None,
        }
    }

    /// It keeps its data, and is not current until its home says so again.
    pub(crate) fn begin_again(&mut self, ticket: u64, at_ms: u64) {
        (self.ticket, self.since_ms, self.confirmed) = (ticket, at_ms, false);
        self.state = self.state_after(CopyState::Filling);
    }

    /// Others may have gone on from the state that has this.
    pub(super) fn recovered(self) -> Self {
        Self {
            state: self.state_after(CopyState::Filling),
            takeover: None,
            confirmed: false,
            ..self
        }
    }

    /// Its state after a report. A home that has restarted calls a copy filling that may well be whole: users can still
    /// ask for that one, and its node refuses if it is not.
    pub fn state_after(&self, reported: CopyState) -> CopyState {
        match (self.state, reported) {
            (_, CopyState::Current) => reported,
            (CopyState::Current, CopyState::Filling) => CopyState::Late { as_of_ms: None },
            (CopyState::Late { .. }, _) | (CopyState::Filling, CopyState::Filling) => self.state,
            (CopyState::Current | CopyState::Filling, CopyState::Late { .. }) => reported,
        }
    }

    /// The home has said that it enforces the lease.
    pub fn is_surely_leased(&self) -> bool {
        self.leased && self.confirmed
    }

    /// It has the part as it was at some moment.
    pub fn is_whole(&self) -> bool {
        self.state != CopyState::Filling
    }

    /// It is whole, or it continues from the data of a former home.
    pub fn has_complete_data(&self) -> bool {
        self.is_whole() || !self.continues.is_empty()
    }

    /// The names that it may have on its node, the newest first.
    pub fn epochs(&self) -> impl Iterator<Item = u64> {
        [self.epoch].into_iter().chain(self.continues.iter().rev().copied())
    }
}

impl Part {
    /// The copies that the home replicates to: the second copy and its replacement.
    pub fn replicas(&self) -> impl Iterator<Item = &SecondCopy> {
        self.second.iter().chain(&self.replacement)
    }

    pub fn takeover(&self) -> Option<&Takeover> {
        self.second.as_ref()?.takeover.as_ref()
    }
}

impl State {
    /// Its home is down or gone.
    pub fn is_away(&self, part: &Part) -> bool {
        part.lost || self.is_down(part.home)
    }

    /// Whether the part has a replacement on `node` that protects it at least as well as its second copy does.
    pub fn can_promote_replacement(&self, part: &Part, node: NodeId, now_ms: u64) -> bool {
        let (Some(old), Some(new)) = (&part.second, &part.replacement) else { return false };
        let since_ms = self.node(old.node).map_or(0, |it| it.state_since_ms);
        let is_silent =
            self.is_down(old.node) && now_ms.saturating_sub(since_ms) >= REPLACE_AFTER_MS;
        // On a slow link a replacement may never be current. A user can still let a late copy take over, but not one
        // whose node stays down.
        let is_as_good = new.state == CopyState::Current
            || !old.has_complete_data()
            || is_silent && new.is_whole();
        let are_up = !self.is_away(part) && !self.is_down(node);
        new.node == node && is_as_good && are_up && part.is_settled()
    }

    /// Why its second copy cannot be told to take over, as the rest of a sentence about the part.
    pub fn takeover_objection(
        &self,
        part: &Part,
        cause: Cause,
        accepts_loss: bool,
    ) -> Option<String> {
        let Some(second) = &part.second else { return Some("has no second copy".to_owned()) };
        let name = |id| self.node(id).map_or("its removed home", |node| node.name.as_str());
        let (home, other) = (name(part.home), name(second.node));
        let has_failed = match cause {
            Cause::Down | Cause::Off => self.is_away(part),
            // Another part of its task may be the one that failed.
            Cause::Failed => !self.is_away(part),
        };
        let is_interrupted = part.is_restored_in_place()
            && self.is_away(part)
            && part.restore.iter().all(|restore| !restore.is_needed);
        Some(match second.state {
            _ if !has_failed => {
                format!("is on {home}, which is not down; `clusterctl volume move` loses nothing")
            }
            _ if self.is_down(second.node) => format!("has its copy on {other}, which is down too"),
            CopyState::Filling => format!("has a copy on {other} that is not whole yet"),
            CopyState::Late { .. } if !accepts_loss && !is(Mutant::LateCopyTakesOver) => {
                format!(
                    "has a late copy on {other}; add --accept-loss to go on without the last writes"
                )
            }
            _ if part.restore.is_some() && !is_interrupted => "is being restored".to_owned(),
            _ if is_interrupted && !accepts_loss => format!(
                "was being restored on {home}, and its copy may have the earlier data or some of a dump; add \
                 --accept-loss to go on with that"
            ),
            _ if cause == Cause::Down && !second.is_surely_leased() => format!(
                "may still be written on {home}; make sure that it is off, and add --home-is-off"
            ),
            CopyState::Current | CopyState::Late { .. } => return None,
        })
    }

    /// The reason for a takeover has held ever since its order.
    pub fn stands(&self, part: &Part, takeover: &Takeover) -> bool {
        let home = self.node(part.home);
        match takeover.cause {
            Cause::Down | Cause::Off => {
                self.is_away(part) && home.is_none_or(|home| home.down_index < takeover.order)
            }
            Cause::Failed => !self.is_away(part),
        }
    }
}

impl fmt::Display for CopyState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CopyState::Filling => "filling",
            CopyState::Current => "current",
            CopyState::Late { .. } => "late",
        })
    }
}
