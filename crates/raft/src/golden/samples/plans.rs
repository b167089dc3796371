//! What planners decide, and what workers report.

use cluster_model::command::{Change, NewTask, StatusReport};
use cluster_model::service::{JobOutcome, Rollout, RolloutKind, RolloutState};
use cluster_model::task::{Desired, Moved, Observed, PendingReason, Reason};
use cluster_model::{NodeId, ServiceId};

use super::{AT_MS, NODE, SERVICE, TASK};

/// A change's name. A new one needs a sample in `changes`.
pub(super) fn change_name(change: &Change) -> &'static str {
    match change {
        Change::CreateTasks { .. } => "create-tasks",
        Change::Assign { .. } => "assign",
        Change::SetDesired { .. } => "set-desired",
        Change::Explain { .. } => "explain",
        Change::Delete { .. } => "delete",
        Change::NodeDown { .. } => "node-down",
        Change::Lose { .. } => "lose",
        Change::SetRollout { .. } => "set-rollout",
        Change::RollBack { .. } => "roll-back",
        Change::FinishJob { .. } => "finish-job",
        Change::Launch { .. } => "launch",
        Change::SkipLaunch { .. } => "skip-launch",
        Change::RemoveJob { .. } => "remove-job",
        Change::BindVolumes { .. } => "bind-volumes",
        Change::SetBackLaunches { .. } => "set-back-launches",
        Change::MovePart { .. } => "move-part",
        Change::MakeQueued { .. } => "make-queued",
        Change::GiveUpQueued { .. } => "give-up-queued",
    }
}

pub(super) fn new_task(slot: u32, reason: Reason) -> NewTask {
    NewTask { not_before_ms: AT_MS, restarts: slot - 1, ..NewTask::new(slot, reason) }
}

pub(super) fn create_tasks(tasks: Vec<NewTask>) -> Change {
    Change::CreateTasks { service: SERVICE, revision: 1, base: TASK, tasks }
}

/// One change of each kind.
pub(super) fn changes() -> Vec<Change> {
    let reasons = [
        Reason::ScaleUp,
        Reason::ScaleDown,
        Reason::Restart,
        Reason::Reschedule(Moved::NodeDown),
        Reason::Reschedule(Moved::NodeDrained),
        Reason::Reschedule(Moved::NodeRemoved),
        Reason::Reschedule(Moved::ConstraintsNotMet),
        Reason::Reschedule(Moved::Preempted),
        Reason::Update,
        Reason::ServiceRemoved,
        Reason::Exhausted,
        Reason::Completed,
        Reason::TimedOut,
        Reason::NewRun,
        Reason::Withdrawn,
    ];
    let desired =
        [Desired::Ready, Desired::Running, Desired::Complete, Desired::Shutdown, Desired::Remove];
    let tasks = (1..).zip(reasons).map(|(slot, reason)| NewTask {
        desired: desired[slot as usize % desired.len()],
        target: Some(NODE),
        beside: Some(TASK),
        ..new_task(slot, reason)
    });
    vec![
        create_tasks(tasks.collect()),
        Change::Assign { task: TASK, node: NODE },
        Change::SetDesired { task: TASK, desired: Desired::Shutdown, reason: Reason::ScaleDown },
        Change::Explain {
            task: TASK,
            reason: PendingReason::Resources,
            message: "no node has room".into(),
        },
        Change::Delete { task: TASK },
        Change::NodeDown { node: NODE, version: 9, message: "no heartbeat for 3 s".into() },
        Change::Lose { task: TASK },
        Change::SetRollout { service: SERVICE, version: 9, rollout: Box::new(rollout()) },
        Change::RollBack { service: SERVICE, version: 9, message: "too many failures".into() },
        Change::FinishJob {
            service: ServiceId(101),
            started_at_ms: AT_MS,
            outcome: JobOutcome::TimedOut,
        },
        Change::Launch {
            parent: ServiceId(101),
            child: ServiceId(102),
            scheduled_at_ms: AT_MS + 60_000,
        },
        Change::SkipLaunch {
            parent: ServiceId(101),
            scheduled_at_ms: AT_MS + 60_000,
            message: "the last one still runs".into(),
        },
        Change::RemoveJob {
            service: ServiceId(102),
            started_at_ms: AT_MS,
            finished_at_ms: AT_MS + 1,
        },
        Change::BindVolumes { task: TASK },
        Change::SetBackLaunches {
            parent: ServiceId(101),
            last_launch_ms: AT_MS + 7_200_000,
            date_ms: AT_MS,
        },
    ]
}

pub(super) fn rollout() -> Rollout {
    Rollout {
        version: 9,
        kind: RolloutKind::Rollback,
        state: RolloutState::AwaitingPromotion,
        from: 1,
        to: 2,
        started_at_ms: AT_MS,
        since_ms: AT_MS,
        total: 2,
        failures: 1,
        done: 1,
        progress_at_ms: AT_MS,
        promoted: true,
        message: "canaries run".into(),
    }
}

pub(super) fn report(state: Observed, exit_code: Option<i32>) -> StatusReport {
    StatusReport {
        task: TASK,
        state,
        at_ms: AT_MS,
        message: Some("pulling".into()),
        error: exit_code.map(|code| format!("exit code {code}").into()),
        exit_code,
        oom: exit_code == Some(137),
        ready: state == Observed::Running,
        readiness: 7,
        conditions: cluster_model::task::StatusReason::Pulling.into(),
    }
}

/// One report of each state.
pub(super) fn reports() -> Vec<(NodeId, StatusReport)> {
    let states = [
        Observed::New,
        Observed::Pending,
        Observed::Assigned,
        Observed::Accepted,
        Observed::Preparing,
        Observed::Ready,
        Observed::Starting,
        Observed::Running,
        Observed::Complete,
        Observed::Shutdown,
        Observed::Failed,
        Observed::Rejected,
        Observed::Lost,
    ];
    let code = |state| match state {
        Observed::Failed => Some(137),
        Observed::Rejected => Some(-1),
        _ => None,
    };
    states.map(|state| (NODE, report(state, code(state)))).into()
}
