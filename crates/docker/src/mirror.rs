//! A local mirror of the cluster's services, tasks and workers. It is updated through the streaming RPC `Watch`, so
//! that polling clients put no load on the managers.
//!
//! *On failure* the snapshot is discarded and reloaded. Requests wait for the new snapshot and never get a stale one.
//! The snapshot is also discarded after a period without requests.

mod snapshot;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cluster_pb::control::v1::WatchRequest;
use cluster_wire::{ApiError, Code};
use futures::StreamExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::control::Control;
use crate::error::DockerError;

pub use snapshot::ClusterSnapshot;

/// Maximum time that a request waits for a snapshot. This is long enough for a leader election.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(15);
const WRITE_VISIBILITY_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Time without requests after which the watch stops. This exceeds common polling intervals: 15 s for Traefik and one
/// minute for Prometheus.
const IDLE_TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Clone)]
pub struct ClusterMirror(Arc<MirrorInner>);

struct MirrorInner {
    control: Arc<dyn Control>,
    state: watch::Sender<MirrorState>,
    /// Time of the last request, or `None` if the watch task is not running.
    last_used: Mutex<Option<Instant>>,
}

#[derive(Clone)]
enum MirrorState {
    Loading,
    Current(Arc<ClusterSnapshot>),
    Failed(ApiError),
}

impl ClusterMirror {
    pub fn new(control: Arc<dyn Control>) -> Self {
        let state = watch::Sender::new(MirrorState::Loading);
        Self(Arc::new(MirrorInner { control, state, last_used: Mutex::new(None) }))
    }

    pub async fn objects(&self) -> Result<Arc<ClusterSnapshot>, DockerError> {
        self.wait_for_snapshot(SNAPSHOT_TIMEOUT, |_| true).await
    }

    /// Waits until a write is visible in the mirror, so that the client reads its own write. Errors are ignored,
    /// because the write has already succeeded.
    pub async fn wait_until_visible(&self, is_visible: impl Fn(&ClusterSnapshot) -> bool) {
        let _ = self.wait_for_snapshot(WRITE_VISIBILITY_TIMEOUT, is_visible).await;
    }

    /// Waits for a snapshot whose Raft log index differs from that of `previous`.
    pub async fn next_snapshot(
        &self,
        previous: &ClusterSnapshot,
    ) -> Result<Arc<ClusterSnapshot>, DockerError> {
        loop {
            // Each iteration resets the idle timeout.
            let next = self
                .wait_for_snapshot(SNAPSHOT_TIMEOUT, |objects| objects.index != previous.index)
                .await;
            if next.is_ok() || !matches!(*self.0.state.borrow(), MirrorState::Current(_)) {
                return next;
            }
        }
    }

    async fn wait_for_snapshot(
        &self,
        max_wait: Duration,
        predicate: impl Fn(&ClusterSnapshot) -> bool,
    ) -> Result<Arc<ClusterSnapshot>, DockerError> {
        if self.0.last_used().replace(Instant::now()).is_none() {
            tokio::spawn(self.0.clone().run_watch());
        }
        let mut states = self.0.state.subscribe();
        let ends_wait = |state: &MirrorState| match state {
            MirrorState::Loading => false,
            MirrorState::Current(objects) => predicate(objects),
            MirrorState::Failed(failure) => !failure.code.is_retryable(),
        };
        let state = timeout(max_wait, states.wait_for(ends_wait)).await;
        let state = state.ok().and_then(Result::ok).map(|state| state.clone());
        match state.unwrap_or_else(|| self.0.state.borrow().clone()) {
            MirrorState::Current(objects) if predicate(&objects) => Ok(objects),
            MirrorState::Failed(failure) => Err(failure.into()),
            _ => {
                Err(ApiError::new(Code::Busy, "no manager has sent the cluster's state yet").into())
            }
        }
    }
}

impl MirrorInner {
    fn last_used(&self) -> MutexGuard<'_, Option<Instant>> {
        self.last_used.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn run_watch(self: Arc<Self>) {
        let watch_loop = async {
            loop {
                let failure = self.watch_once().await.err();
                self.state.send_replace(failure.map_or(MirrorState::Loading, MirrorState::Failed));
                sleep(RETRY_DELAY).await;
            }
        };
        tokio::select! {
            () = watch_loop => {}
            () = self.wait_until_idle() => {}
        }
    }

    async fn wait_until_idle(&self) {
        loop {
            sleep(IDLE_TIMEOUT).await;
            let mut last_used = self.last_used();
            if last_used.is_none_or(|at| at.elapsed() >= IDLE_TIMEOUT) {
                self.state.send_replace(MirrorState::Loading);
                *last_used = None;
                return;
            }
        }
    }

    async fn watch_once(&self) -> Result<(), ApiError> {
        let request =
            WatchRequest { objects: true, revisions: true, follow: true, ..Default::default() };
        let mut responses = self.control.watch(request).await?;
        let mut objects = ClusterSnapshot::default();
        while let Some(response) = responses.next().await.transpose()? {
            let is_current = response.current;
            objects.apply(response);
            if is_current {
                self.state.send_replace(MirrorState::Current(Arc::new(objects.clone())));
            }
        }
        Ok(())
    }
}
