//! Records when each task was assigned and when it started, as observed by its worker.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;

use cluster_daemon::lock;
use cluster_model::{ServiceId, TaskId};

const SHARDS: usize = 64;

/// Timestamps of one task, in microseconds since the timeline was created.
#[derive(Clone, Copy, Debug)]
pub struct TaskTiming {
    pub service: ServiceId,
    pub slot: u32,
    /// Index of the worker in the fleet.
    pub worker: u32,
    pub assigned_us: u64,
    pub running_us: Option<u64>,
    pub ended: bool,
}

/// Task timestamps and message counters, shared by all workers of a fleet.
pub struct TaskTimeline {
    created_at: Instant,
    shards: Vec<Mutex<HashMap<TaskId, TaskTiming>>>,
    assigned: AtomicUsize,
    running: AtomicUsize,
    /// Number of tasks that were shut down by a manager or that failed.
    stopped: AtomicUsize,
    /// Number of task statuses in the reports that managers acknowledged as committed.
    acknowledged: AtomicU64,
    /// Number of messages that workers received, by kind.
    received: [AtomicU64; MESSAGE_METRICS.len()],
    /// Encoded size of the endpoints that workers received.
    endpoint_bytes: AtomicUsize,
}

/// Result names for the kinds of manager messages that are counted separately.
pub const MESSAGE_METRICS: [&str; 6] = [
    "heard_assignments_per_task",
    "heard_reported_per_task",
    "heard_endpoints_per_task",
    "heard_withdrawn_per_task",
    "heard_beats_per_task",
    "heard_others_per_task",
];

impl TaskTimeline {
    pub fn start() -> Self {
        Self {
            created_at: Instant::now(),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            assigned: AtomicUsize::new(0),
            running: AtomicUsize::new(0),
            stopped: AtomicUsize::new(0),
            acknowledged: AtomicU64::new(0),
            received: Default::default(),
            endpoint_bytes: AtomicUsize::new(0),
        }
    }

    pub fn now_us(&self) -> u64 {
        self.at_us(Instant::now())
    }

    pub fn at_us(&self, instant: Instant) -> u64 {
        let elapsed = instant.saturating_duration_since(self.created_at);
        u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
    }

    /// Records that a worker received a new task.
    pub fn record_assigned(&self, task: TaskId, service: ServiceId, slot: u32, worker: u32) {
        let assigned_us = self.now_us();
        let entry =
            TaskTiming { service, slot, worker, assigned_us, running_us: None, ended: false };
        if self.shard(task).insert(task, entry).is_none() {
            self.assigned.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub fn record_running(&self, task: TaskId) {
        let now = self.now_us();
        if let Some(entry) = self.shard(task).get_mut(&task)
            && entry.running_us.replace(now).is_none()
        {
            self.running.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub fn record_stopped(&self, task: TaskId) {
        if let Some(entry) = self.shard(task).get_mut(&task) {
            entry.ended = true;
        }
        self.stopped.fetch_add(1, Ordering::Relaxed);
    }

    pub fn record_acknowledged(&self, tasks: usize) {
        self.acknowledged.fetch_add(tasks as u64, Ordering::Relaxed);
    }

    pub fn record_message(&self, kind: usize) {
        self.received[kind].fetch_add(1, Ordering::Relaxed);
    }

    pub fn record_endpoint_bytes(&self, bytes: usize) {
        self.endpoint_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn endpoint_bytes(&self) -> usize {
        self.endpoint_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of messages received so far, in the order of [`MESSAGE_METRICS`].
    pub fn message_counts(&self) -> [u64; MESSAGE_METRICS.len()] {
        std::array::from_fn(|kind| self.received[kind].load(Ordering::Relaxed))
    }

    /// Returns the total number of tasks that were assigned.
    pub fn assigned_count(&self) -> usize {
        self.assigned.load(Ordering::Relaxed)
    }

    /// Returns the total number of tasks that started running.
    pub fn running_count(&self) -> usize {
        self.running.load(Ordering::Relaxed)
    }

    pub fn stopped_count(&self) -> usize {
        self.stopped.load(Ordering::Relaxed)
    }

    pub fn acknowledged_count(&self) -> u64 {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Returns the tasks that were assigned at or after `start_us`.
    pub fn assigned_since(&self, start_us: u64) -> Vec<(TaskId, TaskTiming)> {
        let all = self.shards.iter().flat_map(|shard| {
            lock(shard).iter().map(|(task, entry)| (*task, *entry)).collect::<Vec<_>>()
        });
        all.filter(|(_, entry)| entry.assigned_us >= start_us).collect()
    }

    fn shard(&self, task: TaskId) -> MutexGuard<'_, HashMap<TaskId, TaskTiming>> {
        lock(&self.shards[task.0 as usize % SHARDS])
    }
}
