//! How an attempt ended, in the words of reports. Pure.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use cluster_model::{Observed, StatusReport, TaskId};
use cluster_runtime::{Exit, ExitSource, Signal};

/// What a report says beside the task and the time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ending {
    pub state: Observed,
    pub error: Option<String>,
    pub exit_code: Option<i32>,
    pub oom: bool,
    /// Whether `error` already says that the disk is full.
    names_full_disk: bool,
}

const FULL: &str = "the disk of this node is full";
const RESTARTED: &str = "the machine was restarted";

/// Whether a machine that went down may have ended it so: everything is killed then, and nobody may be left to write
/// down how it ended.
pub fn fits_power_off(exit: &Exit) -> bool {
    exit.code.is_none() && !exit.oom && matches!(exit.signal, None | Some(9))
}

fn is_disk_full(error: &(dyn Error + 'static)) -> bool {
    // The image store shares one error among all waiters of a pull.
    let shared = error.downcast_ref::<Arc<io::Error>>().map(AsRef::as_ref);
    shared
        .or(error.downcast_ref::<io::Error>())
        .is_some_and(|it| it.kind() == io::ErrorKind::StorageFull)
        || error.downcast_ref().is_some_and(cluster_runtime::Error::is_refused_for_full_disk)
}

impl Ending {
    fn new(state: Observed, error: Option<String>) -> Self {
        Self { state, error, exit_code: None, oom: false, names_full_disk: false }
    }

    /// It never started.
    pub fn rejected(error: String) -> Self {
        Self::new(Observed::Rejected, Some(error))
    }

    /// Like [`Self::rejected`], but names a full disk first, because the kernel's message is at the end of `error`.
    pub fn rejected_in_preparation(error: String, cause: &(dyn Error + 'static)) -> Self {
        if !std::iter::successors(Some(cause), |&cause| cause.source()).any(is_disk_full) {
            return Self::rejected(error);
        }
        Self { names_full_disk: true, ..Self::rejected(format!("{FULL}: {error}")) }
    }

    /// It failed, by itself or before it ran.
    pub fn is_failure(&self) -> bool {
        matches!(self.state, Observed::Failed | Observed::Rejected)
    }

    /// The disk with the node's containers was full when it failed, which few programs say clearly. That
    /// is the node's failure, so it costs no attempt.
    pub fn on_full_disk(mut self) -> Self {
        self.state = Observed::Lost;
        self.error = Some(match self.error {
            Some(error) if self.names_full_disk => error,
            Some(error) => format!("{error}; {FULL}"),
            None => FULL.to_owned(),
        });
        self
    }

    /// It had started, and nobody can tell how it went on; `rebooted` says whether the machine was restarted since.
    pub fn vanished(rebooted: bool) -> Self {
        let (state, error) = match rebooted {
            true => (Observed::Lost, RESTARTED),
            false => (Observed::Failed, "the container has vanished from the node"),
        };
        Self::new(state, Some(error.to_owned()))
    }

    /// It was ended here for a reason of this node's own; its container may tell a code.
    /// What was ended only because the node is cut off is lost like one whose node is, and costs no
    /// attempt.
    pub fn doomed(why: String, cut_off: bool, exit: Option<&Exit>) -> Self {
        let exit_code = exit.and_then(Exit::shell_code).map(i32::from);
        let state = if cut_off { Observed::Lost } else { Observed::Failed };
        Self { exit_code, ..Self::new(state, Some(why)) }
    }

    /// It was asked to end and had no container that could have told a code.
    pub fn asked() -> Self {
        Self::new(Observed::Shutdown, None)
    }

    /// Its container ended; `asked` says whether the managers wanted that, `halted` whether the machine
    /// ended it when it went down, `started` whether its command ever ran. What ends with the machine
    /// is lost, whatever code it ended with: it has neither failed nor done what it was for.
    pub fn of(exit: &Exit, asked: bool, halted: bool, started: bool) -> Self {
        let exit_code = exit.shell_code().map(i32::from);
        let (state, error) = if asked {
            (Observed::Shutdown, None)
        } else if halted || exit.source == ExitSource::Reboot {
            (Observed::Lost, Some(RESTARTED.to_owned()))
        } else if !started {
            let why = format!("the container ended before its command ran: {}", describe(exit));
            (Observed::Rejected, Some(why))
        } else if exit.is_success() {
            (Observed::Complete, None)
        } else {
            (Observed::Failed, Some(describe(exit)))
        };
        Self { exit_code, oom: exit.oom_killed(), ..Self::new(state, error) }
    }

    /// It was asked to end and had to be killed: its connections were cut, and whoever waited for it
    /// waited for nothing.
    pub fn after_kill(mut self, asked_with: Signal, grace: Duration) -> Self {
        self.error =
            Some(format!("did not end within {grace:?} of {asked_with}, so it was killed"));
        self
    }

    /// It was asked to end, and so many who waited for an answer got none.
    pub fn without_answers(mut self, connections: usize) -> Self {
        let cut = match connections {
            0 => return self,
            1 => "a connection was".to_owned(),
            _ => format!("{connections} connections were"),
        };
        let told = format!("{cut} closed without an answer: a longer --drain-timeout helps");
        self.error =
            Some(self.error.map_or_else(|| told.clone(), |error| format!("{error}; {told}")));
        self
    }

    pub fn report(self, task: TaskId, at_ms: u64) -> StatusReport {
        let Self { state, error, exit_code, oom, .. } = self;
        let error = error.map(Into::into);
        StatusReport { error, exit_code, oom, ..StatusReport::new(task, state, at_ms) }
    }
}

fn describe(exit: &Exit) -> String {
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
            Ending::rejected_in_preparation("x".into(), cause).error.unwrap()
        };
        let full = || io::Error::from_raw_os_error(libc::ENOSPC);
        let source = Arc::new(full());
        let pull = cluster_image::Error::Io { action: "write", path: "/layer".into(), source };
        assert_eq!(message(&full()), format!("{FULL}: x"));
        assert_eq!(message(&pull), format!("{FULL}: x"));
        assert_eq!(message(&io::Error::from_raw_os_error(libc::EIO)), "x");
    }

    fn exit(code: Option<u8>, signal: Option<u8>, oom: bool) -> Exit {
        Exit { code, signal, oom, at_unix_ms: 5, source: ExitSource::Observed }
    }

    #[test]
    fn endings_in_words() {
        let cases = [
            (exit(Some(0), None, false), Observed::Complete, "", Some(0)),
            (exit(Some(3), None, false), Observed::Failed, "exited with code 3", Some(3)),
            (
                exit(None, Some(9), false),
                Observed::Failed,
                "killed by signal 9 (SIGKILL)",
                Some(137),
            ),
            (
                exit(None, Some(9), true),
                Observed::Failed,
                "out of memory: the kernel killed it",
                Some(137),
            ),
            (
                exit(Some(1), None, true),
                Observed::Failed,
                "exited with code 1, after the kernel killed one of its processes: out of memory",
                Some(1),
            ),
            (exit(None, None, false), Observed::Failed, "ended with an unknown code", None),
        ];
        for (exit, state, error, code) in cases {
            let ending = Ending::of(&exit, false, false, true);
            assert_eq!(ending.state, state);
            assert_eq!(ending.error.as_deref().unwrap_or(""), error);
            assert_eq!(ending.exit_code, code);
        }
        let asked = Ending::of(&exit(None, Some(15), false), true, true, true);
        assert_eq!(
            (asked.state, &asked.error, asked.exit_code),
            (Observed::Shutdown, &None, Some(143))
        );
        let killed = asked.after_kill(Signal::TERM, Duration::from_secs(10));
        let told = "did not end within 10s of SIGTERM, so it was killed";
        assert_eq!((killed.state, killed.error.as_deref()), (Observed::Shutdown, Some(told)));
        assert_eq!(killed.clone().without_answers(0), killed);
        let cut = Ending::asked().without_answers(2).error.unwrap();
        assert!(cut.starts_with("2 connections were closed without an answer"), "{cut}");
        let both = killed.without_answers(1).error.unwrap();
        assert!(both.contains("was killed; a connection was closed"), "{both}");
        let early = Ending::of(&exit(Some(1), None, false), false, false, false);
        assert_eq!(early.state, Observed::Rejected);
    }

    #[test]
    fn the_failure_of_a_machine_is_not_the_task_s() {
        let reboot = Exit { source: ExitSource::Reboot, ..exit(None, None, false) };
        // A program that ended well when the machine shut down has not done what it was for.
        let endings = [
            Ending::of(&reboot, false, false, true),
            Ending::of(&reboot, false, false, false),
            Ending::of(&exit(Some(0), None, false), false, true, true),
            Ending::of(&exit(Some(1), None, false), false, false, true).on_full_disk(),
            Ending::rejected("no space".into()).on_full_disk(),
            Ending::vanished(true),
        ];
        for ending in endings {
            assert_eq!(ending.state, Observed::Lost);
            assert!(ending.error.is_some());
        }
        assert_eq!(Ending::vanished(false).state, Observed::Failed);
        let fits = [exit(None, Some(9), false), exit(None, None, false)];
        assert!(fits.iter().all(fits_power_off));
        let own =
            [exit(Some(0), None, false), exit(None, Some(9), true), exit(None, Some(11), false)];
        assert!(!own.iter().any(fits_power_off), "told by the container itself");
    }
}
