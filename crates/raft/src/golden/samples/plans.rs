//! Samples of the planners' changes and the workers' status reports.

use cluster_model::command::{NewTask, PlanStep, StatusReport};
use cluster_model::service::{JobOutcome, Rollout, RolloutKind, RolloutState};
use cluster_model::task::{
    DesiredState, ObservedState, PendingReason, RescheduleCause, TaskReason,
};
use cluster_model::{NodeId, ServiceId};

use super::{AT_MS, NODE, SERVICE, TASK};

/// Returns the sample name of a plan step. A new variant also needs a sample in `plan_steps`.
pub(super) fn plan_step_name(step: &PlanStep) -> &'static str {
    match step {
        PlanStep::CreateTasks { .. } => "create-tasks",
        PlanStep::Assign { .. } => "assign",
        PlanStep::SetDesired { .. } => "set-desired",
        PlanStep::Explain { .. } => "explain",
        PlanStep::Delete { .. } => "delete",
        PlanStep::NodeDown { .. } => "node-down",
        PlanStep::Lose { .. } => "lose",
        PlanStep::SetRollout { .. } => "set-rollout",
        PlanStep::RollBack { .. } => "roll-back",
        PlanStep::FinishJob { .. } => "finish-job",
        PlanStep::Launch { .. } => "launch",
        PlanStep::SkipLaunch { .. } => "skip-launch",
        PlanStep::RemoveJob { .. } => "remove-job",
        PlanStep::BindVolumes { .. } => "bind-volumes",
        PlanStep::RewindSchedule { .. } => "set-back-launches",
        PlanStep::MovePart { .. } => "move-part",
        PlanStep::ApplyQueued { .. } => "make-queued",
        PlanStep::FailQueued { .. } => "give-up-queued",
    }
}

pub(super) fn new_task(slot: u32, reason: TaskReason) -> NewTask {
    NewTask { not_before_ms: AT_MS, restarts: slot - 1, ..NewTask::new(slot, reason) }
}

pub(super) fn create_tasks(tasks: Vec<NewTask>) -> PlanStep {
    PlanStep::CreateTasks { service: SERVICE, revision: 1, base: TASK, tasks }
}

/// Returns one plan step of each kind.
pub(super) fn plan_steps() -> Vec<PlanStep> {
    let reasons = [
        TaskReason::ScaleUp,
        TaskReason::ScaleDown,
        TaskReason::Restart,
        TaskReason::Reschedule(RescheduleCause::NodeDown),
        TaskReason::Reschedule(RescheduleCause::NodeDrained),
        TaskReason::Reschedule(RescheduleCause::NodeRemoved),
        TaskReason::Reschedule(RescheduleCause::ConstraintsNotMet),
        TaskReason::Reschedule(RescheduleCause::Preempted),
        TaskReason::Update,
        TaskReason::ServiceRemoved,
        TaskReason::Exhausted,
        TaskReason::Completed,
        TaskReason::TimedOut,
        TaskReason::NewRun,
        TaskReason::Withdrawn,
    ];
    let desired_states = [
        DesiredState::Ready,
        DesiredState::Running,
        DesiredState::Complete,
        DesiredState::Shutdown,
        DesiredState::Remove,
    ];
    let tasks = (1..).zip(reasons).map(|(slot, reason)| NewTask {
        desired: desired_states[slot as usize % desired_states.len()],
        target: Some(NODE),
        beside: Some(TASK),
        ..new_task(slot, reason)
    });
    vec![
        create_tasks(tasks.collect()),
        PlanStep::Assign { task: TASK, node: NODE },
        PlanStep::SetDesired {
            task: TASK,
            desired: DesiredState::Shutdown,
            reason: TaskReason::ScaleDown,
        },
        PlanStep::Explain {
            task: TASK,
            reason: PendingReason::Resources,
            message: "no node has room".into(),
        },
        PlanStep::Delete { task: TASK },
        PlanStep::NodeDown { node: NODE, version: 9, message: "no heartbeat for 3 s".into() },
        PlanStep::Lose { task: TASK },
        PlanStep::SetRollout { service: SERVICE, version: 9, rollout: Box::new(rollout()) },
        PlanStep::RollBack { service: SERVICE, version: 9, message: "too many failures".into() },
        PlanStep::FinishJob {
            service: ServiceId(101),
            started_at_ms: AT_MS,
            outcome: JobOutcome::TimedOut,
        },
        PlanStep::Launch {
            parent: ServiceId(101),
            child: ServiceId(102),
            scheduled_at_ms: AT_MS + 60_000,
        },
        PlanStep::SkipLaunch {
            parent: ServiceId(101),
            scheduled_at_ms: AT_MS + 60_000,
            message: "the last one still runs".into(),
        },
        PlanStep::RemoveJob {
            service: ServiceId(102),
            started_at_ms: AT_MS,
            finished_at_ms: AT_MS + 1,
        },
        PlanStep::BindVolumes { task: TASK },
        PlanStep::RewindSchedule {
            parent: ServiceId(101),
            last_launch_ms: AT_MS + 7_200_000,
            now_ms: AT_MS,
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

pub(super) fn report(state: ObservedState, exit_code: Option<i32>) -> StatusReport {
    StatusReport {
        task: TASK,
        state,
        at_ms: AT_MS,
        message: Some("pulling".into()),
        error: exit_code.map(|code| format!("exit code {code}").into()),
        exit_code,
        oom: exit_code == Some(137),
        ready: state == ObservedState::Running,
        readiness_seq: 7,
        conditions: cluster_model::task::StatusReason::Pulling.into(),
    }
}

/// Returns one report for each observed state.
pub(super) fn reports() -> Vec<(NodeId, StatusReport)> {
    let states = [
        ObservedState::New,
        ObservedState::Pending,
        ObservedState::Assigned,
        ObservedState::Accepted,
        ObservedState::Preparing,
        ObservedState::Ready,
        ObservedState::Starting,
        ObservedState::Running,
        ObservedState::Complete,
        ObservedState::Shutdown,
        ObservedState::Failed,
        ObservedState::Rejected,
        ObservedState::Lost,
    ];
    let exit_code_for = |state| match state {
        ObservedState::Failed => Some(137),
        ObservedState::Rejected => Some(-1),
        _ => None,
    };
    states.map(|state| (NODE, report(state, exit_code_for(state)))).into()
}
