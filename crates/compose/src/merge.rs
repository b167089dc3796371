//! Merges an override file into the files before it.
//!
//! The merge rule depends on a key's full path, never on its name alone. For example, a service that is named `command`
//! must not be merged like the `command` key of a service.

use crate::node::{MergeMode, YamlMap, YamlNode, YamlValue};

/// Merges `overlay` into `base`. Maps are merged key by key, most lists are appended to, and all other values are
/// replaced.
pub fn merge(base: &mut YamlNode, overlay: YamlNode) {
    merge_at(base, overlay, &mut Vec::new());
}

/// Like [`merge`], for the definition of the single service `name`.
pub fn merge_service(base: &mut YamlNode, overlay: YamlNode, name: &str) {
    merge_at(base, overlay, &mut vec!["services".to_owned(), name.to_owned()]);
}

/// Merges two files so that `first` takes precedence and its entries come first.
pub fn merge_with_priority(first: YamlNode, mut other: YamlNode) -> YamlNode {
    let order = first.clone();
    merge(&mut other, first);
    sort_sections(&mut other, &order);
    other
}

/// Sorts the top-level sections and their entries as in `order`. Keys that `order` lacks come last.
fn sort_sections(node: &mut YamlNode, order: &YamlNode) {
    let (Some(map), Some(order)) = (node.map_mut(), order.map()) else { return };
    map.sort_like(order);
    for (key, section) in map.iter_mut() {
        if let (Some(entries), Some(order)) =
            (section.map_mut(), order.get(key).and_then(YamlNode::map))
        {
            entries.sort_like(order);
        }
    }
}

/// Removes the nodes that are tagged `!reset`.
pub fn remove_reset_nodes(node: &mut YamlNode) {
    match &mut node.value {
        YamlValue::YamlMap(map) => {
            map.retain(|_, node| node.merge_mode != MergeMode::Reset);
            map.iter_mut().for_each(|(_, node)| remove_reset_nodes(node));
        }
        YamlValue::List(items) => {
            items.retain(|node| node.merge_mode != MergeMode::Reset);
            items.iter_mut().for_each(remove_reset_nodes);
        }
        _ => {}
    }
}

fn merge_at(base: &mut YamlNode, overlay: YamlNode, path: &mut Vec<String>) {
    if overlay.merge_mode != MergeMode::Merge {
        *base = overlay;
        return;
    }
    // If an earlier file had `!reset` here, the overlay must also replace the values from the files before the reset.
    if base.merge_mode == MergeMode::Reset && !overlay.is_null() {
        *base = YamlNode { merge_mode: MergeMode::Override, ..overlay };
        return;
    }
    let rule = MergeRule::for_path(path, base, &overlay);
    match (&mut base.value, overlay.value) {
        // A variable without a value is inherited from the environment, and an empty command selects the image's
        // default.
        (value, YamlValue::Null) if rule != MergeRule::Merge => {
            *value = YamlValue::Null;
            base.location = overlay.location;
        }
        // Any other key without a value leaves the base unchanged.
        (_, YamlValue::Null) => {}
        (YamlValue::YamlMap(map), YamlValue::YamlMap(overlay_map))
            if rule != MergeRule::Replace =>
        {
            for (key, node) in overlay_map.iter() {
                match map.get_mut(key) {
                    Some(old) => {
                        path.push(key.to_owned());
                        merge_at(old, node.clone(), path);
                        path.pop();
                    }
                    None => map.insert(key, node.clone()),
                }
            }
        }
        (YamlValue::List(items), YamlValue::List(overlay_items)) if rule != MergeRule::Replace => {
            let key = match path.as_slice() {
                [first, _, key] if first == "services" => key.clone(),
                _ => String::new(),
            };
            overlay_items.into_iter().for_each(|node| upsert_item(&key, items, node));
        }
        (_, value) => {
            base.value = value;
            base.location = overlay.location;
        }
    }
}

/// The rule for merging a value with a later file's value at the same path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MergeRule {
    Merge,
    /// The later value replaces the whole earlier value, even if it is null.
    Replace,
    /// An entry of a `KEY=VALUE` map. A key without a value is meaningful, and overrides the earlier value.
    KeyValue,
}

impl MergeRule {
    fn for_path(path: &[String], base: &YamlNode, overlay: &YamlNode) -> Self {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        match path[..] {
            // A command makes sense only as a whole.
            ["services", _, "command" | "entrypoint"] | ["services", _, "healthcheck", "test"] => {
                MergeRule::Replace
            }
            // A new subnet replaces the old one.
            ["networks", _, "ipam", "config"] => MergeRule::Replace,
            // The options of one log driver do not apply to another driver.
            ["services", _, "logging"] if !overlay.is_null() => {
                let driver = |node: &YamlNode| Some(node.map()?.text("driver")?.to_owned());
                match (driver(base), driver(overlay)) {
                    (Some(old), Some(new)) if old != new => MergeRule::Replace,
                    _ => MergeRule::Merge,
                }
            }
            ["services", _, "environment" | "labels" | "annotations" | "sysctls", _]
            | ["services", _, "build", "args" | "labels", _]
            | ["services", _, "deploy", "labels", _]
            | ["networks" | "volumes", _, "labels", _] => MergeRule::KeyValue,
            _ => MergeRule::Merge,
        }
    }
}

/// The lists of a service that must not contain duplicates.
const UNIQUE_LISTS: [&str; 14] = [
    "cap_add",
    "cap_drop",
    "configs",
    "devices",
    "dns",
    "dns_opt",
    "dns_search",
    "env_file",
    "expose",
    "links",
    "ports",
    "secrets",
    "tmpfs",
    "volumes",
];

/// Removes duplicates from the services' lists. The last duplicate wins, and takes the position of the first.
pub fn dedup_lists(root: &mut YamlMap) {
    let Some(services) = root.get_mut("services").and_then(YamlNode::map_mut) else { return };
    for (_, service) in services.iter_mut() {
        for key in UNIQUE_LISTS {
            let items = service.map_mut().and_then(|service| service.get_mut(key));
            let Some(YamlValue::List(items)) = items.map(|node| &mut node.value) else { continue };
            for node in std::mem::take(items) {
                upsert_item(key, items, node);
            }
        }
    }
}

fn upsert_item(key: &str, items: &mut Vec<YamlNode>, node: YamlNode) {
    match items.iter_mut().find(|old| is_duplicate(key, old, &node)) {
        Some(old) => *old = node,
        None => items.push(node),
    }
}

/// Returns whether an item of a service's list overrides an earlier item.
fn is_duplicate(key: &str, old: &YamlNode, new: &YamlNode) -> bool {
    match (item_identity(key, old), item_identity(key, new)) {
        (Some(old), Some(new)) => old == new,
        _ => old.has_same_value(new),
    }
}

/// Returns the value that identifies a list item, such as a mount's target. `None` means that the whole item is
/// compared.
fn item_identity(key: &str, node: &YamlNode) -> Option<String> {
    let field = |name: &str| node.map()?.text(name);
    let field_or = |name: &str, fallback: &str| field(name).unwrap_or(fallback).to_owned();
    match key {
        "volumes" => field("target").map(|target| target.trim_end_matches('/').to_owned()),
        "ports" => {
            let (host, protocol) = (field_or("host_ip", "0.0.0.0"), field_or("protocol", "tcp"));
            Some(format!("{host}:{}:{}/{protocol}", field_or("published", ""), field("target")?))
        }
        "secrets" | "configs" => {
            let target = field("target").or(field("source"))?;
            let dir = if key == "secrets" { "/run/secrets/" } else { "/" };
            let is_absolute = target.starts_with('/');
            Some(if is_absolute { target.to_owned() } else { format!("{dir}{target}") })
        }
        "env_file" => field("path").map(str::to_owned),
        "devices" => match node.text() {
            Some(text) => text.split(':').nth(1).or(Some(text)).map(str::to_owned),
            None => field("target").or(field("source")).map(str::to_owned),
        },
        "tmpfs" => node.text()?.split(':').next().map(str::to_owned),
        _ => None,
    }
}
