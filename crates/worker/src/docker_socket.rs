//! The Docker socket of a task: a per-task Unix socket whose connections are proxied to a manager. Only the manager
//! authorizes the task's requests.
//!
//! *Flow*: the socket is in a directory that only root can access, and is bind-mounted into the container, where every
//! user may open it. The listener closes when the worker exits, and connections are refused until the restarted worker
//! has mounted a new socket in its place.
//!
//! *Guarantees*: the number of open connections is bounded; further connections wait in the accept queue. All
//! connections close when the [`DockerSocketGuard`] is dropped.

mod proxy;
mod remount;

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::unix;
use cluster_model::TaskId;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

pub use self::proxy::{ManagerProxy, ProxyTarget, SessionManager};
use crate::node::Node;
use crate::node::atomic_file::{self, io_context};
use crate::node::data_dir::DataDir;

/// Maximum number of connections to one task's socket: as many as the concurrent requests and streams that a manager
/// allows the task, plus some idle keep-alive connections.
const CONNECTIONS_MAX: usize = 640;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves a task's Docker socket until this guard is dropped.
pub struct DockerSocketGuard {
    _accept_task: AbortOnDropHandle<()>,
}

/// Returns the socket path for this start of the worker. Sockets of earlier starts remain until they are unmounted.
pub fn socket_path(node: &Node, task: TaskId) -> PathBuf {
    node.data.docker_socket_dir(task).join(format!("{}.sock", node.boot_count))
}

pub fn listen(
    node: &Node,
    task: TaskId,
    manager: watch::Receiver<Option<SessionManager>>,
) -> Result<DockerSocketGuard, atomic_file::FileError> {
    let dir = node.data.docker_socket_dir(task);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    created.map_err(io_context("creating", &dir))?;
    let path = socket_path(node, task);
    let owner = nix::unistd::Uid::effective().as_raw();
    let listener = unix::listen_for_uid(&path, owner).map_err(io_context("listening at", &path))?;
    fs::set_permissions(&path, Permissions::from_mode(0o666))
        .map_err(io_context("setting the mode of", &path))?;
    let accept_task = tokio::spawn(accept_loop(
        listener,
        Arc::new(ManagerProxy::new(ProxyTarget::DockerApi(task), manager)),
    ));
    Ok(DockerSocketGuard { _accept_task: AbortOnDropHandle::new(accept_task) })
}

/// Mounts the socket from [`listen`] into the container of process `pid`, replacing an earlier worker's socket.
/// Blocking.
pub fn remount_socket(node: &Node, task: TaskId, pid: u32, target: &Path) -> io::Result<()> {
    let current = socket_path(node, task);
    let paths = fs::read_dir(node.data.docker_socket_dir(task))?.map(|entry| Ok(entry?.path()));
    let mut stale = paths.collect::<io::Result<Vec<_>>>()?;
    stale.retain(|path| *path != current);
    remount::replace(pid, target, &stale, &current)?;
    stale.iter().try_for_each(fs::remove_file)
}

/// Removes a task's sockets after its container has exited. Blocking.
pub fn remove_sockets(data: &DataDir, task: TaskId) {
    match fs::remove_dir_all(data.docker_socket_dir(task)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, "failed to remove a task's Docker socket");
        }
        _ => {}
    }
}

pub async fn accept_loop(listener: UnixListener, proxy: Arc<ManagerProxy>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((client, _)) => drop(connections.spawn(proxy.clone().serve(client))),
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            },
        }
    }
}
