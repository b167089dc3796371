//! Converts Docker's spec to ours. Each field is either supported, rejected with an error that names it, or ignored
//! with a warning if the service is still useful without it. The managers validate the values.

mod container;
mod mounts;

use cluster_input::quote::excerpt;
use cluster_model::constraint::Constraint;
use cluster_model::spec::options::{HOST_NETWORK, NO_NETWORK};
use cluster_model::spec::rollout::PPM;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::restart_policy::Condition;
use cluster_pb::types::v1::service_spec::Mode as ServiceMode;
use cluster_pb::types::v1::update_policy::{FailureAction, Order};
use cluster_values::container::{LogOption, log_option};

use super::ReferencedObjects;
use super::to_docker::default_update_config;
use super::types::*;
use crate::error::DockerError;
use crate::networks;
use crate::time::NANOS_PER_MS;

/// The shortest window in which the managers count restarts.
const MIN_RESTART_WINDOW_MS: u64 = 1_000;

struct SpecConverter<'a> {
    refs: &'a ReferencedObjects<'a>,
    service_name: &'a str,
    warnings: Vec<String>,
}

fn reject<T>(field: &str, problem: impl AsRef<str>) -> Result<T, DockerError> {
    Err(DockerError::invalid(format!("field {field}: {}", problem.as_ref())))
}

/// Converts nanoseconds to milliseconds. It rounds up, because 0 often selects the default.
fn nanos_to_ms(nanos: u64) -> u64 {
    nanos.div_ceil(NANOS_PER_MS)
}

fn parse_choice<T: Copy>(
    field: &str,
    value: &str,
    choices: &[(&str, T)],
) -> Result<T, DockerError> {
    if let Some((_, chosen)) = choices.iter().find(|(name, _)| *name == value) {
        return Ok(*chosen);
    }
    let supported: Vec<&str> = choices.iter().map(|(supported, _)| *supported).collect();
    reject(field, format!("`{}` is not supported; use {}", excerpt(value), supported.join(" or ")))
}

/// Converts a spec whose defaults are already filled in, and also returns the warnings.
pub fn convert_service(
    sent: &Spec,
    refs: &ReferencedObjects<'_>,
) -> Result<(pb::ServiceSpec, Vec<String>), DockerError> {
    let mut converter = SpecConverter { refs, service_name: &sent.name, warnings: Vec::new() };
    let mut spec = pb::ServiceSpec {
        name: sent.name.clone(),
        labels: sent.labels.clone(),
        ..Default::default()
    };
    apply_mode(&sent.mode, &mut spec)?;
    let is_job = matches!(spec.mode(), ServiceMode::ReplicatedJob | ServiceMode::GlobalJob);
    spec.update = Some(converter.convert_update_policy(
        "UpdateConfig",
        sent.update_config.as_ref(),
        is_job,
    )?);
    spec.rollback = Some(converter.convert_update_policy(
        "RollbackConfig",
        sent.rollback_config.as_ref(),
        is_job,
    )?);
    let mut task = converter.convert_task(&sent.task_template)?;
    let options = task.container.get_or_insert_default().options.get_or_insert_default();
    options.networks = match sent.task_template.networks.as_slice() {
        [] => converter.convert_networks("Networks", &sent.networks)?,
        networks => converter.convert_networks("TaskTemplate.Networks", networks)?,
    };
    if let Some(endpoint) = &sent.endpoint_spec {
        let modes = [("vip", pb::EndpointMode::Unspecified), ("dnsrr", pb::EndpointMode::Dnsrr)];
        options.endpoint_mode = parse_choice("EndpointSpec.Mode", &endpoint.mode, &modes)?.into();
        let ports =
            endpoint.ports.iter().enumerate().map(|(index, entry)| convert_port(index, entry));
        let ports: Vec<pb::PortSpec> = ports.collect::<Result<_, _>>()?;
        if !ports.is_empty() && options.networks.iter().any(|entry| entry.network == HOST_NETWORK) {
            converter.warn_ignored(
                "EndpointSpec.Ports",
                "on the network `host` a program's ports are its node's own",
            );
        } else {
            (task.host_ports, spec.ports) = ports.into_iter().partition(|port| port.host);
        }
    }
    spec.task = Some(task);
    Ok((spec, converter.warnings))
}

fn apply_mode(mode: &Mode, spec: &mut pb::ServiceSpec) -> Result<(), DockerError> {
    let our_mode = match (&mode.replicated, &mode.global, &mode.replicated_job, &mode.global_job) {
        (Some(replicated), None, None, None) => {
            spec.replicas = replicated.replicas.unwrap_or_default();
            ServiceMode::Replicated
        }
        (None, Some(_), None, None) => ServiceMode::Global,
        (None, None, Some(job), None) => {
            spec.replicas = job.total_completions.unwrap_or_default();
            spec.max_concurrent = job.max_concurrent.unwrap_or_default().min(spec.replicas);
            ServiceMode::ReplicatedJob
        }
        (None, None, None, Some(_)) => ServiceMode::GlobalJob,
        _ => return reject("Mode", "give one of Replicated, Global, ReplicatedJob and GlobalJob"),
    };
    spec.mode = our_mode.into();
    Ok(())
}

fn convert_port(index: usize, port: &Port) -> Result<pb::PortSpec, DockerError> {
    use pb::port_spec::Protocol;
    let field = |name| format!("EndpointSpec.Ports[{index}].{name}");
    let protocols = [("tcp", Protocol::Unspecified), ("udp", Protocol::Udp)];
    let host = parse_choice(
        &field("PublishMode"),
        &port.publish_mode,
        &[("ingress", false), ("host", true)],
    )?;
    if host && port.published_port == 0 {
        return reject(
            &field("PublishedPort"),
            "ports in host mode are not assigned automatically; give one",
        );
    }
    Ok(pb::PortSpec {
        published: port.published_port.into(),
        target: port.target_port.into(),
        host,
        protocol: parse_choice(&field("Protocol"), &port.protocol, &protocols)?.into(),
        ..Default::default()
    })
}

fn convert_restart_policy(policy: &RestartPolicy) -> Result<pb::RestartPolicy, DockerError> {
    let conditions = [
        ("any", Condition::Unspecified),
        ("on-failure", Condition::OnFailure),
        ("none", Condition::None),
    ];
    Ok(pb::RestartPolicy {
        condition: parse_choice(
            "TaskTemplate.RestartPolicy.Condition",
            &policy.condition,
            &conditions,
        )?
        .into(),
        delay_ms: policy.delay.map(nanos_to_ms),
        max_attempts: non_empty(policy.max_attempts),
        window_ms: policy
            .window
            .and_then(non_empty)
            .map(|window| nanos_to_ms(window).max(MIN_RESTART_WINDOW_MS)),
        max_delay_ms: None,
    })
}

fn apply_placement(placement: &Placement, task: &mut pb::TaskSpec) -> Result<(), DockerError> {
    // A platform with an empty value matches all nodes, so it produces no constraint.
    let platform_constraint = |key: &str, value: fn(&Platform) -> &str| {
        let mut values: Vec<&str> = placement.platforms.iter().map(value).collect();
        values.sort_unstable();
        values.dedup();
        (!values.first()?.is_empty())
            .then(|| format!("node.platform.{key} in ({})", values.join(", ")))
    };
    let platform_constraints = [
        platform_constraint("os", |entry| &entry.os),
        platform_constraint("arch", |entry| &entry.architecture),
    ];
    for text in placement.constraints.iter().chain(platform_constraints.iter().flatten()) {
        match text.parse::<Constraint>() {
            Ok(constraint) => task.constraints.push(constraint.with_normalized_arch().to_string()),
            Err(error) => return reject("TaskTemplate.Placement.Constraints", error.to_string()),
        }
    }
    let spreads = placement.preferences.iter().filter_map(|preference| preference.spread.as_ref());
    // Spreading by node ID is equivalent to spreading by hostname.
    task.spread_over = spreads
        .filter(|spread| is_node_attribute(spread))
        .map(|spread| match spread.spread_descriptor.trim() {
            "node.id" => "node.hostname".to_owned(),
            key => key.to_owned(),
        })
        .collect();
    task.max_per_node = placement.max_replicas;
    Ok(())
}

/// Whether the spread key is a node attribute. Swarm accepts other keys too, but ignores them.
fn is_node_attribute(spread: &Spread) -> bool {
    let key = spread.spread_descriptor.trim().to_ascii_lowercase();
    key.starts_with("node.") || key.starts_with("engine.")
}

fn apply_resources(resources: &Resources, task: &mut pb::TaskSpec) -> Result<(), DockerError> {
    let limits = resources.limits.clone().unwrap_or_default();
    let reserved = resources.reservations.clone().unwrap_or_default();
    task.limits =
        non_empty(pb::Resources { cpu_nanos: limits.nano_cpus, memory_bytes: limits.memory_bytes });
    task.reservations = non_empty(pb::Resources {
        cpu_nanos: reserved.nano_cpus,
        memory_bytes: reserved.memory_bytes,
    });
    let options = task.container.get_or_insert_default().options.get_or_insert_default();
    // Docker uses -1 for no limit, and we use 0.
    options.pids_limit = non_empty(limits.pids).map(|pids| pids.try_into().unwrap_or(0));
    for generic in reserved.generic_resources {
        let Some(Discrete { kind, value }) = generic.discrete_resource_spec else {
            let field = "TaskTemplate.Resources.Reservations.GenericResources";
            return reject(
                field,
                "a task cannot choose one by name; give a number in DiscreteResourceSpec",
            );
        };
        task.generic.insert(kind, value);
    }
    Ok(())
}

impl SpecConverter<'_> {
    fn warn_ignored(&mut self, field: &str, reason: &str) {
        self.warnings
            .push(format!("service {}: {field} is not honoured: {reason}", self.service_name));
    }

    fn convert_update_policy(
        &mut self,
        field: &str,
        config: Option<&UpdateConfig>,
        is_job: bool,
    ) -> Result<pb::UpdatePolicy, DockerError> {
        let default = default_update_config();
        let mut config = config.unwrap_or(&default);
        if is_job && *config != default {
            self.warn_ignored(field, "an update of a job begins another run");
            config = &default;
        }
        if !(0.0..=1.0).contains(&config.max_failure_ratio) {
            return reject(&format!("{field}.MaxFailureRatio"), "is not 0 to 1");
        }
        let orders = [("stop-first", Order::StopFirst), ("start-first", Order::StartFirst)];
        let actions = [
            ("pause", FailureAction::Pause),
            ("continue", FailureAction::Continue),
            ("rollback", FailureAction::Rollback),
        ];
        Ok(pb::UpdatePolicy {
            parallelism: config.parallelism.min(u32::MAX.into()).to_string(),
            delay_ms: nanos_to_ms(config.delay),
            monitor_ms: Some(nanos_to_ms(non_empty(config.monitor).unwrap_or(default.monitor))),
            order: parse_choice(&format!("{field}.Order"), &config.order, &orders)?.into(),
            failure_action: parse_choice(
                &format!("{field}.FailureAction"),
                &config.failure_action,
                &actions,
            )?
            .into(),
            max_failure_ratio_ppm: (config.max_failure_ratio * f64::from(PPM)).round() as u32,
            ..Default::default()
        })
    }

    fn convert_task(&mut self, sent: &Task) -> Result<pb::TaskSpec, DockerError> {
        parse_choice("TaskTemplate.Runtime", &sent.runtime, &[("container", ())])?;
        let Some(container) = &sent.container_spec else {
            return reject("TaskTemplate.ContainerSpec", "is missing; give one with an Image");
        };
        let mut task = pb::TaskSpec { force_update: sent.force_update, ..Default::default() };
        self.convert_container(container, &mut task)?;
        task.restart = sent
            .restart_policy
            .as_ref()
            .map(convert_restart_policy)
            .transpose()?
            .and_then(non_empty);
        sent.resources.iter().try_for_each(|resources| apply_resources(resources, &mut task))?;
        sent.placement.iter().try_for_each(|placement| apply_placement(placement, &mut task))?;
        let preferences = sent.placement.iter().flat_map(|placement| &placement.preferences);
        for spread in preferences
            .filter_map(|entry| entry.spread.as_ref())
            .filter(|entry| !is_node_attribute(entry))
        {
            let preference = format!("the preference `{}`", excerpt(&spread.spread_descriptor));
            self.warn_ignored(&preference, "nodes have no such key; use node.labels.NAME");
        }
        let options = task.container.get_or_insert_default().options.get_or_insert_default();
        options.log =
            sent.log_driver.as_ref().map(|driver| self.convert_log_driver(driver)).transpose()?;
        Ok(task)
    }

    fn convert_log_driver(&mut self, driver: &Driver) -> Result<pb::LogOptions, DockerError> {
        let mut log = pb::LogOptions::default();
        let is_supported = ["", "json-file", "local"].contains(&driver.name.as_str());
        if !is_supported {
            let reason = "lines stay on the nodes, where `docker service logs` reads them";
            self.warn_ignored(&format!("the log driver `{}`", excerpt(&driver.name)), reason);
        }
        for (key, value) in driver.options.iter().filter(|(key, _)| is_supported || *key == "keep")
        {
            match log_option(&format!("{key}={value}")) {
                Ok(LogOption::MaxSize(size)) => log.max_size_bytes = size,
                Ok(LogOption::MaxFile(files)) => log.max_files = files,
                Ok(LogOption::Keep(keep)) => log.keep_off = !keep,
                // `keep=off` disables the copy of the task's last log lines on a second worker. Ignoring an invalid
                // value would let log lines leave their node against the user's intent.
                Err(problem) if key == "keep" => {
                    return reject("TaskTemplate.LogDriver.Options", problem);
                }
                Err(_) => self.warn_ignored(
                    &format!("the log option `{}`", excerpt(key)),
                    "use max-size=10m or max-file=3",
                ),
            }
        }
        Ok(log)
    }

    fn convert_networks(
        &mut self,
        field: &str,
        sent: &[Attachment],
    ) -> Result<Vec<pb::NetworkAttachment>, DockerError> {
        let mut attachments = Vec::new();
        for (index, attachment) in sent.iter().enumerate() {
            let network = networks::find(self.refs.networks, &attachment.target)?;
            if [networks::INGRESS_ID, networks::BRIDGE_ID].contains(&network.id.as_str()) {
                let problem = format!(
                    "no service joins `{}`; leave it out, or name an overlay network",
                    network.name
                );
                return reject(&format!("{field}[{index}].Target"), problem);
            }
            if !attachment.driver_opts.is_empty() {
                self.warn_ignored(
                    &format!("{field}[{index}].DriverOpts"),
                    "networks have no drivers",
                );
            }
            let supports_aliases = ![HOST_NETWORK, NO_NETWORK].contains(&network.name.as_str());
            let aliases = attachment.aliases.iter().filter(|_| supports_aliases).cloned().collect();
            attachments.push(pb::NetworkAttachment { network: network.name, aliases });
        }
        Ok(attachments)
    }
}
