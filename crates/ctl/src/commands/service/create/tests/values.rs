//! Runs the cases in `values.txt`. Each line has a flag and its value, followed by `=` and the expected result, or by
//! `!` and a part of the expected error.

use std::fmt::Write as _;

use cluster_pb::types::v1::port_spec::Protocol;

use super::*;

#[test]
fn flag_values_parse_or_fail_as_expected() {
    let mut failures = String::new();
    for (number, line) in (1..).zip(include_str!("values.txt").lines()) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (flag, rest) = line.split_once(" `").expect("FLAG `VALUE`");
        let separators = [" = ", " ! "].iter();
        let matches = separators
            .filter_map(|separator| Some((rest.find(&format!("`{separator}"))?, *separator)));
        let (index, separator) = matches.min().expect("= or ! after the value");
        let (value, expected) = (&rest[..index], &rest[index + 1 + separator.len()..]);
        let result = match (parse_flag(flag, &unescape(value)), separator) {
            (Ok(text), " ! ") => Err(format!("read as `{text}`")),
            (Ok(text), _) if text == expected => Ok(()),
            (Err(message), " ! ") if message.contains(expected) => Ok(()),
            (Ok(text) | Err(text), _) => Err(text),
        };
        if let Err(actual) = result {
            let _ = writeln!(failures, "line {number}: {line}\n    {actual}");
        }
    }
    assert!(failures.is_empty(), "\n{failures}");
}

fn unescape(text: &str) -> String {
    let escapes =
        [("\\n", "\n"), ("\\r", "\r"), ("\\t", "\t"), ("\\0", "\0"), ("\\u{feff}", "\u{feff}")];
    escapes.iter().fold(text.to_owned(), |text, (escape, c)| text.replace(escape, c))
}

/// Parses a flag's value. Returns the value as stored in the spec, or the full error text.
fn parse_flag(flag: &str, value: &str) -> Result<String, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), value).unwrap();
    let path = file.path().to_str().unwrap();
    let joined = format!("{flag}{value}");
    let words = match flag {
        "scale" => vec!["service", "scale", value],
        "logs" => vec!["service", "logs", "web", "--tail", value],
        "IMAGE" => vec!["service", "create", "--name", "web", value],
        "--name" => vec!["service", "create", flag, value, "web"],
        "--env-file" => vec!["service", "create", "--name", "web", flag, path, "web"],
        _ if flag.ends_with('=') => vec!["service", "create", "--name", "web", &joined, "web"],
        _ => vec!["service", "create", "--name", "web", flag, value, "web"],
    };
    let argv = std::iter::once("clusterctl").chain(words);
    let cli = Cli::parse_args(argv).map_err(|error| error.to_string())?;
    let Command::Service(ServiceCommand::Create(args)) = cli.command else {
        return Ok("ok".to_owned());
    };
    let format_error = |error: Error| format!("{error} {}", error.hint.clone().unwrap_or_default());
    let spec = build_spec(&args, &mut Vec::new()).map_err(format_error)?;
    check::validate_new_spec(&spec).map_err(format_error)?;
    Ok(spec_value(flag, &spec))
}

fn spec_value(flag: &str, spec: &pb::ServiceSpec) -> String {
    let task = spec.task.as_ref().unwrap();
    let limits = task.limits.unwrap_or_default();
    let restart = task.restart.unwrap_or_default();
    let update = spec.update.clone().unwrap_or_default();
    let job = spec.job.clone().unwrap_or_default();
    match flag {
        "--limit-memory" => limits.memory_bytes.to_string(),
        "--limit-cpu" => limits.cpu_nanos.to_string(),
        "--replicas" => spec.replicas.to_string(),
        "--priority" => spec.priority.unwrap_or_default().to_string(),
        "--replicas-max-per-node" => task.max_per_node.to_string(),
        "--restart-max-attempts" => {
            restart.max_attempts.map_or("unlimited".to_owned(), |max| max.to_string())
        }
        "--restart-delay" => restart.delay_ms.unwrap_or_default().to_string(),
        "--update-parallelism" => update.parallelism,
        "--update-max-failure-ratio" => update.max_failure_ratio_ppm.to_string(),
        "--generic-resource" => join_with(&task.generic, |(kind, count)| format!("{kind}={count}")),
        "-p" => join_with(&spec.ports, |port| {
            let (is_udp, is_host_mode) = (port.protocol() == Protocol::Udp, port.host);
            let suffixes = [(is_udp, "/udp"), (is_host_mode, " host")]
                .map(|(is_set, text)| if is_set { text } else { "" });
            format!("{}:{}{}", port.published, port.target, suffixes.concat())
        }),
        "--constraint" => task.constraints.join(" "),
        "--placement-pref" => task.spread_over.join(" "),
        "--affinity" => join_with(&task.affinities, |affinity| {
            format!("{} {}", affinity.service, affinity.weight)
        }),
        "--on-disconnect" => spec.disconnect.unwrap_or_default().after_ms.to_string(),
        "--schedule" => job.schedule.unwrap_or_default().cron,
        "--name" => spec.name.clone(),
        "--label" => join_with(&spec.labels, |(key, value)| format!("{key}={value}")),
        "--mode" => spec.mode.to_string(),
        "--restart-condition" => enum_flag_value(restart.condition().as_str_name()),
        "--update-order" => enum_flag_value(update.order().as_str_name()),
        "--health-retries" | "--health-http" => probe_value(task),
        _ => container_value(flag, container(spec)),
    }
}

fn container_value(flag: &str, container: &pb::ContainerSpec) -> String {
    let options = container.options.clone().unwrap_or_default();
    let log = options.log.unwrap_or_default();
    match flag {
        "IMAGE" => container.image.clone(),
        "--env" | "--env-file" => container.env.join(" "),
        "--read-only=" => container.read_only.to_string(),
        "--hostname" => container.hostname.clone().unwrap_or_default(),
        "--stop-signal" => container.stop_signal.clone().unwrap_or_default(),
        "--stop-grace-period" => container.stop_grace_period_ms.unwrap_or_default().to_string(),
        "--mount" => join_with(&container.mounts, |mount| {
            let kind = mount.kind().as_str_name().rsplit('_').next().unwrap().to_lowercase();
            let read_only = if mount.read_only { "ro" } else { "" };
            let words = [&kind, mount.source.as_str(), &mount.target, read_only];
            join_with(words.iter().filter(|word| !word.is_empty()), |word| (*word).to_string())
        }),
        "--limit-pids" => options.pids_limit.unwrap_or_default().to_string(),
        "--shm-size" => options.shm_size_bytes.to_string(),
        "--log-opt" => (log.max_size_bytes + u64::from(log.max_files)).to_string(),
        "--tmpfs" => join_with(&options.tmpfs, |mount| mount.target.clone()),
        "--ulimit" => join_with(&options.ulimits, |limit| {
            format!("{} {} {}", limit.name, limit.soft.unwrap_or(0), limit.hard.unwrap_or(0))
        }),
        "--cap-add" => options.cap_add.join(" "),
        "--host" => join_with(&options.hosts, |host| format!("{} {}", host.name, host.address)),
        _ => panic!("{flag}: add a match arm for this flag"),
    }
}

fn probe_value(task: &pb::TaskSpec) -> String {
    let health = task.health.clone().unwrap_or_default();
    let options = container_of(task).options.clone().unwrap_or_default();
    match health.liveness.and_then(|probe| probe.check) {
        Some(pb::probe::Check::Http(http)) => format!("{}{}", http.port, http.path),
        _ => options.image_check.unwrap_or_default().retries.unwrap_or_default().to_string(),
    }
}

fn container_of(task: &pb::TaskSpec) -> &pb::ContainerSpec {
    task.container.as_ref().unwrap()
}

/// Converts a protobuf enum name to its flag value: `CONDITION_ON_FAILURE` becomes `on-failure`.
fn enum_flag_value(name: &str) -> String {
    name.split_once('_').unwrap().1.to_lowercase().replace('_', "-")
}

fn join_with<T>(items: impl IntoIterator<Item = T>, to_text: impl Fn(T) -> String) -> String {
    items.into_iter().map(to_text).collect::<Vec<_>>().join(" ")
}
