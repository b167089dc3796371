//! Docker's spec as ours. A field is honoured, refused by its name, or left out with a warning where the service is of
//! use without it. The managers check the values.

mod container;
mod mounts;

use cluster_input::quote::shown;
use cluster_model::constraint::Constraint;
use cluster_model::spec::options::{HOST_NETWORK, NO_NETWORK};
use cluster_model::spec::rollout::PPM;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::restart_policy::Condition;
use cluster_pb::types::v1::service_spec::Mode as OurMode;
use cluster_pb::types::v1::update_policy::{FailureAction, Order};
use cluster_values::container::{LogOption, log_option};

use super::Known;
use super::show::default_update_config;
use super::types::*;
use crate::error::Error;
use crate::networks;
use crate::time::NANOS_PER_MS;

/// The shortest window in which the managers count restarts.
const WINDOW_MIN_MS: u64 = 1_000;

struct Reader<'a> {
    known: &'a Known<'a>,
    service: &'a str,
    warnings: Vec<String>,
}

fn refuse<T>(field: &str, problem: impl AsRef<str>) -> Result<T, Error> {
    Err(Error::invalid(format!("field {field}: {}", problem.as_ref())))
}

/// Rounded up, since 0 often means the default.
fn ms(nanos: u64) -> u64 {
    nanos.div_ceil(NANOS_PER_MS)
}

fn one_of<T: Copy>(field: &str, word: &str, choices: &[(&str, T)]) -> Result<T, Error> {
    if let Some((_, chosen)) = choices.iter().find(|(known, _)| *known == word) {
        return Ok(*chosen);
    }
    let known: Vec<&str> = choices.iter().map(|(known, _)| *known).collect();
    refuse(field, format!("`{}` is not supported; use {}", shown(word), known.join(" or ")))
}

/// Takes a spec that is complete. Returns the warnings too.
pub fn service(sent: &Spec, known: &Known<'_>) -> Result<(pb::ServiceSpec, Vec<String>), Error> {
    let mut reader = Reader { known, service: &sent.name, warnings: Vec::new() };
    let mut spec = pb::ServiceSpec {
        name: sent.name.clone(),
        labels: sent.labels.clone(),
        ..Default::default()
    };
    mode(&sent.mode, &mut spec)?;
    let is_job = matches!(spec.mode(), OurMode::ReplicatedJob | OurMode::GlobalJob);
    spec.update = Some(reader.policy("UpdateConfig", sent.update_config.as_ref(), is_job)?);
    spec.rollback = Some(reader.policy("RollbackConfig", sent.rollback_config.as_ref(), is_job)?);
    let mut task = reader.task(&sent.task_template)?;
    let options = task.container.get_or_insert_default().options.get_or_insert_default();
    options.networks = match sent.task_template.networks.as_slice() {
        [] => reader.networks("Networks", &sent.networks)?,
        networks => reader.networks("TaskTemplate.Networks", networks)?,
    };
    if let Some(endpoint) = &sent.endpoint_spec {
        let modes = [("vip", pb::EndpointMode::Unspecified), ("dnsrr", pb::EndpointMode::Dnsrr)];
        options.endpoint_mode = one_of("EndpointSpec.Mode", &endpoint.mode, &modes)?.into();
        let ports = endpoint.ports.iter().enumerate().map(|(place, it)| port(place, it));
        let ports: Vec<pb::PortSpec> = ports.collect::<Result<_, _>>()?;
        if !ports.is_empty() && options.networks.iter().any(|it| it.network == HOST_NETWORK) {
            reader.warn(
                "EndpointSpec.Ports",
                "on the network `host` a program's ports are its node's own",
            );
        } else {
            (task.host_ports, spec.ports) = ports.into_iter().partition(|port| port.host);
        }
    }
    spec.task = Some(task);
    Ok((spec, reader.warnings))
}

fn mode(mode: &Mode, spec: &mut pb::ServiceSpec) -> Result<(), Error> {
    let ours = match (&mode.replicated, &mode.global, &mode.replicated_job, &mode.global_job) {
        (Some(replicated), None, None, None) => {
            spec.replicas = replicated.replicas.unwrap_or_default();
            OurMode::Replicated
        }
        (None, Some(_), None, None) => OurMode::Global,
        (None, None, Some(job), None) => {
            spec.replicas = job.total_completions.unwrap_or_default();
            spec.max_concurrent = job.max_concurrent.unwrap_or_default().min(spec.replicas);
            OurMode::ReplicatedJob
        }
        (None, None, None, Some(_)) => OurMode::GlobalJob,
        _ => return refuse("Mode", "give one of Replicated, Global, ReplicatedJob and GlobalJob"),
    };
    spec.mode = ours.into();
    Ok(())
}

fn port(place: usize, port: &Port) -> Result<pb::PortSpec, Error> {
    use pb::port_spec::Protocol;
    let field = |name| format!("EndpointSpec.Ports[{place}].{name}");
    let protocols = [("tcp", Protocol::Unspecified), ("udp", Protocol::Udp)];
    let host =
        one_of(&field("PublishMode"), &port.publish_mode, &[("ingress", false), ("host", true)])?;
    if host && port.published_port == 0 {
        return refuse(&field("PublishedPort"), "nobody chooses ports of the mode host; give one");
    }
    Ok(pb::PortSpec {
        published: port.published_port.into(),
        target: port.target_port.into(),
        host,
        protocol: one_of(&field("Protocol"), &port.protocol, &protocols)?.into(),
        ..Default::default()
    })
}

fn restart_policy(policy: &RestartPolicy) -> Result<pb::RestartPolicy, Error> {
    let conditions = [
        ("any", Condition::Unspecified),
        ("on-failure", Condition::OnFailure),
        ("none", Condition::None),
    ];
    Ok(pb::RestartPolicy {
        condition: one_of("TaskTemplate.RestartPolicy.Condition", &policy.condition, &conditions)?
            .into(),
        delay_ms: policy.delay.map(ms),
        max_attempts: present(policy.max_attempts),
        window_ms: policy.window.and_then(present).map(|window| ms(window).max(WINDOW_MIN_MS)),
        max_delay_ms: None,
    })
}

fn placement(placement: &Placement, task: &mut pb::TaskSpec) -> Result<(), Error> {
    // A platform without a value admits all.
    let among = |key: &str, value: fn(&Platform) -> &str| {
        let mut values: Vec<&str> = placement.platforms.iter().map(value).collect();
        values.sort_unstable();
        values.dedup();
        (!values.first()?.is_empty())
            .then(|| format!("node.platform.{key} in ({})", values.join(", ")))
    };
    let platforms = [among("os", |it| &it.os), among("arch", |it| &it.architecture)];
    for text in placement.constraints.iter().chain(platforms.iter().flatten()) {
        match text.parse::<Constraint>() {
            Ok(constraint) => task.constraints.push(constraint.in_words_of_nodes().to_string()),
            Err(error) => return refuse("TaskTemplate.Placement.Constraints", error.to_string()),
        }
    }
    let spreads = placement.preferences.iter().filter_map(|it| it.spread.as_ref());
    // Spreading by a node's id is the same as by its name.
    task.spread_over = spreads
        .filter(|spread| is_of_nodes(spread))
        .map(|spread| match spread.spread_descriptor.trim() {
            "node.id" => "node.hostname".to_owned(),
            key => key.to_owned(),
        })
        .collect();
    task.max_per_node = placement.max_replicas;
    Ok(())
}

/// A swarm accepts any other key too, and spreads by none of them.
fn is_of_nodes(spread: &Spread) -> bool {
    let key = spread.spread_descriptor.trim().to_ascii_lowercase();
    key.starts_with("node.") || key.starts_with("engine.")
}

fn resources(resources: &Resources, task: &mut pb::TaskSpec) -> Result<(), Error> {
    let limits = resources.limits.clone().unwrap_or_default();
    let reserved = resources.reservations.clone().unwrap_or_default();
    task.limits =
        present(pb::Resources { cpu_nanos: limits.nano_cpus, memory_bytes: limits.memory_bytes });
    task.reservations = present(pb::Resources {
        cpu_nanos: reserved.nano_cpus,
        memory_bytes: reserved.memory_bytes,
    });
    let options = task.container.get_or_insert_default().options.get_or_insert_default();
    // Docker's -1 is our 0: no limit.
    options.pids_limit = present(limits.pids).map(|pids| pids.try_into().unwrap_or(0));
    for generic in reserved.generic_resources {
        let Some(Discrete { kind, value }) = generic.discrete_resource_spec else {
            let field = "TaskTemplate.Resources.Reservations.GenericResources";
            return refuse(
                field,
                "a task cannot choose one by name; give a number in DiscreteResourceSpec",
            );
        };
        task.generic.insert(kind, value);
    }
    Ok(())
}

impl Reader<'_> {
    fn warn(&mut self, field: &str, why: &str) {
        self.warnings.push(format!("service {}: {field} is not honoured: {why}", self.service));
    }

    fn policy(
        &mut self,
        field: &str,
        config: Option<&UpdateConfig>,
        is_job: bool,
    ) -> Result<pb::UpdatePolicy, Error> {
        let default = default_update_config();
        let mut config = config.unwrap_or(&default);
        if is_job && *config != default {
            self.warn(field, "an update of a job begins another run");
            config = &default;
        }
        if !(0.0..=1.0).contains(&config.max_failure_ratio) {
            return refuse(&format!("{field}.MaxFailureRatio"), "is not 0 to 1");
        }
        let orders = [("stop-first", Order::StopFirst), ("start-first", Order::StartFirst)];
        let actions = [
            ("pause", FailureAction::Pause),
            ("continue", FailureAction::Continue),
            ("rollback", FailureAction::Rollback),
        ];
        Ok(pb::UpdatePolicy {
            parallelism: config.parallelism.min(u32::MAX.into()).to_string(),
            delay_ms: ms(config.delay),
            monitor_ms: Some(ms(present(config.monitor).unwrap_or(default.monitor))),
            order: one_of(&format!("{field}.Order"), &config.order, &orders)?.into(),
            failure_action: one_of(
                &format!("{field}.FailureAction"),
                &config.failure_action,
                &actions,
            )?
            .into(),
            max_failure_ratio_ppm: (config.max_failure_ratio * f64::from(PPM)).round() as u32,
            ..Default::default()
        })
    }

    fn task(&mut self, sent: &Task) -> Result<pb::TaskSpec, Error> {
        one_of("TaskTemplate.Runtime", &sent.runtime, &[("container", ())])?;
        let Some(container) = &sent.container_spec else {
            return refuse("TaskTemplate.ContainerSpec", "is missing; give one with an Image");
        };
        let mut task = pb::TaskSpec { force_update: sent.force_update, ..Default::default() };
        self.container(container, &mut task)?;
        task.restart =
            sent.restart_policy.as_ref().map(restart_policy).transpose()?.and_then(present);
        sent.resources.iter().try_for_each(|it| resources(it, &mut task))?;
        sent.placement.iter().try_for_each(|it| placement(it, &mut task))?;
        let preferences = sent.placement.iter().flat_map(|it| &it.preferences);
        for spread in preferences.filter_map(|it| it.spread.as_ref()).filter(|it| !is_of_nodes(it))
        {
            let preference = format!("the preference `{}`", shown(&spread.spread_descriptor));
            self.warn(&preference, "nodes have no such key; use node.labels.NAME");
        }
        let options = task.container.get_or_insert_default().options.get_or_insert_default();
        options.log = sent.log_driver.as_ref().map(|driver| self.log(driver)).transpose()?;
        Ok(task)
    }

    fn log(&mut self, driver: &Driver) -> Result<pb::LogOptions, Error> {
        let mut log = pb::LogOptions::default();
        let is_ours = ["", "json-file", "local"].contains(&driver.name.as_str());
        if !is_ours {
            let why = "lines stay on the nodes, where `docker service logs` reads them";
            self.warn(&format!("the log driver `{}`", shown(&driver.name)), why);
        }
        for (key, value) in driver.options.iter().filter(|(key, _)| is_ours || *key == "keep") {
            match log_option(&format!("{key}={value}")) {
                Ok(LogOption::MaxSize(size)) => log.max_size_bytes = size,
                Ok(LogOption::MaxFile(files)) => log.max_files = files,
                Ok(LogOption::Keep(keep)) => log.keep_off = !keep,
                // Lines would leave their node against the user's word.
                Err(problem) if key == "keep" => {
                    return refuse("TaskTemplate.LogDriver.Options", problem);
                }
                Err(_) => self.warn(
                    &format!("the log option `{}`", shown(key)),
                    "use max-size=10m or max-file=3",
                ),
            }
        }
        Ok(log)
    }

    fn networks(
        &mut self,
        field: &str,
        sent: &[Attachment],
    ) -> Result<Vec<pb::NetworkAttachment>, Error> {
        let mut attachments = Vec::new();
        for (place, attachment) in sent.iter().enumerate() {
            let found = networks::find(self.known.networks, &attachment.target)?;
            if [networks::INGRESS_ID, networks::BRIDGE_ID].contains(&found.id.as_str()) {
                let problem = format!(
                    "no service joins `{}`; leave it out, or name an overlay network",
                    found.name
                );
                return refuse(&format!("{field}[{place}].Target"), problem);
            }
            if !attachment.driver_opts.is_empty() {
                self.warn(&format!("{field}[{place}].DriverOpts"), "networks have no drivers");
            }
            let has_names = ![HOST_NETWORK, NO_NETWORK].contains(&found.name.as_str());
            let aliases = attachment.aliases.iter().filter(|_| has_names).cloned().collect();
            attachments.push(pb::NetworkAttachment { network: found.name, aliases });
        }
        Ok(attachments)
    }
}
