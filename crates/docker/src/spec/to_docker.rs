//! Converts our spec to Docker's. Our default values, and settings for which Docker has no field, are omitted.

mod container;

use cluster_model::spec::options::{HOST_NETWORK, NO_NETWORK, parse_service_network};
use cluster_model::spec::rollout::PPM;
use cluster_model::spec::{CountOrPercent, UpdatePolicy};
use cluster_pb::control::v1::Network;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::restart_policy::Condition;
use cluster_pb::types::v1::update_policy::{FailureAction, Order};

pub use self::container::image;
use super::types::*;
use crate::networks::{HOST_ID, NONE_ID};
use crate::time::NANOS_PER_MS;

fn ms_to_nanos(ms: u64) -> u64 {
    ms.saturating_mul(NANOS_PER_MS)
}

/// Converts a service spec. `task` is the task spec of the current revision or of an earlier one.
pub fn service(spec: &pb::ServiceSpec, task: &pb::TaskSpec, networks: &[Network]) -> Spec {
    let policy = |policy: Option<&pb::UpdatePolicy>| {
        Some(update_config(policy?, spec.replicas))
            .filter(|config| *config != default_update_config())
    };
    let options = task.container.as_ref().and_then(|container| container.options.as_ref());
    let is_dnsrr =
        options.is_some_and(|options| options.endpoint_mode() == pb::EndpointMode::Dnsrr);
    Spec {
        name: spec.name.clone(),
        labels: super::user_labels(spec),
        task_template: self::task(task, networks),
        mode: mode(spec),
        update_config: policy(spec.update.as_ref()),
        rollback_config: policy(spec.rollback.as_ref()),
        networks: Vec::new(),
        endpoint_spec: Some(Endpoint {
            mode: if is_dnsrr { "dnsrr" } else { "vip" }.into(),
            ports: spec.ports.iter().chain(&task.host_ports).map(port).collect(),
        }),
    }
}

fn mode(spec: &pb::ServiceSpec) -> Mode {
    use pb::service_spec::Mode as ServiceMode;
    let mut mode = Mode::default();
    let replicas = Some(spec.replicas);
    match spec.mode() {
        ServiceMode::Unspecified | ServiceMode::Replicated => {
            mode.replicated = Some(Replicated { replicas })
        }
        ServiceMode::Global => mode.global = Some(Nothing {}),
        ServiceMode::GlobalJob => mode.global_job = Some(Nothing {}),
        ServiceMode::ReplicatedJob => {
            let max_concurrent = non_empty(spec.max_concurrent).or(replicas);
            mode.replicated_job =
                Some(ReplicatedJob { max_concurrent, total_completions: replicas });
        }
    }
    mode
}

pub fn default_update_config() -> UpdateConfig {
    update_config(&pb::UpdatePolicy::default(), 0)
}

fn update_config(policy: &pb::UpdatePolicy, replicas: u32) -> UpdateConfig {
    let percent = policy.parallelism.strip_suffix('%').and_then(|number| number.parse().ok());
    let parallelism = match percent {
        Some(percent) => CountOrPercent::Percent(percent).resolve(replicas).max(1),
        None => policy.parallelism.parse().unwrap_or(1),
    };
    let failure_action = match policy.failure_action() {
        FailureAction::Unspecified | FailureAction::Pause => "pause",
        FailureAction::Continue => "continue",
        FailureAction::Rollback => "rollback",
    };
    let order = if policy.order() == Order::StartFirst { "start-first" } else { "stop-first" };
    UpdateConfig {
        parallelism: parallelism.into(),
        delay: ms_to_nanos(policy.delay_ms),
        monitor: ms_to_nanos(policy.monitor_ms.unwrap_or(UpdatePolicy::default().monitor_ms)),
        failure_action: failure_action.into(),
        max_failure_ratio: f64::from(policy.max_failure_ratio_ppm) / f64::from(PPM),
        order: order.into(),
    }
}

pub fn port(port: &pb::PortSpec) -> Port {
    let is_udp = port.protocol() == pb::port_spec::Protocol::Udp;
    Port {
        name: String::new(),
        protocol: if is_udp { "udp" } else { "tcp" }.into(),
        target_port: port.target.try_into().unwrap_or_default(),
        published_port: port.published.try_into().unwrap_or_default(),
        publish_mode: if port.host { "host" } else { "ingress" }.into(),
    }
}

pub fn task(task: &pb::TaskSpec, networks: &[Network]) -> Task {
    let (empty_container, empty_options) = Default::default();
    let container = task.container.as_ref().unwrap_or(&empty_container);
    let options = container.options.as_deref().unwrap_or(&empty_options);
    let spread =
        |key: &String| Preference { spread: Some(Spread { spread_descriptor: key.clone() }) };
    Task {
        container_spec: Some(container::container(container, options, task.health.as_ref())),
        resources: Some(resources(task, options)),
        restart_policy: task.restart.and_then(restart_policy),
        placement: Some(Placement {
            constraints: task.constraints.clone(),
            preferences: task.spread_over.iter().map(spread).collect(),
            max_replicas: task.max_per_node,
            platforms: Vec::new(),
        }),
        networks: options.networks.iter().filter_map(|entry| attachment(entry, networks)).collect(),
        log_driver: options.log.and_then(log_driver),
        runtime: "container".into(),
        force_update: task.force_update,
    }
}

fn resources(task: &pb::TaskSpec, options: &pb::ContainerOptions) -> Resources {
    let (limits, reserved) =
        (task.limits.unwrap_or_default(), task.reservations.unwrap_or_default());
    let generic = |(kind, value): (&String, &u64)| Generic {
        discrete_resource_spec: Some(Discrete { kind: kind.clone(), value: *value }),
        named_resource_spec: None,
    };
    Resources {
        limits: non_empty(Limits {
            nano_cpus: limits.cpu_nanos,
            memory_bytes: limits.memory_bytes,
            pids: options.pids_limit.and_then(|pids| pids.try_into().ok()).unwrap_or(0),
        }),
        reservations: non_empty(Reservations {
            nano_cpus: reserved.cpu_nanos,
            memory_bytes: reserved.memory_bytes,
            generic_resources: task.generic.iter().map(generic).collect(),
        }),
    }
}

pub fn default_restart_policy() -> RestartPolicy {
    RestartPolicy { condition: "any".into(), ..Default::default() }
}

fn restart_policy(policy: pb::RestartPolicy) -> Option<RestartPolicy> {
    let condition = match policy.condition() {
        // Docker interprets 0 attempts as unlimited, so our limit of 0 becomes `none`.
        _ if policy.max_attempts == Some(0) => "none",
        Condition::None => "none",
        Condition::OnFailure => "on-failure",
        Condition::Unspecified | Condition::Any => "any",
    };
    let converted = RestartPolicy {
        condition: condition.into(),
        delay: policy.delay_ms.map(ms_to_nanos),
        window: policy.window_ms.map(ms_to_nanos),
        max_attempts: policy.max_attempts.unwrap_or(0),
    };
    (converted != default_restart_policy()).then_some(converted)
}

/// Returns `None` if the container shares the network of another service's container.
fn attachment(attachment: &pb::NetworkAttachment, networks: &[Network]) -> Option<Attachment> {
    let target = match attachment.network.as_str() {
        HOST_NETWORK => HOST_ID,
        NO_NETWORK => NONE_ID,
        name if parse_service_network(name).is_some() => return None,
        name => networks
            .iter()
            .find(|network| network.name == name)
            .map_or(name, |network| network.id.as_str()),
    };
    Some(Attachment {
        target: target.into(),
        aliases: attachment.aliases.clone(),
        ..Default::default()
    })
}

fn log_driver(log: pb::LogOptions) -> Option<Driver> {
    let options = [("max-size", log.max_size_bytes), ("max-file", log.max_files.into())];
    let options = options.into_iter().filter(|(_, value)| *value > 0);
    let options = options.map(|(key, value)| (key.to_owned(), value.to_string()));
    Some(Driver { name: "json-file".into(), options: non_empty(options.collect())? })
}
