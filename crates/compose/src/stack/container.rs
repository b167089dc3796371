//! Keys that describe the container: its program, its rights and limits.

use std::collections::BTreeMap;

use cluster_model::spec::OPEN_STDIN_LABEL;
use cluster_pb::types::v1 as pb;
use cluster_values::amount::{bytes, pids};
use cluster_values::container::{LogOption, capability, host, log_option, signal, tmpfs, ulimit};
use cluster_values::duration::milliseconds;
use cluster_values::words::words;
use cluster_values::{digits, template};

use super::Notice;
use super::part::{Part, unknown};
use crate::{Problem, Value};

type ReadOption = fn(&Part<'_>, &mut pb::ContainerOptions) -> Result<(), Problem>;

/// The keys that each set one option of the container.
pub const OPTIONS: &[(&str, ReadOption)] = &[
    ("init", |part, options| set(&mut options.init, part.switch())),
    ("tty", |part, options| set(&mut options.tty, part.switch())),
    ("privileged", |part, options| set(&mut options.privileged, part.switch())),
    ("cap_add", |part, options| set(&mut options.cap_add, part.parse_each(capability))),
    ("cap_drop", |part, options| set(&mut options.cap_drop, part.parse_each(capability))),
    ("devices", |part, options| set(&mut options.devices, devices(part))),
    ("dns", |part, options| set(&mut options.dns, words_of(part))),
    ("dns_search", |part, options| set(&mut options.dns_search, words_of(part))),
    ("dns_opt", |part, options| set(&mut options.dns_options, words_of(part))),
    ("extra_hosts", |part, options| set(&mut options.hosts, part.parse_each(host))),
    ("group_add", |part, options| set(&mut options.groups, part.texts())),
    ("tmpfs", |part, options| set(&mut options.tmpfs, part.parse_each(tmpfs))),
    ("shm_size", |part, options| set(&mut options.shm_size_bytes, part.parse(bytes))),
    ("pids_limit", |part, options| set(&mut options.pids_limit, part.parse(pids).map(Some))),
    ("oom_score_adj", |part, options| set(&mut options.oom_score_adj, part.parse(oom_score))),
    ("security_opt", |part, options| {
        set(&mut options.security_opts, part.parse_each(security_option))
    }),
    ("sysctls", |part, options| set(&mut options.sysctls, sysctls(part))),
    ("ulimits", |part, options| set(&mut options.ulimits, ulimits(part))),
];

/// Reads a key of a service, and returns whether it is one of the container.
pub fn read(
    key: &str,
    part: &Part<'_>,
    container: &mut pb::ContainerSpec,
    notices: &mut Vec<Notice>,
) -> Result<bool, Problem> {
    match key {
        "command" => container.args = line(part)?,
        "entrypoint" => container.entrypoint = line(part)?,
        "user" => container.user = text(part)?,
        "working_dir" => container.workdir = text(part)?,
        "stop_signal" => {
            container.stop_signal = Some(part.parse(signal)?).filter(|text| !text.is_empty())
        }
        "stop_grace_period" => container.stop_grace_period_ms = Some(part.parse(milliseconds)?),
        "read_only" => container.read_only = part.switch()?,
        "hostname" => {
            container.hostname = text(part)?;
            if let Some(name) = &container.hostname {
                template::hostname(name).map_err(|problem| part.refuse(problem))?;
            }
        }
        // Programs that exit at the end of their input need one that stays open.
        "stdin_open" => {
            if part.switch()? {
                container.labels.insert(OPEN_STDIN_LABEL.to_owned(), "true".to_owned());
            }
        }
        "labels" => {
            let labels = part.pairs()?.into_iter();
            container.labels.extend(labels.map(|(key, value)| (key, value.unwrap_or_default())));
        }
        "logging" => logging(part, container.options.get_or_insert_default(), notices)?,
        _ => match OPTIONS.iter().find(|(known, _)| *known == key) {
            Some((_, read)) => read(part, container.options.get_or_insert_default())?,
            None => return Ok(false),
        },
    }
    Ok(true)
}

fn set<T>(field: &mut T, value: Result<T, Problem>) -> Result<(), Problem> {
    value.map(|value| *field = value)
}

fn oom_score(text: &str) -> Result<i32, String> {
    text.parse().map_err(|_| "is not -1000 to 1000".to_owned())
}

/// Docker accepts both `=` and `:`.
fn security_option(text: &str) -> Result<String, String> {
    Ok(text.replacen(':', "=", 1).replace("no-new-privileges=true", "no-new-privileges"))
}

fn sysctls(part: &Part<'_>) -> Result<BTreeMap<String, String>, Problem> {
    Ok(part.pairs()?.into_iter().map(|(key, value)| (key, value.unwrap_or_default())).collect())
}

fn text(part: &Part<'_>) -> Result<Option<String>, Problem> {
    Ok(Some(part.text()?.to_owned()).filter(|text| !text.is_empty()))
}

/// Drops empty entries, which mean none.
fn words_of(part: &Part<'_>) -> Result<Vec<String>, Problem> {
    let mut words = part.texts()?;
    words.retain(|word| !word.is_empty());
    Ok(words)
}

/// A list as it is; a text is split as a shell would, without being run by one.
fn line(part: &Part<'_>) -> Result<Vec<String>, Problem> {
    match part.node.value {
        Value::List(_) => part.texts(),
        _ => part.parse(words).map(|words| words.0),
    }
}

fn devices(part: &Part<'_>) -> Result<Vec<String>, Problem> {
    let device = |item: &Part<'_>| match item.node.map() {
        None => item.text().map(str::to_owned),
        Some(map) => {
            let parts = ["source", "target", "permissions"].iter().filter_map(|key| map.text(key));
            Ok(parts.collect::<Vec<_>>().join(":"))
        }
    };
    part.items()?.iter().map(device).collect()
}

fn ulimits(part: &Part<'_>) -> Result<Vec<pb::Ulimit>, Problem> {
    let limit = |(name, part): (&str, Part<'_>)| {
        let limits = match part.node.map() {
            None => part.text()?.to_owned(),
            Some(map) => {
                let side = |key| map.text(key).unwrap_or("-1");
                format!("{}:{}", side("soft"), side("hard"))
            }
        };
        ulimit(&format!("{name}={limits}")).map_err(|problem| part.refuse(problem))
    };
    part.entries()?.into_iter().map(limit).collect()
}

fn logging(
    part: &Part<'_>,
    options: &mut pb::ContainerOptions,
    notices: &mut Vec<Notice>,
) -> Result<(), Problem> {
    // Whatever the driver, and never passed over: lines would leave their node against the file's word.
    if let Some(keep) = part.get("options").and_then(|options| options.get("keep")) {
        match log_option(&format!("keep={}", keep.text()?)) {
            Ok(LogOption::Keep(true)) => {}
            Ok(_) => options.log.get_or_insert_default().keep_off = true,
            Err(_) => return Err(keep.refuse("is neither on nor off")),
        }
    }
    let driver = part.get("driver").map(|driver| driver.text().map(str::to_owned)).transpose()?;
    let driver = driver.unwrap_or_else(|| "json-file".to_owned());
    if !["json-file", "local"].contains(&driver.as_str()) {
        let effect =
            format!("the driver `{driver}` is not used: `clusterctl service logs` has all lines");
        notices.push(part.notice(effect));
        return Ok(());
    }
    for (key, part) in part.entries()? {
        match key {
            "driver" => {}
            "options" => {
                for (key, part) in part.entries()? {
                    let text = part.text()?;
                    let log = options.log.get_or_insert_default();
                    match log_option(&format!("{key}={text}")) {
                        Ok(LogOption::MaxSize(size)) => log.max_size_bytes = size,
                        Ok(LogOption::MaxFile(files)) => log.max_files = files,
                        Ok(LogOption::Keep(_)) => {}
                        Err(_) if key == "max-file" && digits::<u32>(text).is_none() => {
                            return Err(part.refuse("is not a number"));
                        }
                        Err(_) => notices.push(part.notice("not honoured")),
                    }
                }
            }
            _ => return Err(unknown(&part, &["driver", "options"])),
        }
    }
    Ok(())
}
