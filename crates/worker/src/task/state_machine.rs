//! The task lifecycle as a pure function, which maps the desired and the observed state to one action.
//!
//! This module has no clock, I/O or internal state. [`next_action`] is called again after every change, and its actions
//! are idempotent. A task is a single attempt, so a container is never started twice; the managers replace a task that
//! has terminated.

use cluster_model::DesiredState;

/// The desired state of a task, reduced to the cases that matter on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskGoal {
    /// The container is created but not started.
    Ready,
    Running,
    /// The container is stopped, and its output remains readable.
    Stopped,
    /// The container is stopped, and all of the task's state is removed.
    Removed,
}

impl TaskGoal {
    pub fn from_desired(desired: DesiredState) -> Self {
        match desired {
            DesiredState::Ready => TaskGoal::Ready,
            // A run-to-completion task runs until it exits.
            DesiredState::Running | DesiredState::Complete => TaskGoal::Running,
            DesiredState::Shutdown => TaskGoal::Stopped,
            DesiredState::Remove => TaskGoal::Removed,
        }
    }
}

/// The container's state as reported by the runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerPhase {
    Absent,
    Created,
    Running,
    Exited,
}

/// The progress of stopping a running container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopPhase {
    NotSignaled,
    /// The stop signal was sent, and the grace period is running.
    Signaled,
    /// The grace period has expired.
    GraceExpired,
    /// SIGKILL was sent.
    Killed,
}

/// The observed state of a task on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TaskFacts {
    /// The task's image is present on this node, and the supervisor holds a reference to it.
    pub has_image: bool,
    /// The task is attached to its network.
    pub attached: bool,
    pub container: ContainerPhase,
    /// The task's final state was persisted and reported.
    pub finalized: bool,
    /// No load balancer sends new connections to the task, or the supervisor has stopped waiting for its removal.
    pub removed_from_balancers: bool,
    /// The supervisor is no longer waiting for open connections to close.
    pub drained: bool,
    /// The worker is terminating the task immediately, regardless of the desired state: for example, the task is
    /// unhealthy, or the node has had no contact with the managers for too long.
    pub terminating_locally: bool,
    pub stop_phase: StopPhase,
}

/// The next step for a task's supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskAction {
    /// Do nothing until something changes.
    Wait,
    EnsureImage,
    Attach,
    Create,
    Start,
    /// Wait until the load balancers have stopped routing to the task.
    AwaitWithdrawal,
    /// Wait until open connections have closed.
    Drain,
    /// Send the stop signal.
    Stop,
    Kill,
    /// Determine the task's final state, then persist and report it.
    Finalize,
    /// Remove the container with its output and files.
    Remove,
    Detach,
    /// Drop the task, which has no container or network left.
    Forget,
}

/// Returns the action that moves a task toward its goal.
pub fn next_action(goal: TaskGoal, facts: &TaskFacts) -> TaskAction {
    if facts.finalized {
        return next_cleanup_action(goal, facts);
    }
    let goal = if facts.terminating_locally { goal.max(TaskGoal::Stopped) } else { goal };
    match (goal, facts.container) {
        (_, ContainerPhase::Exited) => TaskAction::Finalize,
        (TaskGoal::Ready | TaskGoal::Running, ContainerPhase::Absent) => next_prepare_action(facts),
        (TaskGoal::Ready, ContainerPhase::Created | ContainerPhase::Running) => TaskAction::Wait,
        (TaskGoal::Running, ContainerPhase::Created) => TaskAction::Start,
        (TaskGoal::Running, ContainerPhase::Running) => TaskAction::Wait,
        (TaskGoal::Stopped | TaskGoal::Removed, ContainerPhase::Absent) => TaskAction::Finalize,
        // The container never started, so it needs no graceful stop.
        (TaskGoal::Stopped | TaskGoal::Removed, ContainerPhase::Created) => TaskAction::Remove,
        (TaskGoal::Stopped | TaskGoal::Removed, ContainerPhase::Running) => next_stop_action(facts),
    }
}

fn next_prepare_action(facts: &TaskFacts) -> TaskAction {
    if !facts.has_image {
        TaskAction::EnsureImage
    } else if !facts.attached {
        TaskAction::Attach
    } else {
        TaskAction::Create
    }
}

fn next_stop_action(facts: &TaskFacts) -> TaskAction {
    match facts.stop_phase {
        StopPhase::NotSignaled if facts.terminating_locally => TaskAction::Stop,
        StopPhase::NotSignaled if !facts.removed_from_balancers => TaskAction::AwaitWithdrawal,
        StopPhase::NotSignaled if !facts.drained => TaskAction::Drain,
        StopPhase::NotSignaled => TaskAction::Stop,
        StopPhase::Signaled | StopPhase::Killed => TaskAction::Wait,
        StopPhase::GraceExpired => TaskAction::Kill,
    }
}

/// Detaches the network immediately, but keeps the container and its output until the managers remove the task.
fn next_cleanup_action(goal: TaskGoal, facts: &TaskFacts) -> TaskAction {
    if facts.attached {
        TaskAction::Detach
    } else if goal != TaskGoal::Removed {
        TaskAction::Wait
    } else if facts.container != ContainerPhase::Absent {
        TaskAction::Remove
    } else {
        TaskAction::Forget
    }
}

#[cfg(test)]
mod tests;
