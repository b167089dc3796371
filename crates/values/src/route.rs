//! Parses and formats `--route NAME[/PATH][,key=value…]`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use cluster_model::validate;
use cluster_pb::types::v1::route::{Dns, Protocol, Tls};
use cluster_pb::types::v1::{ForwardAuth, Route};
use cluster_wire::ingress::{ip_ranges_from_pb, route_from_pb};

use super::{amount, duration, excerpt, parse_digits};

const ROUTE_KEYS: [&str; 17] = [
    "port",
    "strip",
    "redirect",
    "tls",
    "dns",
    "protocol",
    "timeout",
    "max-body",
    "sticky",
    "auth",
    "forward-auth",
    "auth-header",
    "auth-cookie",
    "allow",
    "compress",
    "request-header",
    "response-header",
];
const REPEATABLE_KEYS: [&str; 6] =
    ["auth", "auth-header", "auth-cookie", "allow", "request-header", "response-header"];

pub fn route(text: &str) -> Result<Route, String> {
    let fields = split_fields(text)?;
    let (first, pairs) = fields.split_first().ok_or("is empty")?;
    let mut route = parse_host_and_path(first)?;
    let mut seen_keys = Vec::new();
    for pair in pairs.iter().filter(|pair| !pair.trim().is_empty()) {
        let (raw_key, value) = match pair.split_once('=') {
            Some((key, value)) => (key.trim(), Some(value.trim())),
            None => (pair.trim(), None),
        };
        let lower = raw_key.to_ascii_lowercase();
        let known = ROUTE_KEYS.into_iter().find(|key| *key == lower);
        let key = known.ok_or_else(|| unknown_key_error(raw_key, seen_keys.last().copied()))?;
        if seen_keys.contains(&key) && !REPEATABLE_KEYS.contains(&key) {
            return Err(format!("`{key}` is given twice; keep one"));
        }
        seen_keys.push(key);
        set_option(&mut route, key, value)?;
    }
    if let Some(auth) = route.forward_auth.as_ref().filter(|auth| auth.service.is_empty()) {
        let item = if auth.headers.is_empty() { "cookie" } else { "header" };
        return Err(format!(
            "`auth-{item}` needs `forward-auth=SERVICE/PATH`, whose response has the {item}"
        ));
    }
    check(&route)?;
    Ok(route)
}

/// Returns whether the text is one of the options that follow a host, such as `strip` or `port=80`.
pub fn is_route_option(text: &str) -> bool {
    match text.split_once('=') {
        Some((key, _)) => ROUTE_KEYS.contains(&key),
        None => ["strip", "sticky", "compress"].contains(&text),
    }
}

/// Parses the host and path that identify a route, for `--route-rm`. Options are accepted and discarded, so that the
/// text that added a route also removes it.
pub fn route_identity(text: &str) -> Result<Route, String> {
    route(text).map(|Route { host, path, .. }| Route { host, path, ..Route::default() })
}

/// Parses and normalizes the host name of a route.
pub fn host(text: &str) -> Result<String, String> {
    // Check for a URL with a path first. Otherwise `parse_host_and_path` would suggest writing `host/path`, which is
    // not a valid host name either.
    let host_and_path = text.split_once("://").and_then(|(_, rest)| rest.split_once('/'));
    if let Some((host, _)) = host_and_path {
        return Err(format!("is about a whole host; write `{}`", excerpt(host)));
    }
    let route = parse_host_and_path(text)?;
    if route.path != "/" {
        return Err(format!("is about a whole host; write `{}`", excerpt(&route.host)));
    }
    check(&route).map(|()| route.host)
}

/// Parses an address range in CIDR notation, or a single address.
pub fn ip_range(text: &str) -> Result<String, String> {
    let ranges = ip_ranges_from_pb("", &[text.trim().to_owned()]).map_err(|error| error.problem)?;
    Ok(ranges.iter().map(ToString::to_string).collect())
}

/// Validates one route by the managers' rules.
pub fn check(route: &Route) -> Result<(), String> {
    let describe = |field: String, problem: String| match field.as_str() {
        "host" | "path" => problem,
        _ => format!("{field}: {problem}"),
    };
    let decoded =
        route_from_pb(route.clone()).map_err(|error| describe(error.field, error.problem))?;
    validate::route(&decoded).map_err(|invalid| describe(invalid.field, invalid.problem))
}

/// Returns the route's host and path.
pub fn route_name(route: &Route) -> String {
    format!("{}{}", route.host, route.path.trim_end_matches('/'))
}

/// Formats a route so that [`route`] parses it back to the same value.
pub fn format_route(route: &Route) -> String {
    let format_number = |key, value: Option<u64>, format_value: fn(u64) -> String| {
        value.map(|value| format!("{key}={}", format_value(value)))
    };
    let flag = |key: &str, is_on: bool| is_on.then(|| key.to_owned());
    let single_valued = [
        Some(route_name(route)),
        (route.port != 0).then(|| format!("port={}", route.port)),
        flag("strip", route.strip),
        (!route.redirect.is_empty()).then(|| format!("redirect={}", route.redirect)),
        flag("tls=internal", route.tls() == Tls::Internal),
        flag("tls=dns", route.dns_challenge),
        flag("tls=off", route.tls() == Tls::Off),
        flag("dns=proxied", route.dns() == Dns::Proxied),
        flag("dns=off", route.dns() == Dns::Off),
        flag("protocol=h2c", route.protocol() == Protocol::H2c),
        format_number("timeout", route.timeout_ms, |ms| {
            format_with_unit(ms, &[(3_600_000, "h"), (60_000, "m"), (1000, "s"), (1, "ms")])
        }),
        format_number("max-body", route.max_body_bytes, |bytes| {
            format_with_unit(bytes, &[(1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K"), (1, "")])
        }),
        flag("sticky", route.sticky),
        flag("compress", route.compress),
    ];
    let mut fields: Vec<String> = single_valued.into_iter().flatten().collect();
    fields.extend(route.auth.iter().map(|login| format!("auth={login}")));
    if let Some(auth) = &route.forward_auth {
        fields.push(format!("forward-auth={}", format_auth_address(auth)));
        fields.extend(auth.headers.iter().map(|name| format!("auth-header={name}")));
        fields.extend(auth.cookies.iter().map(|name| format!("auth-cookie={name}")));
    }
    fields.extend(route.allow.iter().map(|range| format!("allow={range}")));
    for (key, headers) in
        [("request-header", &route.request_headers), ("response-header", &route.response_headers)]
    {
        fields.extend(headers.iter().map(|(name, value)| format!("{key}={name}:{value}")));
    }
    let quoted = |field: String| {
        if field.contains([',', '"']) {
            format!("\"{}\"", field.replace('"', "\"\""))
        } else {
            field
        }
    };
    fields.into_iter().map(quoted).collect::<Vec<_>>().join(",")
}

/// Parses `SERVICE[:PORT][/PATH]`, the address of an authentication service.
pub fn auth_address(text: &str) -> Result<ForwardAuth, String> {
    const EXAMPLE: &str =
        "write a service of the cluster and a path, such as authelia:9091/api/authz/forward-auth";
    let (authority, path) = text.split_at(text.find(['/', '?']).unwrap_or(text.len()));
    let (service, port) = match authority.split_once(':') {
        Some((service, port)) => {
            (service, parse_digits::<u16>(port).filter(|port| *port > 0).ok_or(EXAMPLE)?)
        }
        None => (authority, 0),
    };
    if service.is_empty() {
        return Err(EXAMPLE.to_owned());
    }
    let path = if path.starts_with('/') { path.to_owned() } else { format!("/{path}") };
    Ok(ForwardAuth { service: service.to_owned(), port: port.into(), path, ..Default::default() })
}

pub fn format_auth_address(auth: &ForwardAuth) -> String {
    match auth.port {
        0 => format!("{}{}", auth.service, auth.path),
        port => format!("{}:{port}{}", auth.service, auth.path),
    }
}

/// Formats a value in the largest unit that represents it exactly.
fn format_with_unit(value: u64, units: &[(u64, &str)]) -> String {
    let largest = units.iter().find(|(size, _)| value >= *size && value.is_multiple_of(*size));
    largest.map_or(value.to_string(), |(size, unit)| format!("{}{unit}", value / size))
}

/// Splits at commas outside double quotes. Inside quotes, `""` is a literal quote, as in CSV.
fn split_fields(text: &str) -> Result<Vec<String>, String> {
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

fn parse_host_and_path(text: &str) -> Result<Route, String> {
    let text = text.trim();
    if let Some((scheme, rest)) = text.split_once("://") {
        let rest = excerpt(rest.trim_end_matches('/'));
        return Err(if scheme.eq_ignore_ascii_case("http") {
            format!("cannot have a scheme; write `{rest}`, or `{rest},tls=off` for plain HTTP")
        } else {
            format!("cannot have a scheme; write `{rest}`, which is served over HTTPS")
        });
    }
    let (host, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    if host.is_empty() || host.contains('=') {
        return Err("begins with a host, as in app.example.com/api,port=8080; `*` is any".into());
    }
    let host = normalize_host(host);
    if host.parse::<IpAddr>().is_err()
        && let Some((name, port)) = host.rsplit_once(':')
        && let Some(port) = parse_digits::<u16>(port)
    {
        let url = excerpt(&format!("{name}{path}"));
        return Err(format!(
            "is served on ports 80 and 443; for the container's port write `{url},port={port}`"
        ));
    }
    if let Some(parent) = path.strip_suffix('*') {
        let url = excerpt(&format!("{host}{}", parent.trim_end_matches(['*', '/'])));
        return Err(format!("a path matches all that is below it; write `{url}`"));
    }
    let path = match path.trim_end_matches('/') {
        "" => "/",
        path => path,
    };
    Ok(Route { host, path: path.to_owned(), ..Route::default() })
}

/// Normalizes a host as browsers do: a name is in lower case without a trailing dot, and an IP address has its shortest
/// form.
pub fn normalize_host(text: &str) -> String {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    match bare.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase(),
    }
}

fn set_option(route: &mut Route, key: &str, value: Option<&str>) -> Result<(), String> {
    let required = |example: &str| {
        let given = value.filter(|value| !value.is_empty());
        given.ok_or_else(|| format!("`{key}` needs a value, as in {key}={example}"))
    };
    let with_key = |problem: String| format!("{key}: {problem}");
    let invalid =
        |choices: &str| format!("{key} is {choices}, not `{}`", excerpt(value.unwrap_or_default()));
    let parse_flag = || match value.unwrap_or("true").to_ascii_lowercase().as_str() {
        "true" | "1" | "on" | "yes" => Ok(true),
        "false" | "0" | "off" | "no" => Ok(false),
        _ => Err(invalid("true or false")),
    };
    match key {
        "port" => {
            let port = parse_digits::<u16>(required("8080")?).filter(|port| *port > 0);
            route.port = port.ok_or_else(|| invalid("the container's, 1-65535"))?.into();
        }
        "strip" => route.strip = parse_flag()?,
        "sticky" => route.sticky = parse_flag()?,
        "compress" => route.compress = parse_flag()?,
        "redirect" => route.redirect = host(required("example.com")?).map_err(with_key)?,
        "tls" if required("off")?.eq_ignore_ascii_case("dns") => route.dns_challenge = true,
        "tls" => route.set_tls(match required("off")?.to_ascii_lowercase().as_str() {
            "auto" => Tls::Auto,
            "internal" => Tls::Internal,
            "off" => Tls::Off,
            _ => return Err(invalid("auto, dns, internal or off")),
        }),
        "dns" => route.set_dns(match required("proxied")?.to_ascii_lowercase().as_str() {
            "auto" => Dns::Auto,
            "proxied" => Dns::Proxied,
            "off" => Dns::Off,
            _ => return Err(invalid("auto, proxied or off")),
        }),
        "protocol" => route.set_protocol(match required("h2c")?.to_ascii_lowercase().as_str() {
            "http" => Protocol::Http,
            "h2c" => Protocol::H2c,
            _ => return Err(invalid("what tasks speak: http or h2c")),
        }),
        "timeout" => {
            route.timeout_ms = Some(duration::milliseconds(required("10m")?).map_err(with_key)?);
        }
        "max-body" => {
            let bytes = amount::bytes(required("10M")?);
            route.max_body_bytes = Some(bytes.map_err(|_| invalid("a size such as 10M"))?);
        }
        "auth" => route.auth.push(required("USER:HASH")?.to_owned()),
        "forward-auth" => {
            let address = auth_address(required("SERVICE/PATH")?).map_err(with_key)?;
            let ForwardAuth { headers, cookies, .. } =
                route.forward_auth.take().unwrap_or_default();
            route.forward_auth = Some(ForwardAuth { headers, cookies, ..address });
        }
        "auth-cookie" => {
            let name = required("_oauth2_proxy")?.to_owned();
            route.forward_auth.get_or_insert_default().cookies.push(name);
        }
        "auth-header" => {
            let name = required("Remote-User")?.to_ascii_lowercase();
            route.forward_auth.get_or_insert_default().headers.push(name);
        }
        "allow" => route.allow.push(ip_range(required("10.0.0.0/8")?).map_err(with_key)?),
        "request-header" => {
            add_header(required("NAME:VALUE")?, &mut route.request_headers).map_err(with_key)?;
        }
        _ => add_header(required("NAME:VALUE")?, &mut route.response_headers).map_err(with_key)?,
    }
    Ok(())
}

fn add_header(text: &str, headers: &mut BTreeMap<String, String>) -> Result<(), String> {
    let (name, value) = text.split_once(':').ok_or("is NAME:VALUE; NAME: alone removes it")?;
    let name = name.trim().to_ascii_lowercase();
    match headers.insert(name.clone(), value.trim().to_owned()) {
        Some(_) => Err(format!("`{}` is given twice; join its values", excerpt(&name))),
        None => Ok(()),
    }
}

/// Returns the error for an unknown key. `previous` is the preceding key, whose value may have been split at a comma.
fn unknown_key_error(key: &str, previous: Option<&str>) -> String {
    let lower = excerpt(key).to_ascii_lowercase();
    let nearest =
        ROUTE_KEYS.into_iter().map(|known| (strsim::osa_distance(&lower, known), known)).min();
    let advice = match (nearest.filter(|(distance, _)| *distance <= 1 + lower.len() / 4), previous)
    {
        (Some((_, similar)), _) => format!("did you mean `{similar}`?"),
        // The text may contain a password, so the error omits it.
        (None, Some("auth")) if key.contains(':') => {
            return "each login needs an `auth=` of its own".to_owned();
        }
        (None, Some("allow")) if ip_range(key).is_ok() => "each range needs an `allow=`".to_owned(),
        (None, Some("auth-cookie")) => "each cookie needs an `auth-cookie=`".to_owned(),
        (None, Some("auth-header")) => "each header needs an `auth-header=`".to_owned(),
        (None, Some(header)) if header.ends_with("-header") => {
            format!("a value with commas needs quotes, as in \"{header}=Vary:Origin,Accept\"")
        }
        (None, _) if key.contains('.') => "each host needs a route of its own".to_owned(),
        (None, _) => format!("use {}", ROUTE_KEYS.join(", ")),
    };
    format!("`{}` is no key of a route; {advice}", excerpt(key))
}

#[cfg(test)]
mod tests;
