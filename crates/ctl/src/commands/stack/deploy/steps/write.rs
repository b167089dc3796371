//! Creates or updates one service so that it matches the Compose file.
//!
//! A `member` is one service of the stack, as the Compose file defines it.

use std::time::{Duration, Instant};

use cluster_client::{Error, Exit};
use cluster_compose::stack::{IGNORED_SCHEDULE_LABEL, ResolvePolicy, StackService, StoredFile};
use cluster_model::deploy_record::DeployRecord;
use cluster_model::registry::repository;
use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;
use cluster_values::secrets::file_kind_number;
use cluster_wire::Code;

use super::StackDeployment;
use crate::commands::service::converge::{self, ConvergenceGoal, last_lines};
use crate::commands::service::registry::RegistryArgs;
use crate::commands::service::warnings::print_warnings;
use crate::commands::service::{check, routing, safe_updates};
use crate::commands::stack::cluster_objects::{ClusterObjects, name_of, stack_of};
use crate::commands::stack::compare::desired_spec;
use crate::commands::stack::deploy::order::UnfinishedService;
use crate::commands::stack::deploy::resolve_policy;
use crate::commands::stack::deploy::revisions::superseded_error;
use crate::commands::stack::immutable::needs_recreate;
use crate::commands::stack::queue::until_clause;
use crate::commands::stack::service_status::{
    has_finished, is_failed_job, is_paused_by_failure, is_stable, max_health_check_time,
};
use crate::docker_config;
use crate::invocation::Invocation;
use crate::output::ServiceStage;

/// Maximum number of write attempts when the service changes between the read and the write.
const MAX_WRITE_ATTEMPTS: u32 = 5;
/// Maximum time to retry recreating a service while the managers are unreachable.
const RECREATE_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A change that the managers have accepted.
pub(super) struct AcceptedChange {
    pub id: String,
    /// Version of the service, or of its queued change.
    pub version: u64,
    spec: pb::ServiceSpec,
    /// The service before the update, or `None` if the service is created.
    before: Option<pb::Service>,
    /// The old service, if the created service replaces one.
    replaced: Option<Box<pb::Service>>,
    warnings: Vec<String>,
}

impl StackDeployment<'_> {
    /// Writes the service as the file defines it, and retries after concurrent changes. If `after` has dependencies,
    /// the managers queue the change.
    pub(super) async fn write_service(
        &mut self,
        member: &StackService,
        after: &[control::Dependency],
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let mut existing = self.cluster.service(&member.spec.name).cloned();
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let previous_id = existing.as_ref().map(|service| service.id.clone());
            let error = match Box::pin(self.try_write(member, existing, after, invocation)).await {
                Err(error) if is_conflict(&error) => error,
                result => return result,
            };
            let services = self.client.all_services(false).await?;
            self.revisions.fail_if_changed(&services, &self.stack.name, self.started_ms)?;
            existing = services.into_iter().find(|service| name_of(service) == member.spec.name);
            let is_ours = |service: &pb::Service| stack_of(service) == Some(&self.stack.name);
            if !existing.as_ref().is_none_or(is_ours) {
                return Err(error);
            }
            // If the service still has the same id, `NotFound` refers to an object that the service needs.
            let is_same_id = existing.as_ref().map(|service| &service.id) == previous_id.as_ref();
            if error.code == Some(Code::NotFound) && is_same_id {
                return Err(self.explain_not_found(error).await?);
            }
        }
        let reason = format!("service {} changes all the time", member.spec.name);
        Err(superseded_error(&reason, &self.stack.name))
    }

    /// Replaces a `NotFound` error with a "superseded" error if a secret or config has a newer version than this deploy
    /// stored. The managers delete an unused version as soon as a newer one is stored, so a concurrent deploy can make
    /// this deploy's version disappear.
    async fn explain_not_found(&mut self, error: Error) -> Result<Error, Error> {
        let cluster = ClusterObjects::read(&mut self.client, false).await?;
        let is_newer = |file: &&StoredFile| {
            let newest = cluster
                .secret_or_config(file.kind, &file.name)
                .and_then(|file| file.versions.last());
            newest > self.file_versions.get(&(file_kind_number(file.kind), file.name.clone()))
        };
        Ok(match self.stack.files.iter().find(is_newer) {
            Some(file) => {
                let (kind, name) = (file.kind.name(), &file.name);
                superseded_error(&format!("{kind} {name} has a newer version"), &self.stack.name)
            }
            None => error,
        })
    }

    async fn try_write(
        &mut self,
        member: &StackService,
        existing: Option<pb::Service>,
        after: &[control::Dependency],
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let mut spec = self.desired_spec(member, existing.as_ref());
        let before = existing.as_ref().and_then(|service| service.spec.as_ref());
        let is_unedited = before.is_some_and(|before| check::is_equivalent(before, &spec));
        // Rerun a failed job, because its dependents must not start until it has succeeded.
        let is_rerun = member.is_job() && existing.as_ref().is_some_and(is_failed_job);
        if is_rerun {
            spec.task.get_or_insert_default().force_update += 1;
        }
        // A rerun alone is a retry of the earlier deploy, which must remain the one that `stack rollback` undoes.
        let deploy_started_ms = if is_rerun && is_unedited { 0 } else { self.started_ms };
        let is_same_spec = is_unedited && !is_rerun;
        let resolve = resolve_policy(self.args, member);
        // If the image's tag now resolves to a new image, a job runs again, but an ordinary service whose tasks have
        // completed does not.
        let is_done = existing.as_ref().is_some_and(has_finished);
        let keeps_spec = is_same_spec && (resolve != ResolvePolicy::Always || is_done);
        let old_routing = existing.as_ref().and_then(|service| service.routing.as_ref());
        let routing = routing::routing_if_changed(old_routing, &member.routing);
        // An unchanged service with unfinished dependencies is still queued, so that its dependents transitively wait
        // for these dependencies.
        let is_noop = keeps_spec && routing.is_none() && after.is_empty();
        if let Some(service) = existing.as_ref().filter(|_| is_noop) {
            self.unsent.remove(member.spec.name.as_str());
            return self.report_unchanged(member, service, service.version, invocation).await;
        }
        // Even a write that changes only the image's digest marks the service as deployed by this release. Without this
        // label, the next deploy would then apply the ignored schedule.
        if let Some(value) = member.spec.labels.get(IGNORED_SCHEDULE_LABEL) {
            spec.labels.insert(IGNORED_SCHEDULE_LABEL.to_owned(), value.clone());
        }
        let registry = RegistryArgs {
            with_registry_auth: self.args.with_registry_auth,
            no_resolve_image: resolve == ResolvePolicy::Never,
        };
        // Some images of a stack may be public and have no login.
        if registry.with_registry_auth && has_registry_login(&spec, invocation) {
            registry.send_credentials(&mut self.client, &spec, invocation).await?;
        }
        let add_context = |error: Error| Error {
            message: format!("{}: services.{}: {error}", member.location, member.key),
            ..error
        };
        let keep_tag = registry.no_resolve_image;
        // Recreate a finished service instead of updating it, because a rolling update would count the new task's exit
        // as a failure. Recreating is safe, because no task is running.
        let is_replaced =
            |service: &pb::Service| !keeps_spec && (is_done || needs_recreate(service, &spec));
        let change = match existing {
            Some(service) if !is_replaced(&service) => {
                let before = service.spec.as_ref();
                if before.is_some_and(|before| safe_updates::replaces_tasks(before, &spec)) {
                    self.announce_update(member, &service, &spec, invocation);
                }
                let request = control::UpdateServiceRequest {
                    id: service.id.clone(),
                    version: service.version,
                    spec: Some(spec.clone()),
                    look_up_tag: resolve == ResolvePolicy::Always && !keeps_spec,
                    keep_tag,
                    after: after.to_vec(),
                    routing,
                    deploy_started_ms,
                    ..Default::default()
                };
                let control::UpdateServiceResponse { version, warnings } =
                    self.client.update_service(request).await.map_err(add_context)?;
                AcceptedChange {
                    id: service.id.clone(),
                    version,
                    spec,
                    before: Some(service),
                    replaced: None,
                    warnings,
                }
            }
            old => {
                DeployRecord { started_ms: self.started_ms, previous_revision: 0 }
                    .write_to(&mut spec.labels);
                let request = control::CreateServiceRequest {
                    spec: Some(spec.clone()),
                    keep_tag,
                    after: after.to_vec(),
                    routing: routing::routing_if_changed(None, &member.routing),
                    ..Default::default()
                };
                let created = match &old {
                    Some(old) => self.recreate_service(old, request).await,
                    None => self.client.create_service(request).await,
                };
                let control::CreateServiceResponse { id, version, warnings, .. } =
                    created.map_err(add_context)?;
                AcceptedChange {
                    id,
                    version,
                    spec,
                    before: None,
                    replaced: old.map(Box::new),
                    warnings,
                }
            }
        };
        self.has_written = true;
        self.unsent.remove(member.spec.name.as_str());
        if after.is_empty() {
            return self.report_applied(member, change, invocation).await;
        }
        self.report_queued(member, change, &until_clause(after), invocation);
        Ok(())
    }

    /// Records that the deploy replaces the tasks of a service, and warns once if that interrupts its site.
    fn announce_update(
        &mut self,
        member: &StackService,
        before: &pb::Service,
        spec: &pb::ServiceSpec,
        invocation: &mut Invocation,
    ) {
        if self.updated.insert(member.key.clone())
            && let Some(notice) =
                safe_updates::stop_first_notice(before, spec, member.implicit_stop_first_cause())
        {
            invocation.printer.message(&notice);
        }
    }

    /// Reports a change that waits for its dependencies, and records it.
    fn report_queued(
        &mut self,
        member: &StackService,
        mut change: AcceptedChange,
        until: &str,
        invocation: &mut Invocation,
    ) {
        let (name, status) = (&member.spec.name, format!("queued{until}"));
        invocation.printer.service_status(
            name,
            ServiceStage::Waiting,
            &status,
            &format!("service {name} is {status}"),
        );
        if self.args.wait.is_detached() {
            print_warnings(invocation, &std::mem::take(&mut change.warnings));
        }
        self.unfinished.insert(
            member.key.clone(),
            UnfinishedService { write_version: change.version, is_queued: true },
        );
        self.queued.insert(member.key.clone(), change);
    }

    /// Reports a change that was applied, and records the goal to wait for.
    pub(super) async fn report_applied(
        &mut self,
        member: &StackService,
        change: AcceptedChange,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let AcceptedChange { id, version, spec, before, replaced, warnings } = change;
        print_warnings(invocation, &warnings);
        let name = &member.spec.name;
        let Some(before) = before else {
            self.revisions.record(name, &id, 1);
            invocation.printer.service_status(
                name,
                ServiceStage::Changing,
                "created",
                &format!("service {name} is created"),
            );
            let goal = ConvergenceGoal::for_create(id, &spec, version);
            let goal =
                if let Some(old) = &replaced { goal.with_replaced_service(old) } else { goal };
            self.add_goal(member, goal, version);
            return Ok(());
        };
        let current = converge::get_service(&mut self.client, &id).await?;
        self.revisions.record(name, &id, current.revision);
        let is_same =
            before.spec.as_ref().is_some_and(|before| check::is_equivalent(before, &spec));
        // The write may only have resolved the tag again, without finding a new image.
        let is_same = is_same && current.routing == before.routing;
        if is_same
            && (current.revision, last_rollout(&current))
                == (before.revision, last_rollout(&before))
        {
            let current = pb::Service { version: before.version, ..current };
            return self.report_unchanged(member, &current, version, invocation).await;
        }
        // Only the managers knew whether the image's tag has moved.
        if current.revision != before.revision && current.outdated > 0 {
            self.announce_update(member, &before, &spec, invocation);
        }
        invocation.printer.service_status(
            name,
            ServiceStage::Changing,
            "updating",
            &format!("service {name} is updated"),
        );
        let goal = if current.revision == before.revision && is_paused_by_failure(&before) {
            self.resume_update(&before, version).await?
        } else {
            ConvergenceGoal::for_update(&before, version).failing_if_paused()
        };
        self.add_goal(member, goal, version);
        Ok(())
    }

    /// Replaces a service atomically, and retries during a leader election. If an attempt succeeded but its response
    /// was lost, the retry fails because the old service is gone or the name is taken. The caller then compares the new
    /// service like any existing one.
    async fn recreate_service(
        &mut self,
        old: &pb::Service,
        mut request: control::CreateServiceRequest,
    ) -> Result<control::CreateServiceResponse, Error> {
        request.replaces =
            Some(control::ReplacedService { id: old.id.clone(), version: old.version });
        let started = Instant::now();
        loop {
            let error = match self.client.create_service(request.clone()).await {
                Err(error) => error,
                created => return created,
            };
            let is_transient = matches!(error.exit, Exit::Unreachable | Exit::TimedOut);
            if !is_transient || started.elapsed() >= RECREATE_RETRY_TIMEOUT {
                return Err(error);
            }
            self.client.leave_manager();
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Records a goal to wait for later. `version` is the version of this deploy's write, or 0 if there was none.
    fn add_goal(&mut self, member: &StackService, goal: ConvergenceGoal, version: u64) {
        self.unfinished.insert(
            member.key.clone(),
            UnfinishedService { write_version: version, is_queued: false },
        );
        self.health_check_timeouts.insert(member.key.clone(), max_health_check_time(&member.spec));
        let is_site = !member.is_job()
            && cluster_values::safe_updates::is_protected_site(&member.spec, &member.routing);
        let goal = if member.may_exit() && !is_site { goal.allowing_completion() } else { goal };
        self.goals.insert(member.key.clone(), (goal, Instant::now()));
    }

    /// Handles a service that needs no change. If it has not converged yet, for example after an earlier deploy, it is
    /// still awaited.
    async fn report_unchanged(
        &mut self,
        member: &StackService,
        service: &pb::Service,
        version: u64,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let name = &member.spec.name;
        self.revisions.record(name, &service.id, service.revision);
        if is_stable(&mut self.client, service).await? {
            let line = format!("service {name} is up to date");
            invocation.printer.service_status(name, ServiceStage::Unchanged, "unchanged", &line);
            return Ok(());
        }
        let (status, goal) = if is_paused_by_failure(service) {
            self.announce_update(member, service, &member.spec, invocation);
            let goal = self.resume_update(service, version).await?;
            ("its update is paused: it is tried again", goal)
        } else {
            let goal = ConvergenceGoal::for_update(service, version)
                .failing_if_paused()
                .requiring_settle_time();
            ("it is not ready yet", goal)
        };
        let line = format!("service {name} is as in the file, but {status}");
        invocation.printer.service_status(
            name,
            ServiceStage::Changing,
            "unchanged, but not running yet",
            &line,
        );
        last_lines::report_crash_loop(&service.id, &mut self.client, invocation).await;
        let write_version = if version > service.version { version } else { 0 };
        self.add_goal(member, goal, write_version);
        Ok(())
    }

    /// Resumes a paused update.
    async fn resume_update(
        &mut self,
        service: &pb::Service,
        version: u64,
    ) -> Result<ConvergenceGoal, Error> {
        let id = service.id.clone();
        let request = control::SteerRolloutRequest { service: id, steer: "resume".to_owned() };
        match self.client.steer_rollout(request).await {
            Ok(response) => Ok(ConvergenceGoal::for_rollout_action(service, response.version)),
            // Another client has resumed the update, or the update has finished.
            Err(error) if error.code == Some(Code::NotNow) => {
                Ok(ConvergenceGoal::for_update(service, version).failing_if_paused())
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the desired spec, with secrets and configs at the versions that this deploy stored, even if another
    /// client has stored newer ones.
    fn desired_spec(
        &self,
        member: &StackService,
        existing: Option<&pb::Service>,
    ) -> pb::ServiceSpec {
        let stored_version =
            |file: &pb::FileUse| self.file_versions.get(&(file.kind, file.name.clone()));
        let mut spec = desired_spec(member, existing, |file| {
            stored_version(file).is_none_or(|stored_version| *stored_version == file.version)
        });
        let container = spec.task.as_mut().and_then(|task| task.container.as_mut());
        let options = container.and_then(|container| container.options.as_mut());
        for file_use in options.into_iter().flat_map(|options| &mut options.files) {
            if file_use.version == 0 {
                file_use.version = stored_version(file_use).copied().unwrap_or_default();
            }
        }
        spec
    }
}

/// Returns the source and target revisions of the last rollout. A service that was updated and rolled back has its old
/// revision, but a different rollout.
fn last_rollout(service: &pb::Service) -> Option<(u32, u32)> {
    service.rollout.as_ref().map(|rollout| (rollout.from, rollout.to))
}

/// Returns whether the error means that the service changed after it was read.
fn is_conflict(error: &Error) -> bool {
    matches!(error.code, Some(Code::NameTaken | Code::VersionMoved | Code::NotFound))
}

/// Returns whether the local Docker configuration has a login for the image's registry. As with Docker, a failing
/// credential helper does not fail the deploy, because the image may be public.
fn has_registry_login(spec: &pb::ServiceSpec, invocation: &mut Invocation) -> bool {
    let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
    let image = container.map_or("", |container| container.image.as_str());
    match docker_config::load_login(&repository(image)) {
        Ok(login) => login.is_some(),
        Err(error) => {
            invocation.printer.message(&format!("warning: {error}; {image} gets no login"));
            false
        }
    }
}
