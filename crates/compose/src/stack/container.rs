//! What is said of the container: its program, its rights and limits.

use cluster_model::spec::OPEN_STDIN_LABEL;
use cluster_pb::types::v1 as pb;

use super::Notice;
use super::part::{Part, unknown};
use crate::values::amount::{bytes, pids};
use crate::values::container::{LogOption, capability, host, log_option, signal, tmpfs, ulimit};
use crate::values::duration::milliseconds;
use crate::values::words::words;
use crate::values::{digits, template};
use crate::{Problem, Value};

/// Whether the key is one of these.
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
        // Programs that end with their input need one that stays open.
        "stdin_open" => {
            if part.switch()? {
                container.labels.insert(OPEN_STDIN_LABEL.to_owned(), "true".to_owned());
            }
        }
        "labels" => {
            let labels = part.pairs()?.into_iter();
            container.labels.extend(labels.map(|(key, value)| (key, value.unwrap_or_default())));
        }
        _ => return options(key, part, container.options.get_or_insert_default(), notices),
    }
    Ok(true)
}

fn options(
    key: &str,
    part: &Part<'_>,
    options: &mut pb::ContainerOptions,
    notices: &mut Vec<Notice>,
) -> Result<bool, Problem> {
    match key {
        "init" => options.init = part.switch()?,
        "tty" => options.tty = part.switch()?,
        "privileged" => options.privileged = part.switch()?,
        "cap_add" => options.cap_add = part.parse_each(capability)?,
        "cap_drop" => options.cap_drop = part.parse_each(capability)?,
        "devices" => options.devices = devices(part)?,
        "dns" => options.dns = words_of(part)?,
        "dns_search" => options.dns_search = words_of(part)?,
        "dns_opt" => options.dns_options = words_of(part)?,
        "extra_hosts" => options.hosts = part.parse_each(host)?,
        "group_add" => options.groups = part.texts()?,
        "tmpfs" => options.tmpfs = part.parse_each(tmpfs)?,
        "shm_size" => options.shm_size_bytes = part.parse(bytes)?,
        "pids_limit" => options.pids_limit = Some(part.parse(pids)?),
        "oom_score_adj" => {
            let score = part.text()?.parse();
            options.oom_score_adj = score.map_err(|_| part.refuse("is not -1000 to 1000"))?;
        }
        "security_opt" => {
            // Docker writes both `=` and `:`.
            let written = |text: &str| {
                Ok(text
                    .replacen(':', "=", 1)
                    .replace("no-new-privileges=true", "no-new-privileges"))
            };
            options.security_opts = part.parse_each(written)?;
        }
        "sysctls" => {
            let settings = part.pairs()?.into_iter();
            options.sysctls =
                settings.map(|(key, value)| (key, value.unwrap_or_default())).collect();
        }
        "ulimits" => options.ulimits = ulimits(part)?,
        "logging" => logging(part, options, notices)?,
        _ => return Ok(false),
    }
    Ok(true)
}

fn text(part: &Part<'_>) -> Result<Option<String>, Problem> {
    Ok(Some(part.text()?.to_owned()).filter(|text| !text.is_empty()))
}

/// Without empty ones, which stand for none.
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
