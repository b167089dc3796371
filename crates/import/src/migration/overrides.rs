//! Builds a Compose override file with the settings that are implicit on Docker but must be explicit in a cluster, such
//! as anonymous volumes and placement.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use cluster_client::Error;
use cluster_compose::stack::{Stack, StackService};
use cluster_pb::types::v1 as pb;
use serde_json::Value;

use super::instances::{ClusterWorker, ContainerInstance, DockerHost, MountSource};

/// Paths that exist on every host, so that mounting them does not pin a service to one host.
const COMMON_HOST_PATHS: [&str; 9] = [
    "/etc/localtime",
    "/etc/timezone",
    "/etc/ssl/certs",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/usr/share/zoneinfo",
    "/var/run",
];

/// The overrides of each service, by service key.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ComposeOverrides(pub BTreeMap<String, ServiceOverride>);

#[derive(Debug, Default, PartialEq, Eq)]
pub struct ServiceOverride {
    /// The mount targets at which the containers have a volume that the Compose files do not declare.
    pub volumes: BTreeSet<String>,
    /// The workers that the service is pinned to, because it uses paths, devices or ports of their hosts.
    pub pinned_workers: BTreeSet<String>,
    /// Whether `restart` must be set explicitly, because the `deploy` key that pins the service would change its
    /// default restart policy.
    pub needs_explicit_restart: bool,
    pub image: Option<String>,
}

/// Computes the overrides for a stack. `sole_host` is set if Docker has only one host for the application. It lets a
/// service be pinned even if the service currently has no container.
pub fn compute_overrides(
    stack: &Stack,
    instances: &[ContainerInstance],
    sole_host: Option<&DockerHost>,
    workers: &[ClusterWorker],
) -> Result<ComposeOverrides, Error> {
    let mut overrides = ComposeOverrides::default();
    for service in &stack.services {
        let service_instances = || instances.iter().filter(|instance| instance.key == service.key);
        let is_volume = |source: &MountSource| {
            matches!(source, MountSource::Volume { .. } | MountSource::Unresolved)
        };
        let mounts = service_instances().flat_map(|instance| &instance.mounts);
        let volumes = mounts
            .filter(|mount| is_volume(&mount.source) && !has_mount_at(service, &mount.target))
            .map(|mount| mount.target.clone());
        let mut entry =
            ServiceOverride { volumes: volumes.collect(), ..ServiceOverride::default() };
        if let Some(resource) = host_dependency(service) {
            let reason = format!("service {} uses {resource}", service.key);
            for host in service_instances().map(|instance| &instance.host).chain(sole_host) {
                entry.pinned_workers.insert(host.require_worker(workers, &reason)?.to_owned());
            }
            // A global service that runs on all workers should also run on nodes that join later.
            if entry.pinned_workers.len() == workers.len() && service.is_global() {
                entry.pinned_workers.clear();
            }
            entry.needs_explicit_restart = !entry.pinned_workers.is_empty()
                && service.key_locations.iter().all(|(key, _)| key != "restart" && key != "deploy");
        }
        if entry != ServiceOverride::default() {
            overrides.0.insert(service.key.clone(), entry);
        }
    }
    Ok(overrides)
}

pub fn container_spec(service: &StackService) -> Option<&pb::ContainerSpec> {
    service.spec.task.as_ref()?.container.as_ref()
}

fn has_mount_at(service: &StackService, target: &str) -> bool {
    container_spec(service).is_some_and(|container| {
        let tmpfs = container.options.iter().flat_map(|options| &options.tmpfs);
        let mut targets = container
            .mounts
            .iter()
            .map(|mount| &mount.target)
            .chain(tmpfs.map(|mount| &mount.target));
        targets.any(|known| known == target)
    })
}

/// Returns the resource that ties a service to its current host: a path, a device, or ports that clients connect to.
fn host_dependency(service: &StackService) -> Option<String> {
    let container = container_spec(service)?;
    let host_path = |mount: &pb::Mount| match mount.kind() {
        pb::mount::Kind::Bind => Some(mount.source.clone()),
        _ => {
            let options = &mount.volume.as_ref()?.options;
            options.get("device").filter(|device| device.starts_with('/')).cloned()
        }
    };
    let is_host_specific = |host_path: &String| {
        !["/", "/dev"].contains(&host_path.as_str())
            && !COMMON_HOST_PATHS.iter().any(|common| Path::new(host_path).starts_with(common))
    };
    let options = container.options.as_ref();
    let has_host_network = options.is_some_and(|options| {
        options.networks.iter().any(|attachment| attachment.network == "host")
    });
    let has_host_port = service.spec.ports.iter().any(|port| port.host)
        || service.spec.task.as_ref().is_some_and(|task| !task.host_ports.is_empty());
    let has_placement = service.is_global()
        || service.spec.task.as_ref().is_some_and(|task| !task.constraints.is_empty());
    let has_host_endpoint = (has_host_network || has_host_port) && !has_placement;
    (container.mounts.iter().filter_map(host_path).find(is_host_specific))
        .or_else(|| options?.devices.iter().find(|device| device.starts_with('/')).cloned())
        .or_else(|| has_host_endpoint.then(|| "ports".to_owned()))
}

impl ComposeOverrides {
    /// Renders the overrides as a Compose file, or returns `None` if there are none.
    pub fn to_compose_file(&self, comment: &str) -> Option<String> {
        let quoted = |text: &str| Value::from(text.replace('$', "$$")).to_string();
        let mut yaml = format!("# {comment}\nservices:\n");
        for (key, entry) in &self.0 {
            let _ = writeln!(yaml, "  {}:", quoted(key));
            if let Some(image) = &entry.image {
                let _ = writeln!(yaml, "    image: {}", quoted(image));
            }
            if !entry.volumes.is_empty() {
                yaml.push_str("    volumes:\n");
            }
            for target in &entry.volumes {
                let _ = writeln!(yaml, "      - {{type: volume, target: {}}}", quoted(target));
            }
            if entry.needs_explicit_restart {
                yaml.push_str("    restart: on-failure\n");
            }
            let constraint =
                match entry.pinned_workers.iter().cloned().collect::<Vec<_>>().as_slice() {
                    [] => continue,
                    [worker] => format!("node.hostname=={worker}"),
                    hostnames => format!("node.hostname in ({})", hostnames.join(", ")),
                };
            let constraint = quoted(&constraint);
            let _ = writeln!(
                yaml,
                "    deploy:\n      placement:\n        constraints: [{constraint}]"
            );
        }
        (!self.0.is_empty()).then_some(yaml)
    }

    /// Describes the overrides for the user, one per line.
    pub fn notices(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (key, entry) in &self.0 {
            let volume_notice =
                |target| format!("service {key} gets a volume at {target}, as it has on Docker");
            lines.extend(entry.volumes.iter().map(volume_notice));
            if !entry.pinned_workers.is_empty() {
                let workers = entry.pinned_workers.iter().cloned().collect::<Vec<_>>().join(", ");
                lines.push(format!(
                    "service {key} stays on {workers}, whose files or ports it uses"
                ));
            }
        }
        lines
    }
}
