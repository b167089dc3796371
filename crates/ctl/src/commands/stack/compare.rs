//! What a stack asks for beside what the cluster has. Values in, values out.

use std::collections::{BTreeMap, BTreeSet};

use cluster_client::Error;
use cluster_compose::SourcePlace;
use cluster_compose::stack::{
    COMPOSE_RULES_LABEL, DEPENDS_ON_LABEL, EXPOSE_LABEL, ExternalKind, Stack, StackService,
    StoredFile,
};
use cluster_model::secrets::FileKind;
use cluster_model::validate;
use cluster_pb::control::v1::Volume;
use cluster_pb::types::v1 as pb;
use cluster_values::port::written;
use cluster_values::secrets::kind_number;

use super::outcome::has_ended;
use super::present::{Present, name_of, stack_of};
use super::{fixed, routes, short_names};
use crate::commands::service::{check as spec, docker_socket, order};

/// An error that one line of a Compose file causes.
pub struct Refusal {
    pub place: SourcePlace,
    pub error: Error,
}

impl From<Refusal> for Error {
    fn from(Refusal { place, error }: Refusal) -> Self {
        Self { message: format!("{place}: {}", error.message), ..error }
    }
}

/// Refuses what cannot work, so that nothing is changed by half.
pub fn admit(stack: &Stack, present: &Present) -> Result<(), Error> {
    let mut missing: Vec<(String, String)> = Vec::new();
    for external in &stack.externals {
        if !present.has(external.kind, &external.name) {
            let (kind, name) = (external.kind, &external.name);
            let (word, way) = match kind {
                ExternalKind::Network => ("network", format!("clusterctl network create {name}")),
                ExternalKind::Volume => ("volume", format!("clusterctl volume create {name}")),
                ExternalKind::File(FileKind::Secret) => {
                    ("secret", format!("clusterctl secret create {name} FILE"))
                }
                ExternalKind::File(FileKind::Config) => {
                    ("config", format!("clusterctl config create {name} FILE"))
                }
            };
            let message = format!("{}: the cluster has no {word} `{name}`", external.place);
            missing.push((message, format!("`{way}`")));
        }
    }
    if !missing.is_empty() {
        // All at once, so that one round of commands is enough.
        let (messages, ways): (Vec<String>, Vec<String>) = missing.into_iter().unzip();
        let verb = if ways.len() == 1 { "makes it" } else { "make them" };
        let error = Error::refused(messages.join("; "));
        return Err(error.hint(format!("{} {verb}", ways.join(", "))));
    }
    fixed::admit(stack, present)?;
    for member in &stack.services {
        admit_service(stack, member, present)?;
    }
    let others = present.services.iter().filter(|other| stack_of(other) != Some(&stack.name));
    refuse_taken_ports(stack, others, "publish another port, or remove that service")?;
    routes::admit(stack, present)
}

/// What is done otherwise than the file says, for what the cluster has.
pub fn notices(stack: &Stack, present: &Present) -> Vec<String> {
    let mut notices = fixed::networks_that_stay(stack, present);
    notices.extend(fixed::made_anew(stack, present));
    notices.extend(folders_of_nodes(stack, present));
    notices.extend(data_apart(stack, present));
    notices.extend(short_names::notices(stack, present));
    notices
}

/// Where the cluster has several nodes, it makes no folder on one of them that a service's data would then be bound to.
fn folders_of_nodes(stack: &Stack, present: &Present) -> Option<String> {
    let folders = stack.services.iter().flat_map(|member| {
        let container = member.spec.task.as_ref().and_then(|task| task.container.as_ref());
        let mounts = container.into_iter().flat_map(|container| &container.mounts);
        mounts.filter_map(|mount| match &mount.volume {
            Some(volume) => folder_behind(volume),
            None => mount.make_source.then_some(mount.source.as_str()),
        })
    });
    let folders: BTreeSet<&str> = folders.filter(|_| present.machines.count() > 1).collect();
    let first = folders.first()?;
    let all = folders.iter().copied().collect::<Vec<_>>().join(", ");
    Some(format!(
        "notice: {all}: a folder of the node that runs the service, and has to be there; written as ./{} it would be a \
         volume, which goes where the service goes",
        first.rsplit('/').next().unwrap_or_default()
    ))
}

/// Volumes of which each replica has its own part, and that others look into.
fn data_apart(stack: &Stack, present: &Present) -> Vec<String> {
    let mut users: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for member in &stack.services {
        let containers = member.spec.task.iter().flat_map(|task| &task.container);
        let sources = containers.flat_map(|it| &it.mounts).map(|mount| mount.source.as_str());
        for source in BTreeSet::from_iter(sources) {
            users.entry(source).or_default().push(&member.key);
        }
    }
    let notice = |volume: &Volume| {
        let users = users.get(volume.name.as_str())?;
        let of_slots = volume.parts.iter().filter(|part| part.name.parse::<u32>().is_ok()).count();
        (of_slots > 1 && users.len() > 1).then(|| {
            format!(
                "notice: volume {}: each replica has data of its own, so {} do not see the same files; \
                 `clusterctl volume create --per all` makes a volume for all",
                volume.name,
                users.join(" and ")
            )
        })
    };
    present.volumes.iter().filter_map(notice).collect()
}

/// The folder of a node that a volume is no more than another name for.
fn folder_behind(volume: &pb::VolumeSpec) -> Option<&str> {
    let options = volume.options.get("o")?;
    let is_bound = options.split(',').any(|option| ["bind", "rbind"].contains(&option.trim()));
    volume.options.get("device").filter(|_| is_bound).map(String::as_str)
}

/// Refuses what cannot work in any cluster.
pub fn check(stack: &Stack) -> Result<(), Refusal> {
    stack.services.iter().try_for_each(check_spec)?;
    refuse_taken_ports(stack, std::iter::empty(), "publish another port")?;
    routes::check(stack)
}

/// Refuses what no manager would take, by the file's own key.
fn check_spec(member: &StackService) -> Result<(), Refusal> {
    let Some((field, problem)) = spec::problem(&member.spec) else { return Ok(()) };
    /// What Compose calls otherwise.
    const KEYS: [(&str, &str); 9] = [
        ("aliases", "networks"),
        ("args", "command"),
        ("docker_socket", "volumes"),
        ("env", "environment"),
        ("hosts", "extra_hosts"),
        ("limits", "mem_limit"),
        ("mounts", "volumes"),
        ("reservations", "mem_reservation"),
        ("workdir", "working_dir"),
    ];
    let of_member = |part: &str| {
        let plain = part.split('[').next().unwrap_or_default();
        let of_compose = KEYS.iter().find(|(own, _)| *own == plain).map(|(_, key)| *key);
        // Lists have the plural: `security_opts[0]` is of `security_opt`.
        let is_it = |key: &str| plain.starts_with(key) || of_compose == Some(key);
        let keys = member.keys.iter().filter(|(key, _)| is_it(key));
        keys.max_by_key(|(key, _)| key.len())
    };
    let (place, at) = match field.rsplit('.').find_map(of_member) {
        Some((own, place)) => (place, format!("{}.{own}", member.key)),
        None => (&member.place, format!("{}: {field}", member.key)),
    };
    let error = Error::usage(format!("services.{at}: {problem}"));
    let error = match field.as_str() {
        "name" if validate::name("", &member.key).is_ok() => {
            error.hint("the stack's name is a part of it: a shorter one helps")
        }
        _ => error,
    };
    Err(Refusal { place: place.clone(), error })
}

fn admit_service(stack: &Stack, member: &StackService, present: &Present) -> Result<(), Error> {
    let (place, key) = (&member.place, &member.key);
    check_spec(member)?;
    let name = &member.spec.name;
    if let Some(other) = present.service(name).filter(|other| stack_of(other) != Some(&stack.name))
    {
        let of = match stack_of(other) {
            Some(stack) => format!("of stack `{stack}`"),
            None => "of no stack".to_owned(),
        };
        let message = format!("{place}: services.{key}: the cluster has a service `{name}`, {of}");
        return Err(
            Error::refused(message).hint("give this stack another name, or remove the service")
        );
    }
    Ok(())
}

/// A service with another name than before begins beside the old one, which keeps its ports and routes.
pub fn refuse_ports_left_behind(stack: &Stack, present: &Present) -> Result<(), Error> {
    let hint = "the file does not have that service any more: --prune removes it";
    refuse_taken_ports(stack, gone(stack, present), hint)?;
    routes::refuse_left_behind(stack, present)
}

/// A port leads to one service, of the file or of these others.
fn refuse_taken_ports<'a>(
    stack: &'a Stack,
    others: impl Iterator<Item = &'a pb::Service>,
    hint: &str,
) -> Result<(), Refusal> {
    let number = |port: &pb::PortSpec| {
        let is_udp = port.protocol() == pb::port_spec::Protocol::Udp;
        (port.published > 0 && !port.host).then_some((port.published, is_udp))
    };
    let mut owners = BTreeMap::new();
    for other in others {
        owners.extend(other.ports.iter().filter_map(number).map(|port| (port, name_of(other))));
    }
    for member in &stack.services {
        let ports = &member.spec.ports;
        if let Some((port, other)) =
            ports.iter().find_map(|it| Some((it, owners.get(&number(it)?)?)))
        {
            let (key, port) = (&member.key, written(port));
            let message = format!("services.{key}.ports: {port}: service `{other}` has this port");
            let error = Error::refused(message).hint(hint);
            return Err(Refusal { place: member.place.clone(), error });
        }
        owners
            .extend(ports.iter().filter_map(number).map(|port| (port, member.spec.name.as_str())));
    }
    Ok(())
}

/// Nodes that are managers' machines, or others. Returns what to say about it.
pub fn place_by_role(member: &mut StackService, present: &Present) -> Option<String> {
    let is_manager = member.beside_managers?;
    // Any change runs a job again, so one keeps the addresses that 0.2.0 wrote in place of the role.
    let ended = present.service(&member.spec.name).filter(|it| member.is_job() || has_ended(it));
    let stored = ended.and_then(|service| service.spec.as_ref()?.task.as_ref());
    let kept = present.machines.by_address(is_manager).filter(|addresses| {
        stored.is_some_and(|task| {
            let is_of_role = |constraint: &String| constraint.starts_with("node.role");
            addresses.iter().all(|it| task.constraints.contains(it))
                && !task.constraints.iter().any(is_of_role)
        })
    });
    match kept.or_else(|| Some(vec![present.machines.with_role(is_manager)?.to_owned()])) {
        Some(constraints) => {
            member.spec.task.get_or_insert_default().constraints.extend(constraints);
            None
        }
        None => Some(format!(
            "{}: services.{}: no node that runs tasks has the role {}; `node.role` is left out",
            member.place,
            member.key,
            if is_manager { "manager" } else { "worker" }
        )),
    }
}

/// What a service is to be, with what a deploy leaves as it is: also the version of each file that `is_kept`, and the
/// order of lists where it says nothing.
pub fn wanted(
    member: &StackService,
    existing: Option<&pb::Service>,
    is_kept: impl Fn(&pb::FileUse) -> bool,
) -> pb::ServiceSpec {
    let mut spec = member.spec.clone();
    let Some(spec_before) = existing.and_then(|service| service.spec.as_ref()) else { return spec };
    if !member.has_replicas && fixed::mode(&spec) == fixed::mode(spec_before) {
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
    for using in &mut options.files {
        let known = old.files.iter().find(|old| (old.kind, &old.name) == (using.kind, &using.name));
        if let Some(known) = known.filter(|known| is_kept(known)) {
            (using.version, using.file) = (known.version, known.file);
        }
    }
    docker_socket::keep(&mut spec, spec_before);
    order::keep(&mut spec, spec_before);
    order::keep_networks(&mut spec, spec_before);
    keep_bookkeeping_labels(spec, spec_before)
}

/// The labels that a deploy adds for its own use are written only together with another change. Earlier releases did
/// not write them, and a deploy of the same file must leave their services alone.
fn keep_bookkeeping_labels(spec: pb::ServiceSpec, before: &pb::ServiceSpec) -> pb::ServiceSpec {
    let mut keys = vec![DEPENDS_ON_LABEL, COMPOSE_RULES_LABEL];
    // Where this release has written the service, a different `expose` is the user's change.
    if [COMPOSE_RULES_LABEL, EXPOSE_LABEL].iter().all(|key| !before.labels.contains_key(*key)) {
        keys.push(EXPOSE_LABEL);
    }
    if keys.iter().all(|key| spec.labels.get(*key) == before.labels.get(*key)) {
        return spec;
    }
    let mut kept = spec.clone();
    for key in keys {
        kept.labels.remove(key);
        kept.labels.extend(before.labels.get(key).map(|value| (key.to_owned(), value.clone())));
    }
    if spec::is_same(before, &kept) { kept } else { spec }
}

/// Whether a service keeps its version of a file. Those that the stack brings with it are what they are in the file.
/// Of others the stack says nothing: a service that went back to an earlier one stays with it.
pub fn is_kept<'a>(stack: &'a Stack, present: &'a Present) -> impl Fn(&pb::FileUse) -> bool + 'a {
    let key = |file: &StoredFile| (kind_number(file.kind), file.name.clone());
    let files: BTreeMap<_, _> = stack.files.iter().map(|file| (key(file), file)).collect();
    move |used| {
        files.get(&(used.kind, used.name.clone())).is_none_or(|file| {
            let known = present.file(file.kind, &file.name);
            known.and_then(|known| known.versions.last()) == Some(&used.version)
        })
    }
}

/// Services of the stack that its file does not have any more.
pub fn gone<'a>(stack: &'a Stack, present: &'a Present) -> impl Iterator<Item = &'a pb::Service> {
    let names = stack.services.iter().map(|member| &member.spec.name).chain(&stack.left_out);
    let wanted: BTreeSet<&str> = names.map(String::as_str).collect();
    // What `clusterctl run` started beside them has a name of its own, and ends by itself.
    let is_member =
        |service: &&pb::Service| name_of(service).starts_with(&format!("{}_", stack.name));
    present
        .of_stack(&stack.name)
        .filter(is_member)
        .filter(move |service| !wanted.contains(name_of(service)))
}
