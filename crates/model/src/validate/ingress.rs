//! Validation of routes, request-based autoscaling and the ingress settings.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{
    DAY_MS, LIST_MAX, REPLICAS_MAX, TEXT_MAX, ValidationError, check_duration, excerpt, invalid,
};
use crate::ingress::dns::{DnsProvider, DnsSettings};
use crate::ingress::{
    AcmeDnsSettings, AutoscalePolicy, ForwardAuth, IngressSettings, Route, RouteTls, RoutingSpec,
};
use crate::spec::{ServiceMode, ServiceSpec};

/// Maximum number of routes of one service.
const ROUTES_MAX: usize = 1_000;
/// Maximum total size of a service's routes, so that they fit into one message to a worker.
const ROUTING_BYTES_MAX: usize = 512 * 1024;
const PATH_MAX: usize = 1024;
const CA_BYTES_MAX: usize = 64 * 1024;
/// With a higher cost, each wrong password would take seconds of CPU time.
const BCRYPT_COST_MAX: u8 = 14;
const SLEEP_AFTER_MIN_MS: u64 = 10_000;
/// Headers that describe one connection or frame its messages. Only the ingress may set them.
const CONNECTION_HEADERS: [&str; 10] = [
    "connection",
    "content-length",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

pub fn routing(spec: &ServiceSpec, routing: &RoutingSpec) -> Result<(), ValidationError> {
    let routes = &routing.routes;
    if routes.len() > ROUTES_MAX
        || routes.iter().map(estimated_size).sum::<usize>() > ROUTING_BYTES_MAX
    {
        let kib = ROUTING_BYTES_MAX / 1024;
        return invalid(
            "routes",
            format!("a service has at most {ROUTES_MAX}, of {kib} KiB in all"),
        );
    }
    if !routes.is_empty() && (spec.mode.is_job() || spec.job.schedule.is_some()) {
        return invalid("routes", "jobs take no requests; use a replicated or global service");
    }
    if !routes.is_empty() && spec.task.container.options.lacks_cluster_network() {
        return invalid("routes", "need a service with a network of its own, not `host` or `none`");
    }
    let mut by_host: BTreeMap<&str, Vec<&Route>> = BTreeMap::new();
    for (index, new) in routes.iter().enumerate() {
        let field = format!("routes[{index}]");
        route(new).or_else(|error| invalid(format!("{field}.{}", error.field), error.problem))?;
        let earlier = by_host.entry(&new.host).or_default();
        if earlier.iter().any(|other| other.path == new.path) {
            return invalid(field, format!("`{new}` is there twice; put its keys into one route"));
        }
        if let Some(other) =
            earlier.iter().find(|previous| previous.effective_tls() != new.effective_tls())
        {
            let problem =
                format!("differs from that of `{other}`; all routes of a host need the same");
            return invalid(format!("{field}.tls"), problem);
        }
        earlier.push(new);
    }
    routing.scaling.map_or(Ok(()), |autoscaling| check_autoscaling(spec, routes, autoscaling))
}

/// Validates the route of the shared console or of the API host.
pub fn manager_route(field: &str, own: &Route) -> Result<(), ValidationError> {
    route(own).or_else(|error| invalid(format!("{field}.{}", error.field), error.problem))?;
    if own.host.starts_with('*') || !own.host.contains('.') || !own.is_https() {
        return invalid(
            field,
            "needs HTTPS and one host name, such as console.example.com; `none` turns it off",
        );
    }
    if *own
        != (Route {
            tls: own.tls,
            dns_challenge: own.dns_challenge,
            dns: own.dns,
            allow: own.allow.clone(),
            ..Route::new(&own.host)
        })
    {
        return invalid(field, "takes no path or port, and only the keys tls=, dns= and allow=");
    }
    Ok(())
}

fn estimated_size(route: &Route) -> usize {
    let headers = route.request_headers.iter().chain(&route.response_headers);
    let texts = headers.flat_map(|(name, value)| [name, value]).chain(&route.auth);
    let texts = texts.chain([&route.host, &route.path]).chain(&route.redirect);
    let auth = route.forward_auth.iter();
    let texts = texts
        .chain(auth.flat_map(|auth| [&auth.service, &auth.path].into_iter().chain(&auth.headers)));
    texts.map(|text| text.len() + 8).sum::<usize>() + route.allow.len() * 48
}

fn check_autoscaling(
    spec: &ServiceSpec,
    routes: &[Route],
    scaling: AutoscalePolicy,
) -> Result<(), ValidationError> {
    let AutoscalePolicy {
        min_replicas: min,
        max_replicas: max,
        requests_per_replica,
        sleep_after_ms,
    } = scaling;
    if !matches!(spec.mode, ServiceMode::Replicated { .. }) {
        return invalid("scaling", "only replicated services have a number of replicas");
    }
    if routes.iter().all(|route| route.redirect.is_some()) {
        let problem = "counts the requests of routes other than redirects, and there is none; add one with --route, or \
                       give --replicas one number";
        return invalid("scaling", problem);
    }
    if max == 0 || min > max || max > REPLICAS_MAX {
        let problem =
            format!("{min}..{max} is no range within 0..{REPLICAS_MAX}; write for example 2..10");
        return invalid("scaling.replicas", problem);
    }
    if requests_per_replica == 0 {
        return invalid("scaling.requests_per_replica", "is 0; write for example --per-replica 50");
    }
    if !scaling.can_sleep() {
        return match sleep_after_ms {
            0 => Ok(()),
            _ => invalid(
                "scaling.sleep_after",
                "needs a range of replicas that begins at 0, such as 0..1",
            ),
        };
    }
    if !spec.ports.is_empty() || !spec.task.host_ports.is_empty() {
        let problem = "only routes wake a sleeping service, and this one also publishes a port; remove \
                       the port, or begin the range at 1";
        return invalid("scaling.replicas", problem);
    }
    check_duration(
        "scaling.sleep_after",
        scaling.idle_timeout_ms(),
        SLEEP_AFTER_MIN_MS,
        365 * DAY_MS,
        "15m",
    )
}

/// Validates a single route. Errors name the fields by their keys in `--route`.
pub fn route(route: &Route) -> Result<(), ValidationError> {
    host("host", &route.host)?;
    check_path(&route.path)?;
    if route.dns_challenge && route.tls != RouteTls::Auto {
        return invalid("tls", "a DNS challenge is only for certificates of the ACME server");
    }
    if (route.tls == RouteTls::Internal || route.dns_challenge) && !route.is_https() {
        return invalid("tls", format!("`{}` is served in clear only; leave this out", route.host));
    }
    route.forward_auth.iter().try_for_each(check_forward_auth)?;
    if let Some(target) = &route.redirect {
        host("redirect", target)?;
        if target.starts_with('*') || *target == route.host {
            return invalid("redirect", "must be another host, such as example.com");
        }
    }
    if let Some(ms) = route.timeout_ms {
        check_duration("timeout", ms, 100, 7 * DAY_MS, "10m")?;
    }
    let lengths = [
        ("auth", route.auth.len()),
        ("allow", route.allow.len()),
        ("request-header", route.request_headers.len()),
        ("response-header", route.response_headers.len()),
    ];
    if let Some((field, length)) = lengths.into_iter().find(|(_, length)| *length > LIST_MAX) {
        return invalid(field, format!("has {length} entries; at most {LIST_MAX}"));
    }
    route.auth.iter().try_for_each(|entry| check_htpasswd_entry(entry))?;
    check_headers("request-header", &route.request_headers)?;
    if route.request_headers.get("host").is_some_and(|host| host.trim().is_empty()) {
        let problem =
            "`host` cannot be removed, since HTTP requires it; give it a value or leave it out";
        return invalid("request-header", problem);
    }
    check_headers("response-header", &route.response_headers)
}

fn check_forward_auth(auth: &ForwardAuth) -> Result<(), ValidationError> {
    super::name("forward-auth", &auth.service)?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:@/?%".contains(c);
    if !auth.path.starts_with('/')
        || auth.path.len() > PATH_MAX
        || !auth.path.chars().all(is_allowed)
    {
        let problem = format!(
            "`{}` is not the path and query of a URL; write for example /api/verify",
            excerpt(&auth.path)
        );
        return invalid("forward-auth", problem);
    }
    if auth.headers.len() > LIST_MAX {
        return invalid(
            "auth-header",
            format!("has {} entries; at most {LIST_MAX}", auth.headers.len()),
        );
    }
    if auth.cookies.len() > LIST_MAX {
        return invalid(
            "auth-cookie",
            format!("has {} entries; at most {LIST_MAX}", auth.cookies.len()),
        );
    }
    let is_token = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
    if let Some(name) = auth
        .cookies
        .iter()
        .find(|name| name.is_empty() || name.len() > PATH_MAX || !name.chars().all(is_token))
    {
        return invalid(
            "auth-cookie",
            format!(
                "`{}` is not the name of a cookie; write for example _oauth2_proxy",
                excerpt(name)
            ),
        );
    }
    if auth.headers.iter().any(|name| name == "host") {
        return invalid("auth-header", "`host` cannot be replaced; leave it out");
    }
    let names = auth.headers.iter().map(|name| (name.clone(), String::new()));
    check_headers("auth-header", &names.collect())
}

/// Validates the host of a route: a name, a wildcard or an IP address.
pub fn host(field: &str, host: &str) -> Result<(), ValidationError> {
    let is_ip_address = host.parse::<IpAddr>().is_ok_and(|address| address.to_string() == host);
    if host == "*" || is_ip_address {
        return Ok(());
    }
    let name = host.strip_prefix("*.").unwrap_or(host);
    let is_label = |label: &str| {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
        (1..=63).contains(&label.len())
            && label.chars().all(is_allowed)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    // Browsers interpret a name whose last label is a number as an IPv4 address.
    let ends_in_number = name.rsplit('.').take(1).flat_map(str::chars).all(|c| c.is_ascii_digit());
    let advice = match () {
        () if host.len() <= 253 && name.split('.').all(is_label) && !ends_in_number => {
            return Ok(());
        }
        () if host.contains("://") => "leave the scheme out",
        () if host.contains(':') => {
            "routes are served on 80 and 443; the container's is `,port=8080`"
        }
        () if !host.is_ascii() => "write it in punycode (xn--…), as DNS has it",
        () if name.contains('*') => "a wildcard is one whole first label, as in *.example.com",
        () => "write for example app.example.com, in lower case",
    };
    invalid(field, format!("`{}` is no host name; {advice}", excerpt(host)))
}

fn check_path(path: &str) -> Result<(), ValidationError> {
    // These are the characters that RFC 3986 allows in a path segment, except for percent escapes and `;` parameters,
    // which applications interpret inconsistently.
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~!$&'()+,=:@".contains(c);
    let is_segment =
        |segment: &str| !["", ".", ".."].contains(&segment) && segment.chars().all(is_allowed);
    let has_valid_segments =
        path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_segment));
    if path == "/" || has_valid_segments && path.len() <= PATH_MAX {
        return Ok(());
    }
    let problem = format!(
        "`{}` is no path of a route; write whole segments such as /api/v1, which match all below them",
        excerpt(path)
    );
    invalid("path", problem)
}

/// Validates a `USER:HASH` entry. The error never quotes the entry, because the user may have typed a password instead
/// of a hash.
fn check_htpasswd_entry(entry: &str) -> Result<(), ValidationError> {
    let (user, hash) = entry.split_once(':').unwrap_or_default();
    let is_printable = |text: &str| !text.is_empty() && !text.contains(char::is_control);
    let is_supported_hash = match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "2a" | "2b" | "2y", cost, digest] => match cost.parse::<u8>() {
            Ok(cost) if cost > BCRYPT_COST_MAX => {
                let problem = format!("has a bcrypt cost of {cost}; at most {BCRYPT_COST_MAX}");
                return invalid("auth", problem);
            }
            cost => cost.is_ok_and(|cost| cost >= 4) && digest.len() == 53,
        },
        ["", "apr1", salt, digest] => (1..=8).contains(&salt.len()) && digest.len() == 22,
        _ => hash.strip_prefix("{SHA}").is_some_and(|digest| digest.len() == 28),
    };
    if is_supported_hash && is_printable(user) && user.len() <= 255 && hash.is_ascii() {
        return Ok(());
    }
    let problem = "is not USER:HASH as `htpasswd -nB USER` prints it; keep the `$` signs with single \
                   quotes in a shell, and as `$$` in a Compose file";
    invalid("auth", problem)
}

fn check_headers(field: &str, headers: &BTreeMap<String, String>) -> Result<(), ValidationError> {
    for (name, value) in headers {
        let is_allowed =
            |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "!#$%&'*+-.^_`|~".contains(c);
        let problem = if name.is_empty() || name.len() > 255 || !name.chars().all(is_allowed) {
            "is no header name in lower case".to_owned()
        } else if CONNECTION_HEADERS.contains(&name.as_str()) {
            "belongs to the connection and cannot be set; leave it out".to_owned()
        } else if value.len() > TEXT_MAX || value.contains(|c: char| c.is_control() && c != '\t') {
            format!("needs a value of one line and at most {TEXT_MAX} bytes")
        } else {
            continue;
        };
        return invalid(field, format!("`{}` {problem}", excerpt(name)));
    }
    Ok(())
}

pub fn pause_message(message: &str) -> Result<(), ValidationError> {
    match message.len() {
        0..=1024 => Ok(()),
        bytes => invalid("message", format!("has {bytes} bytes; at most 1024")),
    }
}

/// Each zone costs requests, of which Cloudflare allows 1,200 in five minutes.
const MAX_DNS_ZONES: usize = 50;

pub fn ingress_settings(settings: &IngressSettings) -> Result<(), ValidationError> {
    let IngressSettings {
        trusted_proxies,
        proxy_protocol,
        nodes,
        acme,
        console: _,
        api: _,
        dns: _,
    } = settings;
    for (field, length) in [("trusted_proxies", trusted_proxies.len()), ("nodes", nodes.len())] {
        if length > LIST_MAX {
            return invalid(field, format!("has {length} entries; at most {LIST_MAX}"));
        }
    }
    if *proxy_protocol && trusted_proxies.is_empty() {
        let problem =
            "PROXY headers count only from trusted proxies; name them with --trusted-proxy";
        return invalid("proxy_protocol", problem);
    }
    let is_ascii_word =
        |text: &str| text.len() <= TEXT_MAX && text.chars().all(|c| c.is_ascii_graphic());
    let url = acme.directory_url();
    if !is_ascii_word(url) || url.strip_prefix("https://").is_none_or(str::is_empty) {
        let problem = format!("`{}` is neither `staging` nor a URL with https://", excerpt(url));
        return invalid("acme_directory", problem);
    }
    let is_email_address = |(user, domain): (&str, &str)| {
        !user.is_empty() && domain.contains('.') && !domain.contains(['@', ',', '?'])
    };
    let email = &acme.email;
    if !(email.is_empty()
        || is_ascii_word(email) && email.split_once('@').is_some_and(is_email_address))
    {
        return invalid("acme_email", format!("`{}` is not one mail address", excerpt(email)));
    }
    if !is_ascii_word(&acme.profile) {
        return invalid("acme_profile", "is one word that the CA offers, such as shortlived");
    }
    if acme.ca_pem.len() > CA_BYTES_MAX {
        return invalid("acme_ca", "is larger than 64 KiB; give only the ACME server's root");
    }
    check_dns_provider(settings)?;
    check_dns_settings(&acme.dns)
}

fn check_dns_provider(settings: &IngressSettings) -> Result<(), ValidationError> {
    let DnsSettings { provider, secret, zones, api_url } = &settings.dns;
    if zones.len() > MAX_DNS_ZONES {
        return invalid(
            "dns_zone",
            format!("has {} entries; at most {MAX_DNS_ZONES}", zones.len()),
        );
    }
    for zone in zones {
        host("dns_zone", zone)?;
        if zone.starts_with('*') || !zone.contains('.') || zone.parse::<IpAddr>().is_ok() {
            return invalid("dns_zone", format!("`{zone}` is not a domain such as example.com"));
        }
    }
    let has_scheme = api_url.starts_with("https://") || api_url.starts_with("http://");
    if !api_url.is_empty() && (!has_scheme || api_url.len() > TEXT_MAX) {
        return invalid("dns_api_url", "must be an http:// or https:// URL");
    }
    match provider {
        DnsProvider::Cloudflare if secret.is_empty() => {
            invalid("dns_secret", "is needed for Cloudflare; name a secret that holds an API token")
        }
        DnsProvider::Cloudflare if zones.is_empty() => {
            invalid("dns_zone", "is needed for Cloudflare; name a domain such as example.com")
        }
        DnsProvider::Hook if !settings.acme.dns.has_hook() => {
            invalid("acme_dns_url", "is needed for the DNS provider `hook`")
        }
        _ => Ok(()),
    }
}

/// The errors never quote the URL, because it may contain a password.
fn check_dns_settings(dns: &AcmeDnsSettings) -> Result<(), ValidationError> {
    let url = &dns.hook_url;
    let rest = url.strip_prefix("https://").or(url.strip_prefix("http://")).unwrap_or_default();
    let authority = rest.split('/').next().unwrap_or_default();
    let is_allowed = |c: char| c.is_ascii_graphic() && !"?#".contains(c);
    if dns.has_hook()
        && (authority.is_empty() || url.len() > TEXT_MAX || !url.chars().all(is_allowed))
    {
        return invalid("acme_dns_url", "must be an http:// or https:// URL without a query");
    }
    if authority.contains('@') {
        let problem = "must not contain a login; put an `Authorization` header into the secret of --acme-dns-secret";
        return invalid("acme_dns_url", problem);
    }
    if !dns.resolver.is_empty() && dns.resolver_address().is_none() {
        let problem =
            format!("`{}` is not an IP address; write for example 9.9.9.9", excerpt(&dns.resolver));
        return invalid("acme_dns_resolver", problem);
    }
    Ok(())
}

#[cfg(test)]
mod tests;
