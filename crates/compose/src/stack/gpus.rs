//! Graphics processors, which Compose files ask for in three ways. Nodes have them as devices of their CDI files.

use std::collections::BTreeSet;

use cluster_values::digits;

use super::Notice;
use super::part::Part;
use crate::{Problem, Value};

/// The kind of device in the CDI file that NVIDIA's tools write.
const KIND: &str = "nvidia.com/gpu";

/// The devices that a service asks for.
pub fn read(service: &Part<'_>, notices: &mut Vec<Notice>) -> Result<Vec<String>, Problem> {
    let mut devices = Vec::new();
    let reserved = service
        .get("deploy")
        .and_then(|deploy| deploy.get("resources")?.get("reservations")?.get("devices"));
    for part in [service.get("gpus"), reserved].into_iter().flatten() {
        let all = match part.node.value {
            Value::List(_) => part.items()?,
            _ => vec![part],
        };
        for one in all {
            devices.extend(device(&one, notices)?);
        }
    }
    let runtime = service.get("runtime").map(|runtime| runtime.text()).transpose()?;
    if runtime == Some("nvidia") && devices.is_empty() {
        devices.extend(visible(service));
    }
    devices.sort();
    devices.dedup();
    Ok(devices)
}

/// Constraints for nodes whose workers report such devices.
pub fn constraints(devices: &[String]) -> Vec<String> {
    let kinds = devices.iter().filter_map(|device| device.split_once('='));
    let kinds: BTreeSet<String> = kinds.map(|(kind, _)| kind.replace('/', ".")).collect();
    kinds.into_iter().map(|kind| format!("engine.labels.cdi.{kind} exists")).collect()
}

/// `all`, a number, or a request with `count` or `device_ids`.
fn device(part: &Part<'_>, notices: &mut Vec<Notice>) -> Result<Vec<String>, Problem> {
    if part.node.map().is_none() {
        return first(part);
    }
    let driver = part.get("driver").map(|driver| driver.text()).transpose()?.unwrap_or_default();
    let ids = part.get("device_ids").map(|ids| ids.texts()).transpose()?;
    let capabilities = part.get("capabilities").map(|all| all.texts()).transpose()?;
    let is_gpu =
        capabilities.is_none_or(|all| all.iter().any(|one| one == "gpu" || one == "nvidia"));
    match (driver, ids) {
        ("cdi", Some(names)) => Ok(names),
        ("" | "nvidia", Some(ids)) if is_gpu => Ok(ids.iter().map(|id| named(id)).collect()),
        ("" | "nvidia", None) if is_gpu => match part.get("count") {
            Some(count) => first(&count),
            None => Ok(vec![named("all")]),
        },
        _ => {
            notices.push(part.notice("not honoured; name the devices under `devices`"));
            Ok(Vec::new())
        }
    }
}

/// That many devices, counted from the first: services share them, as on one machine.
fn first(count: &Part<'_>) -> Result<Vec<String>, Problem> {
    match count.text()? {
        "all" | "-1" => Ok(vec![named("all")]),
        text => match digits::<u32>(text).filter(|count| *count <= 64) {
            Some(count) => Ok((0..count).map(|number| named(&number.to_string())).collect()),
            None => Err(count.refuse("is neither `all` nor a number")),
        },
    }
}

/// Images for NVIDIA's runtime name their devices in a variable.
fn visible(service: &Part<'_>) -> Vec<String> {
    const VARIABLE: &str = "NVIDIA_VISIBLE_DEVICES";
    let pairs = service.get("environment").and_then(|part| part.pairs().ok()).unwrap_or_default();
    let wanted = pairs.into_iter().find_map(|(key, value)| value.filter(|_| key == VARIABLE));
    match wanted.as_deref() {
        None | Some("all") => vec![named("all")],
        Some("none" | "void" | "") => Vec::new(),
        Some(ids) => ids.split(',').map(|id| named(id.trim())).collect(),
    }
}

fn named(id: &str) -> String {
    format!("{KIND}={id}")
}
