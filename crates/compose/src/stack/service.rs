//! A service of a Compose file as a spec.

use std::net::IpAddr;

use cluster_model::secrets::FileKind;
use cluster_model::spec::options::HOST_NETWORK;
use cluster_pb::types::v1 as pb;
use cluster_values::port::publish;

use super::objects::Objects;
use super::part::{Part, unknown};
use super::{
    Build, Dependency, Notice, Resolve, StackService, Until, container, deploy, environment,
    health, keys, mounts, networks, secrets,
};
use crate::Problem;

/// Addresses at which a machine reaches only itself, beside 127.0.0.0/8. The last is the host as Docker's containers
/// see it.
const OWN_ADDRESSES: [&str; 3] = ["::1", "localhost", "172.17.0.1"];

/// Keys of `deploy` that Docker honours only in a swarm: a file with one of them was written for a cluster.
const FOR_CLUSTERS: [&str; 7] = [
    "endpoint_mode",
    "labels",
    "mode",
    "placement",
    "restart_policy",
    "rollback_config",
    "update_config",
];

pub fn read(
    key: &str,
    part: &Part<'_>,
    objects: &mut Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<StackService, Problem> {
    let is_service = ["image", "build", "extends"].iter().any(|key| part.get(key).is_some());
    if !is_service && keys::is_known(key) {
        return Err(part.refuse(format!(
            "stands where names of services do; indent `{key}` below the service that it belongs to"
        )));
    }
    part.entries()?.iter().try_for_each(|(key, part)| keys::check(key, part))?;
    let (image, build) = image(key, part, objects, notices)?;
    let mut container = pb::ContainerSpec { image, ..Default::default() };
    read_named_files(part, &mut container, objects, notices)?;
    let spec = pb::ServiceSpec {
        name: objects.service_name(key),
        labels: [objects.label()].into(),
        replicas: 1,
        task: Some(pb::TaskSpec::default()),
        ..Default::default()
    };
    let mut member = StackService {
        key: key.to_owned(),
        place: part.node.place.clone(),
        keys: part
            .entries()?
            .into_iter()
            .map(|(key, part)| (key.to_owned(), part.node.place.clone()))
            .collect(),
        spec,
        routing: pb::Routing::default(),
        has_replicas: false,
        after: Vec::new(),
        beside_managers: None,
        build,
        resolve: None,
    };
    let shares_network_of = part
        .get("network_mode")
        .and_then(|mode| mode.text().ok()?.strip_prefix("service:"))
        .unwrap_or_default();
    let is_for_clusters = part
        .get("deploy")
        .is_some_and(|deploy| FOR_CLUSTERS.iter().any(|key| deploy.get(key).is_some()));
    let task = member.spec.task.get_or_insert_default();
    for (key, part) in part.entries()? {
        match key {
            "image" | "env_file" | "label_file" | "deploy" | "restart" | "scale" | "networks"
            | "network_mode" | "links" | "volumes_from" => {}
            "environment" => {
                environment::environment(&member.key, &part, &mut container, objects, notices)?
            }
            "ports" => ports(&part, &mut member.spec.ports, notices)?,
            "volumes" => mounts::read(&member.key, &part, &mut container, objects, notices)?,
            "secrets" => secrets::files(FileKind::Secret, &part, &mut container, objects)?,
            "configs" => secrets::files(FileKind::Config, &part, &mut container, objects)?,
            "depends_on" => member.after = dependencies(&part, shares_network_of, notices)?,
            "pull_policy" => member.resolve = Some(pull_policy(&part)?),
            "platform" => task.constraints = platform(&part)?,
            "cpus" => deploy::amount("cpus", &part, task.limits.get_or_insert_default())?,
            "mem_limit" => deploy::amount("memory", &part, task.limits.get_or_insert_default())?,
            "mem_reservation" => {
                deploy::amount("memory", &part, task.reservations.get_or_insert_default())?
            }
            "healthcheck" => {
                task.container = Some(std::mem::take(&mut container));
                health::read(&part, task)?;
                container = task.container.take().unwrap_or_default();
            }
            _ if container::read(key, &part, &mut container, notices)? => {}
            _ => keys::ignore(key, &part, notices),
        }
    }
    if container.mounts.is_empty() && mounts::keeps_data(&container) {
        notices.push(part.notice(
            "the file gives this database no volume: each new task begins with an empty one; mount a volume where the \
             image keeps its data",
        ));
    }
    let options = container.options.get_or_insert_default();
    options.networks = networks::read(part, objects, notices)?;
    // Without Swarm, Docker only reports the result of a check. Many checks in such files pass late, or never.
    options.keep_unhealthy = !is_for_clusters;
    if options.networks.first().is_some_and(|one| one.network == HOST_NETWORK)
        && let Some(ports) = part.get("ports").filter(|_| !member.spec.ports.is_empty())
    {
        member.spec.ports.clear();
        let effect = "not published: on the network `host` a program's ports are its node's own";
        notices.push(ports.notice(effect));
    }
    replace_empty_entrypoint(part, &mut container)?;
    task.container = Some(container);
    read_deployment(part, &mut member)?;
    Ok(member)
}

/// `env_file` and `label_file`. They are read before all other keys, so that the order of keys does not matter.
fn read_named_files(
    part: &Part<'_>,
    container: &mut pb::ContainerSpec,
    objects: &mut Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<(), Problem> {
    if let Some(files) = part.get("env_file") {
        let own = part.get("environment").map(|own| own.pairs()).transpose()?.unwrap_or_default();
        environment::env_files(&files, &own.into_iter().collect(), container, objects, notices)?;
    }
    if let Some(files) = part.get("label_file") {
        environment::label_files(&files, container, objects, notices)?;
    }
    Ok(())
}

/// An empty `entrypoint` turns off the image's, which a spec can only say by naming another.
fn replace_empty_entrypoint(
    part: &Part<'_>,
    container: &mut pb::ContainerSpec,
) -> Result<(), Problem> {
    if let Some(empty) = part.get("entrypoint").filter(|_| container.entrypoint.is_empty()) {
        if container.args.is_empty() {
            return Err(empty.refuse("is empty, so `command` has to say what runs"));
        }
        container.entrypoint = vec![container.args.remove(0)];
    }
    Ok(())
}

/// `scale`, `restart` and `deploy`, of which the last has priority.
fn read_deployment(part: &Part<'_>, member: &mut StackService) -> Result<(), Problem> {
    if let Some(scale) = part.get("scale") {
        member.spec.replicas = scale.parse(cluster_values::amount::replicas)?;
        member.has_replicas = true;
    }
    if let Some(restart) = part.get("restart").filter(|_| !has_policy(part)) {
        deploy::restart(&restart, &mut member.spec)?;
    }
    if let Some(part) = part.get("deploy") {
        deploy::read(&part, member)?;
    }
    if member.is_global() {
        member.spec.replicas = 0;
    }
    Ok(())
}

/// Workers keep what they pulled, so only the tag is looked up again.
fn pull_policy(part: &Part<'_>) -> Result<Resolve, Problem> {
    match part.text()? {
        "never" => Ok(Resolve::Never),
        "missing" | "if_not_present" | "build" => Ok(Resolve::Changed),
        text if ["always", "refresh", "daily", "weekly"].contains(&text)
            || text.starts_with("every_") =>
        {
            Ok(Resolve::Always)
        }
        _ => Err(part.refuse("use always, missing or never")),
    }
}

/// `deploy.restart_policy` overrides `restart`.
fn has_policy(service: &Part<'_>) -> bool {
    service.get("deploy").is_some_and(|deploy| deploy.get("restart_policy").is_some())
}

/// The image's name, and how it is built if it is.
fn image(
    key: &str,
    service: &Part<'_>,
    objects: &mut Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<(String, Option<Build>), Problem> {
    let image = service.get("image").map(|image| image.text().map(str::to_owned)).transpose()?;
    match (image, service.get("build")) {
        (Some(image), None) => Ok((image, None)),
        (None, None) => Err(service.refuse("has no `image`")),
        (image, Some(part)) if objects.builds() => {
            let image = image.unwrap_or_else(|| built_name(key, objects));
            Ok((image, Some(build(&part, objects, notices)?)))
        }
        (Some(image), Some(build)) => {
            notices.push(
                build.notice(format!(
                    "not built without --build; tasks run {image} as nodes find it"
                )),
            );
            Ok((image, None))
        }
        (None, Some(build)) => {
            objects.misses(build.refuse(
                "not built without --build, which needs Docker or Podman on this machine; or push the image, and \
                 write `image: REGISTRY/NAME` beside it",
            ));
            Ok((built_name(key, objects), None))
        }
    }
}

/// The name of a built image, if the file gives none.
fn built_name(key: &str, objects: &Objects<'_>) -> String {
    objects.service_name(key).to_lowercase()
}

fn build(
    part: &Part<'_>,
    objects: &Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Build, Problem> {
    let mut build = Build::default();
    for (key, part) in part.entries()? {
        match key {
            "context" => build.context = objects.path(part.text()?),
            "dockerfile" => build.dockerfile = Some(part.text()?.to_owned()),
            "dockerfile_inline" => build.inline = Some(part.text()?.to_owned()),
            "additional_contexts" => {
                for (name, part) in part.named()? {
                    let value = part.text()?;
                    if let Some(service) = value.strip_prefix("service:") {
                        return Err(part.refuse(format!(
                            "the building program does not know `{service}`; give that service an `image`, build it \
                             first, and write docker-image://IMAGE"
                        )));
                    }
                    // Another image, or an address.
                    let is_path = !value.contains(':');
                    let path = if is_path { objects.path(value) } else { value.to_owned() };
                    build.contexts.push(format!("{name}={path}"));
                }
            }
            "target" => build.target = Some(part.text()?.to_owned()),
            "args" => {
                // A key alone takes its value from this machine's environment.
                let args = part.pairs()?.into_iter();
                let value =
                    |key: &str, value: Option<String>| value.or_else(|| objects.variable(key));
                build.args = args
                    .filter_map(|(key, own)| Some(format!("{key}={}", value(&key, own)?)))
                    .collect();
            }
            _ => notices.push(part.notice("not passed on to the building program")),
        }
    }
    if build.context.is_empty() {
        build.context = objects.path(".");
    }
    Ok(build)
}

/// Whether only a node itself can reach this address. Ports on such addresses are not published.
pub fn is_node_local(address: &str) -> bool {
    address.starts_with("127.") || OWN_ADDRESSES.contains(&address)
}

fn ports(
    part: &Part<'_>,
    ports: &mut Vec<pb::PortSpec>,
    notices: &mut Vec<Notice>,
) -> Result<(), Problem> {
    for item in part.items()? {
        let mut written = Vec::new();
        let mut address = "";
        // Compose takes any port of the range that is free.
        let is_single = item
            .get("target")
            .is_some_and(|target| target.text().is_ok_and(|target| !target.contains('-')));
        for (key, part) in item.entries()? {
            let text = part.text()?;
            match key {
                "published" if text.contains('-') && is_single => {
                    let first = text.split('-').next().unwrap_or_default();
                    notices.push(part.notice(format!("of the ports {text}, {first} is used")));
                    written.push(format!("published={first}"));
                }
                "target" | "published" | "protocol" | "mode" if !text.is_empty() => {
                    written.push(format!("{key}={text}"));
                }
                "host_ip" => address = text,
                "name" | "app_protocol" | "published" | "protocol" | "mode" => {}
                _ => {
                    return Err(unknown(
                        &part,
                        &["target", "published", "protocol", "mode", "host_ip"],
                    ));
                }
            }
        }
        // A port that was meant for one machine alone is not opened to others.
        if is_node_local(address) {
            notices.push(item.notice(format!(
                "not published: {address} is each node's own; services reach it by name. Without the address the \
                 port is open on every node"
            )));
            continue;
        }
        if !["", "0.0.0.0", "::", "*"].contains(&address) {
            if address.parse::<IpAddr>().is_err() {
                return Err(item.refuse(format!(
                    "`{address}` is no address; write [ADDRESS:][PUBLISHED:]TARGET[/udp]"
                )));
            }
            return Err(item.refuse(format!(
                "ports are open at all addresses of the nodes, not only at {address}; leave the address out, or \
                 the port"
            )));
        }
        ports.extend(publish(&written.join(",")).map_err(|problem| item.refuse(problem))?.0);
    }
    Ok(())
}

fn dependencies(
    part: &Part<'_>,
    shares_network_of: &str,
    notices: &mut Vec<Notice>,
) -> Result<Vec<Dependency>, Problem> {
    let mut all = Vec::new();
    for (on, part) in part.named()? {
        part.only(&["condition", "restart", "required"])?;
        let condition = part.get("condition");
        let until = match condition
            .as_ref()
            .map(|part| part.text())
            .transpose()?
            .unwrap_or("service_started")
        {
            "service_started" => Until::Started,
            "service_healthy" => Until::Healthy,
            "service_completed_successfully" => Until::Completed,
            _ => {
                let conditions =
                    "service_started, service_healthy or service_completed_successfully";
                return Err(part.refuse(format!("condition is {conditions}")));
            }
        };
        // A service that uses another's network restarts with it anyway.
        let restart = part.get("restart").filter(|_| on != shares_network_of);
        if let Some(restart) = restart.filter(|part| part.switch().unwrap_or(true)) {
            notices.push(
                restart.notice(format!(
                    "not honoured: what becomes of {on} later restarts nobody else"
                )),
            );
        }
        let is_required =
            part.get("required").map(|part| part.switch()).transpose()?.unwrap_or(true);
        all.push(Dependency { on: on.to_owned(), until, is_required });
    }
    Ok(all)
}

/// `linux/amd64` as constraints.
fn platform(part: &Part<'_>) -> Result<Vec<String>, Problem> {
    let mut parts = part.text()?.split('/');
    let os = parts.next().unwrap_or_default();
    let mut constraints = Vec::new();
    if !os.is_empty() {
        constraints.push(format!("node.platform.os=={os}"));
    }
    if let Some(arch) = parts.next() {
        constraints.push(format!("node.platform.arch=={arch}"));
    }
    let checked = constraints.iter().map(|text| cluster_values::constraint::constraint(text));
    checked.collect::<Result<_, _>>().map_err(|problem| part.refuse(problem))
}
