//! Stores exec instances until some time after their process has exited. Each instance is visible only to its creator.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cluster_pb::control::v1::{ExecStart, TerminalSize};
use http::StatusCode;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::access::CallerRights;
use crate::error::DockerError;

/// Maximum number of exec instances for each caller.
const MAX_EXECS_PER_CALLER: usize = 256;
/// Maximum size of a command with its environment. This equals the kernel's limit for a single argument.
const MAX_COMMAND_BYTES: usize = 128 << 10;
/// Time for which an instance is kept before its start, and after its exit.
const IDLE_TTL: Duration = Duration::from_secs(5 * 60);

#[derive(Default)]
pub struct ExecStore(Mutex<HashMap<ExecKey, Arc<ExecInstance>>>);

/// The calling task's ID (`None` for a user) and the exec instance's ID.
type ExecKey = (Option<String>, String);

pub struct ExecInstance {
    pub start_request: ExecStart,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
    pub terminal_size: watch::Sender<TerminalSize>,
    pub state: watch::Sender<ExecState>,
    created_at: Instant,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExecState {
    Created,
    Starting,
    Running,
    Ended {
        at: Instant,
        exit_code: u32,
        /// The reason, if the process failed to start.
        start_error: Option<String>,
    },
}

impl ExecInstance {
    pub fn new(start: ExecStart, attach_stdout: bool, attach_stderr: bool) -> Self {
        let terminal_size = watch::Sender::new(start.terminal.unwrap_or_default());
        let state = watch::Sender::new(ExecState::Created);
        Self {
            start_request: start,
            attach_stdout,
            attach_stderr,
            terminal_size,
            state,
            created_at: Instant::now(),
        }
    }

    /// Returns `None` while the process is starting or running.
    fn idle_since(&self) -> Option<Instant> {
        match *self.state.borrow() {
            ExecState::Created => Some(self.created_at),
            ExecState::Starting | ExecState::Running => None,
            ExecState::Ended { at, .. } => Some(at),
        }
    }
}

impl ExecStore {
    /// Stores the instance and returns its ID. If the caller has reached its limit, its longest-idle instance is
    /// evicted.
    pub fn add(&self, caller: &CallerRights, exec: ExecInstance) -> Result<String, DockerError> {
        let ExecStart { args, env, user, workdir, .. } = &exec.start_request;
        let strings = args.iter().chain(env).chain([user, workdir]);
        if strings.map(|text| size_of::<String>() + text.len()).sum::<usize>() > MAX_COMMAND_BYTES {
            return Err(DockerError::invalid(format!(
                "fields Cmd and Env have more than {} KiB; pass long texts as input",
                MAX_COMMAND_BYTES >> 10
            )));
        }
        let mut execs = self.lock_and_prune();
        let callers_execs = || execs.iter().filter(|((task_id, _), _)| *task_id == caller.task_id);
        if callers_execs().count() >= MAX_EXECS_PER_CALLER {
            let idle = callers_execs().filter_map(|(key, exec)| Some((exec.idle_since()?, key)));
            let Some(oldest) = idle.min().map(|(_, key)| key.clone()) else {
                let message = format!(
                    "{MAX_EXECS_PER_CALLER} programs run already; wait until one has ended"
                );
                return Err(DockerError::new(StatusCode::TOO_MANY_REQUESTS, message));
            };
            execs.remove(&oldest);
        }
        let id = hex::encode(rand::random::<[u8; 32]>());
        execs.insert((caller.task_id.clone(), id.clone()), Arc::new(exec));
        Ok(id)
    }

    pub fn get(&self, caller: &CallerRights, id: &str) -> Result<Arc<ExecInstance>, DockerError> {
        let found = self.lock_and_prune().get(&(caller.task_id.clone(), id.to_owned())).cloned();
        found.ok_or_else(|| {
            DockerError::new(StatusCode::NOT_FOUND, format!("No such exec instance: {id}"))
        })
    }

    fn lock_and_prune(&self) -> MutexGuard<'_, HashMap<ExecKey, Arc<ExecInstance>>> {
        let mut execs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        execs.retain(|_, exec| exec.idle_since().is_none_or(|since| since.elapsed() < IDLE_TTL));
        execs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exec(state: ExecState) -> ExecInstance {
        let exec = ExecInstance::new(ExecStart::default(), true, true);
        exec.state.send_replace(state);
        exec
    }

    #[tokio::test(start_paused = true)]
    async fn instances_are_per_caller_and_only_idle_ones_are_evicted() {
        let (execs, user, mut task) =
            (ExecStore::default(), CallerRights::UNRESTRICTED, CallerRights::UNRESTRICTED);
        task.task_id = Some("task".into());
        let task_exec = execs.add(&task, exec(ExecState::Created)).unwrap();
        assert!(execs.get(&user, &task_exec).is_err());

        let idle = execs.add(&user, exec(ExecState::Created)).unwrap();
        let add = || execs.add(&user, exec(ExecState::Running));
        let running: Vec<_> = (0..MAX_EXECS_PER_CALLER).map(|_| add().unwrap()).collect();
        assert_eq!(add().unwrap_err().status, StatusCode::TOO_MANY_REQUESTS);
        assert!(execs.get(&user, &idle).is_err() && execs.get(&task, &task_exec).is_ok());

        tokio::time::advance(IDLE_TTL).await;
        assert!(execs.get(&task, &task_exec).is_err() && execs.get(&user, &running[0]).is_ok());
    }
}
