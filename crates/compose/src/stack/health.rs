//! `healthcheck`.

use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::probe::{Check, Exec};
use cluster_values::duration::milliseconds;
use cluster_values::probe::retries;

use super::part::{Part, unknown};
use crate::{Problem, Value};

const KEYS: [&str; 7] =
    ["test", "interval", "timeout", "retries", "start_period", "start_interval", "disable"];

pub fn read(part: &Part<'_>, task: &mut pb::TaskSpec) -> Result<(), Problem> {
    let mut times = pb::CheckTimes::default();
    let mut command: Option<Vec<String>> = None;
    let mut is_off = false;
    for (key, part) in part.entries()? {
        match key {
            "test" => match test(&part)? {
                Test::Command(words) => command = Some(words),
                Test::Off => is_off = true,
                Test::OfImage => {}
            },
            // Docker takes 0 for its default.
            "interval" | "timeout" | "retries" if is_zero(part.text()?) => {}
            "interval" => times.interval_ms = Some(part.parse(milliseconds)?),
            "timeout" => times.timeout_ms = Some(part.parse(milliseconds)?),
            "retries" => times.retries = Some(part.parse(retries)?),
            "start_period" => times.start_period_ms = Some(part.parse(milliseconds)?),
            "start_interval" => times.start_interval_ms = Some(part.parse(milliseconds)?),
            "disable" => is_off |= part.switch()?,
            _ => return Err(unknown(&part, &KEYS)),
        }
    }
    let health = task.health.get_or_insert_default();
    if is_off {
        health.ignore_image = true;
        return Ok(());
    }
    let Some(command) = command else {
        let container = task.container.get_or_insert_default();
        container.options.get_or_insert_default().image_check = Some(times);
        return Ok(());
    };
    health.liveness = Some(pb::Probe {
        check: Some(Check::Exec(Exec { command })),
        interval_ms: times.interval_ms,
        timeout_ms: times.timeout_ms,
        retries: times.retries,
        start_period_ms: times.start_period_ms.unwrap_or(0),
        start_interval_ms: times.start_interval_ms,
    });
    Ok(())
}

fn is_zero(text: &str) -> bool {
    text.trim_end_matches(char::is_alphabetic) == "0"
}

enum Test {
    Command(Vec<String>),
    Off,
    OfImage,
}

fn test(part: &Part<'_>) -> Result<Test, Problem> {
    let shell = |line: String| Test::Command(vec!["/bin/sh".into(), "-c".into(), line]);
    if !matches!(part.node.value, Value::List(_)) {
        return Ok(match part.text()? {
            "" => Test::OfImage,
            line => shell(line.to_owned()),
        });
    }
    let words = part.texts()?;
    match words.split_first() {
        None => Ok(Test::OfImage),
        Some((first, _)) if first == "NONE" => Ok(Test::Off),
        Some((first, line)) if first == "CMD-SHELL" && !line.is_empty() => {
            Ok(shell(line.join(" ")))
        }
        Some((first, command)) if first == "CMD" && !command.is_empty() => {
            Ok(Test::Command(command.to_vec()))
        }
        Some(_) => {
            Err(part.refuse("a list begins with CMD, CMD-SHELL or NONE, and then has the command"))
        }
    }
}
