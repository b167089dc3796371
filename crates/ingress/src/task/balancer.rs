//! Least-requests load balancing across the ready tasks of a service.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use ring::digest;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::pool::ConnectionPool;
use crate::responses::{RecentResponses, ResponseFailures};
use crate::{ServiceConfig, TaskConfig, lock};

/// Time for which an unreachable task is ranked last. Such a task has no in-flight requests, so it would otherwise be
/// ranked first.
const PENALTY_DURATION: Duration = Duration::from_secs(2);
/// Time for which a new task is [on trial](crate::responses), unless its update ends earlier.
const TRIAL_DURATION: Duration = Duration::from_secs(60);

/// The load balancer of one service. It exists for as long as the service is in the configuration.
pub struct LoadBalancer {
    pub service_id: String,
    pub tasks_changed: Notify,
    in_flight: AtomicU32,
    queued: AtomicUsize,
    can_sleep: AtomicBool,
    is_verifying: AtomicBool,
    /// The responses of the tasks that were not on trial, including tasks that have been removed.
    reference_responses: RecentResponses,
    /// Whether a request has begun since the last call of [`Self::take_activity`]. Set only if the service can sleep.
    was_requested: AtomicBool,
    state: Mutex<BalancerState>,
}

#[derive(Default)]
struct BalancerState {
    tasks: Vec<Arc<TaskEndpoint>>,
    /// The time at which `tasks` last became empty.
    emptied_at: Option<Instant>,
    /// The index at which the next pick starts, so that equally ranked tasks are picked round-robin.
    next_index: usize,
    is_updating: bool,
    /// Whether the balancer has had a configuration. The tasks of its first one are not new.
    is_configured: bool,
}

/// The runtime state of a task, kept from its addition to the configuration until its last request finishes.
pub struct TaskEndpoint {
    pub id: String,
    /// The value that identifies the task in sticky-session cookies. All nodes compute the same value.
    pub sticky_cookie: u64,
    pub pool: Arc<ConnectionPool>,
    /// Cancelled when the task is removed from the configuration.
    pub removed: CancellationToken,
    is_local: bool,
    /// Set if the task was added during a verified update.
    trial_ends_at: Option<Instant>,
    /// Whether that update is over. The task is then a reference for the next one, however soon that begins.
    has_passed_trial: AtomicBool,
    /// The responses during the trial.
    responses: RecentResponses,
    in_flight: AtomicU32,
    stream_drain_ms: AtomicU64,
    penalized_until: Mutex<Option<Instant>>,
}

/// Counts a request as in flight at a task until dropped.
pub struct TaskLease {
    pub task: Arc<TaskEndpoint>,
}

/// Counts a request as in flight at a service until dropped.
pub struct InFlightGuard(Arc<LoadBalancer>);

/// A permit for one request to wait in the queue for a task.
pub struct QueuePermit {
    balancer: Arc<LoadBalancer>,
    _permit: OwnedSemaphorePermit,
}

impl LoadBalancer {
    pub fn new(service_id: &str) -> Arc<Self> {
        Arc::new(Self {
            service_id: service_id.to_owned(),
            tasks_changed: Notify::new(),
            in_flight: AtomicU32::new(0),
            queued: AtomicUsize::new(0),
            can_sleep: AtomicBool::new(false),
            is_verifying: AtomicBool::new(false),
            reference_responses: RecentResponses::default(),
            was_requested: AtomicBool::new(false),
            state: Mutex::default(),
        })
    }

    pub fn update_tasks(&self, service: &ServiceConfig) {
        self.can_sleep.store(service.can_sleep, Relaxed);
        let was_verifying = self.is_verifying.swap(service.is_verifying, Relaxed);
        let mut state = lock(&self.state);
        // A worker that starts during the update has not seen the old task.
        if !state.is_configured && service.is_verifying {
            state.emptied_at = Some(Instant::now());
        }
        state.is_updating = service.is_updating;
        let has_trial = std::mem::replace(&mut state.is_configured, true) && service.is_verifying;
        let previous_tasks = std::mem::take(&mut state.tasks);
        let mut leftover_tasks: HashMap<_, _> =
            previous_tasks.iter().map(|task| (&task.id, task)).collect();
        let endpoint = |task: &TaskConfig| {
            leftover_tasks
                .remove(&task.id)
                .cloned()
                .unwrap_or_else(|| TaskEndpoint::new(task, has_trial))
        };
        state.tasks = service.tasks.iter().map(endpoint).collect();
        if was_verifying && !service.is_verifying {
            // The errors of an earlier revision must not excuse the next one.
            for task in state.tasks.iter().filter(|task| task.trial_ends_at.is_some()) {
                if !task.has_passed_trial.swap(true, Relaxed) {
                    self.reference_responses.take_from(&task.responses);
                }
            }
        }
        if state.tasks.is_empty() && !previous_tasks.is_empty() {
            state.emptied_at = Some(Instant::now());
        }
        for task in state.tasks.iter().chain(&previous_tasks) {
            task.stream_drain_ms.store(service.stream_drain_ms, Relaxed);
        }
        drop(state);
        leftover_tasks.values().for_each(|task| task.mark_removed());
        self.tasks_changed.notify_waiters();
    }

    /// Removes all tasks of a deleted service, and wakes its queued requests so that they fail.
    pub fn close(&self) {
        self.can_sleep.store(false, Relaxed);
        self.is_verifying.store(false, Relaxed);
        let state = std::mem::take(&mut *lock(&self.state));
        state.tasks.iter().for_each(|task| task.mark_removed());
        self.tasks_changed.notify_waiters();
    }

    /// Picks an untried task. A task named by a sticky cookie wins, unless it has failed its trial. Otherwise the task
    /// with the fewest in-flight requests wins. On a small site nearly every choice is a tie, so local tasks are preferred
    /// only if the choice does not last (`is_sticky`) and all tasks are alike.
    pub fn pick(
        &self,
        is_sticky: bool,
        cookies: &[u64],
        tried: &[Arc<TaskEndpoint>],
    ) -> Option<TaskLease> {
        let mut state = lock(&self.state);
        let prefers_local = !is_sticky && !state.is_updating;
        let count = state.tasks.len();
        let indices = (0..count).map(|offset| (state.next_index + offset) % count);
        let untried = indices
            .filter(|index| !tried.iter().any(|task| Arc::ptr_eq(task, &state.tasks[*index])));
        let index = untried.min_by_key(|index| {
            let task = &state.tasks[*index];
            (
                self.is_on_trial(task)
                    && task.responses.failure_against(&self.reference_responses).is_some(),
                !cookies.contains(&task.sticky_cookie),
                task.is_penalized(),
                task.in_flight.load(Relaxed),
                prefers_local && !task.is_local,
            )
        })?;
        state.next_index = index + 1;
        let task = state.tasks[index].clone();
        task.in_flight.fetch_add(1, Relaxed);
        Some(TaskLease { task })
    }

    pub fn is_verifying(&self) -> bool {
        self.is_verifying.load(Relaxed)
    }

    fn is_on_trial(&self, task: &TaskEndpoint) -> bool {
        self.is_verifying()
            && !task.has_passed_trial.load(Relaxed)
            && task.trial_ends_at.is_some_and(|end| Instant::now() < end)
    }

    pub fn record_response(&self, task: &TaskEndpoint, is_error: bool) {
        if self.is_on_trial(task) { &task.responses } else { &self.reference_responses }
            .record(is_error);
    }

    /// Adds the state of this service's trials to `failures`.
    pub fn report_trials(&self, failures: &mut ResponseFailures) {
        if !self.is_verifying() {
            return;
        }
        for task in lock(&self.state).tasks.iter().filter(|task| self.is_on_trial(task)) {
            failures.has_trials = true;
            let failure = task.responses.failure_against(&self.reference_responses);
            failures.tasks.extend(failure.map(|count| (task.id.clone(), count)));
        }
    }

    pub fn task_count(&self) -> usize {
        lock(&self.state).tasks.len()
    }

    pub fn had_task_within(&self, period: Duration) -> bool {
        let state = lock(&self.state);
        !state.tasks.is_empty() || state.emptied_at.is_some_and(|at| at.elapsed() < period)
    }

    pub fn can_sleep(&self) -> bool {
        self.can_sleep.load(Relaxed)
    }

    /// Returns whether the service can sleep, and has an open request or stream or has had one since the last call.
    pub fn take_activity(&self) -> bool {
        let has_streams =
            || lock(&self.state).tasks.iter().any(|task| task.in_flight.load(Relaxed) > 0);
        self.can_sleep()
            && (self.was_requested.swap(false, Relaxed) || self.in_flight() > 0 || has_streams())
    }

    pub fn queued_count(&self) -> usize {
        self.queued.load(Relaxed)
    }

    pub fn track_request(self: &Arc<Self>) -> InFlightGuard {
        if self.can_sleep() {
            self.was_requested.store(true, Relaxed);
        }
        self.in_flight.fetch_add(1, Relaxed);
        InFlightGuard(self.clone())
    }

    /// Grants a queue permit only while the service holds fewer permits than are free, so that some remain for other
    /// services.
    pub fn enqueue(self: &Arc<Self>, queue: &Arc<Semaphore>) -> Option<QueuePermit> {
        if self.queued.load(Relaxed) >= queue.available_permits() {
            return None;
        }
        let permit = queue.clone().try_acquire_owned().ok()?;
        self.queued.fetch_add(1, Relaxed);
        Some(QueuePermit { balancer: self.clone(), _permit: permit })
    }

    pub fn in_flight(&self) -> u32 {
        self.in_flight.load(Relaxed)
    }
}

impl TaskEndpoint {
    fn new(task: &TaskConfig, has_trial: bool) -> Arc<Self> {
        let digest = digest::digest(&digest::SHA256, task.id.as_bytes());
        Arc::new(Self {
            id: task.id.clone(),
            sticky_cookie: digest.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes),
            pool: Arc::default(),
            removed: CancellationToken::new(),
            is_local: task.is_local,
            trial_ends_at: has_trial.then(|| Instant::now() + TRIAL_DURATION),
            has_passed_trial: AtomicBool::new(false),
            responses: RecentResponses::default(),
            in_flight: AtomicU32::new(0),
            stream_drain_ms: AtomicU64::new(0),
            penalized_until: Mutex::default(),
        })
    }

    pub fn penalize(&self) {
        *lock(&self.penalized_until) = Some(Instant::now() + PENALTY_DURATION);
    }

    fn is_penalized(&self) -> bool {
        let mut until = lock(&self.penalized_until);
        until.take_if(|until| *until <= Instant::now());
        until.is_some()
    }

    fn mark_removed(&self) {
        self.removed.cancel();
        self.pool.close();
    }
}

impl TaskLease {
    /// Returns a future that completes when the task has been removed and its drain period is over. Long-lived streams
    /// must end then.
    pub fn wait_for_drain(&self) -> BoxFuture<'static, ()> {
        let task = self.task.clone();
        Box::pin(async move {
            task.removed.cancelled().await;
            tokio::time::sleep(Duration::from_millis(task.stream_drain_ms.load(Relaxed))).await;
        })
    }
}

impl Drop for TaskLease {
    fn drop(&mut self) {
        self.task.in_flight.fetch_sub(1, Relaxed);
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Relaxed);
    }
}

impl Drop for QueuePermit {
    fn drop(&mut self) {
        self.balancer.queued.fetch_sub(1, Relaxed);
    }
}
