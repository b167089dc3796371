//! `--route NAME[/PATH][,key=value…]`, read and written.

use std::collections::BTreeMap;
use std::net::IpAddr;

use cluster_model::validate;
use cluster_pb::types::v1::Route;
use cluster_pb::types::v1::route::{Protocol, Tls};
use cluster_wire::ingress::{ranges_from_pb, route_from_pb};

use super::{amount, digits, duration, shown};

const KEYS: [&str; 13] = [
    "port",
    "strip",
    "redirect",
    "tls",
    "protocol",
    "timeout",
    "max-body",
    "sticky",
    "auth",
    "allow",
    "compress",
    "request-header",
    "response-header",
];
const REPEATABLE: [&str; 4] = ["auth", "allow", "request-header", "response-header"];

pub fn route(text: &str) -> Result<Route, String> {
    let fields = fields(text)?;
    let (first, pairs) = fields.split_first().ok_or("is empty")?;
    let mut route = host_and_path(first)?;
    let mut given = Vec::new();
    for pair in pairs.iter().filter(|pair| !pair.trim().is_empty()) {
        let (typed, value) = match pair.split_once('=') {
            Some((key, value)) => (key.trim(), Some(value.trim())),
            None => (pair.trim(), None),
        };
        let lower = typed.to_ascii_lowercase();
        let known = KEYS.into_iter().find(|key| *key == lower);
        let key = known.ok_or_else(|| unknown(typed, given.last().copied()))?;
        if given.contains(&key) && !REPEATABLE.contains(&key) {
            return Err(format!("`{key}` is given twice; keep one"));
        }
        given.push(key);
        set(&mut route, key, value)?;
    }
    check(&route)?;
    Ok(route)
}

/// Whether a text is one of the keys that follow a host, such as `strip` or `port=80`.
pub fn is_key(text: &str) -> bool {
    match text.split_once('=') {
        Some((key, _)) => KEYS.contains(&key),
        None => ["strip", "sticky", "compress"].contains(&text),
    }
}

/// What a route is known by, as for `--route-rm`. Keys may follow, so that the text which added a route removes it.
pub fn place(text: &str) -> Result<Route, String> {
    route(text).map(|Route { host, path, .. }| Route { host, path, ..Route::default() })
}

/// A host as routes name it.
pub fn host(text: &str) -> Result<String, String> {
    // Or the advice to leave the scheme out would keep a path.
    let origin = text.split_once("://").and_then(|(_, rest)| rest.split_once('/'));
    if let Some((host, _)) = origin {
        return Err(format!("is about a whole host; write `{}`", shown(host)));
    }
    let route = host_and_path(text)?;
    if route.path != "/" {
        return Err(format!("is about a whole host; write `{}`", shown(&route.host)));
    }
    check(&route).map(|()| route.host)
}

/// An address range in CIDR notation, or one address.
pub fn range(text: &str) -> Result<String, String> {
    let ranges = ranges_from_pb("", &[text.trim().to_owned()]).map_err(|error| error.problem)?;
    Ok(ranges.iter().map(ToString::to_string).collect())
}

/// The managers' rules for one route.
pub fn check(route: &Route) -> Result<(), String> {
    let said = |field: String, problem: String| match field.as_str() {
        "host" | "path" => problem,
        _ => format!("{field}: {problem}"),
    };
    let read = route_from_pb(route.clone()).map_err(|error| said(error.field, error.problem))?;
    validate::route(&read).map_err(|invalid| said(invalid.field, invalid.problem))
}

/// Host and path.
pub fn name(route: &Route) -> String {
    format!("{}{}", route.host, route.path.trim_end_matches('/'))
}

/// The text that [`route`] reads as this one.
pub fn written(route: &Route) -> String {
    let number = |key, value: Option<u64>, text: fn(u64) -> String| {
        value.map(|value| format!("{key}={}", text(value)))
    };
    let switch = |key: &str, is_on: bool| is_on.then(|| key.to_owned());
    let single = [
        Some(name(route)),
        (route.port != 0).then(|| format!("port={}", route.port)),
        switch("strip", route.strip),
        (!route.redirect.is_empty()).then(|| format!("redirect={}", route.redirect)),
        switch("tls=internal", route.tls() == Tls::Internal),
        switch("tls=off", route.tls() == Tls::Off),
        switch("protocol=h2c", route.protocol() == Protocol::H2c),
        number("timeout", route.timeout_ms, |ms| {
            in_units(ms, &[(3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")])
        }),
        number("max-body", route.max_body_bytes, |bytes| {
            in_units(bytes, &[(1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K"), (1, "")])
        }),
        switch("sticky", route.sticky),
        switch("compress", route.compress),
    ];
    let mut fields: Vec<String> = single.into_iter().flatten().collect();
    fields.extend(route.auth.iter().map(|login| format!("auth={login}")));
    fields.extend(route.allow.iter().map(|range| format!("allow={range}")));
    for (key, headers) in
        [("request-header", &route.request_headers), ("response-header", &route.response_headers)]
    {
        fields.extend(headers.iter().map(|(name, value)| format!("{key}={name}:{value}")));
    }
    let quoted = |field: String| match field.contains([',', '"']) {
        true => format!("\"{}\"", field.replace('"', "\"\"")),
        false => field,
    };
    fields.into_iter().map(quoted).collect::<Vec<_>>().join(",")
}

/// In the largest unit that loses nothing.
fn in_units(value: u64, units: &[(u64, &str)]) -> String {
    let fitting = units.iter().find(|(size, _)| value >= *size && value.is_multiple_of(*size));
    fitting.map_or(value.to_string(), |(size, unit)| format!("{}{unit}", value / size))
}

/// Splits at commas outside of double quotes. Inside of them, two quotes are one, as in CSV.
fn fields(text: &str) -> Result<Vec<String>, String> {
    let (mut fields, mut field, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '"' if is_quoted && characters.next_if_eq(&'"').is_some() => field.push('"'),
            '"' => is_quoted = !is_quoted,
            ',' if !is_quoted => fields.push(std::mem::take(&mut field)),
            other => field.push(other),
        }
    }
    fields.push(field);
    if is_quoted { Err("lacks a closing quote".to_owned()) } else { Ok(fields) }
}

fn host_and_path(text: &str) -> Result<Route, String> {
    let text = text.trim();
    if let Some((scheme, rest)) = text.split_once("://") {
        let rest = shown(rest.trim_end_matches('/'));
        return Err(match scheme.eq_ignore_ascii_case("http") {
            true => format!("has no scheme; write `{rest}`, or `{rest},tls=off` for plain HTTP"),
            false => format!("has no scheme; write `{rest}`, which is served over HTTPS"),
        });
    }
    let (host, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    if host.is_empty() || host.contains('=') {
        return Err("begins with a host, as in app.example.com/api,port=8080; `*` is any".into());
    }
    let host = tidy_host(host);
    if host.parse::<IpAddr>().is_err()
        && let Some((name, port)) = host.rsplit_once(':')
        && let Some(port) = digits::<u16>(port)
    {
        let place = shown(&format!("{name}{path}"));
        return Err(format!(
            "is served on ports 80 and 443; for the container's port write `{place},port={port}`"
        ));
    }
    if let Some(above) = path.strip_suffix('*') {
        let place = shown(&format!("{host}{}", above.trim_end_matches(['*', '/'])));
        return Err(format!("a path matches all that is below it; write `{place}`"));
    }
    let path = match path.trim_end_matches('/') {
        "" => "/",
        path => path,
    };
    Ok(Route { host, path: path.to_owned(), ..Route::default() })
}

/// As browsers send it: in lower case, without DNS's dot at the end; an address in its shortest form.
pub fn tidy_host(text: &str) -> String {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    match bare.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase(),
    }
}

fn set(route: &mut Route, key: &str, value: Option<&str>) -> Result<(), String> {
    let needed = |example: &str| {
        let given = value.filter(|value| !value.is_empty());
        given.ok_or_else(|| format!("`{key}` needs a value, as in {key}={example}"))
    };
    let of_key = |problem: String| format!("{key}: {problem}");
    let wrong =
        |choices: &str| format!("{key} is {choices}, not `{}`", shown(value.unwrap_or_default()));
    let switch = || match value.unwrap_or("true").to_ascii_lowercase().as_str() {
        "true" | "1" | "on" | "yes" => Ok(true),
        "false" | "0" | "off" | "no" => Ok(false),
        _ => Err(wrong("true or false")),
    };
    match key {
        "port" => {
            let port = digits::<u16>(needed("8080")?).filter(|port| *port > 0);
            route.port = port.ok_or_else(|| wrong("the container's, 1-65535"))?.into();
        }
        "strip" => route.strip = switch()?,
        "sticky" => route.sticky = switch()?,
        "compress" => route.compress = switch()?,
        "redirect" => route.redirect = host(needed("example.com")?).map_err(of_key)?,
        "tls" => route.set_tls(match needed("off")?.to_ascii_lowercase().as_str() {
            "auto" => Tls::Auto,
            "internal" => Tls::Internal,
            "off" => Tls::Off,
            _ => return Err(wrong("auto, internal or off")),
        }),
        "protocol" => route.set_protocol(match needed("h2c")?.to_ascii_lowercase().as_str() {
            "http" => Protocol::Http,
            "h2c" => Protocol::H2c,
            _ => return Err(wrong("what tasks speak: http or h2c")),
        }),
        "timeout" => {
            route.timeout_ms = Some(duration::milliseconds(needed("10m")?).map_err(of_key)?);
        }
        "max-body" => {
            let bytes = amount::bytes(needed("10M")?);
            route.max_body_bytes = Some(bytes.map_err(|_| wrong("a size such as 10M"))?);
        }
        "auth" => route.auth.push(needed("USER:HASH")?.to_owned()),
        "allow" => route.allow.push(range(needed("10.0.0.0/8")?).map_err(of_key)?),
        "request-header" => {
            header(needed("NAME:VALUE")?, &mut route.request_headers).map_err(of_key)?;
        }
        _ => header(needed("NAME:VALUE")?, &mut route.response_headers).map_err(of_key)?,
    }
    Ok(())
}

fn header(text: &str, headers: &mut BTreeMap<String, String>) -> Result<(), String> {
    let (name, value) = text.split_once(':').ok_or("is NAME:VALUE; NAME: alone removes it")?;
    let name = name.trim().to_ascii_lowercase();
    match headers.insert(name.clone(), value.trim().to_owned()) {
        Some(_) => Err(format!("`{}` is given twice; join its values", shown(&name))),
        None => Ok(()),
    }
}

/// `before`: the key in front of it, of whose value it may be the rest.
fn unknown(key: &str, before: Option<&str>) -> String {
    let lower = shown(key).to_ascii_lowercase();
    let nearest = KEYS.into_iter().map(|known| (strsim::osa_distance(&lower, known), known)).min();
    let advice = match (nearest.filter(|(distance, _)| *distance <= 1 + lower.len() / 4), before) {
        (Some((_, near)), _) => format!("did you mean `{near}`?"),
        // It may be a user with a password.
        (None, Some("auth")) if key.contains(':') => {
            return "each login needs an `auth=` of its own".to_owned();
        }
        (None, Some("allow")) if range(key).is_ok() => "each range needs an `allow=`".to_owned(),
        (None, Some(header)) if header.ends_with("-header") => {
            format!("a value with commas needs quotes, as in \"{header}=Vary:Origin,Accept\"")
        }
        (None, _) if key.contains('.') => "each host needs a route of its own".to_owned(),
        (None, _) => format!("use {}", KEYS.join(", ")),
    };
    format!("`{}` is no key of a route; {advice}", shown(key))
}

#[cfg(test)]
mod tests;
