//! The task's Docker socket, from before its container is made until that has ended.

use std::path::PathBuf;

use super::Supervisor;
use crate::docker_socket;
use crate::node::durable;

impl Supervisor {
    /// Does nothing for a task that asks for none.
    pub(super) fn open_docker_socket(&mut self) -> Result<(), durable::Error> {
        if self.docker_target().is_some() {
            let manager = self.shared.manager.subscribe();
            self.docker_socket = Some(docker_socket::listen(&self.node, self.task, manager)?);
        }
        Ok(())
    }

    /// For a container that an earlier worker made.
    pub(super) async fn renew_docker_socket(&mut self) {
        let Some(target) = self.docker_target() else { return };
        let renewed = async {
            let container = self.node.parts.runtime.inspect(&self.id).await?;
            // Without a process it has ended meanwhile.
            let Some(pid) = container.and_then(|container| container.pid) else { return Ok(()) };
            self.open_docker_socket()?;
            let (node, task) = (self.node.clone(), self.task);
            let replace = move || docker_socket::replace(&node, task, pid, &target);
            anyhow::Ok(cluster_daemon::blocking(replace).await??)
        };
        if let Err(error) = renewed.await {
            let error = format!("{error:#}");
            tracing::warn!(error, "a task's Docker socket stays closed until the task is replaced");
        }
    }

    fn docker_target(&self) -> Option<PathBuf> {
        let socket = self.assignment.as_ref()?.spec.container.options.docker_socket.as_ref()?;
        Some(socket.target.clone().into())
    }
}
