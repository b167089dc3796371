//! The programs that clients have described, until a while after their end. Each belongs to its caller.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cluster_pb::control::v1::{ExecStart, TerminalSize};
use http::StatusCode;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::access::Rights;
use crate::error::Error;

/// Of one caller.
const EXECS_MAX: usize = 256;
/// Of one command with its variables; the kernel takes no longer single word.
const BYTES_MAX: usize = 128 << 10;
/// Before its start, and after its end.
const KEPT: Duration = Duration::from_secs(5 * 60);

#[derive(Default)]
pub struct Execs(Mutex<HashMap<Key, Arc<Exec>>>);

/// The caller's task, if it is one, and the id.
type Key = (Option<String>, String);

pub struct Exec {
    pub start: ExecStart,
    pub wants_stdout: bool,
    pub wants_stderr: bool,
    pub size: watch::Sender<TerminalSize>,
    pub progress: watch::Sender<Progress>,
    created_at: Instant,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    Created,
    Starting,
    Running,
    Ended {
        at: Instant,
        exit_code: u32,
        /// Why it never ran.
        refusal: Option<String>,
    },
}

impl Exec {
    pub fn new(start: ExecStart, wants_stdout: bool, wants_stderr: bool) -> Self {
        let size = watch::Sender::new(start.terminal.unwrap_or_default());
        let progress = watch::Sender::new(Progress::Created);
        Self { start, wants_stdout, wants_stderr, size, progress, created_at: Instant::now() }
    }

    /// None while it runs.
    fn idle_since(&self) -> Option<Instant> {
        match *self.progress.borrow() {
            Progress::Created => Some(self.created_at),
            Progress::Starting | Progress::Running => None,
            Progress::Ended { at, .. } => Some(at),
        }
    }
}

impl Execs {
    /// Returns its id. At the bound, the caller's record that was idle for longest makes room.
    pub fn add(&self, caller: &Rights, exec: Exec) -> Result<String, Error> {
        let ExecStart { args, env, user, workdir, .. } = &exec.start;
        let words = args.iter().chain(env).chain([user, workdir]);
        if words.map(|word| size_of::<String>() + word.len()).sum::<usize>() > BYTES_MAX {
            return Err(Error::invalid(format!(
                "fields Cmd and Env have more than {} KiB; pass long texts as input",
                BYTES_MAX >> 10
            )));
        }
        let mut execs = self.unexpired();
        let own = || execs.iter().filter(|((task_id, _), _)| *task_id == caller.task_id);
        if own().count() >= EXECS_MAX {
            let idle = own().filter_map(|(key, exec)| Some((exec.idle_since()?, key)));
            let Some(oldest) = idle.min().map(|(_, key)| key.clone()) else {
                let message = format!("{EXECS_MAX} programs run already; wait until one has ended");
                return Err(Error::new(StatusCode::TOO_MANY_REQUESTS, message));
            };
            execs.remove(&oldest);
        }
        let id = hex::encode(rand::random::<[u8; 32]>());
        execs.insert((caller.task_id.clone(), id.clone()), Arc::new(exec));
        Ok(id)
    }

    pub fn get(&self, caller: &Rights, id: &str) -> Result<Arc<Exec>, Error> {
        let found = self.unexpired().get(&(caller.task_id.clone(), id.to_owned())).cloned();
        found.ok_or_else(|| {
            Error::new(StatusCode::NOT_FOUND, format!("No such exec instance: {id}"))
        })
    }

    fn unexpired(&self) -> MutexGuard<'_, HashMap<Key, Arc<Exec>>> {
        let mut execs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        execs.retain(|_, exec| exec.idle_since().is_none_or(|since| since.elapsed() < KEPT));
        execs
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exec(progress: Progress) -> Exec {
        let exec = Exec::new(ExecStart::default(), true, true);
        exec.progress.send_replace(progress);
        exec
    }

    #[tokio::test(start_paused = true)]
    async fn records_are_their_caller_s_and_make_room_or_expire_unless_they_run() {
        let (execs, user, mut task) = (Execs::default(), Rights::OF_USERS, Rights::OF_USERS);
        task.task_id = Some("task".into());
        let of_task = execs.add(&task, exec(Progress::Created)).unwrap();
        assert!(execs.get(&user, &of_task).is_err());

        let idle = execs.add(&user, exec(Progress::Created)).unwrap();
        let add = || execs.add(&user, exec(Progress::Running));
        let running: Vec<_> = (0..EXECS_MAX).map(|_| add().unwrap()).collect();
        assert_eq!(add().unwrap_err().status, StatusCode::TOO_MANY_REQUESTS);
        assert!(execs.get(&user, &idle).is_err() && execs.get(&task, &of_task).is_ok());

        tokio::time::advance(KEPT).await;
        assert!(execs.get(&task, &of_task).is_err() && execs.get(&user, &running[0]).is_ok());
    }
}
