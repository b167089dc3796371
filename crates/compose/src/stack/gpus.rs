//! Converts GPU requests to the CDI (Container Device Interface) devices that nodes provide. Compose has three forms of
//! request: `gpus`, device reservations and `runtime: nvidia`.

use std::collections::BTreeSet;

use cluster_values::parse_digits;

use super::StackNotice;
use super::field::YamlField;
use crate::{ComposeError, YamlValue};

/// The device kind in the CDI spec that NVIDIA's tools generate.
const NVIDIA_CDI_KIND: &str = "nvidia.com/gpu";

/// Returns the devices that a service requests.
pub fn read(
    service: &YamlField<'_>,
    notices: &mut Vec<StackNotice>,
) -> Result<Vec<String>, ComposeError> {
    let mut devices = Vec::new();
    let reserved = service
        .get("deploy")
        .and_then(|deploy| deploy.get("resources")?.get("reservations")?.get("devices"));
    for field in [service.get("gpus"), reserved].into_iter().flatten() {
        let requests = match field.node.value {
            YamlValue::List(_) => field.items()?,
            _ => vec![field],
        };
        for request in requests {
            devices.extend(parse_request(&request, notices)?);
        }
    }
    let runtime = service.get("runtime").map(|runtime| runtime.text()).transpose()?;
    if runtime == Some("nvidia") && devices.is_empty() {
        devices.extend(visible_devices(service));
    }
    devices.sort();
    devices.dedup();
    Ok(devices)
}

/// Returns constraints that select the nodes whose workers report the CDI kinds of these devices. A CDI device name has
/// the form `KIND=ID`.
pub fn constraints(devices: &[String]) -> Vec<String> {
    let kinds = devices.iter().filter_map(|device| device.split_once('='));
    let kinds: BTreeSet<String> = kinds.map(|(kind, _)| kind.replace('/', ".")).collect();
    kinds.into_iter().map(|kind| format!("engine.labels.cdi.{kind} exists")).collect()
}

/// Parses one request: `all`, a number, or a map with `count` or `device_ids`.
fn parse_request(
    field: &YamlField<'_>,
    notices: &mut Vec<StackNotice>,
) -> Result<Vec<String>, ComposeError> {
    if field.node.map().is_none() {
        return devices_for_count(field);
    }
    let driver = field.get("driver").map(|driver| driver.text()).transpose()?.unwrap_or_default();
    let ids = field.get("device_ids").map(|ids| ids.string_items()).transpose()?;
    let capabilities = field.get("capabilities").map(|list| list.string_items()).transpose()?;
    let is_gpu =
        capabilities.is_none_or(|list| list.iter().any(|name| name == "gpu" || name == "nvidia"));
    match (driver, ids) {
        ("cdi", Some(names)) => Ok(names),
        ("" | "nvidia", Some(ids)) if is_gpu => Ok(ids.iter().map(|id| cdi_name(id)).collect()),
        ("" | "nvidia", None) if is_gpu => match field.get("count") {
            Some(count) => devices_for_count(&count),
            None => Ok(vec![cdi_name("all")]),
        },
        _ => {
            notices.push(field.notice("not honoured; name the devices under `devices`"));
            Ok(Vec::new())
        }
    }
}

/// Returns the GPUs with the indexes 0 to `count - 1`. They are not reserved exclusively: services share them, as on a
/// single host.
fn devices_for_count(count: &YamlField<'_>) -> Result<Vec<String>, ComposeError> {
    match count.text()? {
        "all" | "-1" => Ok(vec![cdi_name("all")]),
        text => match parse_digits::<u32>(text).filter(|count| *count <= 64) {
            Some(count) => Ok((0..count).map(|number| cdi_name(&number.to_string())).collect()),
            None => Err(count.error("is neither `all` nor a number")),
        },
    }
}

/// Returns the devices in `NVIDIA_VISIBLE_DEVICES`, which images for the NVIDIA runtime use.
fn visible_devices(service: &YamlField<'_>) -> Vec<String> {
    const VARIABLE: &str = "NVIDIA_VISIBLE_DEVICES";
    let pairs =
        service.get("environment").and_then(|field| field.string_pairs().ok()).unwrap_or_default();
    let requested = pairs.into_iter().find_map(|(key, value)| value.filter(|_| key == VARIABLE));
    match requested.as_deref() {
        None | Some("all") => vec![cdi_name("all")],
        Some("none" | "void" | "") => Vec::new(),
        Some(ids) => ids.split(',').map(|id| cdi_name(id.trim())).collect(),
    }
}

fn cdi_name(id: &str) -> String {
    format!("{NVIDIA_CDI_KIND}={id}")
}
