//! A simulated host: a single-threaded tokio runtime with its own clock, which runs one process at a time. The process
//! can be started, killed and frozen, and dies when the host loses power.

use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::os;

/// The result of a process that exited on its own.
pub type ProcessResult = anyhow::Result<()>;

/// A simulated process: a main task and the runtime that it runs on.
struct SimProcess {
    runtime: Runtime,
    /// The runtime's clock when the process started. `started_at` is the same instant in simulation time.
    runtime_start: Instant,
    started_at: u64,
    main_task: JoinHandle<ProcessResult>,
}

/// A host that runs at most one process.
#[derive(Default)]
pub struct SimHost {
    process: Option<SimProcess>,
    /// The time at which the process was frozen, while it is frozen.
    frozen_at: Option<u64>,
    /// Offset of the host's wall clock in nanoseconds. Positive values are ahead.
    pub clock_skew: i64,
}

impl SimHost {
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub fn is_frozen(&self) -> bool {
        self.frozen_at.is_some()
    }

    /// Starts a process. A previous process is killed first.
    pub fn start<F>(&mut self, now: u64, main_task: F) -> anyhow::Result<()>
    where
        F: Future<Output = ProcessResult> + Send + 'static,
    {
        self.kill();
        os::set_now(now);
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build()?;
        let runtime_start = runtime.block_on(async { Instant::now() });
        let main_task = runtime.spawn(main_task);
        self.process = Some(SimProcess { runtime, runtime_start, started_at: now, main_task });
        Ok(())
    }

    /// Kills the process at once. Its resources are dropped, just as the kernel closes the files of a killed process.
    pub fn kill(&mut self) {
        self.frozen_at = None;
        self.process = None;
    }

    /// Suspends the process, like SIGSTOP.
    pub fn freeze(&mut self, now: u64) {
        if self.process.is_some() {
            self.frozen_at.get_or_insert(now);
        }
    }

    /// Resumes a frozen process. Its clock jumps forward by the time for which it was frozen.
    pub fn thaw(&mut self, now: u64) {
        let Some(since) = self.frozen_at.take() else { return };
        let missed = Duration::from_nanos(now - since);
        self.with_process(since, |process| {
            process.runtime.block_on(async { tokio::time::advance(missed).await });
        });
    }

    /// Runs the process from simulation time `now` to `until`, unless it is frozen.
    pub fn run(&mut self, now: u64, until: u64) {
        if self.frozen_at.is_some() {
            return;
        }
        self.with_process(now, |process| {
            let deadline = process.runtime_start + Duration::from_nanos(until - process.started_at);
            process.runtime.block_on(async { tokio::time::sleep_until(deadline).await });
        });
    }

    fn with_process(&mut self, now: u64, run: impl FnOnce(&SimProcess)) {
        let Some(process) = &self.process else { return };
        os::set_now(now);
        os::with_host_clock(self.clock_skew, || run(process));
    }

    /// If the process has exited, removes it and returns its result.
    pub fn take_exit_result(&mut self) -> Option<ProcessResult> {
        let process = self.process.as_mut()?;
        if !process.main_task.is_finished() {
            return None;
        }
        let result = process.runtime.block_on(&mut process.main_task);
        self.kill();
        Some(result.unwrap_or_else(|panic| Err(anyhow::anyhow!("the process panicked: {panic}"))))
    }

    /// Spawns a task on the runtime of the process. Returns `None` if no process runs.
    pub fn spawn<F>(&self, task: F) -> Option<JoinHandle<F::Output>>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        Some(self.process.as_ref()?.runtime.spawn(task))
    }
}
