//! Relations between services: `links`, `volumes_from`, and dependencies.

use std::collections::BTreeMap;

use cluster_input::quote::shortened;
use cluster_pb::types::v1 as pb;

use super::part::Part;
use super::{Dependency, StackService, Until, deploy};
use crate::Problem;

/// The length of the list of services in an error about a missing one.
const NAMED_MAX: usize = 100;

/// Applies the relations between services. Links add names and an order; a service that must complete before another
/// starts is a job.
pub fn link(
    services: &Part<'_>,
    chosen: &[(&str, Part<'_>)],
    members: &mut [StackService],
) -> Result<(), Problem> {
    let positions: BTreeMap<String, usize> =
        members.iter().map(|it| it.key.clone()).zip(0..).collect();
    for (key, part) in chosen {
        if let Some(links) = part.get("links") {
            for item in links.items()? {
                let (on, alias) = item.text()?.split_once(':').unwrap_or((item.text()?, ""));
                let other = positions.get(on).map(|at| &mut members[*at]);
                let other = other.ok_or_else(|| refuse_absent(&item, on, services))?;
                let task = other.spec.task.get_or_insert_default();
                let options =
                    task.container.get_or_insert_default().options.get_or_insert_default();
                if !alias.is_empty() && alias != on {
                    for attachment in &mut options.networks {
                        if !attachment.aliases.iter().any(|known| known == alias) {
                            attachment.aliases.push(alias.to_owned());
                        }
                    }
                }
                let from = positions.get(*key).map(|at| &mut members[*at]);
                if let Some(from) =
                    from.filter(|from| from.after.iter().all(|known| known.on != on))
                {
                    from.after.push(Dependency::on_start_of(on));
                }
            }
        }
        if let Some(mode) = part.get("network_mode") {
            share_network(&mode, key, part, chosen, members, services)?;
        }
        if let Some(from) = part.get("volumes_from") {
            for item in from.items()? {
                take_mounts(&item, key, members, services)?;
            }
        }
        let Some(member) = positions.get(*key).map(|at| &mut members[*at]) else { continue };
        member.after.retain(|needed| needed.is_required || positions.contains_key(&needed.on));
        for Dependency { on, until, .. } in member.after.clone() {
            let Some(other) = positions.get(&on).map(|at| &mut members[*at]) else {
                let at = part.get("depends_on").unwrap_or(part.clone());
                return Err(refuse_absent(&at, &on, services));
            };
            if until == Until::Completed {
                deploy::end(&mut other.spec);
            }
        }
    }
    Ok(())
}

/// Refuses a reference to the service `name`, which is not among the chosen services.
fn refuse_absent(reference: &Part<'_>, name: &str, services: &Part<'_>) -> Problem {
    Problem { absent_service: Some(name.to_owned()), ..reference.refuse(absent(name, services)) }
}

/// Explains why none of the chosen services has this name.
fn absent(name: &str, services: &Part<'_>) -> String {
    let all = services.services().unwrap_or_default();
    let Some((_, part)) = all.iter().find(|(key, _)| *key == name) else {
        let keys: Vec<&str> = all.iter().map(|(key, _)| *key).collect();
        return format!(
            "there is no service `{name}`; the file has {}",
            shortened(&keys.join(", "), NAMED_MAX)
        );
    };
    let profiles = part.get("profiles").and_then(|own| own.texts().ok()).unwrap_or_default();
    let ways: Vec<String> = profiles.iter().map(|profile| format!("--profile {profile}")).collect();
    format!("service `{name}` is left out for its profile; {} adds it", ways.join(" or "))
}

/// `network_mode: service:vpn`, or `container:NAME` with another service's `container_name`.
fn share_network(
    mode: &Part<'_>,
    key: &str,
    part: &Part<'_>,
    chosen: &[(&str, Part<'_>)],
    members: &mut [StackService],
    services: &Part<'_>,
) -> Result<(), Problem> {
    let text = mode.text()?;
    let Some(mut owner) = network_owner(text, chosen) else { return Ok(()) };
    // That service may in turn use the network of a third.
    let mut seen = vec![key];
    while let Some((_, next)) = chosen.iter().find(|(known, _)| *known == owner)
        && let Some(next) = next.get("network_mode")
        && let Some(next) = network_owner(next.text()?, chosen)
    {
        seen.push(owner);
        owner = next;
        if seen.contains(&owner) {
            break;
        }
    }
    if seen.contains(&owner) {
        return Err(
            mode.refuse(format!("`{text}` leads back to this service, which has no network then"))
        );
    }
    let Some(name) =
        members.iter().find(|member| member.key == owner).map(|other| other.spec.name.clone())
    else {
        let mut problem = refuse_absent(mode, owner, services);
        problem.problem.push_str(". Without it, traffic would go another way");
        return Err(problem);
    };
    if let Some(ports) =
        part.get("ports").filter(|ports| ports.items().is_ok_and(|all| !all.is_empty()))
    {
        return Err(ports.refuse(format!(
            "belong to `{owner}`, whose network this service uses; write them there"
        )));
    }
    let Some(member) = members.iter_mut().find(|member| member.key == key) else { return Ok(()) };
    let container = member.spec.task.get_or_insert_default().container.get_or_insert_default();
    container.options.get_or_insert_default().networks =
        vec![pb::NetworkAttachment { network: format!("service:{name}"), ..Default::default() }];
    if member.after.iter().all(|known| known.on != owner) {
        member.after.push(Dependency::on_start_of(owner));
    }
    Ok(())
}

/// The key of the service that a `network_mode` names, if it names one.
fn network_owner<'a>(text: &'a str, chosen: &[(&'a str, Part<'a>)]) -> Option<&'a str> {
    match text.split_once(':')? {
        ("service", owner) => Some(owner),
        ("container", name) => {
            let is_named = |part: &Part<'_>| {
                part.get("container_name")
                    .is_some_and(|own| own.text().is_ok_and(|own| own == name))
            };
            let named = chosen.iter().find(|(_, part)| is_named(part));
            Some(named.map_or(name, |(key, _)| *key))
        }
        _ => None,
    }
}

/// `SERVICE[:ro]`: takes over another service's mounts, except at targets that this one already mounts.
fn take_mounts(
    item: &Part<'_>,
    to: &str,
    members: &mut [StackService],
    services: &Part<'_>,
) -> Result<(), Problem> {
    let (from, mode) = item.text()?.split_once(':').unwrap_or((item.text()?, "rw"));
    let container = |member: &StackService| {
        member.spec.task.as_ref().and_then(|task| task.container.clone()).unwrap_or_default()
    };
    let theirs = members.iter().find(|member| member.key == from).map(container);
    let theirs = theirs.ok_or_else(|| refuse_absent(item, from, services))?;
    let Some(member) = members.iter_mut().find(|member| member.key == to) else { return Ok(()) };
    if member.after.iter().all(|known| known.on != from) {
        member.after.push(Dependency::on_start_of(from));
    }
    let ours = member.spec.task.get_or_insert_default().container.get_or_insert_default();
    for mut mount in theirs.mounts {
        if ours.mounts.iter().all(|known| known.target != mount.target) {
            mount.read_only |= mode == "ro";
            ours.mounts.push(mount);
        }
    }
    let pb::ContainerOptions { files, docker_socket, .. } = *theirs.options.unwrap_or_default();
    let options = ours.options.get_or_insert_default();
    let is_free = |it: &pb::DockerSocket| ours.mounts.iter().all(|known| known.target != it.target);
    if let Some(mut socket) = docker_socket.filter(is_free) {
        socket.read_only |= mode == "ro";
        options.docker_socket.get_or_insert(socket);
    }
    let is_mounted = |using: &pb::FileUse| {
        using.variable.is_empty() && !using.target.starts_with("/run/secrets/")
    };
    for using in files.into_iter().filter(is_mounted) {
        if options.files.iter().all(|known| known.target != using.target) {
            options.files.push(using);
        }
    }
    Ok(())
}
