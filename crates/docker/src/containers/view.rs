//! A container as Docker's API shows it.

use cluster_model::spec::OPEN_STDIN_LABEL;
use cluster_model::spec::options::{HOST_NETWORK, NO_NETWORK, service_with_network};
use cluster_pb::control::v1::Network;
use cluster_pb::types::v1::{Mount, NetworkAddress, PortSpec, mount};
use serde_json::{Map, Value, json};

use super::{Container, Health, State, protocol};
use crate::access::Rights;
use crate::time::moment;
use crate::{networks, spec, volumes};

const ANY_ADDRESS: &str = "0.0.0.0";

impl Container<'_> {
    /// Each with the container's address there.
    pub fn networks<'b>(
        &'b self,
        all: &'b [Network],
    ) -> impl Iterator<Item = (&'b Network, &'b NetworkAddress)> {
        self.task
            .addresses
            .iter()
            .filter_map(|own| Some((all.iter().find(|network| network.id == own.network_id)?, own)))
    }

    pub fn network_mode(&self) -> String {
        let first = self.options.networks.first().map_or("default", |it| it.network.as_str());
        let Some(owner) = service_with_network(first) else { return first.to_owned() };
        let owners = self.objects.find_service(owner).into_iter();
        let tasks = owners.flat_map(|service| self.objects.tasks_of(&service.id));
        let beside = tasks.filter(|task| task.node_id == self.task.node_id);
        let running =
            beside.map(|task| Container::of(self.objects, task)).find(Container::is_running);
        format!("container:{}", running.map_or_else(|| owner.to_owned(), |it| it.id()))
    }

    fn command(&self) -> impl Iterator<Item = &String> {
        self.entrypoint().iter().chain(self.args())
    }

    /// Those of a stopped container lead nowhere.
    fn open_ports(&self) -> impl Iterator<Item = &PortSpec> {
        self.ports().filter(|_| self.is_running())
    }
}

/// For lists.
pub fn summary(container: &Container, networks: &[Network], now_ms: u64) -> Value {
    let quoted =
        |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
    let port = |port: &PortSpec| {
        json!({
            "IP": port.host.then_some(ANY_ADDRESS),
            "PrivatePort": port.target,
            "PublicPort": port.host.then_some(port.published),
            "Type": protocol(port),
        })
    };
    let unpublished = container.unpublished_ports().into_iter().filter(|_| container.is_running());
    let unpublished =
        unpublished.map(|(number, kind)| json!({ "PrivatePort": number, "Type": kind }));
    json!({
        "Id": container.id(),
        "Names": [format!("/{}", container.name())],
        "Image": container.task.image,
        "ImageID": container.options.image_digest.as_deref().unwrap_or_default(),
        "Command": container.command().map(quoted).collect::<Vec<_>>().join(" "),
        "Created": container.task.created_at_ms / 1000,
        "Ports": container.open_ports().map(port).chain(unpublished).collect::<Value>(),
        "Labels": container.labels(),
        "State": container.state().as_str(),
        "Status": status(container, now_ms),
        "HostConfig": { "NetworkMode": container.network_mode() },
        "NetworkSettings": { "Networks": endpoints(container, networks) },
        "Mounts": mounts(container),
    })
}

pub fn details(container: &Container, networks: &[Network], rights: &Rights) -> Value {
    let Container { task, spec, options, .. } = container;
    let variables = container.environment().map(|it| rights.variable(&it));
    let mut exposed: Map<_, _> =
        container.ports().map(|port| (port_key(port), json!({}))).collect();
    let mut ports = bindings(container.open_ports());
    for (number, protocol) in container.unpublished_ports() {
        let key = format!("{number}/{protocol}");
        ports.extend(container.is_running().then(|| (key.clone(), json!([]))));
        exposed.insert(key, json!({}));
    }
    json!({
        "Id": container.id(),
        "Name": format!("/{}", container.name()),
        "Created": moment(task.created_at_ms),
        "Path": container.command().next().map_or("", String::as_str),
        "Args": container.command().skip(1).collect::<Vec<_>>(),
        "State": state(container, rights),
        "Image": options.image_digest.as_ref().unwrap_or(&task.image),
        // A task that ends is replaced, never started again.
        "RestartCount": 0,
        "Driver": "overlay2",
        "Platform": "linux",
        "HostConfig": host_config(container),
        "Mounts": mounts(container),
        "Config": {
            "Hostname": container.hostname(),
            "Domainname": "",
            "User": spec.user.as_ref().unwrap_or(&container.image().user),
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
            "WorkingDir": spec.workdir.as_ref().unwrap_or(&container.image().working_dir),
            "Labels": container.labels(),
            "StopSignal": spec.stop_signal,
            "StopTimeout": spec.stop_grace_period_ms.map(|ms| ms.div_ceil(1000)),
        },
        "NetworkSettings": {
            // That of Docker's default bridge.
            "IPAddress": "",
            "Ports": ports,
            "Networks": endpoints(container, networks),
        },
    })
}

fn state(container: &Container, rights: &Rights) -> Value {
    let task = container.task;
    let health = |health: Health| json!({ "Status": health.as_str(), "Log": [] });
    json!({
        "Status": container.state().as_str(),
        "Running": container.is_running(),
        "Paused": false,
        "Restarting": false,
        "OOMKilled": task.oom,
        "Dead": container.state() == State::Dead,
        "Pid": 0,
        "ExitCode": task.exit_code.unwrap_or(0),
        "Error": rights.message(&task.error),
        "StartedAt": moment(container.started_at_ms()),
        "FinishedAt": moment(container.finished_at_ms()),
        "Health": container.health().map(health),
    })
}

fn host_config(container: &Container) -> Value {
    let Container { task_spec, spec, options, .. } = container;
    let limits = task_spec.limits.unwrap_or_default();
    let hosts = options.hosts.iter().map(|host| format!("{}:{}", host.name, host.address));
    json!({
        "NetworkMode": container.network_mode(),
        "PortBindings": bindings(task_spec.host_ports.iter()),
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
    format!("{}/{}", port.target, protocol(port))
}

fn bindings<'a>(ports: impl Iterator<Item = &'a PortSpec>) -> Map<String, Value> {
    let mut bindings = Map::new();
    for port in ports {
        let bound = json!({ "HostIp": ANY_ADDRESS, "HostPort": port.published.to_string() });
        if let Value::Array(all) = bindings.entry(port_key(port)).or_insert(json!([])) {
            all.extend(port.host.then_some(bound));
        }
    }
    bindings
}

fn endpoints(container: &Container, networks: &[Network]) -> Map<String, Value> {
    let endpoint = |(network, address): (&Network, &NetworkAddress)| {
        // Another task may have the address of a stopped one by now.
        let cidr =
            if container.is_running() { spec::cidr(address, networks) } else { String::new() };
        let (address, length) = cidr.split_once('/').unwrap_or_default();
        let asked = container.options.networks.iter().filter(|it| it.network == network.name);
        let endpoint = json!({
            "NetworkID": network.id,
            "IPAddress": address,
            "IPPrefixLen": length.parse().unwrap_or(0),
            "Aliases": asked.flat_map(|it| &it.aliases).collect::<Vec<_>>(),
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

fn mounts(container: &Container) -> Value {
    let shown = |mount: &Mount| {
        let (kind, name, source) = match mount.kind() {
            mount::Kind::Volume => {
                ("volume", Some(&mount.source), volumes::mountpoint(&mount.source))
            }
            mount::Kind::Tmpfs => ("tmpfs", None, String::new()),
            _ => ("bind", None, container.filled(&mount.source)),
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
    container.spec.mounts.iter().map(shown).collect()
}

/// Programs search this text for `Up`, `Exited (0)` and `(healthy)`.
fn status(container: &Container, now_ms: u64) -> String {
    let since = |at_ms: u64| roughly(now_ms.saturating_sub(at_ms) / 1000);
    let up = || format!("Up {}", since(container.started_at_ms()));
    match (container.state(), container.health()) {
        (State::Created, _) => "Created".to_owned(),
        (State::Dead, _) => "Dead".to_owned(),
        (State::Running, None) => up(),
        (State::Running, Some(Health::Starting)) => up() + " (health: starting)",
        (State::Running, Some(health)) => format!("{} ({})", up(), health.as_str()),
        (State::Exited, _) => {
            let code = container.task.exit_code.unwrap_or(0);
            format!("Exited ({code}) {} ago", since(container.finished_at_ms()))
        }
    }
}

fn roughly(seconds: u64) -> String {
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
    use crate::access::Scope;
    use crate::containers::samples::{cluster, service, task};

    #[test]
    fn the_status_reads_as_docker_s() {
        let objects = cluster(Vec::new());
        let unhealthy = Task { message: "unhealthy: 503".into(), ..task(1, "running") };
        for (task, now_ms, wanted) in [
            (task(1, "running"), 16_000, "Up 5 seconds"),
            (task(1, "starting"), 170_000, "Up About a minute (health: starting)"),
            (unhealthy, 10_800_000, "Up 3 hours (unhealthy)"),
            (
                Task { exit_code: Some(3), ..task(1, "failed") },
                260_000_000,
                "Exited (3) 3 days ago",
            ),
        ] {
            assert_eq!(status(&Container::of(&objects, &task), now_ms), wanted);
        }
    }

    #[test]
    fn a_caller_that_only_discovers_gets_no_value_of_a_variable() {
        let (objects, task) = (cluster(Vec::new()), task(1, "running"));
        let mut rights = Rights::OF_USERS;
        rights.scope = Scope::Discover;
        let details = details(&Container::of(&objects, &task), &[], &rights);
        assert_eq!(details["Config"]["Env"], json!(["PASSWORD=***"]));
    }

    #[test]
    fn container_has_the_settings_of_its_image_unless_it_overrides_them() {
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
        let key = Container::of(&objects, &task).image_key();
        objects.image_configs.insert(key, image.into());
        let container = Container { service: Some(&service), ..Container::of(&objects, &task) };
        let shown = details(&container, &[], &Rights::OF_USERS);
        let ports = json!({ "53/udp": [], "54/udp": [], "80/tcp": [], "81/tcp": [] });
        assert_eq!(shown["NetworkSettings"]["Ports"], ports);
        assert_eq!(shown["State"]["Health"]["Status"], "healthy");
        assert_eq!(shown["Config"]["Env"], json!(["PASSWORD=hidden", "PATH=/bin"]));
        assert_eq!(shown["Config"]["Labels"]["vendor"], "us");
        assert_eq!(summary(&container, &[], 0)["Command"], "/web serve");

        let spec = pb::ContainerSpec { entrypoint: vec!["/sh".into()], ..Default::default() };
        let health = Some(pb::Health { ignore_image: true, ..Default::default() });
        let task_spec = pb::TaskSpec { health, ..Default::default() };
        let container = Container { spec: &spec, task_spec: &task_spec, ..container };
        assert_eq!(summary(&container, &[], 0)["Command"], "/sh");
        assert_eq!(container.health(), None);
    }
}
