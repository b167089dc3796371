//! Resolves references between services: `links`, `network_mode`, `volumes_from` and `depends_on`.

use std::collections::BTreeMap;

use cluster_input::quote::truncate_with_ellipsis;
use cluster_pb::types::v1 as pb;

use super::field::YamlField;
use super::{DependencyCondition, ServiceDependency, StackService, deploy};
use crate::ComposeError;

/// Maximum length of the list of services in the error for a missing service.
const MAX_SERVICE_LIST_LEN: usize = 100;

/// Applies the references between services. A link adds a network alias and a start dependency. A service that must
/// complete before another starts becomes a job.
///
/// `services` is the file's whole `services` section, `selected` has the key and definition of each enabled service,
/// and `members` has the parsed services.
pub fn resolve_references(
    services: &YamlField<'_>,
    selected: &[(&str, YamlField<'_>)],
    members: &mut [StackService],
) -> Result<(), ComposeError> {
    let positions: BTreeMap<String, usize> =
        members.iter().map(|member| member.key.clone()).zip(0..).collect();
    for (key, field) in selected {
        if let Some(links) = field.get("links") {
            for item in links.items()? {
                let (target, alias) = item.text()?.split_once(':').unwrap_or((item.text()?, ""));
                let linked = positions.get(target).map(|index| &mut members[*index]);
                let linked = linked.ok_or_else(|| absent_service_error(&item, target, services))?;
                let task = linked.spec.task.get_or_insert_default();
                let options =
                    task.container.get_or_insert_default().options.get_or_insert_default();
                if !alias.is_empty() && alias != target {
                    for attachment in &mut options.networks {
                        if !attachment.aliases.iter().any(|existing| existing == alias) {
                            attachment.aliases.push(alias.to_owned());
                        }
                    }
                }
                let dependent = positions.get(*key).map(|index| &mut members[*index]);
                if let Some(dependent) = dependent.filter(|dependent| {
                    dependent.dependencies.iter().all(|existing| existing.service != target)
                }) {
                    dependent.dependencies.push(ServiceDependency::on_start_of(target));
                }
            }
        }
        if let Some(mode) = field.get("network_mode") {
            share_network(&mode, key, field, selected, members, services)?;
        }
        if let Some(volumes_from) = field.get("volumes_from") {
            for item in volumes_from.items()? {
                copy_mounts(&item, key, members, services)?;
            }
        }
        let Some(member) = positions.get(*key).map(|index| &mut members[*index]) else { continue };
        member.dependencies.retain(|dep| dep.is_required || positions.contains_key(&dep.service));
        for ServiceDependency { service: dependency, condition, .. } in member.dependencies.clone()
        {
            let Some(prerequisite) = positions.get(&dependency).map(|index| &mut members[*index])
            else {
                let depends_on = field.get("depends_on").unwrap_or(field.clone());
                return Err(absent_service_error(&depends_on, &dependency, services));
            };
            if condition == DependencyCondition::Completed {
                deploy::convert_to_job(&mut prerequisite.spec);
            }
        }
    }
    Ok(())
}

/// Returns the error for a reference to the service `name`, which is either undefined or disabled by its profiles.
fn absent_service_error(
    reference: &YamlField<'_>,
    name: &str,
    services: &YamlField<'_>,
) -> ComposeError {
    ComposeError {
        absent_service: Some(name.to_owned()),
        ..reference.error(absence_reason(name, services))
    }
}

/// Explains why no selected service has this name.
fn absence_reason(name: &str, services: &YamlField<'_>) -> String {
    let defined = services.service_entries().unwrap_or_default();
    let Some((_, field)) = defined.iter().find(|(key, _)| *key == name) else {
        let keys: Vec<&str> = defined.iter().map(|(key, _)| *key).collect();
        return format!(
            "there is no service `{name}`; the file has {}",
            truncate_with_ellipsis(&keys.join(", "), MAX_SERVICE_LIST_LEN)
        );
    };
    let profiles =
        field.get("profiles").and_then(|value| value.string_items().ok()).unwrap_or_default();
    let flags: Vec<String> =
        profiles.iter().map(|profile| format!("--profile {profile}")).collect();
    format!("service `{name}` is left out for its profile; {} adds it", flags.join(" or "))
}

/// Handles `network_mode: service:vpn`, and `container:NAME` with another service's `container_name`.
fn share_network(
    mode: &YamlField<'_>,
    key: &str,
    field: &YamlField<'_>,
    selected: &[(&str, YamlField<'_>)],
    members: &mut [StackService],
    services: &YamlField<'_>,
) -> Result<(), ComposeError> {
    let text = mode.text()?;
    let Some(mut owner) = network_owner(text, selected) else { return Ok(()) };
    // The owner is the service whose network namespace is shared. It may in turn use the namespace of a third service,
    // so follow the chain to its end.
    let mut seen = vec![key];
    while let Some((_, owner_field)) = selected.iter().find(|(candidate, _)| *candidate == owner)
        && let Some(owner_mode) = owner_field.get("network_mode")
        && let Some(next_owner) = network_owner(owner_mode.text()?, selected)
    {
        seen.push(owner);
        owner = next_owner;
        if seen.contains(&owner) {
            break;
        }
    }
    if seen.contains(&owner) {
        return Err(
            mode.error(format!("`{text}` leads back to this service, which has no network then"))
        );
    }
    let Some(name) =
        members.iter().find(|member| member.key == owner).map(|other| other.spec.name.clone())
    else {
        let mut error = absent_service_error(mode, owner, services);
        error.message.push_str(". Without it, traffic would go another way");
        return Err(error);
    };
    if let Some(ports) =
        field.get("ports").filter(|ports| ports.items().is_ok_and(|items| !items.is_empty()))
    {
        return Err(ports.error(format!(
            "belong to `{owner}`, whose network this service uses; write them there"
        )));
    }
    let Some(member) = members.iter_mut().find(|member| member.key == key) else { return Ok(()) };
    let container = member.spec.task.get_or_insert_default().container.get_or_insert_default();
    container.options.get_or_insert_default().networks =
        vec![pb::NetworkAttachment { network: format!("service:{name}"), ..Default::default() }];
    if member.dependencies.iter().all(|existing| existing.service != owner) {
        member.dependencies.push(ServiceDependency::on_start_of(owner));
    }
    Ok(())
}

/// Returns the key of the service that a `network_mode` refers to, if any.
fn network_owner<'a>(text: &'a str, selected: &[(&'a str, YamlField<'a>)]) -> Option<&'a str> {
    match text.split_once(':')? {
        ("service", owner) => Some(owner),
        ("container", name) => {
            let is_named = |field: &YamlField<'_>| {
                field
                    .get("container_name")
                    .is_some_and(|value| value.text().is_ok_and(|value| value == name))
            };
            let named = selected.iter().find(|(_, field)| is_named(field));
            Some(named.map_or(name, |(key, _)| *key))
        }
        _ => None,
    }
}

/// Handles `volumes_from: SERVICE[:ro]`. Copies that service's mounts, except at targets that are already mounted.
fn copy_mounts(
    item: &YamlField<'_>,
    dest_key: &str,
    members: &mut [StackService],
    services: &YamlField<'_>,
) -> Result<(), ComposeError> {
    let (source_key, mode) = item.text()?.split_once(':').unwrap_or((item.text()?, "rw"));
    let container_of = |member: &StackService| {
        member.spec.task.as_ref().and_then(|task| task.container.clone()).unwrap_or_default()
    };
    let source = members.iter().find(|member| member.key == source_key).map(container_of);
    let source = source.ok_or_else(|| absent_service_error(item, source_key, services))?;
    let Some(member) = members.iter_mut().find(|member| member.key == dest_key) else {
        return Ok(());
    };
    if member.dependencies.iter().all(|existing| existing.service != source_key) {
        member.dependencies.push(ServiceDependency::on_start_of(source_key));
    }
    let dest = member.spec.task.get_or_insert_default().container.get_or_insert_default();
    for mut mount in source.mounts {
        if dest.mounts.iter().all(|existing| existing.target != mount.target) {
            mount.read_only |= mode == "ro";
            dest.mounts.push(mount);
        }
    }
    let pb::ContainerOptions { files, docker_socket, .. } = *source.options.unwrap_or_default();
    let options = dest.options.get_or_insert_default();
    let is_target_free = |socket: &pb::DockerSocket| {
        dest.mounts.iter().all(|existing| existing.target != socket.target)
    };
    if let Some(mut socket) = docker_socket.filter(is_target_free) {
        socket.read_only |= mode == "ro";
        options.docker_socket.get_or_insert(socket);
    }
    // Files that came from `volumes` are copied too, but not secrets in `/run/secrets` or in environment variables.
    let is_mounted = |file_use: &pb::FileUse| {
        file_use.variable.is_empty() && !file_use.target.starts_with("/run/secrets/")
    };
    for file_use in files.into_iter().filter(is_mounted) {
        if options.files.iter().all(|existing| existing.target != file_use.target) {
            options.files.push(file_use);
        }
    }
    Ok(())
}
