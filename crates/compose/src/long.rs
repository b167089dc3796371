//! Short forms become long ones, so that files can be put together key by key, and readers know one form.

use crate::node::{Map, Node, Problem, Value};

/// All of a file.
pub fn file(root: &mut Map) -> Result<(), Problem> {
    if let Some(services) = root.get_mut("services") {
        let mut before: Option<String> = None;
        for (name, node) in entries(services)? {
            let empty = node.is_null().then(|| name.to_owned());
            match &mut node.value {
                Value::Map(map) => service(map)?,
                // Says nothing new of a service that another file has.
                Value::Null => {}
                _ if before.is_some() => {
                    let service = before.unwrap_or_default();
                    let problem = format!(
                        "services.{name}: stands where names of services do; indent `{name}` below `{service}`"
                    );
                    return Err(node.problem(problem));
                }
                _ => {
                    return Err(node.problem(format!(
                        "services.{name}: is no block of keys, such as `image: nginx`"
                    )));
                }
            }
            before = empty;
        }
    }
    for kind in ["networks", "volumes", "secrets", "configs"] {
        let Some(objects) = root.get_mut(kind) else { continue };
        for (_, node) in entries(objects)? {
            let Value::Map(object) = &mut node.value else { continue };
            if let Some(labels) = object.get_mut("labels") {
                pairs(labels)?;
            }
            // As Compose files of version 2 have it.
            let old_name =
                object.get("external").and_then(Node::map).map(|old| old.get("name").cloned());
            if let (Some(name), Some(external)) = (old_name, object.get("external").cloned()) {
                object.put("external", external.made(Value::Plain("true".to_owned())));
                if let Some(name) = name {
                    object.put("name", name);
                }
            }
        }
    }
    Ok(())
}

/// The parts of a block; a list or text is refused.
fn entries(node: &mut Node) -> Result<Vec<(&str, &mut Node)>, Problem> {
    let place = node.place.clone();
    match &mut node.value {
        Value::Map(map) => Ok(map.iter_mut().collect()),
        Value::Null => Ok(Vec::new()),
        Value::List(_) => {
            let problem = "begins a list; write each name without a `-` before it".to_owned();
            Err(Problem::new(place, problem))
        }
        _ => Err(Problem::new(place, "needs a block with a name for each part")),
    }
}

fn service(service: &mut Map) -> Result<(), Problem> {
    for (key, node) in service.iter_mut() {
        match key {
            "environment" | "labels" | "annotations" | "sysctls" => pairs(node)?,
            "deploy" | "build" => {
                if let (Some(text), "build") = (node.text(), key) {
                    let context = node.made_text(text);
                    node.value = Value::Map([("context", context)].into_iter().collect());
                }
                for inner in ["labels", "args", "additional_contexts"] {
                    if let Some(inner) = node.map_mut().and_then(|map| map.get_mut(inner)) {
                        pairs(inner)?;
                    }
                }
            }
            "depends_on" => named(node, |name| {
                let condition = name.made_text("service_started");
                Value::Map([("condition", condition)].into_iter().collect())
            })?,
            "networks" => named(node, |_| Value::Null)?,
            "volumes" => each(node, volume)?,
            "ports" => each(node, port)?,
            "secrets" | "configs" => each(node, |text, node| Ok(block(node, &[("source", text)])))?,
            "env_file" => each(node, |text, node| Ok(block(node, &[("path", text)])))?,
            "dns" | "dns_search" | "dns_opt" | "tmpfs" | "extra_hosts" | "links" | "expose"
            | "group_add" | "label_file" => {
                hosts(node);
                each(node, |text, _| Ok(Value::Quoted(text.to_owned())))?;
            }
            _ => {}
        }
    }
    Ok(())
}

fn block(node: &Node, parts: &[(&str, &str)]) -> Value {
    let part = |(key, text): &(&str, &str)| {
        // Other readers of Compose files want a number and a switch there.
        let is_plain = ["read_only", "nocopy"].contains(key)
            || (*key == "target" && text.parse::<u16>().is_ok());
        let text = (*text).to_owned();
        let value = if is_plain { Value::Plain(text) } else { Value::Quoted(text) };
        ((*key).to_owned(), node.made(value))
    };
    Value::Map(parts.iter().map(part).collect())
}

/// `[A=1, B]` as `{A: 1, B: null}`.
fn pairs(node: &mut Node) -> Result<(), Problem> {
    let Value::List(items) = &node.value else { return Ok(()) };
    let mut map = Map::default();
    for item in items {
        let text = item.text().ok_or_else(|| item.problem(as_pair(item)))?;
        match text.split_once('=') {
            Some((key, value)) => map.put(key.trim(), item.made_text(value)),
            None => map.put(text.trim(), item.made(Value::Null)),
        }
    }
    node.value = Value::Map(map);
    Ok(())
}

/// What to write in place of `- A: b`; the value may be nobody else's business.
fn as_pair(item: &Node) -> String {
    let first = item.map().and_then(|map| map.iter().next());
    let key = first.map_or("KEY", |(key, _)| key);
    format!("write `- {key}=…`, or `{key}: …` without the `-`")
}

/// `[a, b]` as `{a: …, b: …}`.
fn named(node: &mut Node, make: impl Fn(&Node) -> Value) -> Result<(), Problem> {
    let Value::List(items) = &node.value else { return Ok(()) };
    let mut map = Map::default();
    for item in items {
        let name = item.text().ok_or_else(|| item.problem("write a name"))?;
        map.put(name, item.made(make(item)));
    }
    node.value = Value::Map(map);
    Ok(())
}

/// `{db: 10.0.0.5}` as `[db=10.0.0.5]`.
fn hosts(node: &mut Node) {
    let Value::Map(map) = &node.value else { return };
    let lines = map.iter().flat_map(|(name, address)| {
        let addresses = match &address.value {
            Value::List(addresses) => addresses.clone(),
            _ => vec![address.clone()],
        };
        let line = |address: &Node| {
            address.made_text(format!("{name}={}", address.text().unwrap_or_default()))
        };
        addresses.iter().map(line).collect::<Vec<_>>()
    });
    node.value = Value::List(lines.collect());
}

/// One text stands for a list of one.
fn each(
    node: &mut Node,
    make: impl Fn(&str, &Node) -> Result<Value, Problem>,
) -> Result<(), Problem> {
    if let Some(text) = node.text() {
        node.value = Value::List(vec![node.made_text(text)]);
    }
    let Value::List(items) = &mut node.value else { return Ok(()) };
    for item in items {
        // Read as a text, which no part of these lists begins with.
        if item.text().is_some_and(|text| text.starts_with('-')) {
            return Err(item.problem("a part of a list needs a blank behind its `-`"));
        }
        if let Some(text) = item.text() {
            item.value = make(text, item)?;
        }
    }
    Ok(())
}

/// `SOURCE:TARGET:OPTIONS`.
fn volume(text: &str, node: &Node) -> Result<Value, Problem> {
    // A volume may well have a name of one letter: `c:/data` alone is one.
    let is_windows = match text.as_bytes().get(1..3) {
        Some(b":\\") => true,
        Some(b":/") => text[2..].contains(":/"),
        _ => false,
    };
    if is_windows {
        let problem = format!(
            "`{text}` begins with a path of Windows; write it relative to this file, such as ./data:/data"
        );
        return Err(node.problem(problem));
    }
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts.as_slice() {
        [target] => ("", *target, ""),
        // `/data:ro` has no source.
        [target, options @ ("ro" | "rw")] => ("", *target, *options),
        [source, target] => (*source, *target, ""),
        [source, target, options] => (*source, *target, *options),
        _ => return Err(node.problem(format!("`{text}` is not SOURCE:TARGET[:ro]"))),
    };
    if source.is_empty() && text.starts_with(':') {
        let problem = format!(
            "`{text}` has nothing before the colon; is the variable set that stands there?"
        );
        return Err(node.problem(problem));
    }
    let is_path = source.starts_with(['.', '/', '~']);
    let kind = if is_path { "bind" } else { "volume" };
    let mut parts = vec![("type", kind), ("source", source), ("target", target)];
    parts.retain(|(_, text)| !text.is_empty());
    let mut inner: Vec<(&str, [(&str, &str); 1])> = Vec::new();
    for option in options.split(',') {
        match option {
            "ro" => parts.push(("read_only", "true")),
            "nocopy" => inner.push(("volume", [("nocopy", "true")])),
            "rslave" | "slave" | "rshared" | "shared" => {
                inner.push(("bind", [("propagation", option)]));
            }
            _ => {}
        }
    }
    let mut value = block(node, &parts);
    if let Value::Map(map) = &mut value {
        for (key, parts) in &inner {
            map.put(*key, node.made(block(node, parts)));
        }
    }
    Ok(value)
}

/// `[ADDRESS:][PUBLISHED:]TARGET[/PROTOCOL]`; each port may be a range.
fn port(text: &str, node: &Node) -> Result<Value, Problem> {
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (rest, target) = ports.rsplit_once(':').unwrap_or(("", ports));
    let (address, published) = rest.rsplit_once(':').unwrap_or(("", rest));
    let address = address.trim_start_matches('[').trim_end_matches(']');
    let mut parts = vec![
        ("host_ip", address),
        ("published", published),
        ("target", target),
        ("protocol", protocol),
    ];
    parts.retain(|(_, text)| !text.is_empty());
    Ok(block(node, &parts))
}
