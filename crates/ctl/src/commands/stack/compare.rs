//! Validates a stack and compares it with the objects in the cluster. The functions are pure and do no I/O.
//!
//! A `member` is one service of the stack, as the Compose file defines it.

use std::collections::{BTreeMap, BTreeSet};

use cluster_client::{Code, Error, Exit};
use cluster_compose::SourceLocation;
use cluster_compose::stack::{
    COMPOSE_RULES_LABEL, DEPENDS_ON_LABEL, EXPOSE_LABEL, ExternalKind, IGNORED_ISOLATION_LABEL,
    IGNORED_SCHEDULE_LABEL, Stack, StackService, StoredFile,
};
use cluster_model::deploy_record::DeployRecord;
use cluster_model::runtime::{BUILTIN_RUNTIME, USERNS_HOST};
use cluster_model::secrets::FileKind;
use cluster_model::validate;
use cluster_pb::control::v1::Volume;
use cluster_pb::types::v1 as pb;
use cluster_values::port::format_port;
use cluster_values::safe_updates;
use cluster_values::secrets::file_kind_number;

use super::cluster_objects::{ClusterObjects, name_of, stack_of};
use super::service_status::has_finished;
use super::{immutable, isolation, private_files, routes, short_names};
use crate::commands::service::{check as spec, docker_socket, list_order};

/// A validation error, with the line of the Compose file that causes it.
pub struct StackValidationError {
    pub location: SourceLocation,
    /// The key of the rejected service in the file.
    pub service: String,
    pub error: Box<Error>,
}

impl StackValidationError {
    pub fn new(member: &StackService, error: Error) -> Self {
        Self { location: member.location.clone(), service: member.key.clone(), error: error.into() }
    }
}

impl From<StackValidationError> for Error {
    fn from(StackValidationError { location, error, .. }: StackValidationError) -> Self {
        Self { message: format!("{location}: {}", error.message), ..*error }
    }
}

/// Rejects a stack that cannot be deployed to this cluster, so that the deploy does not fail halfway.
pub fn validate_against_cluster(stack: &Stack, cluster: &ClusterObjects) -> Result<(), Error> {
    let mut missing: Vec<(String, String)> = Vec::new();
    for external in &stack.externals {
        if !cluster.contains(external.kind, &external.name) {
            let (kind, name) = (external.kind, &external.name);
            let (kind_name, command) = match kind {
                ExternalKind::Network => ("network", format!("clusterctl network create {name}")),
                ExternalKind::Volume => ("volume", format!("clusterctl volume create {name}")),
                ExternalKind::File(FileKind::Secret) => {
                    ("secret", format!("clusterctl secret create {name} FILE"))
                }
                ExternalKind::File(FileKind::Config) => {
                    ("config", format!("clusterctl config create {name} FILE"))
                }
            };
            let message = format!("{}: the cluster has no {kind_name} `{name}`", external.location);
            missing.push((message, format!("`{command}`")));
        }
    }
    if !missing.is_empty() {
        // Report all missing objects at once, so that the user can create them before a single retry.
        let (messages, commands): (Vec<String>, Vec<String>) = missing.into_iter().unzip();
        let verb = if commands.len() == 1 { "makes it" } else { "make them" };
        let error = Error::refused(messages.join("; "));
        return Err(error.hint(format!("{} {verb}", commands.join(", "))));
    }
    immutable::reject_conflicts(stack, cluster)?;
    for member in &stack.services {
        validate_service(stack, member, cluster)?;
    }
    isolation::reject_unavailable(stack, cluster)?;
    let others = cluster.services.iter().filter(|other| stack_of(other) != Some(&stack.name));
    reject_port_conflicts(stack, others, "publish another port, or remove that service")?;
    routes::validate_against_cluster(stack, cluster)
}

/// Returns notices about effects of the deploy that depend on the objects in the cluster and are not evident from the
/// Compose file.
pub fn notices(stack: &Stack, cluster: &ClusterObjects) -> Vec<String> {
    let mut notices = immutable::network_notices(stack, cluster);
    notices.extend(immutable::recreate_notices(stack, cluster));
    notices.extend(isolation::notices(stack, cluster));
    notices.extend(private_files::leftover_config_notices(stack, cluster));
    notices.extend(host_dir_notice(stack, cluster));
    notices.extend(per_slot_volume_notices(stack, cluster));
    notices.extend(short_names::notices(stack, cluster));
    notices
}

/// Returns a notice about bind-mounted host directories. A cluster with several nodes does not create a missing
/// directory, because that would tie the service's data to one node.
fn host_dir_notice(stack: &Stack, cluster: &ClusterObjects) -> Option<String> {
    let dirs = stack.services.iter().flat_map(|member| {
        let container = member.spec.task.as_ref().and_then(|task| task.container.as_ref());
        let mounts = container.into_iter().flat_map(|container| &container.mounts);
        mounts.filter_map(|mount| match &mount.volume {
            Some(volume) => bind_source(volume),
            None => mount.make_source.then_some(mount.source.as_str()),
        })
    });
    let dirs: BTreeSet<&str> = dirs.filter(|_| cluster.worker_hosts.count() > 1).collect();
    let first = dirs.first()?;
    let list = dirs.iter().copied().collect::<Vec<_>>().join(", ");
    Some(format!(
        "notice: {list}: a directory of the node that runs the service, and has to be there; written as ./{} it would be a \
         volume, which goes where the service goes",
        first.rsplit('/').next().unwrap_or_default()
    ))
}

/// Returns a notice for each volume that has a separate part per replica although several services mount it.
fn per_slot_volume_notices(stack: &Stack, cluster: &ClusterObjects) -> Vec<String> {
    let mut users: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in &stack.services {
        let containers = member.spec.task.iter().flat_map(|task| &task.container);
        let sources =
            containers.flat_map(|container| &container.mounts).map(|mount| mount.source.as_str());
        for source in BTreeSet::from_iter(sources) {
            users.entry(source).or_default().push(&member.key);
        }
    }
    let notice = |volume: &Volume| {
        let users = users.get(volume.name.as_str())?;
        let slot_parts =
            volume.parts.iter().filter(|part| part.name.parse::<u32>().is_ok()).count();
        (slot_parts > 1 && users.len() > 1).then(|| {
            format!(
                "notice: volume {}: each replica has data of its own, so {} do not see the same files; \
                 `clusterctl volume create --per all` makes a volume for all",
                volume.name,
                users.join(" and ")
            )
        })
    };
    cluster.volumes.iter().filter_map(notice).collect()
}

/// Returns the host directory of a volume that is only a bind mount (`o: bind` with `device`).
fn bind_source(volume: &pb::VolumeSpec) -> Option<&str> {
    let options = volume.options.get("o")?;
    let is_bind = options.split(',').any(|option| ["bind", "rbind"].contains(&option.trim()));
    volume.options.get("device").filter(|_| is_bind).map(String::as_str)
}

/// Rejects a stack that cannot be deployed to any cluster.
pub fn validate_stack(stack: &Stack) -> Result<(), StackValidationError> {
    stack.services.iter().try_for_each(validate_spec)?;
    reject_shared_sandbox_networks(stack)?;
    reject_port_conflicts(stack, std::iter::empty(), "publish another port")?;
    routes::validate_stack(stack)
}

fn reject_shared_sandbox_networks(stack: &Stack) -> Result<(), StackValidationError> {
    let decode =
        |member: &StackService| cluster_wire::spec::service_spec_from_pb(member.spec.clone()).ok();
    for sharer in &stack.services {
        let Some(spec) = decode(sharer) else { continue };
        let Some(name) = spec.task.container.options.network_owner() else { continue };
        let Some(owner) = stack.services.iter().find(|member| member.spec.name == name) else {
            continue;
        };
        let Some(options) = decode(owner).map(|spec| spec.task.container.options) else { continue };
        validate::shared_network(&sharer.key, &owner.key, &options).map_err(|invalid| {
            let error = Error::refused(format!(
                "services.{}.network_mode: {}",
                sharer.key, invalid.problem
            ));
            StackValidationError::new(sharer, error)
        })?;
    }
    Ok(())
}

/// Rejects a spec that the managers would reject. The error names the Compose key instead of the spec's field.
fn validate_spec(member: &StackService) -> Result<(), StackValidationError> {
    if let Some((field, problem)) = spec::find_problem(&member.spec) {
        return Err(locate_problem(member, &field, &problem));
    }
    let Some((field, problem)) = spec::find_cron_problem(&member.spec) else { return Ok(()) };
    let mut located = locate_problem(member, &field, &problem);
    // Scripts know the codes with which the managers reject a schedule.
    (located.error.exit, located.error.code) = (Exit::Refused, Some(Code::InvalidField));
    Err(located)
}

fn locate_problem(member: &StackService, field: &str, problem: &str) -> StackValidationError {
    /// Spec fields whose Compose key has a different name, as (field, key).
    const COMPOSE_KEYS: [(&str, &str); 13] = [
        ("aliases", "networks"),
        ("args", "command"),
        ("docker_socket", "volumes"),
        ("env", "environment"),
        ("follow", "x-follow"),
        ("follow_schedule", "x-follow"),
        ("hosts", "extra_hosts"),
        ("limits", "mem_limit"),
        ("mounts", "volumes"),
        ("reservations", "mem_reservation"),
        ("schedule", "x-schedule"),
        ("userns", "userns_mode"),
        ("workdir", "working_dir"),
    ];
    let find_key = |segment: &str| {
        let name = segment.split('[').next().unwrap_or_default();
        let compose_key = COMPOSE_KEYS
            .iter()
            .find(|(name_in_spec, _)| *name_in_spec == name)
            .map(|(_, key)| *key);
        // List fields have plural names: `security_opts[0]` matches the key `security_opt`.
        let is_match = |key: &str| name.starts_with(key) || compose_key == Some(key);
        let keys = member.key_locations.iter().filter(|(key, _)| is_match(key));
        keys.max_by_key(|(key, _)| key.len())
    };
    let (location, path) = match field.rsplit('.').find_map(find_key) {
        Some((key, location)) => (location, format!("{}.{key}", member.key)),
        None => (&member.location, format!("{}: {field}", member.key)),
    };
    let error = spec::field_error(field, format!("services.{path}: {problem}"));
    let error = match field {
        "name" if validate::name("", &member.key).is_ok() => {
            error.hint("the stack's name is a part of it: a shorter one helps")
        }
        _ => error,
    };
    StackValidationError { location: location.clone(), ..StackValidationError::new(member, error) }
}

fn validate_service(
    stack: &Stack,
    member: &StackService,
    cluster: &ClusterObjects,
) -> Result<(), Error> {
    let (location, key) = (&member.location, &member.key);
    validate_spec(member)?;
    let name = &member.spec.name;
    if let Some(other) = cluster.service(name).filter(|other| stack_of(other) != Some(&stack.name))
    {
        let owner = match stack_of(other) {
            Some(stack) => format!("of stack `{stack}`"),
            None => "of no stack".to_owned(),
        };
        let message =
            format!("{location}: services.{key}: the cluster has a service `{name}`, {owner}");
        return Err(
            Error::refused(message).hint("give this stack another name, or remove the service")
        );
    }
    Ok(())
}

/// Rejects ports and routes that are still held by services that the file no longer defines. Without `--prune`, a
/// renamed service starts next to the old one, which keeps its ports and routes.
pub fn reject_orphan_conflicts(stack: &Stack, cluster: &ClusterObjects) -> Result<(), Error> {
    let hint = "the file does not have that service any more: --prune removes it";
    reject_port_conflicts(stack, orphaned_services(stack, cluster), hint)?;
    routes::reject_orphan_conflicts(stack, cluster)
}

/// Rejects a published port that another service of the file, or a service in `others`, already uses.
fn reject_port_conflicts<'a>(
    stack: &'a Stack,
    others: impl Iterator<Item = &'a pb::Service>,
    hint: &str,
) -> Result<(), StackValidationError> {
    let port_key = |port: &pb::PortSpec| {
        let is_udp = port.protocol() == pb::port_spec::Protocol::Udp;
        (port.published > 0 && !port.host).then_some((port.published, is_udp))
    };
    let mut owners = BTreeMap::new();
    for other in others {
        owners.extend(other.ports.iter().filter_map(port_key).map(|port| (port, name_of(other))));
    }
    for member in &stack.services {
        let ports = &member.spec.ports;
        if let Some((port, other)) =
            ports.iter().find_map(|candidate| Some((candidate, owners.get(&port_key(candidate)?)?)))
        {
            let (key, port) = (&member.key, format_port(port));
            let message = format!("services.{key}.ports: {port}: service `{other}` has this port");
            let error = Error::refused(message).hint(hint);
            return Err(StackValidationError::new(member, error));
        }
        owners.extend(
            ports.iter().filter_map(port_key).map(|port| (port, member.spec.name.as_str())),
        );
    }
    Ok(())
}

/// Adds the placement constraint for the service's `node.role`, which selects either the hosts that also run a manager
/// or the hosts that do not. Returns a notice instead if no node that runs tasks has that role.
pub fn add_role_constraint(member: &mut StackService, cluster: &ClusterObjects) -> Option<String> {
    let is_manager = member.on_manager_nodes?;
    // Release 0.2.0 stored the role as constraints on host addresses. A job or a finished service keeps these
    // constraints, because any change of its spec would run it again.
    let finished = cluster
        .service(&member.spec.name)
        .filter(|existing| member.is_job() || has_finished(existing));
    let stored_task = finished.and_then(|service| service.spec.as_ref()?.task.as_ref());
    let legacy_constraints =
        cluster.worker_hosts.address_constraints(is_manager).filter(|addresses| {
            stored_task.is_some_and(|task| {
                let is_role_constraint = |constraint: &String| constraint.starts_with("node.role");
                addresses.iter().all(|constraint| task.constraints.contains(constraint))
                    && !task.constraints.iter().any(is_role_constraint)
            })
        });
    match legacy_constraints
        .or_else(|| Some(vec![cluster.worker_hosts.role_constraint(is_manager)?.to_owned()]))
    {
        Some(constraints) => {
            member.spec.task.get_or_insert_default().constraints.extend(constraints);
            None
        }
        None => Some(format!(
            "{}: services.{}: no node that runs tasks has the role {}; `node.role` is left out",
            member.location,
            member.key,
            if is_manager { "manager" } else { "worker" }
        )),
    }
}

/// Returns the desired spec of a service. Values that a deploy does not manage are copied from the existing service,
/// including the version of each secret or config for which `keeps_version` returns true, and the order of lists whose
/// order has no meaning.
pub fn desired_spec(
    member: &StackService,
    existing: Option<&pb::Service>,
    keeps_version: impl Fn(&pb::FileUse) -> bool,
) -> pb::ServiceSpec {
    let mut spec = member.spec.clone();
    let Some(spec_before) = existing.and_then(|service| service.spec.as_ref()) else { return spec };
    if !member.has_replicas
        && immutable::effective_mode(&spec) == immutable::effective_mode(spec_before)
    {
        spec.replicas = spec_before.replicas;
    }
    let before = spec_before.task.clone().unwrap_or_default();
    let task = spec.task.get_or_insert_default();
    task.force_update = before.force_update;
    let before = before.container.unwrap_or_default();
    let container = task.container.get_or_insert_default();
    let old = before.options.unwrap_or_default();
    let options = container.options.get_or_insert_default();
    if container.image == before.image {
        options.image_digest = old.image_digest;
    }
    // An empty value would keep the stored one.
    if options.runtime.is_empty() && !old.runtime.is_empty() {
        BUILTIN_RUNTIME.clone_into(&mut options.runtime);
    }
    if options.userns.is_empty() && !old.userns.is_empty() {
        USERNS_HOST.clone_into(&mut options.userns);
    }
    for file_use in &mut options.files {
        let previous =
            old.files.iter().find(|old| (old.kind, &old.name) == (file_use.kind, &file_use.name));
        if let Some(previous) = previous.filter(|previous| keeps_version(previous)) {
            (file_use.version, file_use.file) = (previous.version, previous.file);
        }
    }
    if let Some(record) = DeployRecord::from_labels(&spec_before.labels) {
        record.write_to(&mut spec.labels);
    }
    safe_updates::name_removed_settings(&mut spec, spec_before);
    docker_socket::preserve_labels(&mut spec, spec_before);
    list_order::preserve_order(&mut spec, spec_before);
    list_order::preserve_network_order(&mut spec, spec_before);
    keep_bookkeeping_labels(spec, spec_before)
}

/// Returns `spec` with the bookkeeping labels of `before`, if these labels are the only difference. Bookkeeping labels
/// record Compose settings such as `depends_on`. Earlier releases did not write them, so deploying an unchanged file
/// would otherwise update every service that such a release created.
fn keep_bookkeeping_labels(spec: pb::ServiceSpec, before: &pb::ServiceSpec) -> pb::ServiceSpec {
    let mut keys = vec![
        DEPENDS_ON_LABEL,
        COMPOSE_RULES_LABEL,
        IGNORED_ISOLATION_LABEL,
        IGNORED_SCHEDULE_LABEL,
    ];
    // If `before` has either of these two labels, it was written by a release that records `expose`, so a different
    // `expose` is a change by the user.
    if [COMPOSE_RULES_LABEL, EXPOSE_LABEL].iter().all(|key| !before.labels.contains_key(*key)) {
        keys.push(EXPOSE_LABEL);
    }
    if keys.iter().all(|key| spec.labels.get(*key) == before.labels.get(*key)) {
        return spec;
    }
    let mut with_old_labels = spec.clone();
    for key in keys {
        with_old_labels.labels.remove(key);
        with_old_labels
            .labels
            .extend(before.labels.get(key).map(|value| (key.to_owned(), value.clone())));
    }
    if spec::is_equivalent(before, &with_old_labels) { with_old_labels } else { spec }
}

/// Returns a predicate for whether a service keeps its current version of a secret or config. If the stack defines the
/// secret or config, the service keeps its version only if that is the latest. The stack does not manage external
/// secrets and configs, so a service that was rolled back to an earlier version of one stays on that version.
pub fn keeps_file_version<'a>(
    stack: &'a Stack,
    cluster: &'a ClusterObjects,
) -> impl Fn(&pb::FileUse) -> bool + 'a {
    let key = |file: &StoredFile| (file_kind_number(file.kind), file.name.clone());
    let files: BTreeMap<_, _> = stack.files.iter().map(|file| (key(file), file)).collect();
    move |file_use| {
        files.get(&(file_use.kind, file_use.name.clone())).is_none_or(|file| {
            let stored = cluster.secret_or_config(file.kind, &file.name);
            stored.and_then(|stored| stored.versions.last()) == Some(&file_use.version)
        })
    }
}

/// Returns the orphans of a stack: its deployed services that the file no longer defines.
pub fn orphaned_services<'a>(
    stack: &'a Stack,
    cluster: &'a ClusterObjects,
) -> impl Iterator<Item = &'a pb::Service> {
    let names =
        stack.services.iter().map(|member| &member.spec.name).chain(&stack.disabled_services);
    let defined: BTreeSet<&str> = names.map(String::as_str).collect();
    // Jobs that `clusterctl run` started in the stack finish on their own. They lack the stack's name prefix or, if a
    // deployer started them, have a longer one.
    let (prefix, run_prefix) =
        (format!("{}_", stack.name), crate::commands::run::name_prefix(&stack.name));
    let has_stack_prefix = move |service: &&pb::Service| {
        let is_from_file = || {
            service.spec.as_ref().is_some_and(|spec| spec.labels.contains_key(COMPOSE_RULES_LABEL))
        };
        name_of(service).starts_with(&prefix)
            && (!name_of(service).starts_with(&run_prefix) || is_from_file())
    };
    cluster
        .stack_services(&stack.name)
        // The launches of a schedule belong to their scheduled service.
        .filter(|service| service.parent_id.is_empty())
        .filter(has_stack_prefix)
        .filter(move |service| !defined.contains(name_of(service)))
}
