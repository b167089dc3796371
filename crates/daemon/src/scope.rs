//! Task supervision: every async task belongs to a scope, which stops it and handles its failure.
//!
//! A [`Scope`] owns the tasks spawned on it and on its child scopes. Cancelling or dropping the scope stops them all,
//! and [`Scope::drain`] waits for them with a timeout. When a task fails or panics, the scope logs the error once and
//! applies the task's [`OnError`] policy.
//!
//! This module does not handle signals (see `shutdown`) or define the shutdown order. A daemon's `main` defines that
//! order by draining its scopes one after another.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;

use crate::backoff::Backoff;
use crate::lock;
use crate::panics;

/// The restart back-off is reset if a task ran for this long before it failed.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);

/// The policy for a task that fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnError {
    /// Logs the error. Other tasks keep running.
    Log,
    /// Logs the error and completes [`Scope::failed`] in the whole tree, so that `main` terminates the process.
    Shutdown,
}

/// The output of a supervised future: either `()`, or a `Result` whose error counts as a failure.
pub trait SupervisedOutput {
    fn into_error(self) -> Option<anyhow::Error>;
}

impl SupervisedOutput for () {
    fn into_error(self) -> Option<anyhow::Error> {
        None
    }
}

/// Names the never type `!`, the output of an endless loop, as the return type of `fn() -> !`, because stable Rust
/// cannot name it directly. The trait is public only to satisfy the compiler, and is not exported.
pub trait FnReturnType {
    type Value;
}

impl<T> FnReturnType for fn() -> T {
    type Value = T;
}

impl SupervisedOutput for <fn() -> ! as FnReturnType>::Value {
    fn into_error(self) -> Option<anyhow::Error> {
        self
    }
}

impl<E: Into<anyhow::Error>> SupervisedOutput for Result<(), E> {
    fn into_error(self) -> Option<anyhow::Error> {
        self.err().map(Into::into)
    }
}

/// The failure of a task with [`OnError::Shutdown`]. It has already been logged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("task {kind} of scope {scope} failed: {error}")]
pub struct ScopeFailure {
    pub scope: String,
    pub kind: &'static str,
    /// The error with its causes, or the panic message.
    pub error: String,
}

/// The tasks that were aborted because they did not stop within the timeout of [`Scope::drain`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("tasks did not end in time: {}", kinds.join(", "))]
pub struct DrainTimeoutError {
    pub kinds: Vec<&'static str>,
}

/// The owner of a group of tasks. It is not `Clone`, so that there is a single owner. A task that spawns other tasks
/// receives a [`Scope::child`] or an `Arc<Scope>`.
pub struct Scope {
    inner: Arc<ScopeInner>,
}

struct ScopeInner {
    path: String,
    token: CancellationToken,
    parent: Option<Arc<ScopeInner>>,
    /// The tasks of this scope and of all its descendants, by id.
    running: Mutex<BTreeMap<u64, RunningTask>>,
    emptied: Notify,
    next_id: Arc<AtomicU64>,
    first_failure: watch::Sender<Option<ScopeFailure>>,
}

struct RunningTask {
    kind: &'static str,
    abort: Option<AbortHandle>,
}

impl Scope {
    /// Creates the root scope of a process.
    pub fn root(name: &str) -> Self {
        Self {
            inner: Arc::new(ScopeInner {
                path: name.to_owned(),
                token: CancellationToken::new(),
                parent: None,
                running: Mutex::default(),
                emptied: Notify::new(),
                next_id: Arc::default(),
                first_failure: watch::Sender::new(None),
            }),
        }
    }

    /// Creates a child scope, for example "term 5" for one term of Raft leadership. The child is cancelled with this
    /// scope, and can also be cancelled on its own.
    pub fn child(&self, name: &str) -> Self {
        let parent = &self.inner;
        Self {
            inner: Arc::new(ScopeInner {
                path: format!("{}/{name}", parent.path),
                token: parent.token.child_token(),
                parent: Some(parent.clone()),
                running: Mutex::default(),
                emptied: Notify::new(),
                next_id: parent.next_id.clone(),
                first_failure: parent.first_failure.clone(),
            }),
        }
    }

    /// Runs `task` until it completes. If the scope is cancelled first, the task is dropped at its next await point.
    /// `kind` is the task's name in logs and errors.
    pub fn spawn<F>(&self, kind: &'static str, on_error: OnError, task: F)
    where
        F: Future<Output: SupervisedOutput> + Send + 'static,
    {
        self.spawn_erased(kind, on_error, erase(task));
    }

    fn spawn_erased(&self, kind: &'static str, on_error: OnError, task: ErasedTask) {
        let (token, inner) = (self.inner.token.clone(), self.inner.clone());
        self.start(kind, async move {
            let run = supervise(task);
            if let Some(Err(error)) = token.run_until_cancelled(run).await {
                inner.report_failure(kind, on_error, &error);
            }
        });
    }

    /// Like [`Scope::spawn`], for a task that shuts down gracefully. The task receives the cancellation token, and is
    /// aborted only when [`Scope::drain`] times out.
    pub fn spawn_cooperative<F>(
        &self,
        kind: &'static str,
        on_error: OnError,
        task: impl FnOnce(CancellationToken) -> F,
    ) where
        F: Future<Output: SupervisedOutput> + Send + 'static,
    {
        self.spawn_cooperative_erased(kind, on_error, erase(task(self.inner.token.clone())));
    }

    fn spawn_cooperative_erased(&self, kind: &'static str, on_error: OnError, task: ErasedTask) {
        let inner = self.inner.clone();
        self.start(kind, async move {
            if let Err(error) = supervise(task).await {
                inner.report_failure(kind, on_error, &error);
            }
        });
    }

    /// Runs a future from `factory`, and restarts it with `backoff` after each failure. Stops when a run succeeds or
    /// the scope is cancelled.
    pub fn spawn_restarting<F>(
        &self,
        kind: &'static str,
        backoff: Backoff,
        mut factory: impl FnMut() -> F + Send + 'static,
    ) where
        F: Future<Output: SupervisedOutput> + Send + 'static,
    {
        self.spawn_restarting_erased(kind, backoff, Box::new(move || erase(factory())));
    }

    fn spawn_restarting_erased(
        &self,
        kind: &'static str,
        mut backoff: Backoff,
        mut factory: Box<dyn FnMut() -> ErasedTask + Send>,
    ) {
        let (token, inner) = (self.inner.token.clone(), self.inner.clone());
        self.start(kind, async move {
            let run = async {
                loop {
                    let started = Instant::now();
                    // The call to `factory` is supervised too, because it may also panic.
                    let Err(error) = supervise(async { factory().await }).await else { return };
                    if started.elapsed() >= BACKOFF_RESET_AFTER {
                        backoff.reset();
                    }
                    let delay = backoff.next_delay();
                    tracing::warn!(
                        scope = inner.path,
                        kind,
                        error,
                        attempt = backoff.attempts(),
                        delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX),
                        "task failed and will be restarted"
                    );
                    tokio::time::sleep(delay).await;
                }
            };
            token.run_until_cancelled(run).await;
        });
    }

    /// Returns the cancellation token, for code that watches the scope without being one of its tasks.
    pub fn token(&self) -> CancellationToken {
        self.inner.token.clone()
    }

    /// Cancels all tasks of this scope and its children, without waiting for them.
    pub fn cancel(&self) {
        self.inner.token.cancel();
    }

    pub async fn cancelled(&self) {
        self.inner.token.cancelled().await;
    }

    /// Completes when a task with [`OnError::Shutdown`], anywhere in the tree, has failed.
    pub async fn failed(&self) -> ScopeFailure {
        let mut failure_rx = self.inner.first_failure.subscribe();
        match failure_rx.wait_for(Option::is_some).await.map(|failure| (*failure).clone()) {
            Ok(Some(failure)) => failure,
            // This cannot happen: the sender lives as long as `self`, and the predicate guarantees `Some`.
            _ => std::future::pending().await,
        }
    }

    /// Cancels all tasks of this scope and its children, and waits for them to stop. Tasks that still run after
    /// `timeout` are aborted and listed in the error.
    pub async fn drain(&self, timeout: Duration) -> Result<(), DrainTimeoutError> {
        self.cancel();
        if tokio::time::timeout(timeout, self.inner.wait_empty()).await.is_ok() {
            return Ok(());
        }
        let running = lock(&self.inner.running);
        if running.is_empty() {
            return Ok(());
        }
        let kinds = running.values().map(|task| task.kind).collect();
        for abort in running.values().filter_map(|task| task.abort.as_ref()) {
            abort.abort();
        }
        Err(DrainTimeoutError { kinds })
    }

    /// Returns the kind of each task that is running in this scope or its children.
    pub fn running_task_kinds(&self) -> Vec<&'static str> {
        let running = lock(&self.inner.running);
        running.values().map(|task| task.kind).collect()
    }

    fn start(&self, kind: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        if self.inner.token.is_cancelled() {
            tracing::debug!(
                scope = self.inner.path,
                kind,
                "task not started because its scope is cancelled"
            );
            return;
        }
        let guard = RegistrationGuard::new(self.inner.clone(), kind);
        let id = guard.id;
        let handle = tokio::spawn(async move {
            // The guard is dropped with the future, so an aborted task is deregistered too.
            let _guard = guard;
            task.await;
        });
        let abort = handle.abort_handle();
        for scope in self.inner.self_and_ancestors() {
            scope.with_running(|running| {
                if let Some(task) = running.get_mut(&id) {
                    task.abort = Some(abort.clone());
                }
            });
        }
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        self.inner.token.cancel();
    }
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scope").field("path", &self.inner.path).finish_non_exhaustive()
    }
}

impl ScopeInner {
    /// Iterates over this scope and its ancestors.
    fn self_and_ancestors(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |scope| scope.parent.as_deref())
    }

    fn with_running<T>(&self, f: impl FnOnce(&mut BTreeMap<u64, RunningTask>) -> T) -> T {
        f(&mut lock(&self.running))
    }

    async fn wait_empty(&self) {
        loop {
            let mut emptied = pin!(self.emptied.notified());
            // Register for the notification before checking, so that a task that exits in between is not missed.
            emptied.as_mut().enable();
            if self.with_running(|running| running.is_empty()) {
                return;
            }
            emptied.await;
        }
    }

    fn report_failure(&self, kind: &'static str, on_error: OnError, error: &str) {
        tracing::error!(scope = self.path, kind, ?on_error, error, "task failed");
        if on_error == OnError::Shutdown {
            let failure = ScopeFailure { scope: self.path.clone(), kind, error: error.to_owned() };
            // Only the first failure is kept, because later failures are often its consequence.
            self.first_failure.send_if_modified(|current| {
                let is_first = current.is_none();
                current.get_or_insert(failure);
                is_first
            });
        }
    }
}

/// Keeps a task registered in its scope and all ancestors for as long as its future exists.
struct RegistrationGuard {
    scope: Arc<ScopeInner>,
    id: u64,
}

impl RegistrationGuard {
    fn new(scope: Arc<ScopeInner>, kind: &'static str) -> Self {
        let id = scope.next_id.fetch_add(1, Ordering::Relaxed);
        for ancestor in scope.self_and_ancestors() {
            ancestor.with_running(|running| running.insert(id, RunningTask { kind, abort: None }));
        }
        Self { scope, id }
    }
}

impl Drop for RegistrationGuard {
    fn drop(&mut self) {
        for scope in self.scope.self_and_ancestors() {
            let is_empty = scope.with_running(|running| {
                running.remove(&self.id);
                running.is_empty()
            });
            if is_empty {
                scope.emptied.notify_waiters();
            }
        }
    }
}

/// Runs `task` and catches its panics. The returned error text includes all causes.
async fn supervise(task: impl Future<Output = Option<anyhow::Error>>) -> Result<(), String> {
    let mut task = pin!(task);
    let error = poll_fn(|cx| match panics::catch_supervised(|| task.as_mut().poll(cx)) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => std::task::Poll::Ready(Err(panic)),
    })
    .await?;
    error.map_or(Ok(()), |error| Err(format!("{error:#}")))
}

/// A type-erased task that returns its error, if any. With a single task type, the supervision code is compiled only
/// once.
type ErasedTask = Pin<Box<dyn Future<Output = Option<anyhow::Error>> + Send>>;

fn erase(task: impl Future<Output: SupervisedOutput> + Send + 'static) -> ErasedTask {
    // The task is boxed and polled directly. Wrapping it in an async block would store its state twice, which wastes
    // memory on a manager with thousands of worker sessions.
    let mut task = Box::pin(task);
    Box::pin(poll_fn(move |cx| task.as_mut().poll(cx).map(SupervisedOutput::into_error)))
}

#[cfg(test)]
mod tests;
