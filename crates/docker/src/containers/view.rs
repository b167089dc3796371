//! Renders a container as Docker's JSON.

use cluster_model::spec::OPEN_STDIN_LABEL;
use cluster_model::spec::options::{HOST_NETWORK, NO_NETWORK, parse_service_network};
use cluster_pb::control::v1::Network;
use cluster_pb::types::v1::{Mount, NetworkAddress, PortSpec, mount};
use serde_json::{Map, Value, json};

use super::{ContainerState, HealthStatus, TaskContainer, protocol_name};
use crate::access::CallerRights;
use crate::time::format_time;
use crate::{networks, spec, volumes};

const ANY_ADDRESS: &str = "0.0.0.0";

impl TaskContainer<'_> {
    /// Returns the container's networks, each with the container's address in that network.
    pub fn networks<'b>(
        &'b self,
        all_networks: &'b [Network],
    ) -> impl Iterator<Item = (&'b Network, &'b NetworkAddress)> {
        self.task.addresses.iter().filter_map(|address| {
            Some((all_networks.iter().find(|network| network.id == address.network_id)?, address))
        })
    }

    /// Returns the name of the first network, or `container:ID` if the container shares another service's network
    /// stack.
    pub fn network_mode(&self) -> String {
        let first_network = self
            .options
            .networks
            .first()
            .map_or("default", |attachment| attachment.network.as_str());
        let Some(owner_name) = parse_service_network(first_network) else {
            return first_network.to_owned();
        };
        let owner = self.objects.find_service(owner_name).into_iter();
        let tasks = owner.flat_map(|service| self.objects.tasks_of_service(&service.id));
        let on_same_node = tasks.filter(|task| task.node_id == self.task.node_id);
        let running = on_same_node
            .map(|task| TaskContainer::new(self.objects, task))
            .find(TaskContainer::is_running);
        format!(
            "container:{}",
            running.map_or_else(|| owner_name.to_owned(), |container| container.id())
        )
    }

    fn command(&self) -> impl Iterator<Item = &String> {
        self.entrypoint().iter().chain(self.args())
    }

    /// Returns the ports of a running container. A stopped container has no reachable ports.
    fn open_ports(&self) -> impl Iterator<Item = &PortSpec> {
        self.ports().filter(|_| self.is_running())
    }
}

/// Renders an entry of the container list.
pub fn summary_json(container: &TaskContainer, networks: &[Network], now_ms: u64) -> Value {
    let quote = |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
    let port = |port: &PortSpec| {
        json!({
            "IP": port.host.then_some(ANY_ADDRESS),
            "PrivatePort": port.target,
            "PublicPort": port.host.then_some(port.published),
            "Type": protocol_name(port),
        })
    };
    let unpublished = container.unpublished_ports().into_iter().filter(|_| container.is_running());
    let unpublished =
        unpublished.map(|(number, protocol)| json!({ "PrivatePort": number, "Type": protocol }));
    json!({
        "Id": container.id(),
        "Names": [format!("/{}", container.name())],
        "Image": container.task.image,
        "ImageID": container.options.image_digest.as_deref().unwrap_or_default(),
        "Command": container.command().map(quote).collect::<Vec<_>>().join(" "),
        "Created": container.task.created_at_ms / 1000,
        "Ports": container.open_ports().map(port).chain(unpublished).collect::<Value>(),
        "Labels": container.labels(),
        "State": container.state().as_str(),
        "Status": status_text(container, now_ms),
        "HostConfig": { "NetworkMode": container.network_mode() },
        "NetworkSettings": { "Networks": network_endpoints(container, networks) },
        "Mounts": mounts(container),
    })
}

/// Renders the response of `docker inspect`.
pub fn inspect_json(
    container: &TaskContainer,
    networks: &[Network],
    rights: &CallerRights,
) -> Value {
    let TaskContainer { task, spec, options, .. } = container;
    let variables = container.environment().map(|variable| rights.redact_variable(&variable));
    let mut exposed: Map<_, _> =
        container.ports().map(|port| (port_key(port), json!({}))).collect();
    let mut ports = port_bindings(container.open_ports());
    for (number, protocol) in container.unpublished_ports() {
        let key = format!("{number}/{protocol}");
        ports.extend(container.is_running().then(|| (key.clone(), json!([]))));
        exposed.insert(key, json!({}));
    }
    json!({
        "Id": container.id(),
        "Name": format!("/{}", container.name()),
        "Created": format_time(task.created_at_ms),
        "Path": container.command().next().map_or("", String::as_str),
        "Args": container.command().skip(1).collect::<Vec<_>>(),
        "State": state_json(container, rights),
        "Image": options.image_digest.as_ref().unwrap_or(&task.image),
        // A task that exits is replaced, never restarted.
        "RestartCount": 0,
        "Driver": "overlay2",
        "Platform": "linux",
        "HostConfig": host_config(container),
        "Mounts": mounts(container),
        "Config": {
            "Hostname": container.hostname(),
            "Domainname": "",
            "User": spec.user.as_ref().unwrap_or(&container.image_config().user),
            "AttachStdin": false,
            "AttachStdout": false,
            "AttachStderr": false,
            "ExposedPorts": exposed,
            "Tty": options.tty,
            "OpenStdin": spec.labels.contains_key(OPEN_STDIN_LABEL),
            "StdinOnce": false,
            "Env": variables.collect::<Vec<_>>(),
            "Entrypoint": container.entrypoint(),
            "Cmd": container.args(),
            "Image": task.image,
            "WorkingDir": spec.workdir.as_ref().unwrap_or(&container.image_config().working_dir),
            "Labels": container.labels(),
            "StopSignal": spec.stop_signal,
            "StopTimeout": spec.stop_grace_period_ms.map(|ms| ms.div_ceil(1000)),
        },
        "NetworkSettings": {
            // This field is the address on Docker's default bridge, which does not exist here.
            "IPAddress": "",
            "Ports": ports,
            "Networks": network_endpoints(container, networks),
        },
    })
}

fn state_json(container: &TaskContainer, rights: &CallerRights) -> Value {
    let task = container.task;
    let health_json =
        |health_json: HealthStatus| json!({ "Status": health_json.as_str(), "Log": [] });
    json!({
        "Status": container.state().as_str(),
        "Running": container.is_running(),
        "Paused": false,
        "Restarting": false,
        "OOMKilled": task.oom,
        "Dead": container.state() == ContainerState::Dead,
        "Pid": 0,
        "ExitCode": task.exit_code.unwrap_or(0),
        "Error": rights.redact_message(&task.error),
        "StartedAt": format_time(container.started_at_ms()),
        "FinishedAt": format_time(container.finished_at_ms()),
        "Health": container.health().map(health_json),
    })
}

fn host_config(container: &TaskContainer) -> Value {
    let TaskContainer { task_spec, spec, options, .. } = container;
    let limits = task_spec.limits.unwrap_or_default();
    let hosts = options.hosts.iter().map(|host| format!("{}:{}", host.name, host.address));
    json!({
        "NetworkMode": container.network_mode(),
        "PortBindings": port_bindings(task_spec.host_ports.iter()),
        "RestartPolicy": { "Name": "no", "MaximumRetryCount": 0 },
        "LogConfig": { "Type": "local", "Config": {} },
        "AutoRemove": false,
        "PublishAllPorts": false,
        "Memory": limits.memory_bytes,
        "NanoCpus": limits.cpu_nanos,
        "MemoryReservation": task_spec.reservations.unwrap_or_default().memory_bytes,
        "PidsLimit": options.pids_limit,
        "ShmSize": options.shm_size_bytes,
        "OomScoreAdj": options.oom_score_adj,
        "ReadonlyRootfs": spec.read_only,
        "Privileged": options.privileged,
        "Init": options.init,
        "Runtime": if options.runtime.is_empty() { cluster_model::runtime::BUILTIN_RUNTIME } else { &options.runtime },
        "UsernsMode": options.userns,
        "CapAdd": options.cap_add,
        "CapDrop": options.cap_drop,
        "SecurityOpt": options.security_opts,
        "GroupAdd": options.groups,
        "Sysctls": options.sysctls,
        "Dns": options.dns,
        "DnsSearch": options.dns_search,
        "DnsOptions": options.dns_options,
        "ExtraHosts": hosts.collect::<Vec<_>>(),
    })
}

fn port_key(port: &PortSpec) -> String {
    format!("{}/{}", port.target, protocol_name(port))
}

fn port_bindings<'a>(ports: impl Iterator<Item = &'a PortSpec>) -> Map<String, Value> {
    let mut bindings = Map::new();
    for port in ports {
        let binding = json!({ "HostIp": ANY_ADDRESS, "HostPort": port.published.to_string() });
        if let Value::Array(entries) = bindings.entry(port_key(port)).or_insert(json!([])) {
            entries.extend(port.host.then_some(binding));
        }
    }
    bindings
}

fn network_endpoints(container: &TaskContainer, networks: &[Network]) -> Map<String, Value> {
    let endpoint = |(network, address): (&Network, &NetworkAddress)| {
        // The address of a stopped task may have been reassigned.
        let cidr =
            if container.is_running() { spec::cidr(address, networks) } else { String::new() };
        let (address, prefix_len) = cidr.split_once('/').unwrap_or_default();
        let attachments = container
            .options
            .networks
            .iter()
            .filter(|attachment| attachment.network == network.name);
        let endpoint = json!({
            "NetworkID": network.id,
            "IPAddress": address,
            "IPPrefixLen": prefix_len.parse().unwrap_or(0),
            "Aliases": attachments.flat_map(|attachment| &attachment.aliases).collect::<Vec<_>>(),
        });
        (network.name.clone(), endpoint)
    };
    match container.network_mode() {
        mode if mode == HOST_NETWORK || mode == NO_NETWORK => {
            let id = if mode == HOST_NETWORK { networks::HOST_ID } else { networks::NONE_ID };
            Map::from_iter([(mode, json!({ "NetworkID": id, "IPAddress": "" }))])
        }
        _ => container.networks(networks).map(endpoint).collect(),
    }
}

fn mounts(container: &TaskContainer) -> Value {
    let to_json = |mount: &Mount| {
        let (kind, name, source) = match mount.kind() {
            mount::Kind::Volume => {
                ("volume", Some(&mount.source), volumes::mountpoint(&mount.source))
            }
            mount::Kind::Tmpfs => ("tmpfs", None, String::new()),
            _ => ("bind", None, container.expand_template(&mount.source)),
        };
        json!({
            "Type": kind,
            "Name": name,
            "Driver": name.map(|_| "local"),
            "Source": source,
            "Destination": mount.target,
            "Mode": "",
            "RW": !mount.read_only,
            "Propagation": "",
        })
    };
    container.spec.mounts.iter().map(to_json).collect()
}

/// Returns the `Status` text. Clients search it for `Up`, `Exited (0)` and `(healthy)`.
fn status_text(container: &TaskContainer, now_ms: u64) -> String {
    let since = |at_ms: u64| human_duration(now_ms.saturating_sub(at_ms) / 1000);
    let up = || format!("Up {}", since(container.started_at_ms()));
    match (container.state(), container.health()) {
        (ContainerState::Created, _) => "Created".to_owned(),
        (ContainerState::Dead, _) => "Dead".to_owned(),
        (ContainerState::Running, None) => up(),
        (ContainerState::Running, Some(HealthStatus::Starting)) => up() + " (health: starting)",
        (ContainerState::Running, Some(health)) => format!("{} ({})", up(), health.as_str()),
        (ContainerState::Exited, _) => {
            let code = container.task.exit_code.unwrap_or(0);
            format!("Exited ({code}) {} ago", since(container.finished_at_ms()))
        }
    }
}

fn human_duration(seconds: u64) -> String {
    let (hours, days) = ((seconds + 1800) / 3600, (seconds + 1800) / 86_400);
    match (seconds, days) {
        (0, _) => "Less than a second".to_owned(),
        (1, _) => "1 second".to_owned(),
        (2..60, _) => format!("{seconds} seconds"),
        (60..120, _) => "About a minute".to_owned(),
        (120..3600, _) => format!("{} minutes", seconds / 60),
        _ if hours == 1 => "About an hour".to_owned(),
        (_, 0..2) => format!("{hours} hours"),
        (_, 2..14) => format!("{days} days"),
        (_, 14..60) => format!("{} weeks", days / 7),
        (_, 60..730) => format!("{} months", days / 30),
        _ => format!("{} years", days / 365),
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::ImageConfig;
    use cluster_pb::types::v1::{self as pb, Task};
    use cluster_values::stack::EXPOSE_LABEL;

    use super::*;
    use crate::access::AccessScope;
    use crate::containers::fixtures::{cluster, service, task};

    #[test]
    fn status_text_matches_docker_format() {
        let objects = cluster(Vec::new());
        let unhealthy = Task { message: "unhealthy: 503".into(), ..task(1, "running") };
        for (task, now_ms, expected) in [
            (task(1, "running"), 16_000, "Up 5 seconds"),
            (task(1, "starting"), 170_000, "Up About a minute (health: starting)"),
            (unhealthy, 10_800_000, "Up 3 hours (unhealthy)"),
            (
                Task { exit_code: Some(3), ..task(1, "failed") },
                260_000_000,
                "Exited (3) 3 days ago",
            ),
        ] {
            assert_eq!(status_text(&TaskContainer::new(&objects, &task), now_ms), expected);
        }
    }

    #[test]
    fn discover_scope_masks_environment_values() {
        let (objects, task) = (cluster(Vec::new()), task(1, "running"));
        let mut rights = CallerRights::UNRESTRICTED;
        rights.scope = AccessScope::Discover;
        let details = inspect_json(&TaskContainer::new(&objects, &task), &[], &rights);
        assert_eq!(details["Config"]["Env"], json!(["PASSWORD=***"]));
    }

    #[test]
    fn container_inherits_image_settings_unless_overridden() {
        let (mut objects, task, mut service) = (cluster(Vec::new()), task(1, "running"), service());
        let labels = &mut service.spec.get_or_insert_default().labels;
        labels.insert(EXPOSE_LABEL.into(), "80,53-54/udp,x".into());
        let image = ImageConfig {
            entrypoint: vec!["/web".into()],
            cmd: vec!["serve".into()],
            env: vec!["PASSWORD=default".into(), "PATH=/bin".into()],
            exposed_ports: vec!["80/tcp".into(), "81/tcp".into()],
            labels: [("vendor".into(), "us".into())].into(),
            has_health_check: true,
            ..Default::default()
        };
        let key = TaskContainer::new(&objects, &task).image_cache_key();
        objects.image_configs.insert(key, image.into());
        let container =
            TaskContainer { service: Some(&service), ..TaskContainer::new(&objects, &task) };
        let rendered = inspect_json(&container, &[], &CallerRights::UNRESTRICTED);
        let ports = json!({ "53/udp": [], "54/udp": [], "80/tcp": [], "81/tcp": [] });
        assert_eq!(rendered["NetworkSettings"]["Ports"], ports);
        assert_eq!(rendered["State"]["Health"]["Status"], "healthy");
        assert_eq!(rendered["Config"]["Env"], json!(["PASSWORD=hidden", "PATH=/bin"]));
        assert_eq!(rendered["Config"]["Labels"]["vendor"], "us");
        assert_eq!(summary_json(&container, &[], 0)["Command"], "/web serve");

        let spec = pb::ContainerSpec { entrypoint: vec!["/sh".into()], ..Default::default() };
        let health = Some(pb::Health { ignore_image: true, ..Default::default() });
        let task_spec = pb::TaskSpec { health, ..Default::default() };
        let container = TaskContainer { spec: &spec, task_spec: &task_spec, ..container };
        assert_eq!(summary_json(&container, &[], 0)["Command"], "/sh");
        assert_eq!(container.health(), None);
    }
}
