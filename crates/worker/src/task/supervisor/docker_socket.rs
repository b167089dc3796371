//! Manages the task's Docker socket, which is open from before the container is created until it has exited.

use std::path::PathBuf;

use super::TaskSupervisor;
use crate::docker_socket;
use crate::node::atomic_file;

impl TaskSupervisor {
    /// Opens the task's Docker socket, if its spec requests one.
    pub(super) fn open_docker_socket(&mut self) -> Result<(), atomic_file::FileError> {
        if self.docker_socket_target().is_some() {
            let manager = self.context.manager.subscribe();
            self.docker_socket = Some(docker_socket::listen(&self.node, self.task, manager)?);
        }
        Ok(())
    }

    /// Reopens the socket and replaces it in a container that a previous worker process created.
    pub(super) async fn reopen_docker_socket(&mut self) {
        let Some(target) = self.docker_socket_target() else { return };
        let reopen = async {
            let container = self.node.drivers.runtime.inspect(&self.container_id).await?;
            // A container without a PID has exited in the meantime.
            let Some(pid) = container.and_then(|container| container.pid) else { return Ok(()) };
            self.open_docker_socket()?;
            let (node, task) = (self.node.clone(), self.task);
            let replace = move || docker_socket::remount_socket(&node, task, pid, &target);
            anyhow::Ok(cluster_daemon::run_blocking(replace).await??)
        };
        if let Err(error) = reopen.await {
            let error = format!("{error:#}");
            tracing::warn!(
                error,
                "failed to reopen the Docker socket; it stays closed until the task is replaced"
            );
        }
    }

    fn docker_socket_target(&self) -> Option<PathBuf> {
        let socket = self.assignment.as_ref()?.spec.container.options.docker_socket.as_ref()?;
        Some(socket.target.clone().into())
    }
}
