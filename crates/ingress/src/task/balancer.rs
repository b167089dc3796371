//! A service's ready tasks, and which of them gets the next request.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use ring::digest;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::pool::Pool;
use crate::{Service, Task, lock};

/// How long a task that could not be reached comes last. Having no requests, it would otherwise come first.
const AVOIDED_FOR: Duration = Duration::from_secs(2);

/// It lives as long as its service is in the config.
pub struct Balancer {
    pub service_id: String,
    pub changed: Notify,
    under_way: AtomicU32,
    waiting: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    tasks: Vec<Arc<Member>>,
    /// When the last task left.
    emptied_at: Option<Instant>,
    /// Where the next pick begins, so that equals take turns.
    next: usize,
}

/// A task, from when it is listed until its last request ends.
pub struct Member {
    pub id: String,
    /// Stands for it in cookies, the same on all nodes.
    pub cookie: u64,
    pub pool: Arc<Pool>,
    pub left: CancellationToken,
    is_local: bool,
    requests: AtomicU32,
    stream_drain_ms: AtomicU64,
    avoided_until: Mutex<Option<Instant>>,
}

/// A request under way at a task.
pub struct Lease {
    pub task: Arc<Member>,
}

/// A request under way at a service.
pub struct Counted(Arc<Balancer>);

/// A request's place in the queue of requests that wait for a task.
pub struct QueuePlace {
    balancer: Arc<Balancer>,
    _permit: OwnedSemaphorePermit,
}

impl Balancer {
    pub fn new(service_id: &str) -> Arc<Self> {
        Arc::new(Self {
            service_id: service_id.to_owned(),
            changed: Notify::new(),
            under_way: AtomicU32::new(0),
            waiting: AtomicUsize::new(0),
            state: Mutex::default(),
        })
    }

    pub fn follow(&self, service: &Service) {
        let mut state = lock(&self.state);
        let before = std::mem::take(&mut state.tasks);
        let mut old: HashMap<_, _> = before.iter().map(|task| (&task.id, task)).collect();
        let member =
            |task: &Task| old.remove(&task.id).cloned().unwrap_or_else(|| Member::new(task));
        state.tasks = service.tasks.iter().map(member).collect();
        if state.tasks.is_empty() && !before.is_empty() {
            state.emptied_at = Some(Instant::now());
        }
        for task in state.tasks.iter().chain(&before) {
            task.stream_drain_ms.store(service.stream_drain_ms, Relaxed);
        }
        drop(state);
        old.values().for_each(|task| task.leave());
        self.changed.notify_waiters();
    }

    /// The service is gone: nobody waits for it.
    pub fn close(&self) {
        let state = std::mem::take(&mut *lock(&self.state));
        state.tasks.iter().for_each(|task| task.leave());
        self.changed.notify_waiters();
    }

    /// The task that a cookie names; else the one with the fewest requests, then one on this node.
    pub fn pick(&self, cookies: &[u64], tried: &[Arc<Member>]) -> Option<Lease> {
        let mut state = lock(&self.state);
        let count = state.tasks.len();
        let turns = (0..count).map(|turn| (state.next + turn) % count);
        let untried = turns.filter(|at| !tried.iter().any(|it| Arc::ptr_eq(it, &state.tasks[*at])));
        let at = untried.min_by_key(|at| {
            let task = &state.tasks[*at];
            let is_named = cookies.contains(&task.cookie);
            (!is_named, task.is_avoided(), task.requests.load(Relaxed), !task.is_local)
        })?;
        state.next = at + 1;
        let task = state.tasks[at].clone();
        task.requests.fetch_add(1, Relaxed);
        Some(Lease { task })
    }

    pub fn size(&self) -> usize {
        lock(&self.state).tasks.len()
    }

    pub fn had_task_within(&self, period: Duration) -> bool {
        let state = lock(&self.state);
        !state.tasks.is_empty() || state.emptied_at.is_some_and(|at| at.elapsed() < period)
    }

    pub fn count(self: &Arc<Self>) -> Counted {
        self.under_way.fetch_add(1, Relaxed);
        Counted(self.clone())
    }

    /// A service gets another place only while it holds fewer than are free, so some remain for other services.
    pub fn enqueue(self: &Arc<Self>, queue: &Arc<Semaphore>) -> Option<QueuePlace> {
        if self.waiting.load(Relaxed) >= queue.available_permits() {
            return None;
        }
        let permit = queue.clone().try_acquire_owned().ok()?;
        self.waiting.fetch_add(1, Relaxed);
        Some(QueuePlace { balancer: self.clone(), _permit: permit })
    }

    pub fn under_way(&self) -> u32 {
        self.under_way.load(Relaxed)
    }
}

impl Member {
    fn new(task: &Task) -> Arc<Self> {
        let digest = digest::digest(&digest::SHA256, task.id.as_bytes());
        Arc::new(Self {
            id: task.id.clone(),
            cookie: digest.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes),
            pool: Arc::default(),
            left: CancellationToken::new(),
            is_local: task.is_local,
            requests: AtomicU32::new(0),
            stream_drain_ms: AtomicU64::new(0),
            avoided_until: Mutex::default(),
        })
    }

    pub fn avoid(&self) {
        *lock(&self.avoided_until) = Some(Instant::now() + AVOIDED_FOR);
    }

    fn is_avoided(&self) -> bool {
        let mut until = lock(&self.avoided_until);
        until.take_if(|until| *until <= Instant::now());
        until.is_some()
    }

    fn leave(&self) {
        self.left.cancel();
        self.pool.close();
    }
}

impl Lease {
    /// Ready when a stream that has no end of its own must end.
    pub fn drained(&self) -> BoxFuture<'static, ()> {
        let task = self.task.clone();
        Box::pin(async move {
            task.left.cancelled().await;
            tokio::time::sleep(Duration::from_millis(task.stream_drain_ms.load(Relaxed))).await;
        })
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.task.requests.fetch_sub(1, Relaxed);
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.under_way.fetch_sub(1, Relaxed);
    }
}

impl Drop for QueuePlace {
    fn drop(&mut self) {
        self.balancer.waiting.fetch_sub(1, Relaxed);
    }
}
