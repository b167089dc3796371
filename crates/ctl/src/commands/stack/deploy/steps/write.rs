//! Writing one service as the file has it.

use std::time::{Duration, Instant};

use cluster_client::{Error, Exit};
use cluster_compose::stack::{Resolve, StackService, StoredFile};
use cluster_model::registry::repository;
use cluster_pb::control::v1 as control;
use cluster_pb::types::v1 as pb;
use cluster_values::secrets::kind_number;
use cluster_wire::Code;

use super::Deploy;
use crate::commands::service::converge::{self, Goal};
use crate::commands::service::registry::{RegistryArgs, warn};
use crate::commands::service::{check, routing};
use crate::commands::stack::compare::wanted;
use crate::commands::stack::deploy::left::overtaken;
use crate::commands::stack::deploy::order::Unfinished;
use crate::commands::stack::fixed::is_made_anew;
use crate::commands::stack::outcome::{has_ended, has_failed, is_paused, is_well, time_of_check};
use crate::commands::stack::present::{Present, name_of, stack_of};
use crate::commands::stack::queue::until;
use crate::docker_config;
use crate::invocation::Invocation;

/// So often a service may change between reading and writing it.
const CONFLICTS_MAX: u32 = 5;
/// How long managers may be out of reach while a service is made anew.
const AWAY_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A change that the managers have accepted.
pub(super) struct Written {
    pub id: String,
    /// Of the service, or of its queued change.
    pub version: u64,
    spec: pb::ServiceSpec,
    /// The service that is updated; none if it is created.
    before: Option<pb::Service>,
    /// The service whose place a created one takes.
    replaced: Option<Box<pb::Service>>,
    warnings: Vec<String>,
}

impl Deploy<'_> {
    /// Writes the service as the file has it, also if somebody else changes it at this moment. With dependencies it is
    /// queued.
    pub(super) async fn write(
        &mut self,
        member: &StackService,
        after: &[control::Dependency],
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let mut existing = self.present.service(&member.spec.name).cloned();
        for _ in 0..CONFLICTS_MAX {
            let before = existing.as_ref().map(|service| service.id.clone());
            let error = match Box::pin(self.write_beside(member, existing, after, invocation)).await
            {
                Err(error) if is_conflict(&error) => error,
                done => return done,
            };
            let now = self.client.all_services(false).await?;
            self.left.refuse_changed(&now, &self.stack.name)?;
            existing = now.into_iter().find(|service| name_of(service) == member.spec.name);
            let is_ours = |service: &pb::Service| stack_of(service) == Some(&self.stack.name);
            if !existing.as_ref().is_none_or(is_ours) {
                return Err(error);
            }
            // It is not the service that is missing, but something that it needs.
            let is_same = existing.as_ref().map(|service| &service.id) == before.as_ref();
            if error.code == Some(Code::NotFound) && is_same {
                return Err(self.beside_newer_files(error).await?);
            }
        }
        let why = format!("service {} changes all the time", member.spec.name);
        Err(overtaken(&why, &self.stack.name))
    }

    /// A version of a file that no service uses yet is gone once somebody stored another.
    async fn beside_newer_files(&mut self, error: Error) -> Result<Error, Error> {
        let present = Present::read(&mut self.client, false).await?;
        let is_newer = |file: &&StoredFile| {
            let newest = present.file(file.kind, &file.name).and_then(|file| file.versions.last());
            newest > self.versions.get(&(kind_number(file.kind), file.name.clone()))
        };
        Ok(match self.stack.files.iter().find(is_newer) {
            Some(file) => {
                let (kind, name) = (file.kind.name(), &file.name);
                overtaken(&format!("{kind} {name} has a newer version"), &self.stack.name)
            }
            None => error,
        })
    }

    async fn write_beside(
        &mut self,
        member: &StackService,
        existing: Option<pb::Service>,
        after: &[control::Dependency],
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let mut spec = self.wanted(member, existing.as_ref());
        // A job that failed runs again: what needs it must not go on without.
        if member.is_job() && existing.as_ref().is_some_and(has_failed) {
            spec.task.get_or_insert_default().force_update += 1;
        }
        let before = existing.as_ref().and_then(|service| service.spec.as_ref());
        let is_same = before.is_some_and(|before| check::is_same(before, &spec));
        let resolve = match (&member.build, member.resolve, self.args.resolve_image) {
            // No registry knows what was built here, or it means something else by its name.
            (Some(_), ..) => Resolve::Never,
            (None, Some(of_file), Resolve::Always) => of_file,
            (None, _, asked) => asked,
        };
        // What is over runs again for what a tag now leads to only where it is a job.
        let is_over = existing.as_ref().is_some_and(has_ended);
        let is_kept = is_same && (resolve != Resolve::Always || is_over);
        let routed = existing.as_ref().and_then(|service| service.routing.as_ref());
        let routing = routing::if_changed(routed, &member.routing);
        // What does not change is queued all the same: those after it wait for what it waits for.
        let is_left = is_kept && routing.is_none() && after.is_empty();
        if let Some(service) = existing.as_ref().filter(|_| is_left) {
            return self.leave(member, service, service.version, Vec::new(), invocation).await;
        }
        let registry = RegistryArgs {
            with_registry_auth: self.args.with_registry_auth,
            no_resolve_image: resolve == Resolve::Never,
        };
        // Of a stack's images, some are public.
        if registry.with_registry_auth && has_login(&spec, invocation) {
            registry.hand_over(&mut self.client, &spec, invocation).await?;
        }
        let explain = |error: Error| Error {
            message: format!("{}: services.{}: {error}", member.place, member.key),
            ..error
        };
        let (keep_tag, after) = (registry.no_resolve_image, after.to_vec());
        let (is_queued, until) = (!after.is_empty(), until(&after));
        // An update would take the new task's end for a failure. There is nothing that could be interrupted.
        let is_replaced =
            |service: &pb::Service| !is_kept && (is_over || is_made_anew(service, &spec));
        let mut written = match existing {
            Some(service) if !is_replaced(&service) => {
                let request = control::UpdateServiceRequest {
                    id: service.id.clone(),
                    version: service.version,
                    spec: Some(spec.clone()),
                    look_up_tag: resolve == Resolve::Always && !is_kept,
                    keep_tag,
                    after,
                    routing,
                    ..Default::default()
                };
                let control::UpdateServiceResponse { version, warnings } =
                    self.client.update_service(request).await.map_err(explain)?;
                Written {
                    id: service.id.clone(),
                    version,
                    spec,
                    before: Some(service),
                    replaced: None,
                    warnings,
                }
            }
            old => {
                let wanted = Some(spec.clone());
                let request = control::CreateServiceRequest {
                    spec: wanted,
                    keep_tag,
                    after,
                    routing: routing::if_changed(None, &member.routing),
                    ..Default::default()
                };
                let created = match &old {
                    Some(old) => self.replace(old, request).await,
                    None => self.client.create_service(request).await,
                };
                let control::CreateServiceResponse { id, version, warnings, .. } =
                    created.map_err(explain)?;
                Written { id, version, spec, before: None, replaced: old.map(Box::new), warnings }
            }
        };
        if !is_queued {
            return self.confirm(member, written, invocation).await;
        }
        invocation.printer.say(&format!("service {} is queued{until}", member.spec.name));
        if self.args.patience.is_detached() {
            warn(invocation, &std::mem::take(&mut written.warnings));
        }
        self.unfinished
            .insert(member.key.clone(), Unfinished { version: written.version, is_queued });
        self.queued.insert(member.key.clone(), written);
        Ok(())
    }

    /// Reports a change that was made, and notes what to wait for.
    pub(super) async fn confirm(
        &mut self,
        member: &StackService,
        written: Written,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let Written { id, version, spec, before, replaced, warnings } = written;
        let name = &member.spec.name;
        let Some(before) = before else {
            self.left.note(name, &id, 1);
            invocation.printer.say(&format!("service {name} is created"));
            let goal = Goal::created(id, &spec, version);
            let goal = if let Some(old) = &replaced { goal.replacing(old) } else { goal };
            self.await_later(member, goal.with_warnings(warnings), version);
            return Ok(());
        };
        let now = converge::read(&mut self.client, &id).await?;
        self.left.note(name, &id, now.revision);
        let is_same = before.spec.as_ref().is_some_and(|before| check::is_same(before, &spec));
        // Only the tag was looked up again, and does not lead to something new.
        let is_same = is_same && now.routing == before.routing;
        if is_same && (now.revision, last_move(&now)) == (before.revision, last_move(&before)) {
            let now = pb::Service { version: before.version, ..now };
            return self.leave(member, &now, version, warnings, invocation).await;
        }
        invocation.printer.say(&format!("service {name} is updated"));
        let goal = match now.revision == before.revision && is_paused(&before) {
            true => self.resume(&before, version).await?,
            false => Goal::changed(&before, version).whoever_paused(),
        };
        self.await_later(member, goal.with_warnings(warnings), version);
        Ok(())
    }

    /// Replaces a service atomically, and retries during an election. If an attempt succeeded without a response, the
    /// old service is gone or the name is taken, and the caller compares the new service like any existing one.
    async fn replace(
        &mut self,
        old: &pb::Service,
        mut request: control::CreateServiceRequest,
    ) -> Result<control::CreateServiceResponse, Error> {
        request.replaces =
            Some(control::ReplacedService { id: old.id.clone(), version: old.version });
        let since = Instant::now();
        loop {
            let error = match self.client.create_service(request.clone()).await {
                Err(error) => error,
                created => return created,
            };
            let may_pass = matches!(error.exit, Exit::Unreachable | Exit::TimedOut);
            if !may_pass || since.elapsed() >= AWAY_MAX {
                return Err(error);
            }
            self.client.leave_manager();
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// `version`: of this deploy's write, or 0.
    fn await_later(&mut self, member: &StackService, goal: Goal, version: u64) {
        self.unfinished.insert(member.key.clone(), Unfinished { version, is_queued: false });
        self.checked.insert(member.key.clone(), time_of_check(&member.spec));
        let goal = if member.may_end() { goal.that_may_end() } else { goal };
        self.changed.insert(member.key.clone(), (goal, Instant::now()));
    }

    /// There is nothing to change. What does not run yet, perhaps since an earlier deploy, is waited for all the same.
    async fn leave(
        &mut self,
        member: &StackService,
        service: &pb::Service,
        version: u64,
        warnings: Vec<String>,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let name = &member.spec.name;
        self.left.note(name, &service.id, service.revision);
        if is_well(&mut self.client, service).await? {
            warn(invocation, &warnings);
            invocation.printer.say(&format!("service {name} is as it should be"));
            return Ok(());
        }
        let (what, goal) = match is_paused(service) {
            true => {
                let goal = self.resume(service, version).await?;
                ("its update is paused: it is tried again", goal)
            }
            false => {
                let goal = Goal::changed(service, version).whoever_paused().in_doubt();
                ("not as it should be yet", goal)
            }
        };
        invocation.printer.say(&format!("service {name} is as in the file, but {what}"));
        let written = if version > service.version { version } else { 0 };
        self.await_later(member, goal.with_warnings(warnings), written);
        Ok(())
    }

    /// Tries a paused update again.
    async fn resume(&mut self, service: &pb::Service, version: u64) -> Result<Goal, Error> {
        let id = service.id.clone();
        let request = control::SteerRolloutRequest { service: id, steer: "resume".to_owned() };
        match self.client.steer_rollout(request).await {
            Ok(steered) => Ok(Goal::steered(service, steered.version)),
            // Somebody else did so, or it is over.
            Err(error) if error.code == Some(Code::NotNow) => {
                Ok(Goal::changed(service, version).whoever_paused())
            }
            Err(error) => Err(error),
        }
    }

    /// Files have the version that this deploy stored, and no later one of somebody else.
    fn wanted(&self, member: &StackService, existing: Option<&pb::Service>) -> pb::ServiceSpec {
        let newest = |used: &pb::FileUse| self.versions.get(&(used.kind, used.name.clone()));
        let mut spec = wanted(member, existing, |used| {
            newest(used).is_none_or(|newest| *newest == used.version)
        });
        let container = spec.task.as_mut().and_then(|task| task.container.as_mut());
        let options = container.and_then(|container| container.options.as_mut());
        for using in options.into_iter().flat_map(|options| &mut options.files) {
            if using.version == 0 {
                using.version = newest(using).copied().unwrap_or_default();
            }
        }
        spec
    }
}

/// A service that was updated and rolled back has its old revision, but another rollout.
fn last_move(service: &pb::Service) -> Option<(u32, u32)> {
    service.rollout.as_ref().map(|rollout| (rollout.from, rollout.to))
}

/// The service is not what it was when it was read.
fn is_conflict(error: &Error) -> bool {
    matches!(error.code, Some(Code::NameTaken | Code::VersionMoved | Code::NotFound))
}

/// Whether this machine's Docker may pull the image by a login. As with Docker, a credential helper that fails ends no
/// deploy: the image may be public.
fn has_login(spec: &pb::ServiceSpec, invocation: &mut Invocation) -> bool {
    let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
    let image = container.map_or("", |container| container.image.as_str());
    match docker_config::credentials(&repository(image)) {
        Ok(login) => login.is_some(),
        Err(error) => {
            invocation.printer.say(&format!("warning: {error}; {image} gets no login"));
            false
        }
    }
}
