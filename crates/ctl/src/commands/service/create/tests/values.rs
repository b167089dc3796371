//! `values.txt`: what people type, and what it is read as.

use std::fmt::Write as _;

use cluster_pb::types::v1::port_spec::Protocol;

use super::*;

#[test]
fn values_are_read_as_meant_or_refused_with_an_example() {
    let mut wrong = String::new();
    for (number, line) in (1..).zip(include_str!("values.txt").lines()) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (flag, rest) = line.split_once(" `").expect("FLAG `VALUE`");
        let signs = [" = ", " ! "].iter();
        let found = signs.filter_map(|sign| Some((rest.find(&format!("`{sign}"))?, *sign)));
        let (at, sign) = found.min().expect("= or ! after the value");
        let (value, wanted) = (&rest[..at], &rest[at + 1 + sign.len()..]);
        let good = match (read(flag, &unescaped(value)), sign) {
            (Ok(text), " ! ") => Err(format!("read as `{text}`")),
            (Ok(text), _) if text == wanted => Ok(()),
            (Err(said), " ! ") if said.contains(wanted) => Ok(()),
            (Ok(text) | Err(text), _) => Err(text),
        };
        if let Err(instead) = good {
            let _ = writeln!(wrong, "line {number}: {line}\n    {instead}");
        }
    }
    assert!(wrong.is_empty(), "\n{wrong}");
}

fn unescaped(text: &str) -> String {
    let marks =
        [("\\n", "\n"), ("\\r", "\r"), ("\\t", "\t"), ("\\0", "\0"), ("\\u{feff}", "\u{feff}")];
    marks.iter().fold(text.to_owned(), |text, (mark, c)| text.replace(mark, c))
}

/// The value as the service has it, or the whole refusal.
fn read(flag: &str, value: &str) -> Result<String, String> {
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
    let line = std::iter::once("clusterctl").chain(words);
    let cli = Cli::parse_words(line).map_err(|error| error.to_string())?;
    let Command::Service(Verb::Create(args)) = cli.command else { return Ok("ok".to_owned()) };
    let said = |error: Error| format!("{error} {}", error.hint.clone().unwrap_or_default());
    let spec = build(&args, &mut Vec::new()).map_err(said)?;
    check::new(&spec).map_err(said)?;
    Ok(shown(flag, &spec))
}

fn shown(flag: &str, spec: &pb::ServiceSpec) -> String {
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
            restart.max_attempts.map_or("unlimited".to_owned(), |most| most.to_string())
        }
        "--restart-delay" => restart.delay_ms.unwrap_or_default().to_string(),
        "--update-parallelism" => update.parallelism,
        "--update-max-failure-ratio" => update.max_failure_ratio_ppm.to_string(),
        "--generic-resource" => listed(&task.generic, |(kind, count)| format!("{kind}={count}")),
        "-p" => listed(&spec.ports, |port| {
            let (protocol, host) = (port.protocol() == Protocol::Udp, port.host);
            let more =
                [(protocol, "/udp"), (host, " host")].map(|(is, text)| if is { text } else { "" });
            format!("{}:{}{}", port.published, port.target, more.concat())
        }),
        "--constraint" => task.constraints.join(" "),
        "--placement-pref" => task.spread_over.join(" "),
        "--affinity" => listed(&task.affinities, |one| format!("{} {}", one.service, one.weight)),
        "--on-disconnect" => spec.disconnect.unwrap_or_default().after_ms.to_string(),
        "--schedule" => job.schedule.unwrap_or_default().cron,
        "--name" => spec.name.clone(),
        "--label" => listed(&spec.labels, |(key, value)| format!("{key}={value}")),
        "--mode" => spec.mode.to_string(),
        "--restart-condition" => word(restart.condition().as_str_name()),
        "--update-order" => word(update.order().as_str_name()),
        "--health-retries" | "--health-http" => probe(task),
        _ => in_container(flag, container(spec)),
    }
}

fn in_container(flag: &str, container: &pb::ContainerSpec) -> String {
    let options = container.options.clone().unwrap_or_default();
    let log = options.log.unwrap_or_default();
    match flag {
        "IMAGE" => container.image.clone(),
        "--env" | "--env-file" => container.env.join(" "),
        "--read-only=" => container.read_only.to_string(),
        "--hostname" => container.hostname.clone().unwrap_or_default(),
        "--stop-signal" => container.stop_signal.clone().unwrap_or_default(),
        "--stop-grace-period" => container.stop_grace_period_ms.unwrap_or_default().to_string(),
        "--mount" => listed(&container.mounts, |mount| {
            let kind = mount.kind().as_str_name().rsplit('_').next().unwrap().to_lowercase();
            let read_only = if mount.read_only { "ro" } else { "" };
            let words = [&kind, mount.source.as_str(), &mount.target, read_only];
            listed(words.iter().filter(|word| !word.is_empty()), |word| (*word).to_string())
        }),
        "--limit-pids" => options.pids_limit.unwrap_or_default().to_string(),
        "--shm-size" => options.shm_size_bytes.to_string(),
        "--log-opt" => (log.max_size_bytes + u64::from(log.max_files)).to_string(),
        "--tmpfs" => listed(&options.tmpfs, |mount| mount.target.clone()),
        "--ulimit" => listed(&options.ulimits, |limit| {
            format!("{} {} {}", limit.name, limit.soft.unwrap_or(0), limit.hard.unwrap_or(0))
        }),
        "--cap-add" => options.cap_add.join(" "),
        "--host" => listed(&options.hosts, |host| format!("{} {}", host.name, host.address)),
        _ => panic!("{flag}: say where its value is"),
    }
}

fn probe(task: &pb::TaskSpec) -> String {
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

/// `CONDITION_ON_FAILURE` as flags write it.
fn word(name: &str) -> String {
    name.split_once('_').unwrap().1.to_lowercase().replace('_', "-")
}

fn listed<T>(items: impl IntoIterator<Item = T>, text: impl Fn(T) -> String) -> String {
    items.into_iter().map(text).collect::<Vec<_>>().join(" ")
}
