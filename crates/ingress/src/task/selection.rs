//! Finds a task that accepts a request, and gets a connection to it.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use super::balancer::QueuePermit;
use super::http1::Http1Connection;
use super::http2::Http2Connection;
use super::{OutgoingRequest, TaskConnection, TaskEndpoint, TaskLease};
use crate::reply::LocalReply;
use crate::shared::Shared;
use crate::table::RouteEntry;

const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_millis(250);

pub struct ObtainedConnection {
    pub connection: TaskConnection,
    pub lease: TaskLease,
    pub is_reused: bool,
}

/// The state of one request's search for a task that accepts it.
pub struct TaskSelection {
    started_at: Instant,
    pub deadline: Instant,
    /// The tasks that have failed since the last back-off.
    pub failed_tasks: Vec<Arc<TaskEndpoint>>,
    /// Whether the request has failed on a connection. The idle connections are then probably stale too.
    pub has_lost_connection: bool,
    backoff: Duration,
    /// The permit that the request holds while it is queued.
    pub queue_permit: Option<QueuePermit>,
}

impl TaskSelection {
    pub fn new(started_at: Instant, queue_timeout: Duration) -> Self {
        Self {
            started_at,
            deadline: started_at + queue_timeout,
            failed_tasks: Vec::new(),
            has_lost_connection: false,
            backoff: INITIAL_BACKOFF,
            queue_permit: None,
        }
    }

    pub fn mark_failed(&mut self, task: &Arc<TaskEndpoint>) {
        task.penalize();
        self.failed_tasks.push(task.clone());
    }

    /// Opens a connection to the task of `lease`. If that takes long, other tasks are tried too, one after each
    /// `connect_timeout`, and the first new or idle connection to any of them wins.
    ///
    /// A slow attempt is not cancelled. On an overloaded worker every attempt is slow, so none would complete, and the
    /// repeated attempts would prolong the overload.
    pub async fn obtain_connection(
        &mut self,
        shared: &Shared,
        entry: &RouteEntry,
        outgoing: &OutgoingRequest,
        lease: TaskLease,
    ) -> Option<ObtainedConnection> {
        let (deadline, connect_timeout) = (self.deadline, shared.limits.connect_timeout);
        let attempt = |task: Arc<TaskEndpoint>| async move {
            (connect(shared, entry, outgoing, &task, deadline).await, task)
        };
        let mut attempts = FuturesUnordered::from_iter([attempt(lease.task.clone())]);
        // Each running attempt has one lease, and the newest is last.
        let mut leases = vec![lease];
        let mut next_attempt_at = Instant::now() + connect_timeout;
        // Idle connections are not taken earlier, because the pool of a distant task would then never grow.
        let mut wake_at = next_attempt_at;
        let obtained = loop {
            if let Ok(Some((connection, task))) = timeout_at(wake_at, attempts.next()).await {
                let index = leases.iter().position(|lease| Arc::ptr_eq(&lease.task, &task))?;
                let lease = leases.remove(index);
                if let Some(connection) = connection {
                    break ObtainedConnection { connection, lease, is_reused: false };
                }
                self.mark_failed(&task);
                if leases.is_empty() {
                    return None;
                }
                if index == leases.len() {
                    // The newest attempt has failed, and all the others are slow.
                    next_attempt_at = Instant::now();
                }
            }
            let now = Instant::now();
            if (next_attempt_at..deadline).contains(&now)
                && let Some(lease) = self.pick_alternative(entry, outgoing, &leases)
            {
                if let Some(connection) = self.take_pooled(entry, outgoing, &lease) {
                    break ObtainedConnection { connection, lease, is_reused: true };
                }
                attempts.push(attempt(lease.task.clone()));
                leases.push(lease);
                next_attempt_at = now + connect_timeout;
            }
            let idle = leases
                .iter()
                .enumerate()
                .filter(|(_, lease)| lease.task.pool.can_reuse(entry.route.port, outgoing))
                .find_map(|(index, lease)| {
                    Some((index, self.take_pooled(entry, outgoing, lease)?))
                });
            if let Some((index, connection)) = idle {
                break ObtainedConnection {
                    connection,
                    lease: leases.remove(index),
                    is_reused: true,
                };
            }
            wake_at = now + MAX_BACKOFF.min(connect_timeout);
        };
        // A sticky cookie must not lead a retry back to a slow task.
        self.failed_tasks.extend(leases.iter().map(|lease| lease.task.clone()));
        Some(obtained)
    }

    /// Takes an idle connection to the task of `lease`, unless the request has already failed on a connection.
    pub fn take_pooled(
        &self,
        entry: &RouteEntry,
        outgoing: &OutgoingRequest,
        lease: &TaskLease,
    ) -> Option<TaskConnection> {
        if self.has_lost_connection {
            None
        } else {
            lease.task.pool.take(entry.route.port, outgoing)
        }
    }

    /// Penalizes the tasks of `slow_leases`, and picks another task.
    fn pick_alternative(
        &mut self,
        entry: &RouteEntry,
        outgoing: &OutgoingRequest,
        slow_leases: &[TaskLease],
    ) -> Option<TaskLease> {
        let slow_tasks = slow_leases.iter().map(|lease| &lease.task);
        slow_tasks.clone().for_each(|task| task.penalize());
        let tried: Vec<_> = slow_tasks.chain(&self.failed_tasks).cloned().collect();
        let lease = entry.balancer.pick(entry.route.sticky, &outgoing.sticky_cookies, &tried);
        // A task that has refused may begin to listen before the slow ones respond. A task that accepts connections and
        // closes them must stay excluded, because it would always win.
        if lease.is_none() && !self.has_lost_connection {
            self.failed_tasks.clear();
        }
        lease
    }

    /// Waits until the task list changes, or until it is time to retry the tasks that failed.
    pub async fn wait(&mut self, shared: &Shared, entry: &RouteEntry) -> Result<(), LocalReply> {
        let balancer = &entry.balancer;
        let unavailable = || match balancer.task_count() {
            0 if balancer.can_sleep() => LocalReply::waking(&entry.service_name),
            0 => LocalReply::no_ready_task(&entry.service_name),
            _ => LocalReply::no_reachable_task(&entry.service_name),
        };
        let changed = balancer.tasks_changed.notified();
        let now = Instant::now();
        let needs_waking = balancer.can_sleep() && balancer.task_count() == 0;
        // A restarted old task may count as ready before it listens, so an update also extends the wait if there are tasks.
        let awaits_update =
            balancer.is_verifying() && balancer.had_task_within(shared.limits.update_task_window);
        if needs_waking || awaits_update {
            self.deadline = self.deadline.max(self.started_at + shared.limits.wake_timeout);
        }
        let expects_task = needs_waking
            || awaits_update
            || balancer.had_task_within(shared.limits.recent_task_window);
        if now >= self.deadline || !expects_task {
            return Err(unavailable());
        }
        if needs_waking && balancer.queued_count() == 0 {
            shared.wake_requested.notify_one();
        }
        if self.queue_permit.is_none() {
            self.queue_permit =
                Some(balancer.enqueue(&shared.queue_permits).ok_or_else(unavailable)?);
        }
        // A task may have been added since the last pick.
        if balancer.pick(false, &[], &self.failed_tasks).is_none() {
            let has_tasks = balancer.task_count() > 0;
            let wake_at =
                if has_tasks { self.deadline.min(now + self.backoff) } else { self.deadline };
            let _ = timeout_at(wake_at, changed).await;
            self.backoff = (2 * self.backoff).min(MAX_BACKOFF);
            self.failed_tasks.clear();
        }
        Ok(())
    }
}

/// Opens a new connection. An attempt that begins shortly before `deadline` still gets the whole `connect_timeout`.
async fn connect(
    shared: &Shared,
    entry: &RouteEntry,
    outgoing: &OutgoingRequest,
    task: &Arc<TaskEndpoint>,
    deadline: Instant,
) -> Option<TaskConnection> {
    let now = Instant::now();
    if now >= deadline {
        return None;
    }
    let deadline = deadline.max(now + shared.limits.connect_timeout);
    let port = entry.route.port;
    let connecting =
        timeout_at(deadline, shared.backends.connect(&task.id, port, outgoing.client_address));
    let stream = task.removed.run_until_cancelled(connecting).await?;
    let stream = stream.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let stream = stream
        .inspect_err(
            |error| tracing::debug!(task_id = task.id, port, %error, "failed to connect to a task"),
        )
        .ok()?;
    let connection = if outgoing.is_http2 {
        let connection = Http2Connection::start(stream, port).await?;
        task.pool.add_http2(connection.clone(), shared.limits.pool_idle_timeout);
        TaskConnection::Http2(connection)
    } else {
        TaskConnection::Http1(Http1Connection::start(stream, port).await?)
    };
    (!task.removed.is_cancelled()).then_some(connection)
}
