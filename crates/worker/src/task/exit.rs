//! Translates the outcome of a task into its final status report. Performs no I/O.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster_model::{ObservedState, StatusReport, TaskId};
use cluster_runtime::{ContainerExit, ExitSource, Signal};

/// The final status of a task: the fields of its last report, except for the task ID and the timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskExit {
    pub state: ObservedState,
    pub error: Option<String>,
    pub exit_code: Option<i32>,
    pub oom: bool,
    /// Whether `error` already mentions that the disk is full.
    mentions_full_disk: bool,
}

const DISK_FULL_MESSAGE: &str = "the disk of this node is full";
const REBOOT_MESSAGE: &str = "the machine was restarted";

/// Returns whether a host shutdown could explain this exit. A shutdown kills all processes, and may leave no process to
/// record the exit status.
pub fn is_consistent_with_power_off(exit: &ContainerExit) -> bool {
    exit.code.is_none() && !exit.oom && matches!(exit.signal, None | Some(9))
}

fn is_disk_full(error: &(dyn Error + 'static)) -> bool {
    // The image store shares one error among all waiters of a pull.
    let shared_io_error = error.downcast_ref::<Arc<io::Error>>().map(AsRef::as_ref);
    shared_io_error
        .or(error.downcast_ref::<io::Error>())
        .is_some_and(|cause| cause.kind() == io::ErrorKind::StorageFull)
        || error.downcast_ref().is_some_and(cluster_runtime::RuntimeError::is_disk_full)
}

impl TaskExit {
    fn new(state: ObservedState, error: Option<String>) -> Self {
        Self { state, error, exit_code: None, oom: false, mentions_full_disk: false }
    }

    /// Returns the exit of a task that never started.
    pub fn rejected(error: String) -> Self {
        Self::new(ObservedState::Rejected, Some(error))
    }

    /// Like [`Self::rejected`], but a full disk is named at the start of the message. The kernel's error is at the end
    /// of `error`, where it is lost if the message is truncated.
    pub fn rejected_in_preparation(error: String, cause: &(dyn Error + 'static)) -> Self {
        if !std::iter::successors(Some(cause), |&cause| cause.source()).any(is_disk_full) {
            return Self::rejected(error);
        }
        Self { mentions_full_disk: true, ..Self::rejected(format!("{DISK_FULL_MESSAGE}: {error}")) }
    }

    /// Returns whether the task failed, or was rejected and so never ran.
    pub fn is_failure(&self) -> bool {
        matches!(self.state, ObservedState::Failed | ObservedState::Rejected)
    }

    /// Marks a failure that happened while the node's container disk was full, which few programs report clearly. The
    /// node is at fault, so the task becomes `Lost` and uses up no restart attempt.
    pub fn with_full_disk(mut self) -> Self {
        self.state = ObservedState::Lost;
        self.error = Some(match self.error {
            Some(error) if self.mentions_full_disk => error,
            Some(error) => format!("{error}; {DISK_FULL_MESSAGE}"),
            None => DISK_FULL_MESSAGE.to_owned(),
        });
        self
    }

    /// Returns the exit of a task whose container disappeared without an exit status. `rebooted` is true if the host
    /// has rebooted since the container was created.
    pub fn vanished(rebooted: bool) -> Self {
        let (state, error) = if rebooted {
            (ObservedState::Lost, REBOOT_MESSAGE)
        } else {
            (ObservedState::Failed, "the container has vanished from the node")
        };
        Self::new(state, Some(error.to_owned()))
    }

    /// Returns the exit of a task that the worker terminated without a request from the managers, with the container's
    /// exit code if there is one. `is_fenced` means that the cause was the node, for example lost contact with the
    /// managers. Such a task is `Lost`, like a task on a lost node, and uses up no restart attempt.
    pub fn terminated_locally(
        reason: String,
        is_fenced: bool,
        exit: Option<&ContainerExit>,
    ) -> Self {
        let exit_code = exit.and_then(ContainerExit::shell_exit_code).map(i32::from);
        let state = if is_fenced { ObservedState::Lost } else { ObservedState::Failed };
        Self { exit_code, ..Self::new(state, Some(reason)) }
    }

    /// Returns the exit of a task that was stopped on request and has no container to provide an exit code.
    pub fn stopped_on_request() -> Self {
        Self::new(ObservedState::Shutdown, None)
    }

    /// Classifies the exit of a container. `stop_requested` is true if the managers requested the stop,
    /// `host_shut_down` if a host shutdown stopped the container, and `started` if its command ever ran.
    ///
    /// A container that stops with its host is `Lost` regardless of its exit code: it has neither failed nor completed
    /// its work.
    pub fn from_exit(
        exit: &ContainerExit,
        stop_requested: bool,
        host_shut_down: bool,
        started: bool,
    ) -> Self {
        let exit_code = exit.shell_exit_code().map(i32::from);
        let (state, error) = if stop_requested {
            (ObservedState::Shutdown, None)
        } else if host_shut_down || exit.source == ExitSource::Reboot {
            (ObservedState::Lost, Some(REBOOT_MESSAGE.to_owned()))
        } else if !started {
            let reason =
                format!("the container ended before its command ran: {}", describe_exit(exit));
            (ObservedState::Rejected, Some(reason))
        } else if exit.is_success() {
            (ObservedState::Complete, None)
        } else {
            (ObservedState::Failed, Some(describe_exit(exit)))
        };
        Self { exit_code, oom: exit.oom_killed(), ..Self::new(state, error) }
    }

    /// Records that the container had to be killed after its grace period. Its connections were cut, and the wait for a
    /// graceful stop was wasted.
    pub fn after_kill(mut self, stop_signal: Signal, grace: Duration) -> Self {
        self.error =
            Some(format!("did not end within {grace:?} of {stop_signal}, so it was killed"));
        self
    }

    /// Records the number of connections that the stopping task closed without a response.
    pub fn with_unanswered_connections(mut self, connections: usize) -> Self {
        let subject = match connections {
            0 => return self,
            1 => "a connection was".to_owned(),
            _ => format!("{connections} connections were"),
        };
        let message = format!("{subject} closed without an answer: a longer --drain-timeout helps");
        self.error =
            Some(self.error.map_or_else(|| message.clone(), |error| format!("{error}; {message}")));
        self
    }

    pub fn into_report(self, task: TaskId, at_ms: u64) -> StatusReport {
        let Self { state, error, exit_code, oom, .. } = self;
        let error = error.map(Into::into);
        StatusReport { error, exit_code, oom, ..StatusReport::new(task, state, at_ms) }
    }
}

fn describe_exit(exit: &ContainerExit) -> String {
    if exit.oom_killed() {
        return "out of memory: the kernel killed it".to_owned();
    }
    match (exit.code, exit.signal, exit.source) {
        (Some(code), ..) if exit.oom => {
            format!(
                "exited with code {code}, after the kernel killed one of its processes: out of memory"
            )
        }
        (Some(code), ..) => format!("exited with code {code}"),
        (None, Some(number), _) => match Signal::new(number) {
            Some(signal) => format!("killed by signal {number} ({signal})"),
            None => format!("killed by signal {number}"),
        },
        (None, None, ExitSource::ShimLost) => {
            "ended with an unknown code: the process that watched it was killed".to_owned()
        }
        (None, None, _) => "ended with an unknown code".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_named_only_if_it_is_a_cause() {
        let message = |cause: &(dyn Error + 'static)| {
            TaskExit::rejected_in_preparation("x".into(), cause).error.unwrap()
        };
        let full = || io::Error::from_raw_os_error(libc::ENOSPC);
        let source = Arc::new(full());
        let pull_error =
            cluster_image::ImageError::Io { action: "write", path: "/layer".into(), source };
        assert_eq!(message(&full()), format!("{DISK_FULL_MESSAGE}: x"));
        assert_eq!(message(&pull_error), format!("{DISK_FULL_MESSAGE}: x"));
        assert_eq!(message(&io::Error::from_raw_os_error(libc::EIO)), "x");
    }

    fn exit(code: Option<u8>, signal: Option<u8>, oom: bool) -> ContainerExit {
        ContainerExit { code, signal, oom, at_unix_ms: 5, source: ExitSource::Observed }
    }

    #[test]
    fn exits_map_to_states_and_messages() {
        let cases = [
            (exit(Some(0), None, false), ObservedState::Complete, "", Some(0)),
            (exit(Some(3), None, false), ObservedState::Failed, "exited with code 3", Some(3)),
            (
                exit(None, Some(9), false),
                ObservedState::Failed,
                "killed by signal 9 (SIGKILL)",
                Some(137),
            ),
            (
                exit(None, Some(9), true),
                ObservedState::Failed,
                "out of memory: the kernel killed it",
                Some(137),
            ),
            (
                exit(Some(1), None, true),
                ObservedState::Failed,
                "exited with code 1, after the kernel killed one of its processes: out of memory",
                Some(1),
            ),
            (exit(None, None, false), ObservedState::Failed, "ended with an unknown code", None),
        ];
        for (exit, state, error, code) in cases {
            let task_exit = TaskExit::from_exit(&exit, false, false, true);
            assert_eq!(task_exit.state, state);
            assert_eq!(task_exit.error.as_deref().unwrap_or(""), error);
            assert_eq!(task_exit.exit_code, code);
        }
        let stopped = TaskExit::from_exit(&exit(None, Some(15), false), true, true, true);
        assert_eq!(
            (stopped.state, &stopped.error, stopped.exit_code),
            (ObservedState::Shutdown, &None, Some(143))
        );
        let killed = stopped.after_kill(Signal::TERM, Duration::from_secs(10));
        let message = "did not end within 10s of SIGTERM, so it was killed";
        assert_eq!(
            (killed.state, killed.error.as_deref()),
            (ObservedState::Shutdown, Some(message))
        );
        assert_eq!(killed.clone().with_unanswered_connections(0), killed);
        let error = TaskExit::stopped_on_request().with_unanswered_connections(2).error.unwrap();
        assert!(error.starts_with("2 connections were closed without an answer"), "{error}");
        let both = killed.with_unanswered_connections(1).error.unwrap();
        assert!(both.contains("was killed; a connection was closed"), "{both}");
        let early = TaskExit::from_exit(&exit(Some(1), None, false), false, false, false);
        assert_eq!(early.state, ObservedState::Rejected);
    }

    #[test]
    fn host_failure_marks_the_task_lost() {
        let reboot = ContainerExit { source: ExitSource::Reboot, ..exit(None, None, false) };
        // A program that exits cleanly during a host shutdown has not completed its work.
        let task_exits = [
            TaskExit::from_exit(&reboot, false, false, true),
            TaskExit::from_exit(&reboot, false, false, false),
            TaskExit::from_exit(&exit(Some(0), None, false), false, true, true),
            TaskExit::from_exit(&exit(Some(1), None, false), false, false, true).with_full_disk(),
            TaskExit::rejected("no space".into()).with_full_disk(),
            TaskExit::vanished(true),
        ];
        for task_exit in task_exits {
            assert_eq!(task_exit.state, ObservedState::Lost);
            assert!(task_exit.error.is_some());
        }
        assert_eq!(TaskExit::vanished(false).state, ObservedState::Failed);
        let power_off_exits = [exit(None, Some(9), false), exit(None, None, false)];
        assert!(power_off_exits.iter().all(is_consistent_with_power_off));
        let container_exits =
            [exit(Some(0), None, false), exit(None, Some(9), true), exit(None, Some(11), false)];
        assert!(
            !container_exits.iter().any(is_consistent_with_power_off),
            "the container caused these exits"
        );
    }
}
