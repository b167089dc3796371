//! What services and containers say in the same form: variables, health checks, ulimits, logging.

use serde_json::Value;

use super::Writer;
use crate::Weight;
use crate::fields::{Fields, texts};
use crate::tree::{Block, block};

/// Leaves out what the image sets itself, if `inherits`: Docker has copied that into a container's list.
pub fn environment(
    writer: &mut Writer<'_>,
    variables: Vec<String>,
    image: &Value,
    inherits: bool,
    service: &mut Block,
) {
    let of_image = texts(&image["Config"]["Env"]);
    let name = |pair: &str| pair.split('=').next().unwrap_or_default().to_owned();
    let mut pairs = Vec::new();
    for (place, variable) in variables.iter().enumerate() {
        if variables[place + 1..].iter().any(|later| name(later) == name(variable)) {
            continue;
        }
        match variable.split_once('=') {
            Some(_) if inherits && of_image.contains(variable) => {}
            Some((key, value)) => pairs.push((key.to_owned(), value.to_owned())),
            // In a file, a name alone would take its value from the shell.
            None if image.is_null() || of_image.iter().any(|pair| name(pair) == *variable) => {
                let text =
                    format!("{variable} is unset on Docker; here it has the image's value, if any");
                writer.remark(Weight::Difference, &["environment"], text);
            }
            None => {}
        }
    }
    let placeholders = ["{{.Service.", "{{.Task.", "{{.Node."];
    for (key, value) in pairs.iter().filter(|_| inherits) {
        if placeholders.iter().any(|start| value.replace("{{ ", "{{").contains(start)) {
            let text = "has a placeholder of Swarm, which is filled in here, but not for a plain container";
            writer.remark(Weight::Difference, &["environment", key], text);
        }
    }
    service.pairs("environment", pairs);
}

pub fn healthcheck(check: &mut Fields) -> Block {
    let mut written = block();
    written.texts("test", check.texts("Test"));
    for (field, key) in [
        ("Interval", "interval"),
        ("Timeout", "timeout"),
        ("StartPeriod", "start_period"),
        ("StartInterval", "start_interval"),
    ] {
        written.duration(key, check.amount(field));
    }
    written.number("retries", check.amount("Retries"));
    written
}

pub fn ulimits(fields: &mut Fields) -> Block {
    let mut all = block();
    fields.each("Ulimits", |limit| {
        let mut sides = block();
        sides.number("soft", limit.number("Soft").or(Some(0)));
        sides.number("hard", limit.number("Hard").or(Some(0)));
        all.block(&limit.text("Name"), &mut sides);
        Some(())
    });
    all
}

pub fn logging(driver: &str, options: Vec<(String, String)>) -> Block {
    let mut logging = block();
    if driver != "json-file" || !options.is_empty() {
        logging.text("driver", driver).pairs("options", options);
    }
    logging
}
