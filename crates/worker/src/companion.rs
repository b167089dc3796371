//! Supervises and upgrades companion processes. A companion is a process that the worker starts from its own executable
//! and that outlives the worker, so that it keeps serving while the worker restarts, is upgraded or crashes. A
//! [`CompanionKind`] defines its job; the two kinds are [`crate::traffic`] and [`crate::ingress`].
//!
//! *Flow*: [`Companion`] is the worker's side. It records the desired state, connects to the process or starts it, and
//! sends it the full state and then each change. [`serve`] is the side of the companion process.
//!
//! *Guarantees*: a request returns once it has taken effect in the process. A process that dies is restarted
//! immediately and receives the full desired state; only its open connections are lost.
//!
//! *Upgrades*: if the running process has a different executable, the worker renames that process's socket and starts a
//! new process. Both listen on the same sockets ([`socket_handover`]) until the new process has received the full
//! state. The old process then stops accepting, and exits when its last connection closes. If the worker dies in
//! between, the next worker resumes the upgrade.

mod link;
mod messages;
pub mod serve;
mod socket_handover;
mod start;
#[cfg(test)]
mod tests;

use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;
use tokio::process::Command;
use tokio::sync::watch;

use link::{CompanionLink, LinkError};
pub use messages::CompanionKind;
use messages::{ControlReply, ControlRequest};
use start::SocketPaths;

/// Delay after a failed attempt to connect to the process or to start it.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The worker's handle to a companion process.
pub struct Companion<K: CompanionKind> {
    socket_paths: SocketPaths,
    settings: K::Settings,
    /// A change counter, and the desired state.
    desired: Mutex<(u64, K::DesiredState)>,
    /// The connection to the current process. It is set while `desired` is locked, so that the process misses no change
    /// to the desired state.
    link: watch::Sender<Option<Arc<CompanionLink<K>>>>,
    /// Replaced processes, which accept no new connections but still serve existing ones.
    retired: Mutex<Vec<Arc<CompanionLink<K>>>>,
}

impl<K: CompanionKind> Companion<K> {
    /// Connects to the running process, or starts one.
    pub async fn start(run_dir: &Path, settings: K::Settings) -> anyhow::Result<Self> {
        Self::start_with(run_dir, settings, K::DesiredState::default(), |_| {}).await
    }

    /// Like [`Companion::start`], with an initial desired state and a callback that configures the command of a new
    /// process. The callback is used only once, so the caller must call this function again after the process has
    /// [exited](Companion::exited).
    pub async fn start_with(
        run_dir: &Path,
        settings: K::Settings,
        desired: K::DesiredState,
        configure: impl FnOnce(&mut Command),
    ) -> anyhow::Result<Self> {
        let companion = Self {
            socket_paths: SocketPaths::new::<K>(run_dir),
            settings,
            desired: Mutex::new((0, desired)),
            link: watch::Sender::new(None),
            retired: Mutex::default(),
        };
        companion.connect(configure).await?;
        Ok(companion)
    }

    /// Restarts the process whenever it exits. Never returns.
    pub async fn supervise(&self) {
        loop {
            self.exited().await;
            self.link.send_replace(None);
            tracing::warn!("the process that serves {} exited; restarting it", K::DESCRIPTION);
            while let Err(error) = self.connect(|_| {}).await {
                tracing::warn!(error = format!("{error:#}"), "{} are not served", K::DESCRIPTION);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Resolves when no process is running, also if it exited before this call.
    pub async fn exited(&self) {
        let link = self.link.borrow().clone();
        if let Some(link) = link {
            link.closed().await;
        }
    }

    /// Kills the replaced processes, which closes their connections.
    pub fn kill_retired(&self) {
        lock(&self.retired).drain(..).for_each(|link| link.kill());
    }

    /// Calls `read` with the current desired state.
    pub fn with_desired<T>(&self, read: impl FnOnce(&K::DesiredState) -> T) -> T {
        read(&lock(&self.desired).1)
    }

    /// Records a request in the desired state, and returns the link to the current process.
    fn record_and_get_link(&self, request: &K::Request) -> Option<Arc<CompanionLink<K>>> {
        let mut desired = lock(&self.desired);
        desired.0 += 1;
        K::record(&mut desired.1, request);
        self.link.borrow().clone()
    }

    /// Records a request that was sent with [`Companion::request_with_retry`], so that later processes receive it too.
    pub fn record(&self, request: &K::Request) {
        self.record_and_get_link(request);
    }

    /// Records a request and sends it. Returns `None` if no process is running. No traffic is served in that case, so
    /// the request counts as applied, and the next process receives it.
    pub async fn apply(&self, request: K::Request) -> Option<K::Reply> {
        self.record_and_get_link(&request)?.request(&request).await.ok()
    }

    /// Like [`Companion::apply`], but also sends the request to retired processes that still have connections.
    pub async fn apply_and_broadcast(&self, request: K::Request) -> Vec<K::Reply> {
        self.record(&request);
        self.broadcast(&request).await
    }

    /// Makes the process stop accepting and exit after its last connection, without starting a successor.
    pub async fn retire(&self) {
        let link = self.link.borrow().clone();
        // Rename the socket first, or the process would be mistaken for the active one.
        if let (Some(link), Ok(())) = (link, self.socket_paths.mark_replaced()) {
            link.control(ControlRequest::Retire).await;
        }
    }

    /// Retries a request until a process replies. Returns `None` if that process does not support the request.
    pub async fn request_with_retry(&self, request: &K::Request) -> Option<K::Reply> {
        loop {
            let link = self.wait_for_link().await;
            match link.request(request).await {
                Err(LinkError::Disconnected) => link.closed().await,
                reply => return reply.ok(),
            }
            tokio::task::yield_now().await;
        }
    }

    /// Sends a request to the current and the retired processes, and returns the replies of the ones that still run.
    pub async fn broadcast(&self, request: &K::Request) -> Vec<K::Reply> {
        let mut links = lock(&self.retired).clone();
        links.extend(self.link.borrow().clone());
        let replies = links.iter().map(|link| link.request(request));
        futures::future::join_all(replies).await.into_iter().flatten().collect()
    }

    async fn connect(&self, configure: impl FnOnce(&mut Command)) -> anyhow::Result<()> {
        let (link, predecessors) =
            start::connect_or_spawn::<K>(&self.socket_paths, &self.settings, configure).await?;
        let mut retired = Vec::new();
        for old in predecessors {
            // Fetch the old process's settings and desired state.
            match old.control(ControlRequest::GetState).await {
                Some(ControlReply::State { settings, desired: wanted })
                    if K::node_id(&settings) == K::node_id(&self.settings) =>
                {
                    // A worker that has just started has no desired state yet, so copy the old process's state.
                    link.replay(wanted).await;
                    retired.push(old);
                }
                _ => drop(old.control(ControlRequest::Stop).await),
            }
        }
        self.sync_state(&link).await;
        for old in &retired {
            old.control(ControlRequest::Retire).await;
        }
        // Always disable port sharing: an earlier worker may have enabled it for an upgrade, and died before disabling
        // it.
        link.control(ControlRequest::SharePorts { enabled: false }).await;
        *lock(&self.retired) = retired;
        Ok(())
    }

    /// Sends the full desired state to a process, then makes it the current process, which receives each change.
    async fn sync_state(&self, link: &Arc<CompanionLink<K>>) {
        loop {
            let (change_count, desired) = lock(&self.desired).clone();
            link.replay(desired).await;
            let desired = lock(&self.desired);
            if desired.0 == change_count {
                self.link.send_replace(Some(link.clone()));
                return;
            }
        }
    }

    /// Waits until a process is connected, and returns its link.
    async fn wait_for_link(&self) -> Arc<CompanionLink<K>> {
        let mut link = self.link.subscribe();
        loop {
            let current = link.borrow_and_update().clone();
            if let Some(link) = current.filter(|link| !link.is_closed()) {
                return link;
            }
            // The channel never closes, because `self` owns the sender.
            let _ = link.changed().await;
        }
    }
}

/// Stops all processes of this kind that have a socket in `run_dir`, which closes their connections. Waits until they
/// have closed their control connections, and returns how many there were. A running worker would start a new process.
pub async fn stop_all<K: CompanionKind>(run_dir: &Path) -> usize {
    let sockets = SocketPaths::new::<K>(run_dir);
    let mut links = sockets.connect_replaced::<K>().await;
    links.extend(CompanionLink::connect(&sockets.current()).await);
    for link in &links {
        link.stop().await;
    }
    links.len()
}

/// Fetches the listening sockets of the processes in `run_dir`. Each process hands over only as many sockets as fit in
/// one reply. A process that does not hand them over is killed, which frees its ports.
pub async fn fetch_listeners<K: CompanionKind>(run_dir: &Path) -> Vec<TcpListener> {
    let sockets = SocketPaths::new::<K>(run_dir);
    let mut listeners = Vec::new();
    for socket in [sockets.current()].into_iter().chain(sockets.replaced()) {
        let Ok(link) = CompanionLink::<K>::connect(&socket).await else { continue };
        tokio::select! {
            received = tokio::task::spawn_blocking(move || socket_handover::fetch_listeners(&socket, 1)) => match received {
                Ok(Ok(received)) => listeners.extend(received),
                _ => link.kill(),
            },
            () = link.kill_after_timeout() => {}
        }
    }
    listeners
}

/// The error of a one-off request to a companion.
#[derive(Debug, thiserror::Error)]
pub enum CompanionRequestError {
    #[error("connecting to {}", socket.display())]
    Connect {
        socket: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Link(#[from] LinkError),
}

/// Sends one request to the process in `run_dir`, whether or not a worker is running.
pub async fn request<K: CompanionKind>(
    run_dir: &Path,
    request: &K::Request,
) -> Result<K::Reply, CompanionRequestError> {
    let socket = SocketPaths::new::<K>(run_dir).current();
    let link = CompanionLink::<K>::connect(&socket).await;
    let link = link.map_err(|source| CompanionRequestError::Connect { socket, source })?;
    Ok(link.request(request).await?)
}
