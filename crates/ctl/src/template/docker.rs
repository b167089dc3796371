//! Objects with the fields that Docker's API gives them, for templates: `{{.Spec.Name}}`. Only the usual
//! ones; `--output json` has everything, under our names.

use cluster_client::view::{
    ClusterView, NodeView, PortView, ResourcesView, RolloutView, ServiceView, UpdateView,
};
use cluster_wire::states::{HasState, ManagerStatus, NodeRole, RolloutKind, RolloutState};
use serde_json::{Value, json};

use crate::text::{capital, moment};

const NANOS: u64 = 1_000_000;

pub fn service(view: &ServiceView) -> Value {
    let ports: Vec<Value> = view.ports.iter().map(port).collect();
    json!({
        "ID": view.id,
        "Version": { "Index": view.version },
        "CreatedAt": moment(view.created_at_ms),
        "UpdatedAt": moment(view.updated_at_ms),
        "Spec": {
            "Name": view.name,
            "Labels": view.spec.labels,
            "TaskTemplate": task_template(view),
            "Mode": mode(view),
            "UpdateConfig": policy(&view.spec.update),
            "RollbackConfig": policy(&view.spec.rollback),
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
            "StopGracePeriod": container.stop_grace_period_ms * NANOS,
            "Mounts": mounts.collect::<Vec<Value>>(),
        },
        "Resources": {
            "Limits": resources(&task.limits),
            "Reservations": resources(&task.reservations),
        },
        "RestartPolicy": {
            "Condition": task.restart.condition,
            "Delay": task.restart.delay_ms.map(|ms| ms * NANOS),
            "MaxAttempts": task.restart.max_attempts,
            "Window": task.restart.window_ms.map(|ms| ms * NANOS),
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

fn policy(policy: &UpdateView) -> Value {
    // A number, unless it is a share.
    let parallelism = policy.parallelism.parse::<u64>().map(Value::from);
    json!({
        "Parallelism": parallelism.unwrap_or_else(|_| policy.parallelism.as_str().into()),
        "Delay": policy.delay_ms * NANOS,
        "Monitor": policy.monitor_ms * NANOS,
        "FailureAction": policy.failure_action,
        "MaxFailureRatio": policy.max_failure_ratio,
        "Order": policy.order,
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
        "StartedAt": moment(rollout.started_at_ms),
        "Message": rollout.message,
    })
}

fn port(port: &PortView) -> Value {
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

pub fn node(view: &NodeView) -> Value {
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
        "CreatedAt": moment(view.created_at_ms),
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

/// What Docker's lists say of a manager: `Leader`, `Reachable` or `Unreachable`.
pub fn manager_status(view: &NodeView) -> String {
    match view.typed() {
        _ if view.manager_status.is_empty() => String::new(),
        Some(ManagerStatus::Leader) => "Leader".to_owned(),
        _ => capital(reachability(view)),
    }
}

pub fn info(view: &ClusterView) -> Value {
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
            "Cluster": { "ID": view.id, "CreatedAt": moment(view.created_at_ms) },
        },
    })
}
