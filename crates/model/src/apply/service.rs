//! Creates, updates and removes services, and allocates their published ports.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::mutants::{Mutant, is};

use super::ingress::has_routing_changed;
use super::{ApplyContext, job};
use crate::command::{ApplyError, ApplyReply};
use crate::event::{EventDetail, EventKind};
use crate::follow::{FOLLOW_LABEL, FollowCheck, SEEN_LABEL};
use crate::id::{ServiceId, TaskId};
use crate::service::{REVISIONS_KEPT, Revision, RolloutKind, Service};
use crate::spec::{NodePort, PortSpec, ServiceSpec, TransportProtocol};
use crate::task::{DesiredState, Task, TaskReason};
use crate::validate;

/// Range of the published ports that are allocated when a spec requests port 0.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30000..=32767;
const FOLLOWED_TAG: &str = "followed its tag";

impl ApplyContext<'_> {
    pub(super) fn create_service(
        &mut self,
        id: ServiceId,
        spec: &Arc<ServiceSpec>,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        self.put_new_service(id, spec, at_ms, None)?;
        Ok(ApplyReply::Service { id, version: self.index })
    }

    /// Creates a job that a schedule launches, and returns its name.
    pub(super) fn create_child_job(
        &mut self,
        id: ServiceId,
        spec: &Arc<ServiceSpec>,
        at_ms: u64,
        parent: ServiceId,
    ) -> Result<String, ApplyError> {
        self.put_new_service(id, spec, at_ms, Some(parent))?;
        Ok(spec.name.clone())
    }

    fn put_new_service(
        &mut self,
        id: ServiceId,
        spec: &Arc<ServiceSpec>,
        at_ms: u64,
        parent: Option<ServiceId>,
    ) -> Result<(), ApplyError> {
        validate::service(spec).map_err(ApplyError::Invalid)?;
        let spec = &self.resolve_files(spec)?;
        job::check_scheduled_name(spec).map_err(ApplyError::Invalid)?;
        self.check_networks(id, spec)?;
        self.check_volumes(parent.unwrap_or(id), spec)?;
        self.check_ingress_ports(spec)?;
        if self.state.service(id).is_some() {
            return Err(ApplyError::IdTaken(id.to_string()));
        }
        if self.state.service_named(&spec.name).is_some() {
            return Err(ApplyError::NameTaken { kind: "service".into(), name: spec.name.clone() });
        }
        let ports = self.allocate_ports(id, spec, &[])?;
        let mut service = Service { ports, parent, ..Service::new(id, spec, self.index, at_ms) };
        service.record_event(at_ms, "created");
        self.write_service(service);
        Ok(())
    }

    /// Returns the service, unless it has changed since a user read `version`.
    pub(super) fn service_at_version(
        &self,
        id: ServiceId,
        version: u64,
    ) -> Result<Service, ApplyError> {
        let service = self.existing_service(id)?;
        if service.version != version && !is(Mutant::ForgottenCompare) {
            return Err(ApplyError::VersionMoved {
                kind: "service".into(),
                read: version,
                current: service.version,
            });
        }
        Ok(service.clone())
    }

    pub(super) fn update_service(
        &mut self,
        id: ServiceId,
        version: u64,
        spec: &Arc<ServiceSpec>,
        at_ms: u64,
        tasks_to_remove: &[TaskId],
    ) -> Result<ApplyReply, ApplyError> {
        let service = self.service_at_version(id, version)?;
        // While the status of following is stored in labels, the leader deploys a new image with an ordinary update.
        let seen_release = spec.labels.get(SEEN_LABEL);
        let is_followed =
            seen_release.is_some() && seen_release != service.spec.labels.get(SEEN_LABEL);
        let action = if is_followed { FOLLOWED_TAG } else { "updated by a user" };
        self.replace_spec(service, spec, at_ms, tasks_to_remove, action)
    }

    pub(super) fn record_follow_check(
        &mut self,
        check: &FollowCheck,
    ) -> Result<ApplyReply, ApplyError> {
        let mut service = self.service_at_version(check.service, check.version)?;
        let spec = Arc::new(check.updated_spec(&service.spec));
        service.follow = Some(Arc::new(check.status.clone()));
        if check.new_image.is_some() {
            return self.replace_spec(service, &spec, check.at_ms, &[], FOLLOWED_TAG);
        }
        self.store_service(Service { spec, ..service });
        Ok(ApplyReply::Done)
    }

    /// Checks and stores a new spec. If it has a new revision, `action` describes its cause in the service's history.
    fn replace_spec(
        &mut self,
        mut service: Service,
        spec: &Arc<ServiceSpec>,
        at_ms: u64,
        tasks_to_remove: &[TaskId],
        action: &str,
    ) -> Result<ApplyReply, ApplyError> {
        let id = service.id;
        validate::service(spec).map_err(ApplyError::Invalid)?;
        let spec = &self.resolve_files(spec)?;
        self.check_networks(id, spec)?;
        self.check_volumes(id, spec)?;
        self.check_spec_against_routes(&service, spec)?;
        if service.spec.name != spec.name {
            return Err(ApplyError::Immutable { field: "name".into() });
        }
        if std::mem::discriminant(&service.spec.mode) != std::mem::discriminant(&spec.mode) {
            return Err(ApplyError::Immutable { field: "mode".into() });
        }
        if service.spec.job.schedule.is_some() != spec.job.schedule.is_some() {
            return Err(ApplyError::Immutable { field: "job.schedule".into() });
        }
        self.check_tasks_to_remove(&service, spec, tasks_to_remove)?;
        service.ports = self.allocate_ports(id, spec, &service.ports)?;
        let (old_replicas, new_replicas) = (service.spec.replicas(), spec.replicas());
        if old_replicas != new_replicas {
            // Autoscaling may have changed the replica count from the value in the spec.
            let from = service.replicas();
            service.record_event(at_ms, format!("scaled from {from} to {new_replicas}"));
            // Autoscaling restarts from the count that the user set.
            if let Some(routed) = &mut service.routed {
                Arc::make_mut(routed).replicas = None;
            }
        }
        if service.spec.disconnect != spec.disconnect {
            service.previous_disconnect = Some((service.spec.disconnect, self.index));
        }
        let has_new_task_spec = service.spec.task != spec.task;
        Self::reopen_if_extended(&mut service, spec, at_ms);
        // A new schedule does not launch jobs for times before it took effect.
        let timing = |spec: &ServiceSpec| {
            let schedule = spec.job.schedule.as_ref()?;
            Some((schedule.cron.clone(), schedule.time_zone.clone()))
        };
        if timing(&service.spec) != timing(spec) {
            service.last_launch_ms = at_ms;
        }
        service.follow.take_if(|_| !spec.labels.contains_key(FOLLOW_LABEL));
        service.spec = spec.clone();
        if has_new_task_spec {
            let revision = service.revisions.keys().next_back().map_or(1, |last| last + 1);
            let task = Arc::new(spec.task.clone());
            service.revisions.insert(revision, Revision { task, created_at_ms: at_ms });
            service.record_event(at_ms, format!("{action} to revision {revision}"));
            self.start_rollout(
                &mut service,
                revision,
                RolloutKind::Update,
                at_ms,
                "begun by an update",
            );
            self.drop_old_revisions(&mut service);
        }
        service.version = self.index;
        service.updated_at_ms = at_ms;
        let starts_new_run = has_new_task_spec && service.spec.mode.is_job();
        self.write_service(service);
        if starts_new_run {
            self.remove_run_tasks(id);
        }
        for task in tasks_to_remove {
            self.remove_slot(id, *task);
        }
        Ok(ApplyReply::Service { id, version: self.index })
    }

    fn check_tasks_to_remove(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        tasks_to_remove: &[TaskId],
    ) -> Result<(), ApplyError> {
        let refuse = |problem: String| {
            Err(ApplyError::Invalid(validate::ValidationError { field: "remove".into(), problem }))
        };
        // With autoscaling, only a new count in the spec changes the replicas, and only within the scaling range.
        let desired = match service.scaling() {
            Some(_) if spec.replicas() == service.spec.replicas() => service.replicas(),
            Some(scaling) => scaling.clamp_replicas(spec.replicas()),
            None => spec.replicas(),
        };
        let shrinks_by = service.replicas().saturating_sub(desired) as usize;
        if tasks_to_remove.len() > shrinks_by {
            return refuse(format!(
                "names {} tasks, but the service shrinks by {shrinks_by}",
                tasks_to_remove.len()
            ));
        }
        for id in tasks_to_remove {
            let task = self.state.task(*id).filter(|task| task.service == service.id);
            if !task.is_some_and(Task::fills_slot) {
                return refuse(format!(
                    "task `{id}` is no present task of service `{}`",
                    service.spec.name
                ));
            }
        }
        Ok(())
    }

    fn remove_slot(&mut self, service: ServiceId, task: TaskId) {
        let Some(slot) = self.state.task(task).map(|task| task.slot) else { return };
        let tasks: Vec<Task> = self.state.tasks_of_slot(service, slot).cloned().collect();
        for mut task in tasks.into_iter().filter(|task| task.desired != DesiredState::Remove) {
            task.desired = DesiredState::Remove;
            task.reason = TaskReason::ScaleDown;
            self.write_task(task);
        }
    }

    pub(super) fn remove_service(
        &mut self,
        id: ServiceId,
        version: Option<u64>,
    ) -> Result<ApplyReply, ApplyError> {
        let mut service = match version {
            Some(version) => self.service_at_version(id, version)?,
            None => self.existing_service(id)?.clone(),
        };
        // The automatic removal of a job that a schedule launched is routine, and gets no event.
        if service.parent.is_none() || !self.user.is_empty() {
            self.record_service_event(&service, EventKind::Service, EventDetail::Removed);
        }
        let scheduled = service.spec.job.schedule.is_some();
        let tasks: Vec<TaskId> = self.state.tasks_of_service(id).map(|task| task.id).collect();
        for task in &tasks {
            let Some(mut task) = self.state.task(*task).cloned() else { continue };
            task.desired = DesiredState::Remove;
            task.reason = TaskReason::ServiceRemoved;
            self.write_task(task);
        }
        if self.state.tasks_of_service(id).next().is_none() {
            if service.is_exposed() {
                self.state.tables.endpoints_version = self.index;
            }
            self.state.remove_service(id);
            self.release_service_addresses(id);
        } else {
            service.removed = true;
            service.version = self.index;
            self.write_service(service);
        }
        if scheduled {
            self.remove_launched_jobs(id);
        }
        Ok(ApplyReply::Done)
    }

    pub(super) fn existing_service(&self, id: ServiceId) -> Result<&Service, ApplyError> {
        let missing = || ApplyError::NotFound { kind: "service".into(), id: id.to_string() };
        self.state.service(id).filter(|service| !service.removed).ok_or_else(missing)
    }

    pub(super) fn write_service(&mut self, service: Service) {
        self.record_service_changes(&service);
        self.store_service(service);
    }

    /// Stores a service without recording events.
    pub(super) fn store_service(&mut self, service: Service) {
        let old = self.state.service(service.id);
        let ports =
            |service: &Service| if service.removed { Vec::new() } else { service.ports.clone() };
        let dns_identity = |service: &Service| {
            let attachments = service.spec.task.container.options.networks.clone();
            (service.stack_name().map(str::to_owned), service.removed, attachments)
        };
        let changes_dns = self.state.has_node_address_blocks()
            && old.is_some_and(|old| dns_identity(old) != dns_identity(&service));
        let changes_routing = old.is_some_and(|old| has_routing_changed(old, &service));
        if changes_dns || changes_routing || old.map(ports).unwrap_or_default() != ports(&service) {
            self.state.tables.endpoints_version = self.index;
        }
        let id = service.id;
        self.state.put_service(Arc::new(service));
        self.assign_service_addresses(id);
    }

    /// Allocates the published ports of a spec. A fixed port is granted unless another service has it. A dynamic port
    /// keeps the number that this service had for the same container port, or else gets the lowest free number.
    fn allocate_ports(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
        current: &[PortSpec],
    ) -> Result<Vec<PortSpec>, ApplyError> {
        let taken_by = |port: NodePort, owner: &Service| ApplyError::PortTaken {
            port: port.number,
            service: owner.spec.name.clone(),
        };
        let mesh_port_owner = |port: NodePort| {
            let owner = self.state.port_owner(port).filter(|owner| *owner != id)?;
            self.state.service(owner)
        };
        // Published ports are opened on every worker, so they conflict with the host ports of any task.
        let host_port_owner = |port: NodePort| self.state.host_port_owner(port, id);
        for port in spec.task.host_ports.iter().map(|port| port.node_port()) {
            if let Some(owner) = mesh_port_owner(port) {
                return Err(taken_by(port, owner));
            }
        }
        let mut ports: Vec<PortSpec> = Vec::with_capacity(spec.ports.len());
        for requested in spec.ports.iter().filter(|port| port.published != 0) {
            let port = requested.node_port();
            if let Some(owner) = host_port_owner(port).or_else(|| mesh_port_owner(port)) {
                return Err(taken_by(port, owner));
            }
            ports.push(*requested);
        }
        // The next candidate for each protocol. All lower ports are known to be taken.
        let mut next: BTreeMap<TransportProtocol, u16> = BTreeMap::new();
        for requested in spec.ports.iter().filter(|port| port.published == 0) {
            let with_number = |published: u16| PortSpec { published, ..*requested };
            let is_free = |published: &u16| {
                let port = with_number(*published).node_port();
                !ports.iter().any(|taken| taken.node_port() == port)
                    && host_port_owner(port).is_none()
                    && mesh_port_owner(port).is_none()
            };
            let reused = current.iter().find(|port| {
                (port.target, port.protocol) == (requested.target, requested.protocol)
                    && DYNAMIC_PORTS.contains(&port.published)
                    && is_free(&port.published)
            });
            let published = match reused {
                Some(port) => port.published,
                None => {
                    let next = next.entry(requested.protocol).or_insert(*DYNAMIC_PORTS.start());
                    let found = (*next..=*DYNAMIC_PORTS.end()).find(is_free);
                    let found = found.ok_or(ApplyError::NoFreePort)?;
                    *next = found + 1;
                    found
                }
            };
            ports.push(with_number(published));
        }
        Ok(ports)
    }

    /// Prunes old revisions, keeping the newest revisions and any that are still in use.
    fn drop_old_revisions(&self, service: &mut Service) {
        let mut in_use: Vec<u32> =
            self.state.tasks_of_service(service.id).map(|task| task.revision).collect();
        in_use.extend(service.previous);
        in_use.extend(service.rollout.as_ref().map(|rollout| rollout.from));
        in_use.push(service.revision);
        in_use.sort_unstable();
        in_use.dedup();
        while service.revisions.len() > REVISIONS_KEPT {
            let oldest_unused = service
                .revisions
                .keys()
                .copied()
                .find(|number| in_use.binary_search(number).is_err());
            match oldest_unused {
                Some(number) => service.revisions.remove(&number),
                None => break,
            };
        }
    }
}
