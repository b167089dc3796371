//! The way up: image, network, container, start.

use std::error::Error as StdError;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::{chain, date_ms};
use cluster_image::{Image, Phase, Progress, Reference};
use cluster_model::Observed;
use cluster_model::spec::PortSpec;
use cluster_model::task::StatusReason;
use cluster_network::mesh::{HostPort, HostPortError};
use cluster_volume::backup::isolation;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::{Supervisor, WantedTask};
use crate::assignments::Assignment;
use crate::endpoints::{mesh_protocol, mesh_source};
use crate::images;
use crate::node::{Attached, NetworkError, Place};
use crate::report::Urgency;
use crate::secrets::in_volumes;
use crate::task::container;
use crate::task::ending::Ending;
use crate::task::machine::{Container, Goal};
use crate::task::shared_networks::{self, Owner};
use crate::task::status::StatusMessage;
use crate::volumes;

/// How often the progress of a pull is reported.
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);

impl Supervisor {
    pub(super) async fn ensure_image(&mut self) {
        let Some(assignment) = self.assignment.clone() else { return };
        self.report(Observed::Preparing, Urgency::Passing);
        let reference = match images::wanted(&assignment.spec.container) {
            Ok(reference) => reference,
            Err(error) => return self.reject(&error).await,
        };
        let image = &assignment.spec.container.image;
        let (mut attempts, mut delay) = (images::Attempts::default(), None);
        loop {
            match self.fetch(&reference, image, delay.is_some()).await {
                // It is no longer wanted.
                None => return,
                Some(Ok(image)) => {
                    self.image = Some(image);
                    self.facts.image = true;
                    return;
                }
                Some(Err(error)) => {
                    let container = &assignment.spec.container;
                    let here = images::loaded_here(&*self.node.parts.images, container);
                    let failure = images::pull_failure(container, here.as_ref());
                    let why = images::why_not_fetched(container, here, &error);
                    let Some(pause) = attempts.next_after(&error) else {
                        self.record.failure = Some(failure);
                        return self.reject_for(why, &error).await;
                    };
                    let why = Some(why);
                    // All attempts are one delay, whose reason is reported once.
                    if why != delay {
                        tracing::info!(image, error = why, "image not fetched; trying again");
                        let message = why
                            .as_ref()
                            .map(|why| StatusMessage::new(StatusReason::PullFailed, why));
                        self.report_with(Observed::Preparing, Urgency::Now, message);
                        delay = why;
                    }
                    if tokio::time::timeout(pause, unwanted(&mut self.wanted)).await.is_ok() {
                        return;
                    }
                }
            }
        }
    }

    /// Reports its progress; for one that is `delayed` only when data arrives.
    async fn fetch(
        &mut self,
        reference: &Reference,
        image: &str,
        delayed: bool,
    ) -> Option<Result<Image, cluster_image::Error>> {
        let node = self.node.clone();
        let mut wanted = self.wanted.clone();
        let (sender, progress) = watch::channel(Progress::default());
        let fetch = node.parts.images.ensure(reference, sender);
        tokio::pin!(fetch);
        let begun = Instant::now() + PROGRESS_PERIOD;
        let mut tick = tokio::time::interval_at(begun, PROGRESS_PERIOD);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                fetched = &mut fetch => return Some(fetched),
                () = unwanted(&mut wanted) => return None,
                _ = tick.tick() => {
                    let progress = *progress.borrow();
                    if !delayed || progress.phase != Phase::Resolving {
                        let message = StatusMessage::new(StatusReason::Pulling, describe(image, &progress));
                        self.report_with(Observed::Preparing, Urgency::Now, Some(message));
                    }
                }
            }
        }
    }

    pub(super) async fn attach(&mut self) {
        if let Some(apart) = self.apart() {
            self.attached = Some(apart);
            self.facts.attached = true;
            return;
        }
        let (node, shared) = (self.node.clone(), self.shared.clone());
        if let Some(assignment) = &self.assignment
            && let Some(service) = assignment.spec.container.options.network_owner()
        {
            let Some((owner, attached)) =
                shared.shared_networks.of_service(service, assignment.slot)
            else {
                let error = NetworkError(format!(
                    "{service}, whose network it uses, does not run on this node"
                ));
                return self.reject(&error).await;
            };
            self.network_owner = Some(owner);
            self.attached = Some(attached);
            self.facts.attached = true;
            return;
        }
        let _turn = shared.starting.acquire().await;
        match node.parts.network.attach(self.id.as_str(), self.place()).await {
            Ok(attached) => {
                self.attached = Some(attached);
                self.facts.attached = true;
            }
            Err(error) => self.reject(&error).await,
        }
    }

    /// Its place, if it is in no network.
    pub(super) fn apart(&self) -> Option<Attached> {
        Attached::apart(&self.assignment.as_ref()?.spec.container.options)
    }

    /// Where the managers put the container in the cluster's network.
    pub(super) fn place(&self) -> Option<Place> {
        self.assignment.as_ref()?.place()
    }

    pub(super) async fn create(&mut self) {
        let (Some(assignment), Some(image), Some(attached)) =
            (self.assignment.clone(), self.image.clone(), self.attached.clone())
        else {
            return;
        };
        let (node, shared) = (self.node.clone(), self.shared.clone());
        let _place = shared.starting.acquire().await;
        self.record.created = true;
        self.record.boot = cluster_runtime::boot_id().ok();
        let held = volumes::attachment(&node.data, &assignment);
        self.claims =
            held.iter().flat_map(|held| held.claim(&shared.volumes.claims, self.task)).collect();
        let (record, dir) = (self.record.clone(), node.data.task(self.task));
        let built = cluster_daemon::blocking({
            let (node, shared) = (node.clone(), shared.clone());
            move || {
                record.store(&dir)?;
                container::build(
                    &node,
                    &shared.volumes,
                    &shared.secrets,
                    &assignment,
                    &image,
                    &attached,
                )
            }
        });
        let mut spec = match built.await {
            Ok(Ok(spec)) => spec,
            Ok(Err(error)) => return self.reject(&error).await,
            Err(error) => return self.reject(&error).await,
        };
        if let Err(error) = self.open_docker_socket() {
            return self.reject(&error).await;
        }
        let owner =
            self.network_owner.map(|owner| (shared_networks::LABEL.to_owned(), owner.to_string()));
        spec.labels.extend(owner);
        self.stop_with = (spec.effective_stop_signal(), self.stop_with.1);
        if let Some(assignment) = &self.assignment {
            let grace = assignment.spec.container.stop_grace_period_ms;
            self.stop_with.1 = Duration::from_millis(grace);
        }
        let create = node.parts.runtime.create(&spec);
        match node.health.watch(format!("create of {}", self.id), create).await {
            Ok(_) => {
                self.facts.container = Container::Created;
                self.labels = spec.labels;
                // The container keeps its layers.
                self.image = None;
            }
            Err(error) => self.reject(&error).await,
        }
    }

    pub(super) async fn start(&mut self) {
        let (node, shared) = (self.node.clone(), self.shared.clone());
        if let Some(held) =
            self.assignment.as_ref().and_then(|task| volumes::attachment(&node.data, task))
        {
            // The last container of the slot may still write.
            let taken = shared.volumes.holds.take(self.task, &held);
            tokio::select! {
                () = taken => {}
                // The caller looks anew at what is wanted.
                _ = self.wanted.changed() => return,
            }
            if !self.is_remade && self.waits_for_room().await {
                return self.unmake().await;
            }
        }
        let _place = shared.starting.acquire().await;
        // Waiting for the place may have taken long: the caller looks anew at what is wanted.
        if self.wanted.has_changed().unwrap_or(false) || !self.may_begin() {
            return;
        }
        self.report(Observed::Starting, Urgency::Passing);
        let has_btrfs = |task: &Arc<Assignment>| task.volumes.iter().any(|given| given.btrfs);
        if let Some(assignment) = self.assignment.clone().filter(has_btrfs) {
            let volumes = shared.volumes.clone();
            let snapshot = move || volumes::snapshot_before_start(&volumes, &assignment);
            if let Err(error) = cluster_daemon::blocking(snapshot).await {
                return self.cannot_start(&error).await;
            }
        }
        // Not before: until now the last container of the slot may have changed them.
        let lays = |task: &Arc<Assignment>| {
            task.spec.container.options.files.iter().any(|using| using.writable)
        };
        if let Some(assignment) = self.assignment.clone().filter(lays) {
            let shared = shared.clone();
            let write = move || in_volumes::write(&shared.secrets, &shared.volumes, &assignment);
            match cluster_daemon::blocking(write).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => return self.cannot_start(&error).await,
                Err(error) => return self.cannot_start(&error).await,
            }
        }
        if let Err(error) = isolation::ensure(&shared.volumes, self.id.as_str()).await {
            return self.cannot_start(&error).await;
        }
        if let Err(error) = self.open_host_ports(false).await {
            return self.cannot_start(&error).await;
        }
        let start = node.parts.runtime.start(&self.id);
        match node.health.watch(format!("start of {}", self.id), start).await {
            Ok(_) => {
                self.facts.container = Container::Running;
                self.started = true;
                self.offer_network();
                // Before it is reported: connections follow the report.
                if let Some(ip) = self.attached.as_ref().and_then(|attached| attached.ip) {
                    node.parts.balancers.set_local(self.id.as_str(), ip, self.default_port()).await;
                }
                self.watch_start().await;
            }
            Err(error) => self.cannot_start(&error).await,
        }
    }

    /// A volume was given more room, which some kernels refuse while anybody has it mounted: only this container does,
    /// since the last one of its slot has ended.
    async fn waits_for_room(&self) -> bool {
        let only = self.claims.iter().filter(|claim| claim.is_only());
        let copies: Vec<PathBuf> = only.map(|claim| claim.copy().to_owned()).collect();
        let file_systems = self.node.parts.file_systems.clone();
        let waits = move || copies.iter().any(|copy| file_systems.waits_for_room(copy));
        !self.claims.is_empty() && cluster_daemon::blocking(waits).await.unwrap_or(false)
    }

    /// The container is made again, and its volumes grow in between.
    async fn unmake(&mut self) {
        self.is_remade = true;
        // Before it goes: a worker that is restarted in between would take it for one that has vanished.
        self.record.created = false;
        self.write_record().await;
        self.remove().await;
        if self.facts.container != Container::Absent {
            self.record.created = true;
            return self.write_record().await;
        }
        self.clear_mounts().await;
        // Its layers went with the container.
        self.facts.image = false;
    }

    /// Others may use the network of a container that has its own.
    pub(super) fn offer_network(&self) {
        let (Some(assignment), Some(attached)) = (&self.assignment, &self.attached) else { return };
        if !assignment.spec.container.options.shares_no_network() {
            let (service, slot) = (assignment.service_name.clone(), assignment.slot);
            let owner = Owner { service, slot, attached: attached.clone() };
            self.shared.shared_networks.offer(self.task, owner);
        }
    }

    async fn cannot_start(&mut self, error: &(dyn StdError + Send + Sync + 'static)) {
        // A container that never ran has nothing to be kept for.
        match self.node.parts.runtime.remove(&self.id, true).await {
            Ok(()) => self.facts.container = Container::Absent,
            Err(error) => {
                let error = &error as &dyn StdError;
                tracing::warn!(error, "a container that did not start stays for now");
            }
        }
        self.reject(error).await;
    }

    /// They lead nowhere before the container runs, and stay open as long as it does.
    pub(super) async fn open_host_ports(&self, insist: bool) -> Result<(), HostPortError> {
        let ports = match &self.assignment {
            Some(assignment) => assignment.spec.host_ports.as_slice(),
            None => &[],
        };
        if ports.is_empty() {
            return Ok(());
        }
        let port = |port: &PortSpec| HostPort {
            published: port.published,
            target: port.target,
            protocol: mesh_protocol(port.protocol),
            source: mesh_source(port.source),
        };
        let ports: Vec<HostPort> = ports.iter().map(port).collect();
        self.node.parts.balancers.open_host(self.id.as_str(), &ports, insist).await
    }

    /// It cannot be started here. The managers decide whether to try again, and where.
    async fn reject(&mut self, error: &(dyn StdError + Send + Sync + 'static)) {
        self.reject_for(chain(error), error).await;
    }

    async fn reject_for(&mut self, reason: String, cause: &(dyn StdError + Send + Sync + 'static)) {
        let ending = Ending::rejected_in_preparation(reason, cause);
        tracing::info!(error = ending.error.as_deref(), "task rejected");
        self.conclude(ending, date_ms()).await;
    }
}

/// Resolves when the task is to end, or the worker ends.
async fn unwanted(wanted: &mut watch::Receiver<WantedTask>) {
    let ends = |wanted: &WantedTask| match wanted {
        WantedTask::Assigned(assignment) => Goal::of(assignment.desired) >= Goal::Stopped,
        WantedTask::Gone => true,
    };
    // An error means that the worker is ending.
    let _ = wanted.wait_for(ends).await;
}

fn describe(image: &str, progress: &Progress) -> String {
    let mib = |bytes: u64| bytes / (1 << 20);
    match progress.phase {
        Phase::Resolving => format!("looking for image {image}"),
        Phase::Pulling | Phase::Done => format!(
            "pulling {image}: {} of {} layers, {} of {} MiB",
            progress.layers_done,
            progress.layers_total,
            mib(progress.bytes_done),
            mib(progress.bytes_total)
        ),
    }
}
