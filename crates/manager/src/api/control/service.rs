//! Handlers for creating, updating and removing services.

mod follow;
mod isolation;
mod reads;
pub mod related_objects;
mod roles;

use std::sync::Arc;

use cluster_model::ClusterVersion;
use cluster_model::command::{ServiceChange, ServiceWrite};
use cluster_model::deploy_record::DeployRecord;
use cluster_model::spec::{ContainerSpec, PortSpec, TransportProtocol, UpdatePolicy};
use cluster_model::{
    ApplyError, ApplyReply, Command, RolloutAction, Service, ServiceId, ServiceSpec, State, TaskId,
    validate,
};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_planner::cron;
use cluster_wire::queue::dependencies_from_pb;
use cluster_wire::{ApiError, Code, object, spec};

pub use self::reads::{get_service, list_revisions, list_services};
use self::related_objects::RelatedObjects;
pub(super) use self::related_objects::reject_removed_volumes;
use super::{images, queue, secrets};
use crate::access::masks;
use crate::context::ManagerContext;
use crate::ids::random_id;
use crate::lookup;

pub async fn create_service(
    context: &ManagerContext,
    mut request: pb::CreateServiceRequest,
) -> Result<pb::CreateServiceResponse, ApiError> {
    let dependencies = dependencies_from_pb(std::mem::take(&mut request.after))?;
    let keep_tag = request.keep_tag;
    let related = RelatedObjects::from_request(request.spec.as_ref(), request.routing.take())?;
    if let Some(old) = &request.replaces {
        catch_up_with_client(context, &old.id, old.version).await?;
    }
    let mut write = create_command(context, request)?;
    let (id, mut warnings) = (write.change.id(), Vec::new());
    warnings.extend(follow::admit(context, id, write.change.spec()).await?);
    if !keep_tag {
        warnings.extend(images::pin_digest(context, Arc::make_mut(write.change.spec_mut())).await);
    }
    if !dependencies.is_empty() {
        let version = related_objects::queue(context, write, related, dependencies).await?;
        let (id, ports) = (id.to_string(), Vec::new());
        return Ok(pb::CreateServiceResponse { id, version, ports, warnings });
    }
    let (index, _) = related_objects::propose(context, write, related).await?;
    let view = context.raft.view();
    warnings.extend(related_objects::update_order_warning(&view.state, id));
    let service = view.state.service(id);
    let name = service.map(|service| service.spec.name.as_str()).unwrap_or_default();
    tracing::info!(service_id = %id, name, index, "service created");
    let ports = service.map(object::ports).unwrap_or_default();
    Ok(pb::CreateServiceResponse { id: id.to_string(), version: index, ports, warnings })
}

/// Returns the timestamp of a write. Scheduled services use the wall clock, because the times of their launches (runs)
/// are computed from this timestamp.
fn command_timestamp_ms(context: &ManagerContext, spec: &ServiceSpec) -> u64 {
    match spec.job.schedule {
        Some(_) => context.clock.wall_clock_ms(),
        None => context.clock.now_ms(),
    }
}

/// Decodes and validates a create request. Dry runs use this too.
pub fn create_command(
    context: &ManagerContext,
    request: pb::CreateServiceRequest,
) -> Result<ServiceWrite, ApiError> {
    let view = context.raft.view();
    let replaced =
        request.replaces.as_ref().and_then(|old| view.state.service(old.id.parse().ok()?));
    let mut spec = decode_spec(request.spec, replaced.map(|service| service.spec.as_ref()))?;
    validate_spec(&mut spec)?;
    isolation::check_shared_networks(&view.state, &spec)?;
    roles::resolve_role_constraints(&view.state, None, &mut spec);
    let spec = Arc::new(spec);
    validate::admission(None, &spec)?;
    reject_mesh_ports(&view.state, &[], &spec.ports)?;
    let (id, at_ms) = (ServiceId(random_id()), command_timestamp_ms(context, &spec));
    let change = match request.replaces {
        None => ServiceChange::Create { id, spec },
        Some(pb::ReplacedService { id: old, version }) => {
            let old = old.parse().map_err(|error| ApiError::invalid_field("replaces.id", error))?;
            ServiceChange::Replace { old, version, id, spec }
        }
    };
    Ok(ServiceWrite::new(change, at_ms))
}

pub async fn update_service(
    context: &ManagerContext,
    mut request: pb::UpdateServiceRequest,
) -> Result<pb::UpdateServiceResponse, ApiError> {
    admit_update(context, &mut request).await?;
    let options = UpdateOptions::from_request(&request);
    let mut related = RelatedObjects::from_request(request.spec.as_ref(), request.routing.take())?;
    related.contents = secrets::contents_from_pb(std::mem::take(&mut request.file_data))?;
    let dependencies = dependencies_from_pb(std::mem::take(&mut request.after))?;
    if !dependencies.is_empty() && !related.contents.is_empty() {
        let problem = "cannot be queued; store the files first, with UpdateFile";
        return Err(ApiError::invalid_field("file_data", problem));
    }
    let wakes = request.wake;
    let mut write = update_command(context, request)?;
    let (id, mut warnings) = (write.change.id(), Vec::new());
    warnings.extend(follow::admit(context, id, write.change.spec()).await?);
    warnings.extend(options.apply(context, &mut write).await);
    if !dependencies.is_empty() {
        let version = related_objects::queue(context, write, related, dependencies).await?;
        return Ok(pb::UpdateServiceResponse { version, warnings });
    }
    let (index, reply) = related_objects::propose(context, write, related).await?;
    warnings.extend(related_objects::update_order_warning(&context.raft.view().state, id));
    tracing::info!(service_id = %id, index, "service updated");
    if wakes {
        super::wake::wake_and_wait(context, id, |_| true).await;
    }
    let version = match reply {
        ApplyReply::Service { version, .. } => version,
        _ => index,
    };
    Ok(pb::UpdateServiceResponse { version, warnings })
}

/// The fields of an update request with which the managers complete the spec.
pub struct UpdateOptions {
    resolve_tag: bool,
    keep_tag: bool,
    deploy_started_ms: u64,
}

impl UpdateOptions {
    pub fn from_request(request: &pb::UpdateServiceRequest) -> Self {
        Self {
            resolve_tag: request.look_up_tag,
            keep_tag: request.keep_tag,
            deploy_started_ms: request.deploy_started_ms,
        }
    }

    /// Pins the image's digest and records the deploy. Returns a warning if the digest was not found.
    pub async fn apply(self, context: &ManagerContext, write: &mut ServiceWrite) -> Option<String> {
        let id = write.change.id();
        let spec = Arc::make_mut(write.change.spec_mut());
        let warning =
            images::pin_digest_on_update(context, id, spec, self.resolve_tag, self.keep_tag).await;
        if let Some(service) = context.raft.view().state.service(id)
            && self.deploy_started_ms != 0
            && service.spec.task != spec.task
        {
            DeployRecord::for_update(self.deploy_started_ms, service).write_to(&mut spec.labels);
        }
        warning
    }
}

/// Hides the services of other stacks before any error could describe them, and restores masked values.
pub async fn admit_update(
    context: &ManagerContext,
    request: &mut pb::UpdateServiceRequest,
) -> Result<(), ApiError> {
    if context.rights.is_admin() {
        return catch_up_with_client(context, &request.id, request.version).await;
    }
    let state = context.read(false).await?.state;
    let service = service_with_id(context, &state, &request.id)?;
    if service.version != request.version {
        return Err(ApplyError::VersionMoved {
            kind: "service".into(),
            read: request.version,
            current: service.version,
        }
        .into());
    }
    if context.rights.sees_values() {
        Ok(())
    } else {
        context.record_guesses_of_update(&state, service, request);
        masks::restore_masked_values(request, service)
    }
}

/// Waits until this manager has the version of a service that the client has read, because the fields that an older
/// client drops are copied from that version.
async fn catch_up_with_client(
    context: &ManagerContext,
    id: &str,
    version: u64,
) -> Result<(), ApiError> {
    let local_version =
        id.parse().ok().and_then(|id| Some(context.raft.view().state.service(id)?.version));
    if local_version < Some(version) {
        context.read(false).await?;
    }
    Ok(())
}

fn service_with_id<'a>(
    context: &ManagerContext,
    state: &'a State,
    id: &str,
) -> Result<&'a Service, ApiError> {
    let parsed: ServiceId = id.parse().map_err(|error| ApiError::invalid_field("id", error))?;
    let service = state.service(parsed).filter(|service| context.rights.covers_service(service));
    service.ok_or_else(|| {
        context.audit_hidden_service(state, id);
        ApplyError::NotFound { kind: "service".into(), id: parsed.to_string() }.into()
    })
}

/// Decodes and validates an update request. Dry runs use this too.
pub fn update_command(
    context: &ManagerContext,
    request: pb::UpdateServiceRequest,
) -> Result<ServiceWrite, ApiError> {
    let id: ServiceId = request.id.parse().map_err(|error| ApiError::invalid_field("id", error))?;
    let container = request.spec.as_ref().and_then(|spec| spec.task.as_ref()?.container.as_ref());
    let has_options = container.is_some_and(|container| container.options.is_some());
    let view = context.raft.view();
    let old_spec = view.state.service(id).map(|service| service.spec.as_ref());
    let mut spec = decode_spec(request.spec, old_spec)?;
    if let Some(before) = old_spec {
        follow::restore_stored_status_labels(&mut spec, before);
    }
    if !has_options && let Some(before) = old_spec {
        // A 0.1.0 client drops the fields that it does not know, so they are copied from the stored spec.
        preserve_options(&mut spec.task.container, &before.task.container);
        spec.task.min_version = spec.task.min_version.max(before.task.min_version);
        preserve_port_fields(&mut spec.ports, &before.ports);
        preserve_port_fields(&mut spec.task.host_ports, &before.task.host_ports);
    }
    validate_spec(&mut spec)?;
    roles::resolve_role_constraints(&view.state, old_spec, &mut spec);
    validate::admission(old_spec, &spec)?;
    isolation::check_shared_networks(&view.state, &spec)?;
    let old_ports = old_spec.map_or(&[][..], |before| &before.ports);
    reject_mesh_ports(&view.state, old_ports, &spec.ports)?;
    let spec = Arc::new(spec);
    let tasks_to_remove = request.remove_tasks.iter().enumerate().map(|(index, text)| {
        let invalid = |error| ApiError::invalid_field(format!("remove_tasks[{index}]"), error);
        text.parse::<TaskId>().map_err(invalid)
    });
    let tasks_to_remove = tasks_to_remove.collect::<Result<Vec<_>, _>>()?;
    let (version, at_ms) = (request.version, command_timestamp_ms(context, &spec));
    Ok(ServiceWrite::new(
        ServiceChange::Update { id, version, spec, remove_first: tasks_to_remove },
        at_ms,
    ))
}

pub async fn remove_service(
    context: &ManagerContext,
    request: pb::RemoveServiceRequest,
) -> Result<pb::RemoveServiceResponse, ApiError> {
    let before = context.raft.view().state;
    let id = find_and_remove(context, &request).await?;
    let warnings =
        super::routes::new_auth_warnings(&before, &context.raft.view().state, &context.rights);
    tracing::info!(service_id = %id, "service removed");
    Ok(pb::RemoveServiceResponse { id: id.to_string(), warnings })
}

/// Removes a service. A full name or id is looked up locally, which saves a round trip to the leader. If the local
/// state was stale and that service no longer exists, the lookup is repeated after catching up with the leader.
async fn find_and_remove(
    context: &ManagerContext,
    request: &pb::RemoveServiceRequest,
) -> Result<ServiceId, ApiError> {
    let name = &request.service;
    let exact_match = |state: &State| {
        lookup::service_exact(state, &context.rights, name).map(|service| service.id)
    };
    let Some(local_id) = context.raft.with_view(|view| exact_match(&view.state)) else {
        if let Some(id) = queue::withdraw_creation(context, name, request.version).await? {
            return Ok(id);
        }
        let id = context.find_service(&context.raft.view().state, name)?.id;
        return propose_removal(context, id, request.version).await;
    };
    match propose_removal(context, local_id, request.version).await {
        Err(failure) if failure.code == Code::NotFound => {}
        result => return result,
    }
    // Do not match an id prefix here, because it would select a different service.
    let view = context.read(false).await?;
    let id = exact_match(&view.state).ok_or_else(|| ApiError::not_found("service", name))?;
    propose_removal(context, id, request.version).await
}

async fn propose_removal(
    context: &ManagerContext,
    id: ServiceId,
    version: Option<u64>,
) -> Result<ServiceId, ApiError> {
    let at_ms = context.clock.now_ms();
    context.propose(Command::RemoveService { id, at_ms, version }).await?;
    Ok(id)
}

pub async fn roll_back_service(
    context: &ManagerContext,
    request: pb::RollBackServiceRequest,
) -> Result<pb::RollBackServiceResponse, ApiError> {
    let (id, command) = rollback_command(context, request).await?;
    let (index, _) = context.propose(command).await.map_err(ApiError::about_service)?;
    let view = context.raft.view();
    let revision = view.state.service(id).map_or(0, |service| service.revision);
    tracing::info!(service_id = %id, index, revision, "service rolled back");
    Ok(pb::RollBackServiceResponse { version: index, revision })
}

pub async fn rollback_command(
    context: &ManagerContext,
    request: pb::RollBackServiceRequest,
) -> Result<(ServiceId, Command), ApiError> {
    let state = context.read(false).await?.state;
    let id = service_with_id(context, &state, &request.id)?.id;
    let at_ms = context.clock.now_ms();
    let to = (request.to != 0).then_some(request.to);
    related_objects::reject_removed_volumes(&state, id, to)?;
    Ok((id, Command::RollBackService { id, version: request.version, to, at_ms }))
}

pub async fn steer_rollout(
    context: &ManagerContext,
    request: pb::SteerRolloutRequest,
) -> Result<pb::SteerRolloutResponse, ApiError> {
    let (response, command) = steer_command(context, &request).await?;
    context.propose(command).await.map_err(ApiError::about_service)?;
    tracing::info!(service_id = response.id, steer = request.steer, "rollout action applied");
    Ok(response)
}

/// Returns the command, and the response for the case that it is applied.
pub async fn steer_command(
    context: &ManagerContext,
    request: &pb::SteerRolloutRequest,
) -> Result<(pb::SteerRolloutResponse, Command), ApiError> {
    let action = match request.steer.as_str() {
        "pause" => RolloutAction::Pause,
        "resume" => RolloutAction::Resume,
        "promote" => RolloutAction::Promote,
        _ => {
            let problem = "is unknown; use pause, resume or promote";
            return Err(ApiError::invalid_field("steer", problem));
        }
    };
    let view = context.read(false).await?;
    let service = context.find_service(&view.state, &request.service)?;
    let (id, version) = (service.id, service.version);
    let command = Command::SteerRollout { id, steer: action, at_ms: context.clock.now_ms() };
    Ok((pb::SteerRolloutResponse { id: id.to_string(), version }, command))
}

/// Rejects a newly published port that workers use for the mesh, their node-to-node proxy, because the service would be
/// unreachable on that port.
fn reject_mesh_ports(
    state: &State,
    old_ports: &[PortSpec],
    ports: &[PortSpec],
) -> Result<(), ApiError> {
    let is_taken = |port: &PortSpec| {
        let number = port.published;
        port.protocol == TransportProtocol::Tcp
            && old_ports.iter().all(|old| old.published != number)
            && state.nodes().any(|node| node.description.mesh_port == number)
    };
    let Some(index) = ports.iter().position(is_taken) else { return Ok(()) };
    let problem =
        format!("workers reach each other at port {}; publish another one", ports[index].published);
    Err(ApiError::invalid_field(format!("ports[{index}].published"), problem))
}

/// Copies all container options from `old_container`, except the options of a mount that was removed or now has another
/// volume.
fn preserve_options(container: &mut ContainerSpec, old_container: &ContainerSpec) {
    let mount_source = |container: &ContainerSpec, target: &String| {
        let found = container.mounts.iter().find(|mount| mount.target == *target);
        found.map(|mount| mount.kind.clone())
    };
    let mut options = old_container.options.clone();
    options
        .volume_mounts
        .retain(|target, _| mount_source(container, target) == mount_source(old_container, target));
    container.options = options;
}

/// Preserves the protocol and the source address mode of existing ports, because 0.1.0 clients know neither field.
fn preserve_port_fields(ports: &mut [PortSpec], old_ports: &[PortSpec]) {
    let mut old_ports = old_ports.to_vec();
    for port in ports {
        let is_match =
            |old: &PortSpec| (old.published, old.target) == (port.published, port.target);
        if let Some(index) = old_ports.iter().position(is_match) {
            *port = old_ports.remove(index);
        }
    }
}

/// Copies the settings that a client of 0.4.0 drops from the stored policy.
fn keep_omitted_settings(policy: &mut Option<types::UpdatePolicy>, stored: &UpdatePolicy) {
    let policy = policy.get_or_insert_default();
    policy.verify.get_or_insert(stored.verify);
    if policy.auto_order.is_none()
        && stored.auto_order
        && policy.order() == types::update_policy::Order::Unspecified
    {
        policy.set_order(types::update_policy::Order::StartFirst);
    }
    policy.auto_order.get_or_insert(stored.auto_order);
}

fn decode_spec(
    spec: Option<types::ServiceSpec>,
    before: Option<&ServiceSpec>,
) -> Result<ServiceSpec, ApiError> {
    let missing = || ApiError::invalid_field("spec", "is missing");
    let mut spec = spec.ok_or_else(missing)?;
    isolation::resolve_request(&mut spec, before);
    if let Some(before) = before {
        keep_omitted_settings(&mut spec.update, &before.update);
        keep_omitted_settings(&mut spec.rollback, &before.rollback);
    }
    let min_version =
        spec.task.as_ref().and_then(cluster_pb::min_version).map(|field| field.version.into());
    let mut spec = spec::service_spec_from_pb(spec)?;
    spec.task.min_version = min_version.filter(|min_version| *min_version >= ClusterVersion::V0_4);
    Ok(spec)
}

/// Validates a spec before it is proposed, so that an invalid spec causes no Raft write. `apply` validates it again.
fn validate_spec(spec: &mut ServiceSpec) -> Result<(), ApiError> {
    validate::service(spec)?;
    for constraint in &mut spec.task.placement.constraints {
        *constraint = constraint.with_normalized_arch();
    }
    follow::check_schedule(spec)?;
    if let Some(schedule) = &spec.job.schedule {
        // `apply` does not check schedules, because only the planner can parse them, and the planner cannot return an
        // error to the user. They are therefore checked here.
        cron::validate(&schedule.cron, &schedule.time_zone)
            .map_err(|problem| ApiError::invalid_field("job.schedule", problem))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cluster_model::spec::{Mount, MountKind, SourceMode, VolumeMount};

    use super::*;

    #[test]
    fn old_client_update_preserves_unknown_port_fields() {
        let udp = PortSpec { protocol: TransportProtocol::Udp, ..PortSpec::new(53, 53) };
        let proxied = PortSpec { source: SourceMode::ProxyV1, ..PortSpec::new(80, 80) };
        let before = [PortSpec::new(53, 53), udp, proxied];
        // The old client adds one port, and sends the existing ports back without their protocol and source.
        let mut ports = vec![PortSpec::new(443, 443)];
        ports.extend(before.map(|port| PortSpec::new(port.published, port.target)));
        preserve_port_fields(&mut ports, &before);
        ports.sort_by_key(|port| (port.published, port.protocol));
        assert_eq!(ports, [PortSpec::new(53, 53), udp, proxied, PortSpec::new(443, 443)]);
    }

    #[test]
    fn old_client_removing_a_mount_drops_its_options() {
        let mount = |name: &str, target: &str| {
            let kind = MountKind::Volume { name: name.into() };
            Mount { kind, target: target.into(), read_only: false }
        };
        let mounts = vec![mount("a", "/a"), mount("b", "/b"), mount("c", "/c")];
        let mut before = ContainerSpec { mounts, ..ContainerSpec::default() };
        before.options.init = true;
        let mount_options = VolumeMount { no_copy: true, ..VolumeMount::default() };
        let targets = ["/a", "/b", "/c"].map(|target| (target.to_owned(), mount_options.clone()));
        before.options.volume_mounts = targets.into();
        let mounts = vec![mount("a", "/a"), mount("other", "/b")];
        let mut after = ContainerSpec { mounts, ..ContainerSpec::default() };
        preserve_options(&mut after, &before);
        assert!(after.options.init);
        assert_eq!(after.options.volume_mounts, [("/a".to_owned(), mount_options)].into());
    }

    #[test]
    fn architecture_constraints_are_normalized() {
        let container = types::ContainerSpec { image: "web:1".into(), ..Default::default() };
        let constraints = ["node.platform.arch==x86_64", "node.labels.arch==x86_64"];
        let task = types::TaskSpec {
            container: Some(container),
            constraints: constraints.map(str::to_owned).into(),
            ..Default::default()
        };
        let spec = types::ServiceSpec {
            name: "web".into(),
            mode: types::service_spec::Mode::Replicated.into(),
            task: Some(task),
            ..Default::default()
        };
        let mut spec = decode_spec(Some(spec), None).expect("a spec");
        validate_spec(&mut spec).expect("a valid spec");
        let stored = spec.task.placement.constraints;
        let stored: Vec<String> = stored.iter().map(ToString::to_string).collect();
        assert_eq!(stored, ["node.platform.arch==amd64", "node.labels.arch==x86_64"]);
    }
}
