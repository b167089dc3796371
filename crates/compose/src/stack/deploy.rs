//! Parses a service's `deploy` section, and the older service keys, such as `restart`, that configure the same
//! settings.

use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::restart_policy::Condition;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_pb::types::v1::update_policy::{FailureAction, Order};
use cluster_values::amount::{bytes, count, cpus, pids, ratio, replicas};
use cluster_values::constraint::constraint;
use cluster_values::duration::milliseconds;
use cluster_values::parse_digits;
use cluster_values::placement::preference;

use super::StackService;
use super::field::{YamlField, unknown_key};
use crate::ComposeError;

const DEPLOY_KEYS: [&str; 9] = [
    "mode",
    "replicas",
    "labels",
    "placement",
    "resources",
    "restart_policy",
    "update_config",
    "rollback_config",
    "endpoint_mode",
];

pub fn read(field: &YamlField<'_>, member: &mut StackService) -> Result<(), ComposeError> {
    for (key, field) in field.entries()? {
        let spec = &mut member.spec;
        match key {
            "mode" => {
                let mode = match field.text()? {
                    "replicated" => Mode::Replicated,
                    "global" => Mode::Global,
                    "replicated-job" => Mode::ReplicatedJob,
                    "global-job" => Mode::GlobalJob,
                    _ => {
                        let message = "is replicated, global, replicated-job or global-job";
                        return Err(field.error(message));
                    }
                };
                spec.mode = mode.into();
            }
            "replicas" => {
                spec.replicas = field.parse(replicas)?;
                member.has_replicas = true;
            }
            "labels" => {
                let labels = field.string_pairs()?.into_iter();
                spec.labels.extend(labels.map(|(key, value)| (key, value.unwrap_or_default())));
            }
            "placement" => read_placement(&field, member)?,
            "resources" => read_resources(&field, spec.task.get_or_insert_default())?,
            "restart_policy" => read_restart_policy(&field, spec)?,
            "update_config" => spec.update = Some(update_policy(&field)?),
            "rollback_config" => spec.rollback = Some(update_policy(&field)?),
            "endpoint_mode" => {
                let mode = match field.text()? {
                    "vip" => pb::EndpointMode::Vip,
                    "dnsrr" => pb::EndpointMode::Dnsrr,
                    _ => return Err(field.error("is vip or dnsrr")),
                };
                let container = spec.task.get_or_insert_default().container.get_or_insert_default();
                container.options.get_or_insert_default().endpoint_mode = mode.into();
            }
            _ => return Err(unknown_key(&field, &DEPLOY_KEYS)),
        }
    }
    Ok(())
}

fn read_placement(field: &YamlField<'_>, member: &mut StackService) -> Result<(), ComposeError> {
    let task = member.spec.task.get_or_insert_default();
    for (key, field) in field.entries()? {
        match key {
            "constraints" => {
                for item in field.items()? {
                    let text: String = item.text()?.split_whitespace().collect();
                    match text.to_ascii_lowercase().as_str() {
                        "node.role==manager" | "node.role!=worker" => {
                            member.on_manager_nodes = Some(true)
                        }
                        "node.role==worker" | "node.role!=manager" => {
                            member.on_manager_nodes = Some(false)
                        }
                        _ => task.constraints.push(item.parse(constraint)?),
                    }
                }
            }
            "preferences" => {
                for item in field.items()? {
                    for (key, field) in item.entries()? {
                        match key {
                            // Spreading by node ID is equivalent to spreading by host name.
                            "spread" => task.spread_over.push(field.parse(|text| {
                                preference(&format!(
                                    "spread={}",
                                    text.replace("node.id", "node.hostname")
                                ))
                            })?),
                            _ => return Err(unknown_key(&field, &["spread"])),
                        }
                    }
                }
            }
            "max_replicas_per_node" => task.max_per_node = field.parse(count)?,
            _ => {
                return Err(unknown_key(
                    &field,
                    &["constraints", "preferences", "max_replicas_per_node"],
                ));
            }
        }
    }
    Ok(())
}

fn read_resources(field: &YamlField<'_>, task: &mut pb::TaskSpec) -> Result<(), ComposeError> {
    field.check_keys(&["limits", "reservations"])?;
    for (section, field) in field.entries()? {
        for (key, field) in field.entries()? {
            match (section, key) {
                ("limits", "pids") => {
                    let container = task.container.get_or_insert_default();
                    container.options.get_or_insert_default().pids_limit = Some(field.parse(pids)?);
                }
                ("limits", "cpus" | "memory") => {
                    read_cpu_or_memory(key, &field, task.limits.get_or_insert_default())?
                }
                ("reservations", "cpus" | "memory") => {
                    read_cpu_or_memory(key, &field, task.reservations.get_or_insert_default())?;
                }
                ("reservations", "generic_resources") => read_generic_resources(&field, task)?,
                // The `gpus` module handles device reservations.
                ("reservations", "devices") => {}
                _ => return Err(unknown_key(&field, &["cpus", "memory", "pids"])),
            }
        }
    }
    Ok(())
}

/// Parses a CPU or memory amount into `resources`. Zero means no limit.
pub fn read_cpu_or_memory(
    key: &str,
    field: &YamlField<'_>,
    resources: &mut pb::Resources,
) -> Result<(), ComposeError> {
    match key {
        "cpus" => resources.cpu_nanos = field.parse(cpus)?,
        _ => resources.memory_bytes = field.parse(bytes)?,
    }
    Ok(())
}

fn read_generic_resources(
    field: &YamlField<'_>,
    task: &mut pb::TaskSpec,
) -> Result<(), ComposeError> {
    for item in field.items()? {
        let spec = item.get("discrete_resource_spec");
        let kind_and_value =
            spec.as_ref().and_then(|spec| Some((spec.get("kind")?, spec.get("value")?)));
        let Some((kind, value)) = kind_and_value else {
            return Err(item.error("write discrete_resource_spec with kind and value"));
        };
        let count = parse_digits(value.text()?).ok_or_else(|| value.error("is not a number"))?;
        task.generic.insert(kind.text()?.to_owned(), count);
    }
    Ok(())
}

fn read_restart_policy(
    field: &YamlField<'_>,
    spec: &mut pb::ServiceSpec,
) -> Result<(), ComposeError> {
    let mut policy = pb::RestartPolicy::default();
    for (key, field) in field.entries()? {
        match key {
            "condition" => {
                let condition = match field.text()? {
                    "any" | "always" | "unless-stopped" => Condition::Any,
                    "on-failure" => Condition::OnFailure,
                    "none" | "no" => Condition::None,
                    _ => return Err(field.error("is any, on-failure or none")),
                };
                policy.condition = condition.into();
            }
            "delay" => policy.delay_ms = Some(field.parse(milliseconds)?),
            // In Docker, 0 means no attempt limit and no window.
            "max_attempts" => policy.max_attempts = Some(field.parse(count)?).filter(|n| *n > 0),
            "window" => policy.window_ms = Some(field.parse(milliseconds)?).filter(|ms| *ms > 0),
            _ => {
                return Err(unknown_key(&field, &["condition", "delay", "max_attempts", "window"]));
            }
        }
    }
    spec.task.get_or_insert_default().restart = Some(policy);
    Ok(())
}

/// Parses the service's `restart` key.
pub fn read_restart(field: &YamlField<'_>, spec: &mut pb::ServiceSpec) -> Result<(), ComposeError> {
    let text = field.text()?;
    let (condition, attempts) = match text.split_once(':') {
        Some((condition, attempts)) => {
            let attempts = parse_digits(attempts)
                .ok_or_else(|| field.error("write for example on-failure:3"))?;
            (condition, Some(attempts).filter(|attempts| *attempts > 0))
        }
        None => (text, None),
    };
    let condition = match condition {
        "always" | "unless-stopped" | "" => Condition::Any,
        "on-failure" => Condition::OnFailure,
        // An unquoted `no` means false in YAML, so `false` is accepted too.
        "no" | "false" | "none" => Condition::None,
        _ => return Err(field.error("is no, always, on-failure or unless-stopped")),
    };
    let policy = pb::RestartPolicy {
        condition: condition.into(),
        max_attempts: attempts,
        ..Default::default()
    };
    spec.task.get_or_insert_default().restart = Some(policy);
    Ok(())
}

/// Turns the service into a job.
pub fn convert_to_job(spec: &mut pb::ServiceSpec) {
    let mode = match spec.mode() {
        Mode::Unspecified | Mode::Replicated => Mode::ReplicatedJob,
        Mode::Global => Mode::GlobalJob,
        mode => mode,
    };
    spec.mode = mode.into();
}

fn update_policy(field: &YamlField<'_>) -> Result<pb::UpdatePolicy, ComposeError> {
    let mut policy = pb::UpdatePolicy::default();
    for (key, field) in field.entries()? {
        match key {
            "parallelism" => {
                policy.parallelism = field.parse(cluster_values::amount::count_or_percent)?
            }
            "delay" => policy.delay_ms = field.parse(milliseconds)?,
            "monitor" => policy.monitor_ms = Some(field.parse(milliseconds)?),
            "max_failure_ratio" => policy.max_failure_ratio_ppm = field.parse(ratio)?,
            "order" => {
                let order = match field.text()? {
                    "stop-first" => Order::StopFirst,
                    "start-first" => Order::StartFirst,
                    _ => return Err(field.error("is stop-first or start-first")),
                };
                policy.order = order.into();
            }
            "failure_action" => {
                let action = match field.text()? {
                    "pause" => FailureAction::Pause,
                    "continue" => FailureAction::Continue,
                    "rollback" => FailureAction::Rollback,
                    _ => return Err(field.error("is pause, continue or rollback")),
                };
                policy.failure_action = action.into();
            }
            _ => {
                let keys = [
                    "parallelism",
                    "delay",
                    "monitor",
                    "max_failure_ratio",
                    "order",
                    "failure_action",
                ];
                return Err(unknown_key(&field, &keys));
            }
        }
    }
    Ok(policy)
}
