//! Converts the client's views (our JSON output types) to objects with the field names of Docker's API, for templates
//! such as `{{.Spec.Name}}`. Only the common fields are included; `--output json` has all fields, under our own names.

use cluster_client::view::{
    ClusterView, NodeView, PortView, ResourcesView, RolloutView, ServiceView, UpdateView,
};
use cluster_wire::states::{HasState, ManagerStatus, NodeRole, RolloutKind, RolloutState};
use serde_json::{Value, json};

use crate::text::{capitalize, format_rfc3339};

const NANOS_PER_MS: u64 = 1_000_000;

pub fn service_object(view: &ServiceView) -> Value {
    let ports: Vec<Value> = view.ports.iter().map(port_config).collect();
    json!({
        "ID": view.id,
        "Version": { "Index": view.version },
        "CreatedAt": format_rfc3339(view.created_at_ms),
        "UpdatedAt": format_rfc3339(view.updated_at_ms),
        "Spec": {
            "Name": view.name,
            "Labels": view.spec.labels,
            "TaskTemplate": task_template(view),
            "Mode": mode(view),
            "UpdateConfig": update_config(&view.spec.update),
            "RollbackConfig": update_config(&view.spec.rollback),
            "EndpointSpec": { "Ports": ports },
        },
        "Endpoint": { "Ports": ports },
        "UpdateStatus": view.rollout.as_ref().map(update_status),
        "ServiceStatus": {
            "RunningTasks": view.running,
            "DesiredTasks": view.desired,
            "CompletedTasks": view.completed,
        },
    })
}

fn task_template(view: &ServiceView) -> Value {
    let task = &view.spec.task;
    let container = &task.container;
    let mounts = container.mounts.iter().map(|mount| {
        json!({
            "Type": mount.kind,
            "Source": mount.source,
            "Target": mount.target,
            "ReadOnly": mount.read_only,
        })
    });
    json!({
        "ContainerSpec": {
            "Image": container.image,
            "Labels": container.labels,
            "Command": container.entrypoint,
            "Args": container.args,
            "Env": container.env,
            "Dir": container.workdir,
            "User": container.user,
            "Hostname": container.hostname,
            "ReadOnly": container.read_only,
            "StopSignal": container.stop_signal,
            "StopGracePeriod": container.stop_grace_period_ms * NANOS_PER_MS,
            "Mounts": mounts.collect::<Vec<Value>>(),
        },
        "Resources": {
            "Limits": resources(&task.limits),
            "Reservations": resources(&task.reservations),
        },
        "RestartPolicy": {
            "Condition": task.restart.condition,
            "Delay": task.restart.delay_ms.map(|ms| ms * NANOS_PER_MS),
            "MaxAttempts": task.restart.max_attempts,
            "Window": task.restart.window_ms.map(|ms| ms * NANOS_PER_MS),
        },
        "Placement": { "Constraints": task.constraints, "MaxReplicas": task.max_per_node },
        "ForceUpdate": task.force_update,
    })
}

fn mode(view: &ServiceView) -> Value {
    match view.mode {
        "global" => json!({ "Global": {} }),
        "global-job" => json!({ "GlobalJob": {} }),
        "replicated-job" => json!({ "ReplicatedJob": {
            "MaxConcurrent": view.spec.max_concurrent,
            "TotalCompletions": view.replicas,
        } }),
        _ => json!({ "Replicated": { "Replicas": view.replicas } }),
    }
}

fn update_config(config: &UpdateView) -> Value {
    // Parallelism is a JSON number, unless it is a percentage.
    let parallelism = config.parallelism.parse::<u64>().map(Value::from);
    json!({
        "Parallelism": parallelism.unwrap_or_else(|_| config.parallelism.as_str().into()),
        "Delay": config.delay_ms * NANOS_PER_MS,
        "Monitor": config.monitor_ms * NANOS_PER_MS,
        "FailureAction": config.failure_action,
        "MaxFailureRatio": config.max_failure_ratio,
        "Order": config.order,
    })
}

fn update_status(rollout: &RolloutView) -> Value {
    let (state, rollback_state) = match rollout.typed() {
        Some(RolloutState::Completed) => ("completed", "rollback_completed"),
        Some(RolloutState::Paused | RolloutState::PausedByUser) => ("paused", "rollback_paused"),
        _ => ("updating", "rollback_started"),
    };
    let state = if rollout.is(RolloutKind::Rollback) { rollback_state } else { state };
    json!({
        "State": state,
        "StartedAt": format_rfc3339(rollout.started_at_ms),
        "Message": rollout.message,
    })
}

fn port_config(port: &PortView) -> Value {
    json!({
        "Protocol": port.protocol,
        "TargetPort": port.target,
        "PublishedPort": port.published,
        "PublishMode": port.mode,
    })
}

fn resources(resources: &ResourcesView) -> Value {
    json!({ "NanoCPUs": resources.cpu_nanos, "MemoryBytes": resources.memory_bytes })
}

pub fn node_object(view: &NodeView) -> Value {
    let manager = (view.is(NodeRole::Manager)).then(|| {
        json!({
            "Leader": view.is(ManagerStatus::Leader),
            "Reachability": reachability(view),
            "Addr": view.address,
        })
    });
    json!({
        "ID": view.id,
        "Version": { "Index": view.version },
        "CreatedAt": format_rfc3339(view.created_at_ms),
        "Spec": { "Labels": view.labels, "Role": view.role, "Availability": view.availability },
        "Description": {
            "Hostname": view.name,
            "Platform": { "Architecture": view.arch, "OS": view.os },
            "Resources": resources(&view.capacity),
            "Engine": { "EngineVersion": view.agent_version, "Labels": view.engine_labels },
        },
        "Status": { "State": view.state, "Message": view.message, "Addr": view.address },
        "ManagerStatus": manager,
    })
}

fn reachability(view: &NodeView) -> &'static str {
    if view.is(ManagerStatus::Unreachable) { "unreachable" } else { "reachable" }
}

/// Returns the manager status as Docker's lists show it: `Leader`, `Reachable` or `Unreachable`.
pub fn manager_status(view: &NodeView) -> String {
    match view.typed() {
        _ if view.manager_status.is_empty() => String::new(),
        Some(ManagerStatus::Leader) => "Leader".to_owned(),
        _ => capitalize(reachability(view)),
    }
}

pub fn info_object(view: &ClusterView) -> Value {
    let managers = view.managers.len();
    json!({
        "ID": view.id,
        "Name": view.name,
        "ServerVersion": view.version,
        "Warnings": view.warnings,
        "Swarm": {
            "LocalNodeState": "active",
            "ControlAvailable": true,
            "Managers": managers,
            "Nodes": u64::from(view.workers) + u64::try_from(managers).unwrap_or_default(),
            "Cluster": { "ID": view.id, "CreatedAt": format_rfc3339(view.created_at_ms) },
        },
    })
}
