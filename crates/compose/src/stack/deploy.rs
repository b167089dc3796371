//! `deploy`, and the older keys that mean the same.

use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::restart_policy::Condition;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_pb::types::v1::update_policy::{FailureAction, Order};
use cluster_values::amount::{bytes, count, cpus, pids, ratio, replicas};
use cluster_values::constraint::constraint;
use cluster_values::digits;
use cluster_values::duration::milliseconds;
use cluster_values::placement::preference;

use super::StackService;
use super::part::{Part, unknown};
use crate::Problem;

const KEYS: [&str; 9] = [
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

pub fn read(part: &Part<'_>, member: &mut StackService) -> Result<(), Problem> {
    for (key, part) in part.entries()? {
        let spec = &mut member.spec;
        match key {
            "mode" => {
                let mode = match part.text()? {
                    "replicated" => Mode::Replicated,
                    "global" => Mode::Global,
                    "replicated-job" => Mode::ReplicatedJob,
                    "global-job" => Mode::GlobalJob,
                    _ => {
                        let modes = "is replicated, global, replicated-job or global-job";
                        return Err(part.refuse(modes));
                    }
                };
                spec.mode = mode.into();
            }
            "replicas" => {
                spec.replicas = part.parse(replicas)?;
                member.has_replicas = true;
            }
            "labels" => {
                let labels = part.pairs()?.into_iter();
                spec.labels.extend(labels.map(|(key, value)| (key, value.unwrap_or_default())));
            }
            "placement" => placement(&part, member)?,
            "resources" => resources(&part, spec.task.get_or_insert_default())?,
            "restart_policy" => restart_policy(&part, spec)?,
            "update_config" => spec.update = Some(rollout(&part)?),
            "rollback_config" => spec.rollback = Some(rollout(&part)?),
            "endpoint_mode" => {
                let mode = match part.text()? {
                    "vip" => pb::EndpointMode::Vip,
                    "dnsrr" => pb::EndpointMode::Dnsrr,
                    _ => return Err(part.refuse("is vip or dnsrr")),
                };
                let container = spec.task.get_or_insert_default().container.get_or_insert_default();
                container.options.get_or_insert_default().endpoint_mode = mode.into();
            }
            _ => return Err(unknown(&part, &KEYS)),
        }
    }
    Ok(())
}

fn placement(part: &Part<'_>, member: &mut StackService) -> Result<(), Problem> {
    let task = member.spec.task.get_or_insert_default();
    for (key, part) in part.entries()? {
        match key {
            "constraints" => {
                for item in part.items()? {
                    let text: String = item.text()?.split_whitespace().collect();
                    match text.to_ascii_lowercase().as_str() {
                        "node.role==manager" | "node.role!=worker" => {
                            member.beside_managers = Some(true)
                        }
                        "node.role==worker" | "node.role!=manager" => {
                            member.beside_managers = Some(false)
                        }
                        _ => task.constraints.push(item.parse(constraint)?),
                    }
                }
            }
            "preferences" => {
                for item in part.items()? {
                    for (key, part) in item.entries()? {
                        match key {
                            // Spreading by a node's id is the same as by its name.
                            "spread" => task.spread_over.push(part.parse(|text| {
                                preference(&format!(
                                    "spread={}",
                                    text.replace("node.id", "node.hostname")
                                ))
                            })?),
                            _ => return Err(unknown(&part, &["spread"])),
                        }
                    }
                }
            }
            "max_replicas_per_node" => task.max_per_node = part.parse(count)?,
            _ => {
                return Err(unknown(
                    &part,
                    &["constraints", "preferences", "max_replicas_per_node"],
                ));
            }
        }
    }
    Ok(())
}

fn resources(part: &Part<'_>, task: &mut pb::TaskSpec) -> Result<(), Problem> {
    part.only(&["limits", "reservations"])?;
    for (side, part) in part.entries()? {
        for (key, part) in part.entries()? {
            match (side, key) {
                ("limits", "pids") => {
                    let container = task.container.get_or_insert_default();
                    container.options.get_or_insert_default().pids_limit = Some(part.parse(pids)?);
                }
                ("limits", "cpus" | "memory") => {
                    amount(key, &part, task.limits.get_or_insert_default())?
                }
                ("reservations", "cpus" | "memory") => {
                    amount(key, &part, task.reservations.get_or_insert_default())?;
                }
                ("reservations", "generic_resources") => generic(&part, task)?,
                // See `gpus`.
                ("reservations", "devices") => {}
                _ => return Err(unknown(&part, &["cpus", "memory", "pids"])),
            }
        }
    }
    Ok(())
}

/// A share of the machine; none means no limit.
pub fn amount(key: &str, part: &Part<'_>, of: &mut pb::Resources) -> Result<(), Problem> {
    match key {
        "cpus" => of.cpu_nanos = part.parse(cpus)?,
        _ => of.memory_bytes = part.parse(bytes)?,
    }
    Ok(())
}

fn generic(part: &Part<'_>, task: &mut pb::TaskSpec) -> Result<(), Problem> {
    for item in part.items()? {
        let spec = item.get("discrete_resource_spec");
        let found = spec.as_ref().and_then(|spec| Some((spec.get("kind")?, spec.get("value")?)));
        let Some((kind, value)) = found else {
            return Err(item.refuse("write discrete_resource_spec with kind and value"));
        };
        let count = digits(value.text()?).ok_or_else(|| value.refuse("is not a number"))?;
        task.generic.insert(kind.text()?.to_owned(), count);
    }
    Ok(())
}

fn restart_policy(part: &Part<'_>, spec: &mut pb::ServiceSpec) -> Result<(), Problem> {
    let mut policy = pb::RestartPolicy::default();
    for (key, part) in part.entries()? {
        match key {
            "condition" => {
                let condition = match part.text()? {
                    "any" | "always" | "unless-stopped" => Condition::Any,
                    "on-failure" => Condition::OnFailure,
                    "none" | "no" => Condition::None,
                    _ => return Err(part.refuse("is any, on-failure or none")),
                };
                policy.condition = condition.into();
            }
            "delay" => policy.delay_ms = Some(part.parse(milliseconds)?),
            // 0 is Docker's word for no limit, and for no window.
            "max_attempts" => policy.max_attempts = Some(part.parse(count)?).filter(|it| *it > 0),
            "window" => policy.window_ms = Some(part.parse(milliseconds)?).filter(|ms| *ms > 0),
            _ => return Err(unknown(&part, &["condition", "delay", "max_attempts", "window"])),
        }
    }
    spec.task.get_or_insert_default().restart = Some(policy);
    Ok(())
}

/// `restart`.
pub fn restart(part: &Part<'_>, spec: &mut pb::ServiceSpec) -> Result<(), Problem> {
    let text = part.text()?;
    let (condition, attempts) = match text.split_once(':') {
        Some((condition, attempts)) => {
            let attempts =
                digits(attempts).ok_or_else(|| part.refuse("write for example on-failure:3"))?;
            (condition, Some(attempts).filter(|attempts| *attempts > 0))
        }
        None => (text, None),
    };
    let condition = match condition {
        "always" | "unless-stopped" | "" => Condition::Any,
        "on-failure" => Condition::OnFailure,
        // YAML has `no` without quotes for false.
        "no" | "false" | "none" => Condition::None,
        _ => return Err(part.refuse("is no, always, on-failure or unless-stopped")),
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
pub fn end(spec: &mut pb::ServiceSpec) {
    let mode = match spec.mode() {
        Mode::Unspecified | Mode::Replicated => Mode::ReplicatedJob,
        Mode::Global => Mode::GlobalJob,
        mode => mode,
    };
    spec.mode = mode.into();
}

fn rollout(part: &Part<'_>) -> Result<pb::UpdatePolicy, Problem> {
    let mut policy = pb::UpdatePolicy::default();
    for (key, part) in part.entries()? {
        match key {
            "parallelism" => policy.parallelism = part.parse(cluster_values::amount::share)?,
            "delay" => policy.delay_ms = part.parse(milliseconds)?,
            "monitor" => policy.monitor_ms = Some(part.parse(milliseconds)?),
            "max_failure_ratio" => policy.max_failure_ratio_ppm = part.parse(ratio)?,
            "order" => {
                let order = match part.text()? {
                    "stop-first" => Order::StopFirst,
                    "start-first" => Order::StartFirst,
                    _ => return Err(part.refuse("is stop-first or start-first")),
                };
                policy.order = order.into();
            }
            "failure_action" => {
                let action = match part.text()? {
                    "pause" => FailureAction::Pause,
                    "continue" => FailureAction::Continue,
                    "rollback" => FailureAction::Rollback,
                    _ => return Err(part.refuse("is pause, continue or rollback")),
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
                return Err(unknown(&part, &keys));
            }
        }
    }
    Ok(policy)
}
