//! Services: creating, changing, removing and reading them.

pub mod needs;
mod roles;

use std::sync::Arc;

use cluster_model::ClusterVersion;
use cluster_model::command::{ServiceChange, ServiceWrite};
use cluster_model::spec::{ContainerSpec, PortSpec, Protocol};
use cluster_model::{
    Command, Reply, Service, ServiceId, ServiceSpec, State, Steer, TaskId, validate,
};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_planner::cron;
use cluster_wire::queue::dependencies_from_pb;
use cluster_wire::{Code, Failure, object, spec};

use self::needs::Needs;
pub(super) use self::needs::refuse_lost_volumes;
use super::page::{page, page_limit};
use super::{images, queue, secrets};
use crate::context::Context;
use crate::ids::mint;
use crate::lookup;

pub async fn create_service(
    context: &Context,
    mut request: pb::CreateServiceRequest,
) -> Result<pb::CreateServiceResponse, Failure> {
    let after = dependencies_from_pb(std::mem::take(&mut request.after))?;
    let keep_tag = request.keep_tag;
    let needs = Needs::of(request.spec.as_ref(), request.routing.take())?;
    let mut write = create_command(context, request)?;
    let (id, mut warnings) = (write.change.id(), Vec::new());
    if !keep_tag {
        warnings.extend(images::pin(context, Arc::make_mut(write.change.spec_mut())).await);
    }
    if !after.is_empty() {
        let version = needs::queue(context, write, needs, after).await?;
        let (id, ports) = (id.to_string(), Vec::new());
        return Ok(pb::CreateServiceResponse { id, version, ports, warnings });
    }
    let (index, _) = needs::propose(context, write, needs).await?;
    let view = context.raft.view();
    warnings.extend(needs::order_warning(&view.state, id));
    let service = view.state.service(id);
    let name = service.map(|service| service.spec.name.as_str()).unwrap_or_default();
    tracing::info!(service_id = %id, name, index, "service created");
    let ports = service.map(object::ports).unwrap_or_default();
    Ok(pb::CreateServiceResponse { id: id.to_string(), version: index, ports, warnings })
}

/// The time of a write. A schedule counts its launches from it, so there it is the date.
fn write_time_ms(context: &Context, spec: &ServiceSpec) -> u64 {
    match spec.job.schedule {
        Some(_) => context.clock.date_ms(),
        None => context.clock.now_ms(),
    }
}

/// Decodes and validates a request; also for dry runs.
pub fn create_command(
    context: &Context,
    request: pb::CreateServiceRequest,
) -> Result<ServiceWrite, Failure> {
    let mut spec = decode(request.spec)?;
    roles::resolve(&context.raft.view().state, None, &mut spec);
    let spec = Arc::new(spec);
    validate::admission(None, &spec)?;
    refuse_ports_of_workers(&context.raft.view().state, &[], &spec.ports)?;
    let (id, at_ms) = (ServiceId(mint()), write_time_ms(context, &spec));
    let change = match request.replaces {
        None => ServiceChange::Create { id, spec },
        Some(pb::ReplacedService { id: old, version }) => {
            let old = old.parse().map_err(|error| Failure::invalid_field("replaces.id", error))?;
            ServiceChange::Replace { old, version, id, spec }
        }
    };
    Ok(ServiceWrite::new(change, at_ms))
}

pub async fn update_service(
    context: &Context,
    mut request: pb::UpdateServiceRequest,
) -> Result<pb::UpdateServiceResponse, Failure> {
    let (look_up, keep_tag) = (request.look_up_tag, request.keep_tag);
    let mut needs = Needs::of(request.spec.as_ref(), request.routing.take())?;
    needs.contents = secrets::contents(std::mem::take(&mut request.file_data))?;
    let after = dependencies_from_pb(std::mem::take(&mut request.after))?;
    if !after.is_empty() && !needs.contents.is_empty() {
        let problem = "cannot be queued; store the files first, with UpdateFile";
        return Err(Failure::invalid_field("file_data", problem));
    }
    let mut write = update_command(context, request)?;
    let (id, mut warnings) = (write.change.id(), Vec::new());
    warnings.extend(
        images::pin_again(context, id, Arc::make_mut(write.change.spec_mut()), look_up, keep_tag)
            .await,
    );
    if !after.is_empty() {
        let version = needs::queue(context, write, needs, after).await?;
        return Ok(pb::UpdateServiceResponse { version, warnings });
    }
    let (index, reply) = needs::propose(context, write, needs).await?;
    warnings.extend(needs::order_warning(&context.raft.view().state, id));
    tracing::info!(service_id = %id, index, "service updated");
    let version = match reply {
        Reply::Service { version, .. } => version,
        _ => index,
    };
    Ok(pb::UpdateServiceResponse { version, warnings })
}

/// Decodes and validates a request; also for dry runs.
pub fn update_command(
    context: &Context,
    request: pb::UpdateServiceRequest,
) -> Result<ServiceWrite, Failure> {
    let id: ServiceId = request.id.parse().map_err(|error| Failure::invalid_field("id", error))?;
    let container = request.spec.as_ref().and_then(|spec| spec.task.as_ref()?.container.as_ref());
    let knows_options = container.is_some_and(|container| container.options.is_some());
    let mut spec = read(request.spec)?;
    let view = context.raft.view();
    let before = view.state.service(id).map(|service| service.spec.as_ref());
    if !knows_options && let Some(before) = before {
        // A 0.1.0 client cannot send back what it did not see.
        keep_options(&mut spec.task.container, &before.task.container);
        spec.task.min_version = spec.task.min_version.max(before.task.min_version);
        keep_unseen(&mut spec.ports, &before.ports);
        keep_unseen(&mut spec.task.host_ports, &before.task.host_ports);
    }
    check(&mut spec)?;
    roles::resolve(&view.state, before, &mut spec);
    validate::admission(before, &spec)?;
    let ports = before.map_or(&[][..], |before| &before.ports);
    refuse_ports_of_workers(&view.state, ports, &spec.ports)?;
    let spec = Arc::new(spec);
    let give_up = request.remove_tasks.iter().enumerate().map(|(place, text)| {
        let refuse = |error| Failure::invalid_field(format!("remove_tasks[{place}]"), error);
        text.parse::<TaskId>().map_err(refuse)
    });
    let give_up = give_up.collect::<Result<Vec<_>, _>>()?;
    let (version, at_ms) = (request.version, write_time_ms(context, &spec));
    Ok(ServiceWrite::new(ServiceChange::Update { id, version, spec, give_up }, at_ms))
}

pub async fn remove_service(
    context: &Context,
    request: pb::RemoveServiceRequest,
) -> Result<pb::RemoveServiceResponse, Failure> {
    let id = find_and_remove(context, &request).await?;
    tracing::info!(service_id = %id, "service removed");
    Ok(pb::RemoveServiceResponse { id: id.to_string() })
}

/// A full name or id is looked up locally, which saves a round trip to the leader. If this manager is behind,
/// the service with that id is gone, and the name is looked up again in the leader's state.
async fn find_and_remove(
    context: &Context,
    request: &pb::RemoveServiceRequest,
) -> Result<ServiceId, Failure> {
    let name = &request.service;
    let id_in_full = |state: &State| lookup::service_in_full(state, name).map(|service| service.id);
    let Some(known) = context.raft.look(|view| id_in_full(&view.state)) else {
        if let Some(id) = queue::withdraw_creation(context, name, request.version).await? {
            return Ok(id);
        }
        let id = lookup::service(&context.raft.view().state, name)?.id;
        return propose_removal(context, id, request.version).await;
    };
    match propose_removal(context, known, request.version).await {
        Err(failure) if failure.code == Code::NotFound => {}
        done => return done,
    }
    // Not by the beginning of an id: that would be another service.
    let view = context.read(false).await?;
    let id = id_in_full(&view.state).ok_or_else(|| Failure::not_found("service", name))?;
    propose_removal(context, id, request.version).await
}

async fn propose_removal(
    context: &Context,
    id: ServiceId,
    version: Option<u64>,
) -> Result<ServiceId, Failure> {
    let at_ms = context.clock.now_ms();
    context.propose(Command::RemoveService { id, at_ms, version }).await?;
    Ok(id)
}

pub async fn roll_back_service(
    context: &Context,
    request: pb::RollBackServiceRequest,
) -> Result<pb::RollBackServiceResponse, Failure> {
    let id: ServiceId = request.id.parse().map_err(|error| Failure::invalid_field("id", error))?;
    let at_ms = context.clock.now_ms();
    let to = (request.to != 0).then_some(request.to);
    needs::refuse_lost_volumes(&context.read(false).await?.state, id, to)?;
    let command = Command::RollBackService { id, version: request.version, to, at_ms };
    let (index, _) = context.propose(command).await.map_err(Failure::about_service)?;
    let view = context.raft.view();
    let revision = view.state.service(id).map_or(0, |service| service.revision);
    tracing::info!(service_id = %id, index, revision, "service rolled back");
    Ok(pb::RollBackServiceResponse { version: index, revision })
}

pub async fn steer_rollout(
    context: &Context,
    request: pb::SteerRolloutRequest,
) -> Result<pb::SteerRolloutResponse, Failure> {
    let steer = match request.steer.as_str() {
        "pause" => Steer::Pause,
        "resume" => Steer::Resume,
        "promote" => Steer::Promote,
        _ => {
            let problem = "is unknown; use pause, resume or promote";
            return Err(Failure::invalid_field("steer", problem));
        }
    };
    let view = context.read(false).await?;
    let service = lookup::service(&view.state, &request.service)?;
    let (id, version) = (service.id, service.version);
    let at_ms = context.clock.now_ms();
    context
        .propose(Command::SteerRollout { id, steer, at_ms })
        .await
        .map_err(Failure::about_service)?;
    tracing::info!(service_id = %id, steer = request.steer, "rollout steered");
    Ok(pb::SteerRolloutResponse { id: id.to_string(), version })
}

pub async fn get_service(
    context: &Context,
    request: pb::GetServiceRequest,
) -> Result<pb::GetServiceResponse, Failure> {
    let view = context.read(request.stale).await?;
    let service = lookup::service(&view.state, &request.service)?;
    let service = Some(shown(context, &view.state, service, object::counts(&view.state, service)));
    Ok(pb::GetServiceResponse { service, index: view.applied_index })
}

pub async fn list_services(
    context: &Context,
    request: pb::ListServicesRequest,
) -> Result<pb::ListServicesResponse, Failure> {
    let view = context.read(request.stale).await?;
    let limit = page_limit(request.limit);
    let asked = view.state.services_named_after(&request.after);
    let mut counts = context.dispatch.counts.reader(&view.state);
    let services = asked.map(|service| shown(context, &view.state, service, counts.of(service)));
    let (services, more) = page(services, limit);
    let counted = counts.keep();
    tracing::debug!(counted, shown = services.len(), "listed services");
    let last = services.last().filter(|_| more);
    let next = last.and_then(|last| last.spec.as_ref()).map(|spec| spec.name.clone());
    let next = next.unwrap_or_default();
    Ok(pb::ListServicesResponse { services, index: view.applied_index, next })
}

pub async fn list_revisions(
    context: &Context,
    request: pb::ListRevisionsRequest,
) -> Result<pb::ListRevisionsResponse, Failure> {
    let view = context.read(request.stale).await?;
    let service = lookup::service(&view.state, &request.service)?;
    Ok(pb::ListRevisionsResponse {
        service_id: service.id.to_string(),
        revisions: object::revisions(&view.state, service),
        index: view.applied_index,
    })
}

/// A service as users see it, with the next launch of its schedule.
fn shown(
    context: &Context,
    state: &State,
    service: &Service,
    counts: object::Counts,
) -> types::Service {
    let mut shown = object::service_with(state, service, counts);
    if let Some(schedule) = &service.spec.job.schedule {
        let after_ms = context.clock.date_ms().max(service.last_launch_ms);
        shown.next_launch_ms = cron::next_after(schedule, after_ms).unwrap_or(0);
    }
    shown
}

/// Nobody would reach a service at the port by which workers reach each other.
fn refuse_ports_of_workers(
    state: &State,
    before: &[PortSpec],
    ports: &[PortSpec],
) -> Result<(), Failure> {
    let is_taken = |port: &PortSpec| {
        let number = port.published;
        port.protocol == Protocol::Tcp
            && before.iter().all(|known| known.published != number)
            && state.nodes().any(|node| node.description.mesh_port == number)
    };
    let Some(place) = ports.iter().position(is_taken) else { return Ok(()) };
    let problem =
        format!("workers reach each other at port {}; publish another one", ports[place].published);
    Err(Failure::invalid_field(format!("ports[{place}].published"), problem))
}

/// Keeps all options, except those of a mount that was removed or has another volume now.
fn keep_options(container: &mut ContainerSpec, before: &ContainerSpec) {
    let source = |container: &ContainerSpec, target: &String| {
        let found = container.mounts.iter().find(|mount| mount.target == *target);
        found.map(|mount| mount.kind.clone())
    };
    let mut options = before.options.clone();
    options.volume_mounts.retain(|target, _| source(container, target) == source(before, target));
    container.options = options;
}

/// 0.1.0 clients know neither the protocol nor the source of a port, so both keep their values.
fn keep_unseen(ports: &mut [PortSpec], before: &[PortSpec]) {
    let mut before = before.to_vec();
    for port in ports {
        let is_it = |old: &PortSpec| (old.published, old.target) == (port.published, port.target);
        if let Some(place) = before.iter().position(is_it) {
            *port = before.remove(place);
        }
    }
}

fn decode(spec: Option<types::ServiceSpec>) -> Result<ServiceSpec, Failure> {
    let mut spec = read(spec)?;
    check(&mut spec)?;
    Ok(spec)
}

fn read(spec: Option<types::ServiceSpec>) -> Result<ServiceSpec, Failure> {
    let missing = || Failure::invalid_field("spec", "is missing");
    let spec = spec.ok_or_else(missing)?;
    let needed =
        spec.task.as_ref().and_then(cluster_pb::min_version).map(|field| field.version.into());
    let mut spec = spec::service_spec_from_pb(spec)?;
    spec.task.min_version = needed.filter(|needed| *needed >= ClusterVersion::V0_4);
    Ok(spec)
}

/// Validates before anything is proposed, so that what is plainly wrong costs the group nothing; `apply` checks
/// again.
fn check(spec: &mut ServiceSpec) -> Result<(), Failure> {
    validate::service(spec)?;
    for constraint in &mut spec.task.placement.constraints {
        *constraint = constraint.in_words_of_nodes();
    }
    if let Some(schedule) = &spec.job.schedule {
        // Only the planner knows calendars, and only here can the user get an error.
        cron::validate(&schedule.cron, &schedule.time_zone)
            .map_err(|problem| Failure::invalid_field("job.schedule", problem))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cluster_model::spec::{Mount, MountKind, Source, VolumeMount};

    use super::*;

    #[test]
    fn older_clients_change_no_port_that_they_cannot_see() {
        let udp = PortSpec { protocol: Protocol::Udp, ..PortSpec::new(53, 53) };
        let proxied = PortSpec { source: Source::ProxyV1, ..PortSpec::new(80, 80) };
        let before = [PortSpec::new(53, 53), udp, proxied];
        // They add one, and leave the others as they saw them.
        let mut ports = vec![PortSpec::new(443, 443)];
        ports.extend(before.map(|port| PortSpec::new(port.published, port.target)));
        keep_unseen(&mut ports, &before);
        ports.sort_by_key(|port| (port.published, port.protocol));
        assert_eq!(ports, [PortSpec::new(53, 53), udp, proxied, PortSpec::new(443, 443)]);
    }

    #[test]
    fn older_clients_remove_a_mount_with_the_options_that_they_cannot_see() {
        let mount = |name: &str, target: &str| {
            let kind = MountKind::Volume { name: name.into() };
            Mount { kind, target: target.into(), read_only: false }
        };
        let mounts = vec![mount("a", "/a"), mount("b", "/b"), mount("c", "/c")];
        let mut before = ContainerSpec { mounts, ..ContainerSpec::default() };
        before.options.init = true;
        let how = VolumeMount { no_copy: true, ..VolumeMount::default() };
        let targets = ["/a", "/b", "/c"].map(|target| (target.to_owned(), how.clone()));
        before.options.volume_mounts = targets.into();
        let mounts = vec![mount("a", "/a"), mount("other", "/b")];
        let mut after = ContainerSpec { mounts, ..ContainerSpec::default() };
        keep_options(&mut after, &before);
        assert!(after.options.init);
        assert_eq!(after.options.volume_mounts, [("/a".to_owned(), how)].into());
    }

    #[test]
    fn architectures_are_stored_as_nodes_report_them() {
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
        let read = decode(Some(spec)).expect("a spec").task.placement.constraints;
        let read: Vec<String> = read.iter().map(ToString::to_string).collect();
        assert_eq!(read, ["node.platform.arch==amd64", "node.labels.arch==x86_64"]);
    }
}
