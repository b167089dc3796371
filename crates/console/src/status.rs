//! The short states of services, tasks and nodes.

use cluster_pb::types::v1::task_conditions::Reason;
use cluster_pb::types::v1::{Node, Service, Task};
use cluster_wire::states::{
    DesiredState, HasState, JobOutcome, NodeAvailability, NodeState, ObservedState, RolloutKind,
    RolloutState,
};

use crate::context::PageContext;
use crate::format;
use crate::html::{Icon, Status, Tone};
use crate::snapshot::ServiceExt as _;

pub fn of_service(context: &PageContext, service: &Service) -> Status {
    if let Some(trouble) = context.trouble_of(service.name()) {
        return trouble.status.clone();
    }
    if let Some(rollout) =
        service.rollout.as_ref().filter(|rollout| rollout.is(RolloutState::Running))
    {
        return Status::new(
            Tone::Info,
            if rollout.is(RolloutKind::Rollback) { "Rolling back" } else { "Updating" },
        );
    }
    match service.run.as_ref().and_then(HasState::<JobOutcome>::typed) {
        _ if is_scheduled(service) => Status::new(Tone::Plain, "Scheduled").with_icon(Icon::Clock),
        Some(JobOutcome::Unfinished) => Status::new(Tone::Info, "Running"),
        Some(JobOutcome::Succeeded) => Status::new(Tone::Good, "Completed"),
        Some(JobOutcome::Failed | JobOutcome::TimedOut) => {
            Status::new(Tone::Plain, "Failed").with_icon(Icon::Fail)
        }
        None if service.running == 0 && service.completed > 0 => {
            Status::new(Tone::Good, "Completed")
        }
        None if cluster_values::scaling::is_asleep(service) => {
            Status::new(Tone::Plain, "Asleep").with_icon(Icon::Clock)
        }
        None if service.desired == 0 => Status::new(Tone::Plain, "Stopped").with_icon(Icon::Pause),
        None if !is_fully_ready(service) => Status::new(Tone::Info, "Starting"),
        None => Status::new(Tone::Good, "Ready"),
    }
}

pub fn is_scheduled(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|spec| spec.job.as_ref())
        .is_some_and(|job| job.schedule.is_some())
}

pub fn is_fully_ready(service: &Service) -> bool {
    service.running + service.completed >= service.desired
}

/// Returns a text such as `3 of 4 ready`.
pub fn progress(context: &PageContext, service: &Service) -> String {
    match &service.run {
        _ if is_scheduled(service) && service.next_launch_ms == 0 => "no further run".to_owned(),
        _ if is_scheduled(service) => {
            format!("next run {}", context.format_time(service.next_launch_ms, "%a %H:%M"))
        }
        Some(_) => format!("{} of {} completed", service.completed, service.desired),
        None => format!("{} of {} ready", service.running, service.desired),
    }
}

pub fn has_failed(task: &Task) -> bool {
    task.is_any(&[ObservedState::Failed, ObservedState::Rejected])
}

/// Returns whether the task runs or is about to run.
pub fn is_current(task: &Task) -> bool {
    !task.is_any(&[DesiredState::Shutdown, DesiredState::Remove])
        && !cluster_wire::states::is_terminal(task)
}

pub fn reason(task: &Task) -> Reason {
    task.conditions.as_ref().map_or(Reason::Unspecified, |conditions| conditions.reason())
}

/// Returns the state of the newest task of a slot.
pub fn of_task(context: &PageContext, task: &Task) -> Status {
    let is_node_down =
        context.objects.worker(&task.node_name).is_some_and(|node| node.is(NodeState::Down));
    match (HasState::<ObservedState>::typed(task), reason(task)) {
        _ if task.crash_loop => Status::new(Tone::Bad, "Crash loop"),
        _ if has_failed(task) => Status::new(Tone::Bad, "Failed"),
        (Some(ObservedState::Complete), _) => Status::new(Tone::Good, "Completed"),
        _ if !is_current(task) => {
            Status::new(Tone::Plain, format::capitalize(&task.observed_state))
        }
        _ if is_node_down => Status::new(Tone::Bad, "Node down"),
        (_, Reason::Unhealthy) => Status::new(Tone::Bad, "Unhealthy"),
        (_, Reason::PullFailed) => Status::new(Tone::Bad, "Pull failed"),
        (Some(ObservedState::New | ObservedState::Pending), _) => {
            Status::new(Tone::Warn, "Pending")
        }
        (Some(ObservedState::Running), _) if task.ready => Status::new(Tone::Good, "Ready"),
        (Some(ObservedState::Running), _) if task.is(DesiredState::Complete) => {
            Status::new(Tone::Info, "Running")
        }
        (Some(ObservedState::Running), _) => Status::new(Tone::Warn, "Not ready"),
        _ => Status::new(Tone::Info, "Starting"),
    }
}

pub fn of_node(node: &Node) -> Status {
    let is_unhealthy = node.description.as_ref().is_some_and(|description| !description.healthy);
    match (HasState::<NodeState>::typed(node), HasState::<NodeAvailability>::typed(node)) {
        (Some(NodeState::Down), _) => Status::new(Tone::Bad, "Down"),
        (Some(NodeState::Unknown) | None, _) => Status::new(Tone::Warn, "Unknown"),
        _ if is_unhealthy => Status::new(Tone::Bad, "Unhealthy"),
        (_, Some(NodeAvailability::Drain)) if node.tasks > 0 => Status::new(Tone::Info, "Draining"),
        (_, Some(NodeAvailability::Drain)) => {
            Status::new(Tone::Plain, "Drained").with_icon(Icon::Pause)
        }
        (_, Some(NodeAvailability::Pause)) => {
            Status::new(Tone::Plain, "Paused").with_icon(Icon::Pause)
        }
        _ => Status::new(Tone::Good, "Ready"),
    }
}
