//! Task startup: pulls the image, attaches the network, and creates and starts the container.

use std::error::Error as StdError;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{error_chain, unix_time_ms};
use cluster_image::{Image, ImageReference, PullPhase, PullProgress};
use cluster_model::ObservedState;
use cluster_model::spec::PortSpec;
use cluster_model::task::StatusReason;
use cluster_network::mesh::{HostPort, HostPortError};
use cluster_volume::backup::isolation;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::{DesiredTask, TaskSupervisor};
use crate::assignments::Assignment;
use crate::endpoints::{client_address_mode, mesh_protocol};
use crate::images;
use crate::node::{NetworkAssignment, NetworkAttachment, NetworkError, container_id};
use crate::report::ReportUrgency;
use crate::secrets::volume_files;
use crate::task::exit::TaskExit;
use crate::task::shared_networks::{self, NetworkOwner};
use crate::task::state_machine::{ContainerPhase, TaskGoal};
use crate::task::status::StatusMessage;
use crate::task::{container, sandbox};
use crate::volumes;

/// Interval between progress reports during an image pull.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl TaskSupervisor {
    pub(super) async fn ensure_image(&mut self) {
        let Some(assignment) = self.assignment.clone() else { return };
        self.report(ObservedState::Preparing, ReportUrgency::Transient);
        let reference = match images::pinned_reference(&assignment.spec.container) {
            Ok(reference) => reference,
            Err(error) => return self.reject(&error).await,
        };
        let image = &assignment.spec.container.image;
        let (mut pull_backoff, mut reported_reason) = (images::PullBackoff::default(), None);
        loop {
            match self.pull_image(&reference, image, reported_reason.is_some()).await {
                // The task was stopped during the pull.
                None => return,
                Some(Ok(image)) => {
                    self.image = Some(image);
                    self.facts.has_image = true;
                    return;
                }
                Some(Err(error)) => {
                    let container = &assignment.spec.container;
                    let local_digest = images::loaded_digest(&*self.node.drivers.images, container);
                    let failure =
                        images::classify_pull_failure(container, local_digest.as_ref(), &error);
                    let reason = images::explain_pull_failure(container, local_digest, &error);
                    let Some(delay) = pull_backoff.next_delay(&error) else {
                        self.record.failure = failure;
                        return self.reject_with_reason(reason, &error).await;
                    };
                    let reason = Some(reason);
                    // Report the reason only when it changes, not on every retry.
                    if reason != reported_reason {
                        tracing::info!(image, error = reason, "failed to pull the image; retrying");
                        let message = reason
                            .as_ref()
                            .map(|reason| StatusMessage::new(StatusReason::PullFailed, reason));
                        self.report_with_message(
                            ObservedState::Preparing,
                            ReportUrgency::Immediate,
                            message,
                        );
                        reported_reason = reason;
                    }
                    if tokio::time::timeout(delay, stop_requested(&mut self.desired)).await.is_ok()
                    {
                        return;
                    }
                }
            }
        }
    }

    /// Pulls the image and reports progress. A retry reports progress only once data arrives, so that the previous
    /// error stays in the task's status. Returns `None` if the task is stopped in the meantime.
    async fn pull_image(
        &mut self,
        reference: &ImageReference,
        image: &str,
        is_retry: bool,
    ) -> Option<Result<Image, cluster_image::ImageError>> {
        let node = self.node.clone();
        let mut desired = self.desired.clone();
        let (sender, progress) = watch::channel(PullProgress::default());
        let pull = node.drivers.images.ensure(reference, sender);
        tokio::pin!(pull);
        let first_tick = Instant::now() + PROGRESS_INTERVAL;
        let mut tick = tokio::time::interval_at(first_tick, PROGRESS_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                result = &mut pull => return Some(result),
                () = stop_requested(&mut desired) => return None,
                _ = tick.tick() => {
                    let progress = progress.borrow().clone();
                    if !is_retry || progress.phase != PullPhase::Resolving {
                        let message = StatusMessage::new(StatusReason::Pulling, describe_progress(image, &progress));
                        self.report_with_message(ObservedState::Preparing, ReportUrgency::Immediate, Some(message));
                    }
                }
            }
        }
    }

    pub(super) async fn attach_network(&mut self) {
        if let Some(attachment) = self.host_or_none_attachment() {
            self.network_attachment = Some(attachment);
            self.facts.attached = true;
            return;
        }
        let (node, context) = (self.node.clone(), self.context.clone());
        if let Some(assignment) = &self.assignment
            && let Some(service) = assignment.spec.container.options.network_owner()
        {
            let Some((owner, attachment)) =
                context.shared_networks.find_by_service(service, assignment.slot)
            else {
                let error = NetworkError(format!(
                    "{service}, whose network it uses, does not run on this node"
                ));
                return self.reject(&error).await;
            };
            let container = node.drivers.runtime.inspect(&container_id(owner)).await.ok().flatten();
            if container.is_some_and(|container| sandbox::address(&container.labels).is_some()) {
                let error = NetworkError(format!(
                    "{service} runs in runsc, so its network cannot be shared"
                ));
                return self.reject(&error).await;
            }
            self.network_owner = Some(owner);
            self.network_attachment = Some(attachment);
            self.facts.attached = true;
            return;
        }
        let _permit = context.start_permits.acquire().await;
        match node
            .drivers
            .network
            .attach(self.container_id.as_str(), self.network_assignment())
            .await
        {
            Ok(attachment) => {
                self.network_attachment = Some(attachment);
                self.facts.attached = true;
            }
            Err(error) => self.reject(&error).await,
        }
    }

    /// Returns the attachment of a task that uses the host network or no network.
    pub(super) fn host_or_none_attachment(&self) -> Option<NetworkAttachment> {
        NetworkAttachment::for_host_or_none(&self.assignment.as_ref()?.spec.container.options)
    }

    /// Returns the container's addresses and DNS settings in the cluster's networks, as assigned by the managers.
    pub(super) fn network_assignment(&self) -> Option<NetworkAssignment> {
        self.assignment.as_ref()?.network_assignment()
    }

    pub(super) async fn create_container(&mut self) {
        let (Some(assignment), Some(image), Some(network)) =
            (self.assignment.clone(), self.image.clone(), self.network_attachment.clone())
        else {
            return;
        };
        let (node, context) = (self.node.clone(), self.context.clone());
        let _permit = context.start_permits.acquire().await;
        self.record.created = true;
        self.record.boot_id = cluster_runtime::boot_id().ok();
        let attachment = volumes::attachment(&node.data, &assignment);
        self.mount_refs = attachment
            .iter()
            .flat_map(|attachment| {
                attachment.acquire_mount_refs(&context.volumes.mount_refs, self.task)
            })
            .collect();
        let (record, dir) = (self.record.clone(), node.data.task_dir(self.task));
        let build = cluster_daemon::run_blocking({
            let (node, context) = (node.clone(), context.clone());
            move || {
                record.store(&dir)?;
                container::build(
                    &node,
                    &context.volumes,
                    &context.secrets,
                    &assignment,
                    &image,
                    &network,
                )
            }
        });
        let mut spec = match build.await {
            Ok(Ok(spec)) => spec,
            Ok(Err(error)) => return self.reject(&error).await,
            Err(error) => return self.reject(&error).await,
        };
        if let Err(error) = self.open_docker_socket() {
            return self.reject(&error).await;
        }
        let owner = self
            .network_owner
            .map(|owner| (shared_networks::NETWORK_OWNER_LABEL.to_owned(), owner.to_string()));
        spec.labels.extend(owner);
        self.stop_config = (spec.effective_stop_signal(), self.stop_config.1);
        if let Some(assignment) = &self.assignment {
            let grace = assignment.spec.container.stop_grace_period_ms;
            self.stop_config.1 = Duration::from_millis(grace);
        }
        let create = node.drivers.runtime.create(&spec);
        match node.health.track_call(format!("create of {}", self.container_id), create).await {
            Ok(_) => {
                self.facts.container = ContainerPhase::Created;
                self.labels = spec.labels;
                // The container now holds its own reference to the image layers.
                self.image = None;
            }
            Err(error) => self.reject(&error).await,
        }
    }

    pub(super) async fn start_container(&mut self) {
        let (node, context) = (self.node.clone(), self.context.clone());
        if let Some(attachment) =
            self.assignment.as_ref().and_then(|task| volumes::attachment(&node.data, task))
        {
            // The slot's previous container may still be writing to the volumes.
            let acquired = context.volumes.attachments.attach(self.task, &attachment);
            tokio::select! {
                () = acquired => {}
                // The main loop re-evaluates the desired state.
                _ = self.desired.changed() => return,
            }
            if !self.was_recreated_for_resize && self.has_pending_resize().await {
                return self.remove_for_resize().await;
            }
        }
        let _permit = context.start_permits.acquire().await;
        // Acquiring the permit may have taken a long time. If the desired state has changed since, the main loop
        // decides again.
        if self.desired.has_changed().unwrap_or(false) || !self.may_start() {
            return;
        }
        self.report(ObservedState::Starting, ReportUrgency::Transient);
        let has_btrfs = |task: &Arc<Assignment>| task.volumes.iter().any(|volume| volume.btrfs);
        if let Some(assignment) = self.assignment.clone().filter(has_btrfs) {
            let volumes = context.volumes.clone();
            let snapshot = move || volumes::snapshot_before_start(&volumes, &assignment);
            if let Err(error) = cluster_daemon::run_blocking(snapshot).await {
                return self.fail_start(&error).await;
            }
        }
        // Write the writable files only now, because the slot's previous container could modify them until it exited.
        let has_writable_files = |task: &Arc<Assignment>| {
            task.spec.container.options.files.iter().any(|file| file.writable)
        };
        if let Some(assignment) = self.assignment.clone().filter(has_writable_files) {
            let context = context.clone();
            let write =
                move || volume_files::write(&context.secrets, &context.volumes, &assignment);
            match cluster_daemon::run_blocking(write).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return self.fail_start(&error).await,
                Err(error) => return self.fail_start(&error).await,
            }
        }
        if let Err(error) =
            isolation::ensure_isolated(&context.volumes, self.container_id.as_str()).await
        {
            return self.fail_start(&error).await;
        }
        if let Err(error) = self.open_host_ports(false).await {
            return self.fail_start(&error).await;
        }
        let start = node.drivers.runtime.start(&self.container_id);
        match node.health.track_call(format!("start of {}", self.container_id), start).await {
            Ok(_) => {
                self.facts.container = ContainerPhase::Running;
                self.started = true;
                self.register_network();
                // Register the address before reporting the task as running, because load balancers then send it
                // connections.
                if let Some(ip) = self.network_attachment.as_ref().and_then(|network| network.ip) {
                    node.drivers
                        .balancers
                        .register_local_task(self.container_id.as_str(), ip, self.default_port())
                        .await;
                }
                self.start_monitoring().await;
            }
            Err(error) => self.fail_start(&error).await,
        }
    }

    /// Returns whether a volume has a pending resize that only this container's mount blocks. Some kernels refuse to
    /// grow a mounted file system. The slot's previous container has exited by now, so removing this container lets the
    /// resize proceed.
    async fn has_pending_resize(&self) -> bool {
        let exclusive = self.mount_refs.iter().filter(|mount_ref| mount_ref.is_exclusive());
        let dirs: Vec<PathBuf> =
            exclusive.map(|mount_ref| mount_ref.copy_dir().to_owned()).collect();
        let file_systems = self.node.drivers.file_systems.clone();
        let is_pending = move || dirs.iter().any(|dir| file_systems.is_resize_pending(dir));
        !self.mount_refs.is_empty()
            && cluster_daemon::run_blocking(is_pending).await.unwrap_or(false)
    }

    /// Removes the container, so that its volumes are resized before it is created again.
    async fn remove_for_resize(&mut self) {
        self.was_recreated_for_resize = true;
        // Update the record first, or a worker that restarts in between would report the container as vanished.
        self.record.created = false;
        self.write_record().await;
        self.remove_container().await;
        if self.facts.container != ContainerPhase::Absent {
            self.record.created = true;
            return self.write_record().await;
        }
        self.release_mounts().await;
        // Removing the container also released its image layers.
        self.facts.has_image = false;
    }

    /// Lets other containers join this container's network, if it has its own.
    pub(super) fn register_network(&self) {
        let (Some(assignment), Some(network)) = (&self.assignment, &self.network_attachment) else {
            return;
        };
        if !assignment.spec.container.options.lacks_cluster_network() {
            let (service, slot) = (assignment.service_name.clone(), assignment.slot);
            let owner = NetworkOwner { service, slot, attachment: network.clone() };
            self.context.shared_networks.register(self.task, owner);
        }
    }

    async fn fail_start(&mut self, error: &(dyn StdError + Send + Sync + 'static)) {
        // A container that never ran has no output to retain.
        match self.node.drivers.runtime.remove(&self.container_id, true).await {
            Ok(()) => self.facts.container = ContainerPhase::Absent,
            Err(error) => {
                let error = &error as &dyn StdError;
                tracing::warn!(error, "failed to remove a container that did not start");
            }
        }
        self.reject(error).await;
    }

    /// Opens the task's host ports. They forward no traffic until the container is running, and stay open while it
    /// runs.
    pub(super) async fn open_host_ports(&self, keep_retrying: bool) -> Result<(), HostPortError> {
        let ports = match &self.assignment {
            Some(assignment) => assignment.spec.host_ports.as_slice(),
            None => &[],
        };
        if ports.is_empty() {
            return Ok(());
        }
        let to_host_port = |port: &PortSpec| HostPort {
            published: port.published,
            target: port.target,
            protocol: mesh_protocol(port.protocol),
            source: client_address_mode(port.source),
        };
        let ports: Vec<HostPort> = ports.iter().map(to_host_port).collect();
        self.node
            .drivers
            .balancers
            .open_host_ports(self.container_id.as_str(), &ports, keep_retrying)
            .await
    }

    /// Reports that the task cannot start on this node. The managers decide whether and where to retry.
    async fn reject(&mut self, error: &(dyn StdError + Send + Sync + 'static)) {
        self.reject_with_reason(error_chain(error), error).await;
    }

    async fn reject_with_reason(
        &mut self,
        reason: String,
        cause: &(dyn StdError + Send + Sync + 'static),
    ) {
        let task_exit = TaskExit::rejected_in_preparation(reason, cause);
        tracing::info!(error = task_exit.error.as_deref(), "task rejected");
        self.release_and_report(task_exit, unix_time_ms()).await;
    }
}

/// Waits until the task should stop or the worker shuts down.
async fn stop_requested(desired: &mut watch::Receiver<DesiredTask>) {
    let should_stop = |desired: &DesiredTask| match desired {
        DesiredTask::Assigned(assignment) => {
            TaskGoal::from_desired(assignment.desired) >= TaskGoal::Stopped
        }
        DesiredTask::Unassigned => true,
    };
    // An error means that the worker is shutting down.
    let _ = desired.wait_for(should_stop).await;
}

fn describe_progress(image: &str, progress: &PullProgress) -> String {
    let mib = |bytes: u64| bytes / (1 << 20);
    match progress.phase {
        PullPhase::Resolving => format!("looking for image {image}"),
        PullPhase::Pulling | PullPhase::Done => format!(
            "{}: {} of {} layers, {} of {} MiB",
            match &progress.peer {
                Some(peer) => format!("fetching {image} from {peer}"),
                None => format!("pulling {image}"),
            },
            progress.layers_done,
            progress.layers_total,
            mib(progress.bytes_done),
            mib(progress.bytes_total)
        ),
    }
}
