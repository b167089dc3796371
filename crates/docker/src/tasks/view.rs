//! Renders a task as Docker's JSON.

use std::collections::HashMap;

use cluster_pb::control::v1::Network;
use cluster_pb::types::v1::{NetworkAddress, PortSpec, Task};
use cluster_wire::states::{HasState, ObservedState};
use serde_json::{Value, json};

use crate::access::CallerRights;
use crate::containers::{TaskContainer, protocol_name};
use crate::time::format_time;
use crate::{ids, networks, spec};

/// Renders the tasks of one response. Rendered specs are cached, because many tasks share a spec.
pub struct TaskRenderer<'a> {
    networks: &'a [Network],
    rights: &'a CallerRights,
    /// Rendered specs, keyed by service ID and revision.
    specs: HashMap<(String, u32), Value>,
}

impl<'a> TaskRenderer<'a> {
    pub fn new(networks: &'a [Network], rights: &'a CallerRights) -> Self {
        Self { networks, rights, specs: HashMap::new() }
    }

    pub fn render(&mut self, container: &TaskContainer) -> Value {
        let task = container.task;
        let attachments = task.addresses.iter().filter_map(|address| self.attachment(address));
        let attachments: Vec<Value> = attachments.collect();
        json!({
            "ID": ids::reverse_task_id(&task.id),
            "Version": { "Index": task.version },
            "CreatedAt": format_time(task.created_at_ms),
            "UpdatedAt": format_time(task.observed_at_ms.max(task.created_at_ms)),
            "Labels": {},
            "Spec": self.spec(container),
            "ServiceID": task.service_id,
            "Slot": container.swarm_slot(),
            "NodeID": Some(&task.node_id).filter(|id| !id.is_empty()),
            "Status": status(container, self.rights),
            "DesiredState": task.desired_state,
            // Each run of a job has its own revision.
            "JobIteration": container.is_job().then(|| json!({ "Index": task.revision })),
            "NetworksAttachments": attachments,
        })
    }

    fn spec(&mut self, container: &TaskContainer) -> Value {
        let task = container.task;
        let render_template = || {
            let mut template = spec::task_template(container.task_spec, self.networks, self.rights);
            // The spec of a removed service may be unavailable, in which case only the task's image is known.
            if container.spec.image.is_empty() {
                template["ContainerSpec"] = json!({ "Image": task.image });
            }
            template
        };
        self.specs
            .entry((task.service_id.clone(), task.revision))
            .or_insert_with(render_template)
            .clone()
    }

    fn attachment(&self, address: &NetworkAddress) -> Option<Value> {
        let network = self.networks.iter().find(|network| network.id == address.network_id)?;
        let subnets: Vec<Value> =
            network.subnets.iter().map(|subnet| json!({ "Subnet": subnet })).collect();
        let driver = json!({ "Name": "overlay" });
        let ipam = json!({ "Driver": { "Name": "default" }, "Configs": subnets });
        Some(json!({
            "Network": {
                "ID": network.id,
                "Version": {},
                "CreatedAt": format_time(network.created_at_ms),
                "UpdatedAt": format_time(network.created_at_ms),
                "Spec": {
                    "Name": network.name,
                    "Labels": networks::spec::split_labels(&network.labels).0,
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

fn status(container: &TaskContainer, rights: &CallerRights) -> Value {
    let task = container.task;
    let (message, error) = message_and_error(task);
    let (message, error) = (rights.redact_message(message), rights.redact_message(error));
    let state = if task.is(ObservedState::Lost) { "orphaned" } else { &task.observed_state };
    let ports = container.task_spec.host_ports.iter().filter(|_| container.is_running());
    let ports: Vec<Value> = ports.map(host_port).collect();
    let container_status = || json!({ "ContainerID": container.id(), "PID": 0, "ExitCode": task.exit_code.unwrap_or(0) });
    json!({
        "Timestamp": format_time(task.observed_at_ms.max(task.created_at_ms)),
        "State": state,
        "Message": message,
        "Err": Some(error).filter(|error| !error.is_empty()),
        "ContainerStatus": container.exists().then(container_status),
        "PortStatus": { "Ports": (!ports.is_empty()).then_some(ports) },
    })
}

/// Returns the status message and the error. Docker's clients display only the error, so it also carries the reason why
/// a task is unscheduled.
fn message_and_error(task: &Task) -> (&str, &str) {
    let default_message = match task.typed() {
        Some(ObservedState::New) => "created",
        Some(ObservedState::Pending) => "pending task scheduling",
        Some(ObservedState::Ready) => "prepared",
        Some(ObservedState::Running | ObservedState::Failed) => "started",
        Some(ObservedState::Complete) => "finished",
        _ => &task.observed_state,
    };
    match task.message.as_str() {
        "" => (default_message, &task.error),
        reason
            if task.error.is_empty()
                && task.is_any(&[ObservedState::New, ObservedState::Pending]) =>
        {
            (default_message, reason)
        }
        message => (message, &task.error),
    }
}

fn host_port(port: &PortSpec) -> Value {
    json!({
        "Protocol": protocol_name(port),
        "TargetPort": port.target,
        "PublishedPort": port.published,
        "PublishMode": "host",
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::AccessScope;
    use crate::containers::fixtures::{cluster, task};

    #[test]
    fn discover_scope_hides_health_check_output() {
        let (summary, output) = ("unhealthy: liveness: sh: exit code 7", ": no db://me:sesame@db");
        let (message, error) = (format!("{summary}{output}"), format!("{summary}{output}"));
        let (objects, task) = (cluster(Vec::new()), Task { message, error, ..task(1, "failed") });
        for (scope, expected) in
            [(AccessScope::Discover, summary), (AccessScope::View, task.error.as_str())]
        {
            let rights = CallerRights { scope, ..CallerRights::UNRESTRICTED };
            let status = status(&TaskContainer::new(&objects, &task), &rights);
            assert_eq!([&status["Message"], &status["Err"]], [expected; 2]);
        }
    }
}
