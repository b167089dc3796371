//! A task as Docker's API shows it.

use std::collections::HashMap;

use cluster_pb::control::v1::Network;
use cluster_pb::types::v1::{NetworkAddress, PortSpec, Task};
use cluster_wire::states::{HasState, Observed};
use serde_json::{Value, json};

use crate::access::Rights;
use crate::containers::{Container, protocol};
use crate::time::moment;
use crate::{ids, networks, spec};

/// For one answer, in which many tasks share a spec.
pub struct Views<'a> {
    networks: &'a [Network],
    rights: &'a Rights,
    specs: HashMap<(String, u32), Value>,
}

impl<'a> Views<'a> {
    pub fn new(networks: &'a [Network], rights: &'a Rights) -> Self {
        Self { networks, rights, specs: HashMap::new() }
    }

    pub fn task(&mut self, container: &Container) -> Value {
        let task = container.task;
        let attachments = task.addresses.iter().filter_map(|address| self.attachment(address));
        let attachments: Vec<Value> = attachments.collect();
        json!({
            "ID": ids::task(&task.id),
            "Version": { "Index": task.version },
            "CreatedAt": moment(task.created_at_ms),
            "UpdatedAt": moment(task.observed_at_ms.max(task.created_at_ms)),
            "Labels": {},
            "Spec": self.spec(container),
            "ServiceID": task.service_id,
            "Slot": container.slot(),
            "NodeID": Some(&task.node_id).filter(|id| !id.is_empty()),
            "Status": status(container, self.rights),
            "DesiredState": task.desired_state,
            // Each revision of a job is a run.
            "JobIteration": container.is_of_job().then(|| json!({ "Index": task.revision })),
            "NetworksAttachments": attachments,
        })
    }

    fn spec(&mut self, container: &Container) -> Value {
        let task = container.task;
        let template = || {
            let mut template = spec::task_template(container.task_spec, self.networks, self.rights);
            // Of a removed service only the tasks may be known.
            if container.spec.image.is_empty() {
                template["ContainerSpec"] = json!({ "Image": task.image });
            }
            template
        };
        self.specs.entry((task.service_id.clone(), task.revision)).or_insert_with(template).clone()
    }

    fn attachment(&self, address: &NetworkAddress) -> Option<Value> {
        let network = self.networks.iter().find(|network| network.id == address.network_id)?;
        let subnets: Vec<Value> =
            network.subnets.iter().map(|it| json!({ "Subnet": it })).collect();
        let driver = json!({ "Name": "overlay" });
        let ipam = json!({ "Driver": { "Name": "default" }, "Configs": subnets });
        Some(json!({
            "Network": {
                "ID": network.id,
                "Version": {},
                "CreatedAt": moment(network.created_at_ms),
                "UpdatedAt": moment(network.created_at_ms),
                "Spec": {
                    "Name": network.name,
                    "Labels": networks::spec::split(&network.labels).0,
                    "DriverConfiguration": driver,
                    "Internal": network.internal.then_some(true),
                    "IPAMOptions": { "Driver": { "Name": "default" } },
                    "Scope": "swarm",
                },
                "DriverState": driver,
                "IPAMOptions": ipam,
            },
            "Addresses": [spec::cidr(address, self.networks)],
        }))
    }
}

fn status(container: &Container, rights: &Rights) -> Value {
    let task = container.task;
    let (message, error) = texts(task);
    let (message, error) = (rights.message(message), rights.message(error));
    let state = if task.is(Observed::Lost) { "orphaned" } else { &task.observed_state };
    let ports = container.task_spec.host_ports.iter().filter(|_| container.is_running());
    let ports: Vec<Value> = ports.map(host_port).collect();
    let of_container = || json!({ "ContainerID": container.id(), "PID": 0, "ExitCode": task.exit_code.unwrap_or(0) });
    json!({
        "Timestamp": moment(task.observed_at_ms.max(task.created_at_ms)),
        "State": state,
        "Message": message,
        "Err": Some(error).filter(|error| !error.is_empty()),
        "ContainerStatus": container.exists().then(of_container),
        "PortStatus": { "Ports": (!ports.is_empty()).then_some(ports) },
    })
}

/// The message and the error. Docker's clients show only the latter, so it also says why a task finds no node.
fn texts(task: &Task) -> (&str, &str) {
    let usual = match task.typed() {
        Some(Observed::New) => "created",
        Some(Observed::Pending) => "pending task scheduling",
        Some(Observed::Ready) => "prepared",
        Some(Observed::Running | Observed::Failed) => "started",
        Some(Observed::Complete) => "finished",
        _ => &task.observed_state,
    };
    match task.message.as_str() {
        "" => (usual, &task.error),
        why if task.error.is_empty() && task.is_any(&[Observed::New, Observed::Pending]) => {
            (usual, why)
        }
        message => (message, &task.error),
    }
}

fn host_port(port: &PortSpec) -> Value {
    json!({
        "Protocol": protocol(port),
        "TargetPort": port.target,
        "PublishedPort": port.published,
        "PublishMode": "host",
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Scope;
    use crate::containers::samples::{cluster, task};

    #[test]
    fn who_may_only_discover_does_not_get_what_a_check_printed() {
        let (told, printed) = ("unhealthy: liveness: sh: exit code 7", ": no db://me:sesame@db");
        let (message, error) = (format!("{told}{printed}"), format!("{told}{printed}"));
        let (objects, task) = (cluster(Vec::new()), Task { message, error, ..task(1, "failed") });
        for (scope, wanted) in [(Scope::Discover, told), (Scope::View, task.error.as_str())] {
            let rights = Rights { scope, ..Rights::OF_USERS };
            let status = status(&Container::of(&objects, &task), &rights);
            assert_eq!([&status["Message"], &status["Err"]], [wanted; 2]);
        }
    }
}
