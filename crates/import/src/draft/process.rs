//! Converts the settings that have the same format in services and containers: environment, health check, ulimits and
//! logging.

use serde_json::Value;

use super::DraftWriter;
use crate::Severity;
use crate::fields::{JsonFields, json_strings};
use crate::tree::{YamlMapBuilder, yaml_map};

/// Converts environment variables. `includes_image_env` is true for a plain container, whose `variables` also contain
/// the image's own variables. These are omitted.
pub fn convert_environment(
    writer: &mut DraftWriter<'_>,
    variables: Vec<String>,
    image: &Value,
    includes_image_env: bool,
    service: &mut YamlMapBuilder,
) {
    let image_env = json_strings(&image["Config"]["Env"]);
    let variable_name = |pair: &str| pair.split('=').next().unwrap_or_default().to_owned();
    let mut pairs = Vec::new();
    for (index, variable) in variables.iter().enumerate() {
        if variables[index + 1..]
            .iter()
            .any(|later| variable_name(later) == variable_name(variable))
        {
            continue;
        }
        match variable.split_once('=') {
            Some(_) if includes_image_env && image_env.contains(variable) => {}
            Some((key, value)) => pairs.push((key.to_owned(), value.to_owned())),
            // A name without a value unsets the variable on Docker. It cannot be written to a Compose file, where it
            // would take its value from the shell, so the difference is reported.
            None if image.is_null()
                || image_env.iter().any(|pair| variable_name(pair) == *variable) =>
            {
                let text =
                    format!("{variable} is unset on Docker; here it has the image's value, if any");
                writer.report(Severity::Difference, &["environment"], text);
            }
            None => {}
        }
    }
    let placeholders = ["{{.Service.", "{{.Task.", "{{.Node."];
    for (key, value) in pairs.iter().filter(|_| includes_image_env) {
        if placeholders.iter().any(|prefix| value.replace("{{ ", "{{").contains(prefix)) {
            let text = "has a placeholder of Swarm, which is filled in here, but not for a plain container";
            writer.report(Severity::Difference, &["environment", key], text);
        }
    }
    service.pairs("environment", pairs);
}

pub fn healthcheck(check: &mut JsonFields) -> YamlMapBuilder {
    let mut healthcheck = yaml_map();
    healthcheck.strings("test", check.take_strings("Test"));
    for (field, key) in [
        ("Interval", "interval"),
        ("Timeout", "timeout"),
        ("StartPeriod", "start_period"),
        ("StartInterval", "start_interval"),
    ] {
        healthcheck.duration(key, check.take_nonzero(field));
    }
    healthcheck.number("retries", check.take_nonzero("Retries"));
    healthcheck
}

pub fn ulimits(fields: &mut JsonFields) -> YamlMapBuilder {
    let mut limits = yaml_map();
    fields.map_items("Ulimits", |limit| {
        let mut values = yaml_map();
        values.number("soft", limit.take_i64("Soft").or(Some(0)));
        values.number("hard", limit.take_i64("Hard").or(Some(0)));
        limits.nested(&limit.take_string("Name"), &mut values);
        Some(())
    });
    limits
}

pub fn logging(driver: &str, options: Vec<(String, String)>) -> YamlMapBuilder {
    let mut logging = yaml_map();
    if driver != "json-file" || !options.is_empty() {
        logging.string("driver", driver).pairs("options", options);
    }
    logging
}
