//! Rewrites Traefik 1 labels to the syntax of Traefik 2 and 3. A segment is a named group of Traefik 1 labels, as in
//! `traefik.SEGMENT.port`.

use std::collections::BTreeMap;

use super::labels::TraefikLabel;

/// The property names that follow `traefik.` or a segment name.
const PROPERTIES: [&str; 5] = ["frontend", "backend", "port", "protocol", "weight"];

/// Converts Traefik 1 labels. Each segment gets its own router, service and middlewares.
pub fn convert_labels(service: &str, labels: &[TraefikLabel]) -> Vec<TraefikLabel> {
    let mut segments: BTreeMap<&str, BTreeMap<&str, &TraefikLabel>> = BTreeMap::new();
    for label in labels {
        let Some((segment, key)) = segment_and_key(&label.key) else { continue };
        segments.entry(segment).or_default().insert(key, label);
    }
    // If there are named segments, the labels without a segment only provide defaults for the named segments.
    let defaults = if segments.len() > 1 { segments.remove("") } else { None }.unwrap_or_default();
    let mut converted = Vec::new();
    for (segment, overrides) in segments {
        let mut properties = defaults.clone();
        properties.extend(overrides);
        let name = format!("{service}/{segment}").replace('.', "/").to_ascii_lowercase();
        converted.extend(convert_segment(&name, &properties));
    }
    converted
}

/// Splits a label key into the segment name, which may contain dots, and the property.
fn segment_and_key(key: &str) -> Option<(&str, &str)> {
    let words: Vec<&str> = key.split('.').collect();
    if let ["http" | "tcp" | "udp", "routers" | "services" | "middlewares", ..] = words[..] {
        return None;
    }
    let property_index = words.iter().position(|word| PROPERTIES.contains(word))?;
    let (segment, key) =
        key.split_at(words[..property_index].iter().map(|word| word.len() + 1).sum());
    Some((segment.trim_end_matches('.'), key))
}

fn convert_segment(name: &str, properties: &BTreeMap<&str, &TraefikLabel>) -> Vec<TraefikLabel> {
    let new_label = |source: &TraefikLabel, key: String, value: String| TraefikLabel {
        key,
        value,
        location: source.location.clone(),
    };
    let Some(rule) = properties.get("frontend.rule") else {
        // Without a rule, Traefik 1 generates a host name, which routes cannot reproduce. Create a router without a
        // rule, so that the user gets a notice.
        let router_label = |source: &&TraefikLabel| {
            new_label(source, format!("http.routers.{name}.service"), name.into())
        };
        return properties.values().take(1).map(router_label).collect();
    };
    let (mut converted, mut middlewares) = (Vec::new(), Vec::new());
    for (key, label) in properties {
        for (section, key, value) in convert_property(key, label) {
            let kind = key.split('.').next().unwrap_or_default();
            let object = match section {
                "middlewares" => format!("{name}/{kind}"),
                _ => name.to_owned(),
            };
            if section == "middlewares" && !middlewares.contains(&object) {
                middlewares.push(object.clone());
            }
            converted.push(new_label(label, format!("http.{section}.{object}.{key}"), value));
        }
    }
    let router_label =
        |key: &str, value| new_label(rule, format!("http.routers.{name}.{key}"), value);
    converted.extend([
        router_label("middlewares", middlewares.join(",")),
        router_label("service", name.to_owned()),
    ]);
    converted.push(new_label(rule, format!("http.services.{name}.loadbalancer"), String::new()));
    if !properties.contains_key("frontend.priority") {
        converted.push(router_label("priority", rule.value.len().to_string()));
    }
    converted
}

/// Returns the section, key and value of each equivalent Traefik 2 label. An unsupported property becomes an unknown
/// middleware, which prevents the route.
fn convert_property(key: &str, label: &TraefikLabel) -> Vec<(&'static str, String, String)> {
    let (section, key) = match key {
        "frontend.rule" => return convert_rule(&label.value),
        "frontend.entrypoints" => ("routers", "entrypoints"),
        "frontend.priority" => ("routers", "priority"),
        "port" => ("services", "loadbalancer.server.port"),
        "protocol" => ("services", "loadbalancer.server.scheme"),
        "frontend.passhostheader" => ("services", "loadbalancer.passhostheader"),
        "backend.loadbalancer.sticky" => ("services", "loadbalancer.sticky"),
        "backend.loadbalancer.stickiness" => ("services", "loadbalancer.sticky.cookie"),
        "frontend.auth.basic" => ("middlewares", "basicauth.users"),
        "frontend.auth.forward.address" => ("middlewares", "forwardauth.address"),
        "frontend.auth.forward.authresponseheaders" => {
            ("middlewares", "forwardauth.authresponseheaders")
        }
        "frontend.auth.forward.trustforwardheader" => {
            ("middlewares", "forwardauth.trustforwardheader")
        }
        "frontend.redirect.regex" => ("middlewares", "redirectregex.regex"),
        "frontend.redirect.replacement" => ("middlewares", "redirectregex.replacement"),
        "frontend.whitelist.sourcerange" | "frontend.whitelistsourcerange" => {
            ("middlewares", "ipallowlist.sourcerange")
        }
        "frontend.redirect.entrypoint" => {
            return vec![("middlewares", "redirectscheme.scheme".into(), "https".into())];
        }
        "frontend.headers.customrequestheaders" | "frontend.headers.customresponseheaders" => {
            let key = key.trim_start_matches("frontend.");
            let header = |pair: &str| {
                let (name, value) = pair.split_once(':')?;
                let key = format!("{key}.{}", name.trim().to_ascii_lowercase());
                Some(("middlewares", key, value.trim().to_owned()))
            };
            return label.value.split("||").filter_map(header).collect();
        }
        "frontend.whitelist.usexforwardedfor" | "frontend.passtlscert" if !label.is_true() => {
            return Vec::new();
        }
        "backend" | "weight" | "frontend.redirect.permanent" => return Vec::new(),
        _ if key.starts_with("backend.loadbalancer.")
            || key.starts_with("backend.healthcheck.") =>
        {
            return Vec::new();
        }
        _ => ("middlewares", key.split_once('.').map_or(key, |(_, rest)| rest)),
    };
    vec![(section, key.replace("auth.basic.", "basicauth."), label.value.clone())]
}

/// Converts a rule such as `Host:a,b;PathPrefix:/x`. Commas separate alternatives, and semicolons separate matchers
/// that must all match.
fn convert_rule(text: &str) -> Vec<(&'static str, String, String)> {
    let (mut matchers, mut converted) = (Vec::new(), Vec::new());
    for matcher in text.split(';').filter(|matcher| !matcher.trim().is_empty()) {
        let (name, arguments) = matcher.split_once(':').unwrap_or((matcher, ""));
        let mut name = name.trim();
        if name == "PathPrefixStrip" {
            name = "PathPrefix";
            converted.push((
                "middlewares",
                "stripprefix.prefixes".to_owned(),
                arguments.to_owned(),
            ));
        }
        let quoted: Vec<String> =
            arguments.split(',').map(|arg| format!("`{}`", arg.trim())).collect();
        matchers.push(format!("{name}({})", quoted.join(",")));
    }
    converted.push(("routers", "rule".to_owned(), matchers.join(" && ")));
    converted
}
