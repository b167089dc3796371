//! The steps of a plan.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, ServiceId, TaskId};
use crate::service::{JobOutcome, Rollout};
use crate::task::{Desired, PendingReason, Reason};
use crate::volume::PartName;

/// As version of a rollout in a step of a plan: the one that an earlier step of this plan wrote.
pub const WRITTEN_BY_THIS_PLAN: u64 = u64::MAX;

/// One step of a plan. Steps are stored by position, so a new variant comes last, and a new field is skipped here and stored
/// in the extension of `format::bulk`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// New attempts; the i-th gets id `base + i`. Refused for a slot that is already filled, other
    /// than by the one task the new one starts beside.
    CreateTasks { service: ServiceId, revision: u32, base: TaskId, tasks: Vec<NewTask> },
    /// Refused when the task has a node, or the node cannot take it any more.
    Assign { task: TaskId, node: NodeId },
    /// Refused unless forward. `Running` is refused while another task of the slot may be alive, other
    /// than one that started beside this one or beside which this one started.
    SetDesired { task: TaskId, desired: Desired, reason: Reason },
    /// Why a task has no node, or what is waited for while its node is down.
    Explain {
        task: TaskId,
        #[serde(skip)]
        reason: PendingReason,
        message: Arc<str>,
    },
    /// Forgets terminal tasks.
    Delete { task: TaskId },
    /// The node's lease ended: the node is down and its tasks are no endpoints. What becomes of
    /// them is another matter, see `Lose`. Refused when the node changed since `version` was
    /// read.
    NodeDown { node: NodeId, version: u64, message: Arc<str> },
    /// What became of a task is unknown and nobody waits for it any more. Refused unless its node is
    /// down.
    Lose { task: TaskId },
    /// Moves a rollout on. Refused when it changed since `version` was read; a plan that writes it
    /// again names [`WRITTEN_BY_THIS_PLAN`].
    SetRollout { service: ServiceId, version: u64, rollout: Box<Rollout> },
    /// A rollout failed and its policy wants the old revision back. Refused when it changed since
    /// `version` was read.
    RollBack { service: ServiceId, version: u64, message: Arc<str> },
    /// Ends the present run of a job. Refused when it ended, or another began.
    FinishJob { service: ServiceId, started_at_ms: u64, outcome: JobOutcome },
    /// Launches a job of a scheduled service. Refused when a launch of that moment or a later one
    /// was made or skipped.
    Launch { parent: ServiceId, child: ServiceId, scheduled_at_ms: u64 },
    /// Passes over a launch.
    SkipLaunch { parent: ServiceId, scheduled_at_ms: u64, message: Arc<str> },
    /// Removes a job that a schedule launched, or whose time to live is over.
    /// Refused when its run is another by now, or ended or went on.
    RemoveJob { service: ServiceId, started_at_ms: u64, finished_at_ms: u64 },
    /// The task's node is the home of its volumes from now on, see `volume`. Refused when it has none
    /// without a home.
    BindVolumes { task: TaskId },
    /// The last launch of a scheduled service was made by a clock that was wrong and far ahead: moments
    /// count from `date_ms` again. Refused when the last launch is another by now.
    SetBackLaunches { parent: ServiceId, last_launch_ms: u64, date_ms: u64 },
    /// The part's data has to leave its home. Refused when it is another copy by now, or on its way.
    MovePart { volume: String, part: PartName, epoch: u64, to: NodeId, ticket: u64 },
    /// The dependencies of a queued change are met. Refused when the service has another one by now, or none.
    MakeQueued { service: String, version: u64 },
    /// A dependency that a queued change requires has failed. Refused in the same cases.
    GiveUpQueued { service: String, version: u64, why: Arc<str> },
}

/// A slot's next attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTask {
    pub slot: u32,
    /// `Ready` for a successor that waits, else `Running`.
    pub desired: Desired,
    pub reason: Reason,
    pub not_before_ms: u64,
    pub restarts: u32,
    /// The only node it may run on.
    pub target: Option<NodeId>,
    /// The task that fills the slot and may live on while this one starts.
    pub beside: Option<TaskId>,
}

impl NewTask {
    /// A task for a slot, to run at once.
    pub fn new(slot: u32, reason: Reason) -> Self {
        Self {
            slot,
            desired: Desired::Running,
            reason,
            not_before_ms: 0,
            restarts: 0,
            target: None,
            beside: None,
        }
    }
}
