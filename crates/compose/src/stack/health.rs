//! Parses a service's `healthcheck`.

use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::probe::{Check, Exec};
use cluster_values::duration::milliseconds;
use cluster_values::probe::retries;

use super::field::{YamlField, unknown_key};
use crate::{ComposeError, YamlValue};

const HEALTHCHECK_KEYS: [&str; 7] =
    ["test", "interval", "timeout", "retries", "start_period", "start_interval", "disable"];

pub fn read(field: &YamlField<'_>, task: &mut pb::TaskSpec) -> Result<(), ComposeError> {
    let mut times = pb::CheckTimes::default();
    let mut command: Option<Vec<String>> = None;
    let mut is_disabled = false;
    for (key, field) in field.entries()? {
        match key {
            "test" => match parse_test(&field)? {
                HealthTest::Command(words) => command = Some(words),
                HealthTest::Disabled => is_disabled = true,
                HealthTest::ImageDefault => {}
            },
            // In Docker, 0 selects the default.
            "interval" | "timeout" | "retries" if is_zero(field.text()?) => {}
            "interval" => times.interval_ms = Some(field.parse(milliseconds)?),
            "timeout" => times.timeout_ms = Some(field.parse(milliseconds)?),
            "retries" => times.retries = Some(field.parse(retries)?),
            "start_period" => times.start_period_ms = Some(field.parse(milliseconds)?),
            "start_interval" => times.start_interval_ms = Some(field.parse(milliseconds)?),
            "disable" => is_disabled |= field.parse_bool()?,
            _ => return Err(unknown_key(&field, &HEALTHCHECK_KEYS)),
        }
    }
    let health = task.health.get_or_insert_default();
    if is_disabled {
        health.ignore_image = true;
        return Ok(());
    }
    let Some(command) = command else {
        // Without a command, the timing settings apply to the image's own HEALTHCHECK.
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

enum HealthTest {
    Command(Vec<String>),
    Disabled,
    ImageDefault,
}

fn parse_test(field: &YamlField<'_>) -> Result<HealthTest, ComposeError> {
    let shell_test = |line: String| HealthTest::Command(vec!["/bin/sh".into(), "-c".into(), line]);
    if !matches!(field.node.value, YamlValue::List(_)) {
        return Ok(match field.text()? {
            "" => HealthTest::ImageDefault,
            line => shell_test(line.to_owned()),
        });
    }
    let words = field.string_items()?;
    match words.split_first() {
        None => Ok(HealthTest::ImageDefault),
        Some((first, _)) if first == "NONE" => Ok(HealthTest::Disabled),
        Some((first, line)) if first == "CMD-SHELL" && !line.is_empty() => {
            Ok(shell_test(line.join(" ")))
        }
        Some((first, command)) if first == "CMD" && !command.is_empty() => {
            Ok(HealthTest::Command(command.to_vec()))
        }
        Some(_) => {
            Err(field.error("a list begins with CMD, CMD-SHELL or NONE, and then has the command"))
        }
    }
}
