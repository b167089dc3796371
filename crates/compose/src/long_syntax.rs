//! Expands Compose's short syntax to the long syntax, so that files can be merged key by key and later stages handle
//! only one form.

use crate::node::{ComposeError, YamlMap, YamlNode, YamlValue};

/// Expands the short syntax in a whole file.
pub fn expand_file(root: &mut YamlMap) -> Result<(), ComposeError> {
    if let Some(services) = root.get_mut("services") {
        let mut previous_empty_service: Option<String> = None;
        for (name, node) in entries(services)? {
            let name_if_empty = node.is_null().then(|| name.to_owned());
            match &mut node.value {
                YamlValue::YamlMap(map) => expand_service(map)?,
                // An empty service leaves its definition in another file unchanged.
                YamlValue::Null => {}
                _ if previous_empty_service.is_some() => {
                    let service = previous_empty_service.unwrap_or_default();
                    let message = format!(
                        "services.{name}: stands where names of services do; indent `{name}` below `{service}`"
                    );
                    return Err(node.error(message));
                }
                _ => {
                    return Err(node.error(format!(
                        "services.{name}: is no block of keys, such as `image: nginx`"
                    )));
                }
            }
            previous_empty_service = name_if_empty;
        }
    }
    for kind in ["networks", "volumes", "secrets", "configs"] {
        let Some(objects) = root.get_mut(kind) else { continue };
        for (_, node) in entries(objects)? {
            let YamlValue::YamlMap(object) = &mut node.value else { continue };
            if let Some(labels) = object.get_mut("labels") {
                expand_pairs(labels)?;
            }
            // Version 2 of the Compose format uses `external: {name: …}`.
            let legacy_external =
                object.get("external").and_then(YamlNode::map).map(|old| old.get("name").cloned());
            if let (Some(name), Some(external)) = (legacy_external, object.get("external").cloned())
            {
                object.insert("external", external.with_value(YamlValue::Plain("true".to_owned())));
                if let Some(name) = name {
                    object.insert("name", name);
                }
            }
        }
    }
    Ok(())
}

/// Returns the entries of a map, and rejects a list or a scalar.
fn entries(node: &mut YamlNode) -> Result<Vec<(&str, &mut YamlNode)>, ComposeError> {
    let location = node.location.clone();
    match &mut node.value {
        YamlValue::YamlMap(map) => Ok(map.iter_mut().collect()),
        YamlValue::Null => Ok(Vec::new()),
        YamlValue::List(_) => {
            let message = "begins a list; write each name without a `-` before it".to_owned();
            Err(ComposeError::new(location, message))
        }
        _ => Err(ComposeError::new(location, "needs a block with a name for each entry")),
    }
}

fn expand_service(service: &mut YamlMap) -> Result<(), ComposeError> {
    for (key, node) in service.iter_mut() {
        match key {
            "environment" | "labels" | "annotations" | "sysctls" => expand_pairs(node)?,
            "deploy" | "build" => {
                if let (Some(text), "build") = (node.text(), key) {
                    let context = node.with_text(text);
                    node.value = YamlValue::YamlMap([("context", context)].into_iter().collect());
                }
                for nested in ["labels", "args", "additional_contexts"] {
                    if let Some(nested) = node.map_mut().and_then(|map| map.get_mut(nested)) {
                        expand_pairs(nested)?;
                    }
                }
            }
            "depends_on" => expand_names(node, |name| {
                let condition = name.with_text("service_started");
                YamlValue::YamlMap([("condition", condition)].into_iter().collect())
            })?,
            "networks" => expand_names(node, |_| YamlValue::Null)?,
            "volumes" => expand_items(node, expand_volume)?,
            "ports" => expand_items(node, expand_port)?,
            "secrets" | "configs" => {
                expand_items(node, |text, node| Ok(build_map(node, &[("source", text)])))?
            }
            "env_file" => expand_items(node, |text, node| Ok(build_map(node, &[("path", text)])))?,
            "dns" | "dns_search" | "dns_opt" | "tmpfs" | "extra_hosts" | "links" | "expose"
            | "group_add" | "label_file" => {
                expand_hosts(node);
                expand_items(node, |text, _| Ok(YamlValue::Quoted(text.to_owned())))?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Builds a map from the key-value pairs. Its values get the source location of `node`.
fn build_map(node: &YamlNode, fields: &[(&str, &str)]) -> YamlValue {
    let entry = |(key, text): &(&str, &str)| {
        // Other Compose parsers require an unquoted number or boolean for these keys.
        let is_plain = ["read_only", "nocopy"].contains(key)
            || (*key == "target" && text.parse::<u16>().is_ok());
        let text = (*text).to_owned();
        let value = if is_plain { YamlValue::Plain(text) } else { YamlValue::Quoted(text) };
        ((*key).to_owned(), node.with_value(value))
    };
    YamlValue::YamlMap(fields.iter().map(entry).collect())
}

/// Converts `[A=1, B]` to `{A: 1, B: null}`.
fn expand_pairs(node: &mut YamlNode) -> Result<(), ComposeError> {
    let YamlValue::List(items) = &node.value else { return Ok(()) };
    let mut map = YamlMap::default();
    for item in items {
        let text = item.text().ok_or_else(|| item.error(pair_syntax_hint(item)))?;
        match text.split_once('=') {
            Some((key, value)) => map.insert(key.trim(), item.with_text(value)),
            None => map.insert(text.trim(), item.with_value(YamlValue::Null)),
        }
    }
    node.value = YamlValue::YamlMap(map);
    Ok(())
}

/// Returns the hint for a list item written as `- A: b`. The hint omits the value, which may be secret.
fn pair_syntax_hint(item: &YamlNode) -> String {
    let first = item.map().and_then(|map| map.iter().next());
    let key = first.map_or("KEY", |(key, _)| key);
    format!("write `- {key}=…`, or `{key}: …` without the `-`")
}

/// Converts `[a, b]` to `{a: …, b: …}`.
fn expand_names(
    node: &mut YamlNode,
    expand: impl Fn(&YamlNode) -> YamlValue,
) -> Result<(), ComposeError> {
    let YamlValue::List(items) = &node.value else { return Ok(()) };
    let mut map = YamlMap::default();
    for item in items {
        let name = item.text().ok_or_else(|| item.error("write a name"))?;
        map.insert(name, item.with_value(expand(item)));
    }
    node.value = YamlValue::YamlMap(map);
    Ok(())
}

/// Converts `{db: 10.0.0.5}` to `[db=10.0.0.5]`.
fn expand_hosts(node: &mut YamlNode) {
    let YamlValue::YamlMap(map) = &node.value else { return };
    let lines = map.iter().flat_map(|(name, address)| {
        let addresses = match &address.value {
            YamlValue::List(addresses) => addresses.clone(),
            _ => vec![address.clone()],
        };
        let line = |address: &YamlNode| {
            address.with_text(format!("{name}={}", address.text().unwrap_or_default()))
        };
        addresses.iter().map(line).collect::<Vec<_>>()
    });
    node.value = YamlValue::List(lines.collect());
}

/// Expands each string item of a list. A single string counts as a list with one item.
fn expand_items(
    node: &mut YamlNode,
    expand: impl Fn(&str, &YamlNode) -> Result<YamlValue, ComposeError>,
) -> Result<(), ComposeError> {
    if let Some(text) = node.text() {
        node.value = YamlValue::List(vec![node.with_text(text)]);
    }
    let YamlValue::List(items) = &mut node.value else { return Ok(()) };
    for item in items {
        // YAML parses `-item` as a string. No valid item of these lists begins with a dash.
        if item.text().is_some_and(|text| text.starts_with('-')) {
            return Err(item.error("a list item needs a blank behind its `-`"));
        }
        if let Some(text) = item.text() {
            item.value = expand(text, item)?;
        }
    }
    Ok(())
}

/// Expands `SOURCE:TARGET:OPTIONS`.
fn expand_volume(text: &str, node: &YamlNode) -> Result<YamlValue, ComposeError> {
    // The text `c:/data` mounts the volume `c`. So `c:/…` counts as a Windows path only if a further `:/TARGET`
    // follows.
    let is_windows = match text.as_bytes().get(1..3) {
        Some(b":\\") => true,
        Some(b":/") => text[2..].contains(":/"),
        _ => false,
    };
    if is_windows {
        let message = format!(
            "`{text}` begins with a path of Windows; write it relative to this file, such as ./data:/data"
        );
        return Err(node.error(message));
    }
    let fields: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match fields.as_slice() {
        [target] => ("", *target, ""),
        // `/data:ro` has no source.
        [target, options @ ("ro" | "rw")] => ("", *target, *options),
        [source, target] => (*source, *target, ""),
        [source, target, options] => (*source, *target, *options),
        _ => return Err(node.error(format!("`{text}` is not SOURCE:TARGET[:ro]"))),
    };
    if source.is_empty() && text.starts_with(':') {
        let message = format!("`{text}` has nothing before the colon; is a variable there unset?");
        return Err(node.error(message));
    }
    let is_path = source.starts_with(['.', '/', '~']);
    let kind = if is_path { "bind" } else { "volume" };
    let mut fields = vec![("type", kind), ("source", source), ("target", target)];
    fields.retain(|(_, text)| !text.is_empty());
    let (mut bind, mut volume) = (Vec::new(), Vec::new());
    for option in options.split(',') {
        match option {
            "ro" => fields.push(("read_only", "true")),
            "nocopy" => volume.push(("nocopy", "true")),
            "rslave" | "slave" | "rshared" | "shared" => bind.push(("propagation", option)),
            "z" | "Z" if is_path => bind.push(("selinux", option)),
            _ => {}
        }
    }
    let mut value = build_map(node, &fields);
    if let YamlValue::YamlMap(map) = &mut value {
        for (key, fields) in [("volume", volume), ("bind", bind)] {
            if !fields.is_empty() {
                map.insert(key, node.with_value(build_map(node, &fields)));
            }
        }
    }
    Ok(value)
}

/// Expands `[ADDRESS:][PUBLISHED:]TARGET[/PROTOCOL]`. Each port may be a range.
fn expand_port(text: &str, node: &YamlNode) -> Result<YamlValue, ComposeError> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (rest, target) = ports.rsplit_once(':').unwrap_or(("", ports));
    let (address, published) = rest.rsplit_once(':').unwrap_or(("", rest));
    let address = address.trim_start_matches('[').trim_end_matches(']');
    let mut fields = vec![
        ("host_ip", address),
        ("published", published),
        ("target", target),
        ("protocol", protocol),
    ];
    fields.retain(|(_, text)| !text.is_empty());
    Ok(build_map(node, &fields))
}
