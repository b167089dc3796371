//! The Docker socket of a task: a socket of its own, whose connections go to a manager. What the task may do there is the
//! manager's decision alone.
//!
//! *Flow*: the socket lies in a folder that only root can enter, and is mounted into the container, whose every user may
//! open it. It dies with the worker, and connections are refused until the next one has mounted a new one in its place.
//! *Guarantees*: open connections are bounded; more wait to be accepted. All end when [`Listening`] is dropped.

mod passing;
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

pub use self::passing::Manager;
use self::passing::Way;
use crate::node::Node;
use crate::node::data_dir::DataDir;
use crate::node::durable::{self, at};

/// The requests and streams that managers allow a socket, and some kept connections.
const CONNECTIONS_MAX: usize = 640;
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

pub struct Listening {
    _accepting: AbortOnDropHandle<()>,
}

/// Where this start of the worker has the socket. Earlier ones stay until they are no longer mounted.
pub fn path(node: &Node, task: TaskId) -> PathBuf {
    node.data.docker_sockets(task).join(format!("{}.sock", node.boot))
}

pub fn listen(
    node: &Node,
    task: TaskId,
    manager: watch::Receiver<Option<Manager>>,
) -> Result<Listening, durable::Error> {
    let folder = node.data.docker_sockets(task);
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    made.map_err(at("creating", &folder))?;
    let path = path(node, task);
    let owner = nix::unistd::Uid::effective().as_raw();
    let listener = unix::listen_for(&path, owner).map_err(at("listening at", &path))?;
    fs::set_permissions(&path, Permissions::from_mode(0o666))
        .map_err(at("setting the mode of", &path))?;
    let accepting = tokio::spawn(accept(listener, Arc::new(Way::new(task, manager))));
    Ok(Listening { _accepting: AbortOnDropHandle::new(accepting) })
}

/// Gives the container of this process the socket of [`listen`], in place of that of an earlier worker. Blocking.
pub fn replace(node: &Node, task: TaskId, pid: u32, target: &Path) -> io::Result<()> {
    let new = path(node, task);
    let all = fs::read_dir(node.data.docker_sockets(task))?.map(|entry| Ok(entry?.path()));
    let mut earlier = all.collect::<io::Result<Vec<_>>>()?;
    earlier.retain(|path| *path != new);
    remount::replace(pid, target, &earlier, &new)?;
    earlier.iter().try_for_each(fs::remove_file)
}

/// Once the container has ended. Blocking.
pub fn discard(data: &DataDir, task: TaskId) {
    match fs::remove_dir_all(data.docker_sockets(task)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, "the Docker socket of a task stays behind");
        }
        _ => {}
    }
}

async fn accept(listener: UnixListener, way: Arc<Way>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((program, _)) => drop(connections.spawn(way.clone().pass_on(program))),
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            },
        }
    }
}
