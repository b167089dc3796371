//! Keeps the snapshot of one cluster up to date while a browser shows it.
//!
//! *Flow.* A linearizable read every second shows whether the manager responds and has a leader. The lists are read
//! again when the log index has advanced, and at least every 5 s. Slow requests, which wait for workers, have their own
//! loops, so that they do not delay the lists. All tabs share these requests.
//! *On failure:* the snapshot keeps its last content, and its `connection` has the reason.

mod reads;

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use cluster_client::{Client, Error, Exit};
use cluster_pb::control::v1 as pb;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use self::reads::{find_leader, read_objects, read_settings};
use crate::OpenClient;
use crate::snapshot::{Connection, Snapshot, part_name};
use crate::summaries::Summaries;

/// The interval and the timeout of the check of the manager and its leader.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
const USAGE_INTERVAL: Duration = Duration::from_secs(10);
const COPY_AGE_INTERVAL: Duration = Duration::from_secs(5);
const DISK_USAGE_INTERVAL: Duration = Duration::from_secs(30);
/// A monitor keeps running for this long after the last request, so that the next page loads at once.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_EVENTS: usize = 20_000;
/// A repeated event replaces its predecessor from this occurrence on, as in the managers' history.
const FIRST_REPLACED_OCCURRENCE: u32 = 4;

/// Starts a monitor on demand.
pub struct SharedMonitor {
    open_client: OpenClient,
    /// The monitor, and the task that keeps it alive until it is idle or this is dropped.
    running: Mutex<Option<(Weak<Monitor>, AbortOnDropHandle<()>)>>,
}

pub struct Monitor {
    shared: Arc<MonitorState>,
    last_request_at: Mutex<Instant>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct MonitorState {
    snapshot: watch::Sender<Snapshot>,
    index_advanced: Notify,
    objects_changed: Notify,
    disk_usage_requested: Notify,
}

impl SharedMonitor {
    pub fn new(open_client: OpenClient) -> Self {
        Self { open_client, running: Mutex::default() }
    }

    pub fn get(&self) -> Arc<Monitor> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(monitor) = running.as_ref().and_then(|(monitor, _)| monitor.upgrade()) {
            *monitor.last_request_at.lock().unwrap_or_else(PoisonError::into_inner) =
                Instant::now();
            return monitor;
        }
        let shared = Arc::new(MonitorState::default());
        let task =
            AbortOnDropHandle::new(tokio::spawn(shared.clone().run(self.open_client.clone())));
        let monitor =
            Arc::new(Monitor { shared, last_request_at: Mutex::new(Instant::now()), _task: task });
        let keep_alive = monitor.clone();
        let keeper = tokio::spawn(async move {
            while keep_alive.last_request_at.lock().is_ok_and(|at| at.elapsed() < IDLE_TIMEOUT) {
                sleep(REFRESH_INTERVAL).await;
            }
        });
        *running = Some((Arc::downgrade(&monitor), AbortOnDropHandle::new(keeper)));
        monitor
    }
}

impl Monitor {
    pub fn subscribe(&self) -> watch::Receiver<Snapshot> {
        self.shared.snapshot.subscribe()
    }

    /// Returns the snapshot once it has its first content or an error, or else after `limit`.
    pub async fn snapshot(&self, limit: Duration) -> Snapshot {
        let is_loaded = |snapshot: &Snapshot| {
            snapshot.objects.is_some() || matches!(snapshot.connection, Connection::Failed(_))
        };
        let mut receiver = self.subscribe();
        let _ = timeout(limit, async { receiver.wait_for(is_loaded).await.map(drop) }).await;
        self.shared.snapshot.borrow().clone()
    }

    /// Checks whether the manager responds now, with or without a leader.
    pub async fn manager_responds(&self) -> bool {
        let client = self.shared.snapshot.borrow().client.clone();
        let Some(mut client) = client else { return false };
        matches!(
            timeout(PROBE_INTERVAL, Box::pin(read_settings(&mut client, true))).await,
            Ok(Ok(_))
        )
    }

    /// Makes the workers measure their volumes soon. That may read whole directories, so it happens only on request.
    pub fn request_disk_usage(&self) {
        self.shared.disk_usage_requested.notify_one();
    }
}

/// Returns the pause after an update that took `elapsed`, so that a busy cluster is not read continuously.
pub fn pause_after(elapsed: Duration) -> Duration {
    (elapsed * 5).clamp(Duration::from_millis(100), REFRESH_INTERVAL)
}

impl MonitorState {
    async fn run(self: Arc<Self>, open_client: OpenClient) {
        futures::join!(
            Box::pin(self.stay_connected(open_client)),
            Box::pin(self.follow_events()),
            Box::pin(self.refresh_warnings()),
            Box::pin(self.refresh_summaries()),
            Box::pin(self.refresh_usage()),
            Box::pin(self.measure_volumes()),
        );
    }

    fn update(&self, change: impl FnOnce(&mut Snapshot)) {
        self.snapshot.send_modify(change);
    }

    /// Waits for a connection, and returns a client and the number of that connection.
    async fn client(&self) -> (Client, u64) {
        let mut receiver = self.snapshot.subscribe();
        loop {
            let current = {
                let snapshot = receiver.borrow_and_update();
                snapshot.client.clone().map(|client| (client, snapshot.connection_number))
            };
            match current {
                Some(current) => return current,
                None => drop(receiver.changed().await),
            }
        }
    }

    async fn stay_connected(&self, open_client: OpenClient) {
        loop {
            let connect = async {
                let mut client = open_client()?;
                let settings = read_settings(&mut client, true).await;
                settings.map(|_| client)
            };
            let connection = match connect.await {
                Ok(client) => {
                    self.refresh_objects(client).await;
                    Connection::Connecting
                }
                Err(error) => Connection::Failed(error),
            };
            let delay = if connection == Connection::Connecting {
                pause_after(Duration::ZERO)
            } else {
                PROBE_INTERVAL
            };
            self.update(|snapshot| (snapshot.connection, snapshot.client) = (connection, None));
            sleep(delay).await;
        }
    }

    /// Returns when the manager stops responding.
    async fn refresh_objects(&self, mut client: Client) {
        let mut connection_number = self.snapshot.borrow().connection_number + 1;
        let (mut index, mut next_refresh_at) = (0, Instant::now());
        let mut connection = Connection::Connecting;
        let mut search: Option<AbortOnDropHandle<Option<Client>>> = None;
        loop {
            if let Some(finished) = search.take_if(|search| search.is_finished())
                && let Ok(Some(other)) = finished.await
            {
                (client, connection_number) = (other, connection_number + 1);
            }
            let mut leader_client = client.clone();
            let (local, linearizable) = futures::join!(
                timeout(PROBE_INTERVAL, read_settings(&mut client, true)),
                timeout(PROBE_INTERVAL, read_settings(&mut leader_client, false)),
            );
            let (settings, new_connection) = match (linearizable, local) {
                (Ok(Ok(settings)), _) => {
                    (client, search) = (leader_client, None);
                    (settings, Connection::Live)
                }
                (_, Ok(Ok(settings))) => {
                    search.get_or_insert_with(|| {
                        AbortOnDropHandle::new(tokio::spawn(find_leader(client.clone())))
                    });
                    let since_ms = match connection {
                        Connection::NoLeader { since_ms } => since_ms,
                        _ => client.clock().now_ms(),
                    };
                    (settings, Connection::NoLeader { since_ms })
                }
                _ => return,
            };
            let started = Instant::now();
            if settings.index != index || new_connection != connection || started >= next_refresh_at
            {
                if settings.index != index {
                    self.objects_changed.notify_one();
                }
                (index, connection) = (settings.index, new_connection);
                next_refresh_at = started + REFRESH_INTERVAL - PROBE_INTERVAL;
                let objects =
                    Box::pin(read_objects(&client, settings, connection == Connection::Live)).await;
                if objects
                    .errors
                    .iter()
                    .any(|(_, error)| error.exit == Exit::Unreachable && error.code.is_none())
                {
                    return;
                }
                self.update(|snapshot| {
                    (snapshot.objects, snapshot.connection) =
                        (Some(Arc::new(objects)), connection.clone());
                    (snapshot.client, snapshot.connection_number) =
                        (Some(client.clone()), connection_number);
                });
                sleep(pause_after(started.elapsed())).await;
            }
            let _ = timeout(PROBE_INTERVAL, self.index_advanced.notified()).await;
        }
    }

    async fn follow_events(&self) {
        let mut cursor = String::new();
        loop {
            let (mut client, number) = self.client().await;
            let mut receiver = self.snapshot.subscribe();
            let moved = async {
                receiver.wait_for(|snapshot| snapshot.connection_number != number).await.map(drop)
            };
            let result = tokio::select! {
                result = self.read_events(&mut client, &mut cursor) => result,
                _ = moved => continue,
            };
            if let Some(error) = result.err().filter(|error| error.exit == Exit::Refused) {
                self.update(|snapshot| snapshot.events_error = Some(error));
                sleep(REFRESH_INTERVAL).await;
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn read_events(&self, client: &mut Client, cursor: &mut String) -> Result<(), Error> {
        let events = Some(pb::EventQuery { after: cursor.clone(), ..Default::default() });
        let request = pb::WatchRequest {
            events,
            follow: true,
            stale: true,
            changes: true,
            ..Default::default()
        };
        let mut stream = client.watch(request).await?;
        self.snapshot.send_if_modified(|snapshot| snapshot.events_error.take().is_some());
        while let Some(response) =
            stream.message().await.map_err(|status| Error::from_status(&status))?
        {
            *cursor = response.cursor;
            self.snapshot.send_if_modified(|snapshot| {
                let is_changed = !snapshot.has_read_events || !response.events.is_empty();
                snapshot.has_read_events = true;
                for event in response.events {
                    add_event(Arc::make_mut(&mut snapshot.events), event);
                }
                is_changed
            });
            self.index_advanced.notify_one();
        }
        Ok(())
    }

    async fn refresh_warnings(&self) {
        loop {
            let (mut client, _) = self.client().await;
            // Older managers return the warnings among the alerts.
            let warnings = if client.lists_warnings() {
                // Only the leader knows the health of the other managers.
                let stale = self.snapshot.borrow().connection != Connection::Live;
                client
                    .list_warnings(pb::ListWarningsRequest { stale })
                    .await
                    .map(|response| response.warnings)
            } else {
                Ok(Vec::new())
            };
            if !warnings.as_ref().is_err_and(|error| error.exit == Exit::Unreachable) {
                let warnings = Some(Arc::new(warnings));
                self.snapshot.send_if_modified(|snapshot| {
                    std::mem::replace(&mut snapshot.warnings, warnings.clone()) != warnings
                });
            }
            sleep(2 * PROBE_INTERVAL).await;
            let _ = timeout(USAGE_INTERVAL, self.objects_changed.notified()).await;
        }
    }

    async fn refresh_summaries(&self) {
        let mut receiver = self.snapshot.subscribe();
        loop {
            let (mut client, _) = self.client().await;
            let (snapshot, started) = (receiver.borrow_and_update().clone(), Instant::now());
            let summaries = Arc::new(Box::pin(Summaries::read(&mut client, &snapshot)).await);
            self.snapshot.send_if_modified(|snapshot| {
                std::mem::replace(&mut snapshot.summaries, summaries.clone()) != summaries
            });
            sleep(pause_after(started.elapsed()).max(PROBE_INTERVAL)).await;
            drop(receiver.changed().await);
        }
    }

    async fn refresh_usage(&self) {
        loop {
            let (mut client, _) = self.client().await;
            let mut usage = HashMap::new();
            // Older managers would make all workers measure every 2 s for as long as the console is open.
            let kinds: &[bool] = if client.supports_console() { &[false, true] } else { &[] };
            for &nodes in kinds {
                let request = pb::GetUsageRequest { nodes, passive: true, ..Default::default() };
                let response = client.get_usage(request).await.unwrap_or_default();
                usage.extend(
                    response.services.into_iter().filter_map(|row| Some((row.id, row.in_use?))),
                );
                usage.extend(
                    response.nodes.into_iter().filter_map(|row| Some((row.id, row.in_use?))),
                );
            }
            // New numbers appear with the next refresh. Tabs are woken only if more or fewer objects have numbers.
            self.snapshot.send_if_modified(|snapshot| {
                std::mem::replace(&mut snapshot.usage, Arc::new(usage)).len()
                    != snapshot.usage.len()
            });
            sleep(USAGE_INTERVAL).await;
        }
    }

    /// Measures the age of second copies regularly, and the disk usage of all volumes on request.
    async fn measure_volumes(&self) {
        let (mut is_requested, mut next_full_at) = (false, Instant::now());
        loop {
            let (mut client, _) = self.client().await;
            let is_full = is_requested && Instant::now() >= next_full_at;
            // Older managers would count the files of all volumes each time.
            if is_full || client.supports_console() {
                let requested_at_ms = client.clock().now_ms();
                let request =
                    pb::ListVolumesRequest { stale: true, measured: true, only_sized: !is_full };
                let volumes = client.list_volumes(request).await.unwrap_or_default().volumes;
                self.snapshot.send_if_modified(|snapshot| {
                    let known_copies = snapshot.copied_until.len();
                    store_measurements(snapshot, &volumes, requested_at_ms, is_full);
                    is_full || known_copies != snapshot.copied_until.len()
                });
            }
            if is_full {
                next_full_at = Instant::now() + DISK_USAGE_INTERVAL;
            }
            let next_at = Instant::now() + COPY_AGE_INTERVAL;
            let request = async {
                sleep_until(next_full_at).await;
                self.disk_usage_requested.notified().await;
            };
            is_requested = timeout_at(next_at, request).await.is_ok();
        }
    }
}

fn store_measurements(
    snapshot: &mut Snapshot,
    volumes: &[pb::Volume],
    requested_at_ms: u64,
    is_full: bool,
) {
    let parts = || {
        volumes
            .iter()
            .flat_map(|volume| volume.parts.iter().map(|part| (part_name(volume, part), part)))
    };
    let earlier = |name: &str| snapshot.used_bytes.get(name).copied().filter(|_| !is_full);
    let used_bytes = parts()
        .filter_map(|(name, part)| Some((name.clone(), part.used_bytes.or(earlier(&name))?)))
        .collect();
    let copied_until = parts().filter_map(|(name, part)| {
        let copy = part.second.as_ref()?;
        Some((name, (copy.node.clone(), requested_at_ms.saturating_sub(copy.age_ms?))))
    });
    (snapshot.used_bytes, snapshot.copied_until) =
        (Arc::new(used_bytes), Arc::new(copied_until.collect()));
}

fn add_event(events: &mut VecDeque<Arc<pb::ClusterEvent>>, event: pb::ClusterEvent) {
    let is_replaced = |old: &Arc<pb::ClusterEvent>| {
        old.count >= FIRST_REPLACED_OCCURRENCE
            && (old.first_at_ms, &old.action, &old.service)
                == (event.first_at_ms, &event.action, &event.service)
    };
    if event.count > FIRST_REPLACED_OCCURRENCE
        && let Some(index) = events.iter().rposition(is_replaced)
    {
        events.remove(index);
    }
    if events.len() >= MAX_EVENTS {
        events.pop_front();
    }
    events.push_back(Arc::new(event));
}
