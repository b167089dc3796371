//! What Compose files leave to Docker and a cluster has to be told, as a further file that lies on top of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use cluster_client::Error;
use cluster_compose::stack::{Stack, StackService};
use cluster_pb::types::v1 as pb;
use serde_json::Value;

use super::instances::{Instance, Machine, Source, Worker};

/// What every machine has.
const OF_MACHINES: [&str; 9] = [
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

/// By the services' keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Additions(pub BTreeMap<String, Addition>);

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Addition {
    /// Where its containers have a volume that the files do not name.
    pub volumes: BTreeSet<String>,
    /// It has to stay on these workers, for it uses something of their machines.
    pub workers: BTreeSet<String>,
    /// The key `deploy` would change how it is restarted.
    pub keeps_restart: bool,
    pub image: Option<String>,
}

/// `only_machine` is where Docker would start a service that has no container now, if it has no choice.
pub fn additions(
    stack: &Stack,
    instances: &[Instance],
    only_machine: Option<&Machine>,
    workers: &[Worker],
) -> Result<Additions, Error> {
    let mut all = Additions::default();
    for member in &stack.services {
        let own = || instances.iter().filter(|instance| instance.key == member.key);
        let is_volume = |source: &Source| matches!(source, Source::Volume { .. } | Source::Unseen);
        let mounts = own().flat_map(|instance| &instance.mounts);
        let volumes = mounts
            .filter(|mount| is_volume(&mount.source) && !has_target(member, &mount.target))
            .map(|mount| mount.target.clone());
        let mut addition = Addition { volumes: volumes.collect(), ..Addition::default() };
        if let Some(what) = of_its_machine(member) {
            let why = format!("service {} uses {what}", member.key);
            for machine in own().map(|instance| &instance.machine).chain(only_machine) {
                addition.workers.insert(machine.needed_worker(workers, &why)?.to_owned());
            }
            // Global services are meant for nodes that join later, too.
            if addition.workers.len() == workers.len() && member.is_global() {
                addition.workers.clear();
            }
            addition.keeps_restart = !addition.workers.is_empty()
                && member.keys.iter().all(|(key, _)| key != "restart" && key != "deploy");
        }
        if addition != Addition::default() {
            all.0.insert(member.key.clone(), addition);
        }
    }
    Ok(all)
}

pub fn container(member: &StackService) -> Option<&pb::ContainerSpec> {
    member.spec.task.as_ref()?.container.as_ref()
}

fn has_target(member: &StackService, target: &str) -> bool {
    container(member).is_some_and(|container| {
        let memory = container.options.iter().flat_map(|options| &options.tmpfs);
        let mut targets =
            container.mounts.iter().map(|it| &it.target).chain(memory.map(|it| &it.target));
        targets.any(|known| known == target)
    })
}

/// What a service would miss on another machine, or what its clients would.
fn of_its_machine(member: &StackService) -> Option<String> {
    let container = container(member)?;
    let path = |mount: &pb::Mount| match mount.kind() {
        pb::mount::Kind::Bind => Some(mount.source.clone()),
        _ => {
            let options = &mount.volume.as_ref()?.options;
            options.get("device").filter(|device| device.starts_with('/')).cloned()
        }
    };
    let is_own = |path: &String| {
        !["/", "/dev"].contains(&path.as_str())
            && !OF_MACHINES.iter().any(|common| Path::new(path).starts_with(common))
    };
    let options = container.options.as_ref();
    let has_host_network =
        options.is_some_and(|options| options.networks.iter().any(|it| it.network == "host"));
    let has_host_port = member.spec.ports.iter().any(|port| port.host)
        || member.spec.task.as_ref().is_some_and(|task| !task.host_ports.is_empty());
    let is_placed = member.is_global()
        || member.spec.task.as_ref().is_some_and(|task| !task.constraints.is_empty());
    let is_addressed = (has_host_network || has_host_port) && !is_placed;
    (container.mounts.iter().filter_map(path).find(is_own))
        .or_else(|| options?.devices.iter().find(|device| device.starts_with('/')).cloned())
        .or_else(|| is_addressed.then(|| "ports".to_owned()))
}

impl Additions {
    /// As a Compose file; none if there is nothing to add.
    pub fn file(&self, comment: &str) -> Option<String> {
        let quoted = |text: &str| Value::from(text.replace('$', "$$")).to_string();
        let mut file = format!("# {comment}\nservices:\n");
        for (key, addition) in &self.0 {
            let _ = writeln!(file, "  {}:", quoted(key));
            if let Some(image) = &addition.image {
                let _ = writeln!(file, "    image: {}", quoted(image));
            }
            if !addition.volumes.is_empty() {
                file.push_str("    volumes:\n");
            }
            for target in &addition.volumes {
                let _ = writeln!(file, "      - {{type: volume, target: {}}}", quoted(target));
            }
            if addition.keeps_restart {
                file.push_str("    restart: on-failure\n");
            }
            let constraint = match addition.workers.iter().cloned().collect::<Vec<_>>().as_slice() {
                [] => continue,
                [one] => format!("node.hostname=={one}"),
                several => format!("node.hostname in ({})", several.join(", ")),
            };
            let constraint = quoted(&constraint);
            let _ = writeln!(
                file,
                "    deploy:\n      placement:\n        constraints: [{constraint}]"
            );
        }
        (!self.0.is_empty()).then_some(file)
    }

    /// For the user.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (key, addition) in &self.0 {
            let volume =
                |target| format!("service {key} gets a volume at {target}, as it has on Docker");
            lines.extend(addition.volumes.iter().map(volume));
            if !addition.workers.is_empty() {
                let workers = addition.workers.iter().cloned().collect::<Vec<_>>().join(", ");
                lines.push(format!(
                    "service {key} stays on {workers}, whose files or ports it uses"
                ));
            }
        }
        lines
    }
}
