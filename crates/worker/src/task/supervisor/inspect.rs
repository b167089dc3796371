//! Synchronizes the supervisor with the container state that the runtime reports.

use std::time::Duration;

use cluster_daemon::unix_time_ms;
use cluster_runtime::{ContainerExit, ContainerState};
use cluster_volume::storage::attachments::{self, VolumeAttachment};

use super::TaskSupervisor;
use crate::task::container::{STOP_GRACE_LABEL, STOP_SIGNAL_LABEL};
use crate::task::exit::TaskExit;
use crate::task::shared_networks;
use crate::task::state_machine::ContainerPhase;

impl TaskSupervisor {
    pub(super) async fn handle_exit(&mut self, result: cluster_runtime::Result<ContainerExit>) {
        match result {
            Ok(exit) => {
                self.exit = Some(exit);
                self.facts.container = ContainerPhase::Exited;
                self.probe_runner = None;
                self.listener_wait = None;
                self.stop_deadline = None;
            }
            Err(error) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to wait for the container"
                );
                self.inspect_container().await;
            }
        }
    }

    /// Refreshes the container's state, retrying until the runtime responds.
    pub(super) async fn inspect_container(&mut self) {
        loop {
            let inspect = self.node.drivers.runtime.inspect(&self.container_id);
            match self
                .node
                .health
                .track_call(format!("inspect of {}", self.container_id), inspect)
                .await
            {
                Ok(Some(container)) => {
                    self.update_from_container(&container);
                    // Back off to avoid a busy loop if inspections succeed but the runtime call that led to this
                    // inspection keeps failing.
                    tokio::time::sleep(self.backoff.next_delay()).await;
                    return;
                }
                Ok(None) => {
                    self.facts.container = ContainerPhase::Absent;
                    if !self.facts.finalized && self.record.created {
                        let vanished = TaskExit::vanished(self.record.host_has_rebooted());
                        self.release_and_report(vanished, unix_time_ms()).await;
                    }
                    return;
                }
                Err(error) => {
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "failed to inspect the container"
                    );
                    tokio::time::sleep(self.backoff.next_delay()).await;
                }
            }
        }
    }

    pub(super) fn update_from_container(&mut self, container: &cluster_runtime::ObservedContainer) {
        self.started |= container.started_unix_ms.is_some();
        self.started_unix_ms = container.started_unix_ms;
        self.labels.clone_from(&container.labels);
        self.facts.container = match container.state {
            ContainerState::Created => ContainerPhase::Created,
            ContainerState::Running => ContainerPhase::Running,
            ContainerState::Exited(exit) => {
                self.exit = Some(exit);
                ContainerPhase::Exited
            }
        };
        self.started |= container.state == ContainerState::Running;
        let attachment = VolumeAttachment::from_label(container.labels.get(attachments::LABEL));
        // Also claim the volumes of a container that exited while the worker was down. They are released when the task
        // is finalized.
        if let Some(attachment) = attachment.filter(|_| !self.facts.finalized) {
            self.mount_refs =
                attachment.acquire_mount_refs(&self.context.volumes.mount_refs, self.task);
        }
        let label = |key: &str| container.labels.get(key);
        self.network_owner =
            label(shared_networks::NETWORK_OWNER_LABEL).and_then(|task| task.parse().ok());
        if let Some(signal) = label(STOP_SIGNAL_LABEL).and_then(|text| text.parse().ok()) {
            self.stop_config.0 = signal;
        }
        if let Some(grace_ms) = label(STOP_GRACE_LABEL).and_then(|text| text.parse().ok()) {
            self.stop_config.1 = Duration::from_millis(grace_ms);
        }
    }
}
