//! Converts middlewares to route options. An unsupported middleware prevents the route, because it may enforce
//! authentication.

use std::collections::BTreeMap;

use cluster_input::quote::excerpt;
use cluster_pb::types::v1 as pb;
use cluster_values::parse_digits;
use cluster_values::route::ip_range;

use super::forward_auth;
use super::labels::{LabelledService, TraefikLabel, key_values, strip_provider_suffix};
use crate::stack::StackNotice;

/// Maximum number of middlewares of one router, including chain members. The limit stops chains that form a cycle.
const MAX_MIDDLEWARES: usize = 64;

/// Options of the `headers` middleware that set one header: the option, the header, and the fixed value if the option
/// is a boolean. Other options set the header to their own value.
const RESPONSE_HEADERS: [(&str, &str, Option<&str>); 11] = [
    ("browserxssfilter", "x-xss-protection", Some("1; mode=block")),
    ("contenttypenosniff", "x-content-type-options", Some("nosniff")),
    ("framedeny", "x-frame-options", Some("DENY")),
    ("contentsecuritypolicy", "content-security-policy", None),
    ("contentsecuritypolicyreportonly", "content-security-policy-report-only", None),
    ("custombrowserxssvalue", "x-xss-protection", None),
    ("customframeoptionsvalue", "x-frame-options", None),
    ("featurepolicy", "feature-policy", None),
    ("permissionspolicy", "permissions-policy", None),
    ("publickey", "public-key-pins", None),
    ("referrerpolicy", "referrer-policy", None),
];

/// The combined effect of a router's middlewares.
#[derive(Clone, Default)]
pub struct MiddlewareChain {
    /// The route's options, without host, path and port.
    pub route: pb::Route,
    pub redirects_to_https: bool,
    /// The label with the prefixes of `stripprefix`, which can be evaluated only after the route's path is known.
    pub strip_prefixes: Option<TraefikLabel>,
    /// The labels of `redirectregex`, which can be evaluated only after the route's host is known.
    pub redirect_regex: Option<TraefikLabel>,
    pub redirect_replacement: Option<TraefikLabel>,
    middleware_count: usize,
}

impl MiddlewareChain {
    /// Applies the middleware `name`, which the label `referrer` refers to.
    pub fn add(
        &mut self,
        name: &str,
        referrer: &TraefikLabel,
        services: &[LabelledService<'_>],
    ) -> Result<(), StackNotice> {
        self.middleware_count += 1;
        if self.middleware_count > MAX_MIDDLEWARES {
            return Err(
                referrer.notice(format!("more than {MAX_MIDDLEWARES} middlewares, or a circle"))
            );
        }
        let labels = find_definition(name, referrer, services)?;
        if let [label] = labels
            && label.key == "chain.middlewares"
        {
            return label.comma_separated().try_for_each(|name| self.add(name, label, services));
        }
        if let Some(first) = labels.first().filter(|label| label.key.starts_with("forwardauth")) {
            if self.route.forward_auth.is_some() {
                return Err(first.notice("a route has only one `forwardauth`"));
            }
            self.route.forward_auth = Some(forward_auth::read(first, labels, services)?);
            return Ok(());
        }
        let mut response_headers = hsts_header(labels);
        // Later labels win, so apply `customresponseheaders` first, then the boolean options, then the options with
        // values.
        let option_rank = |label: &&TraefikLabel| {
            RESPONSE_HEADERS.iter().position(|entry| label.key.ends_with(entry.0))
        };
        let mut ordered: Vec<&TraefikLabel> = labels.iter().collect();
        ordered.sort_by_key(option_rank);
        for label in ordered {
            self.apply_label(label, &mut response_headers).map_err(|error| label.notice(error))?;
        }
        let label_if_empty = |kind: &str, is_empty: bool| {
            labels.iter().find(|label| is_empty && label.key.starts_with(kind))
        };
        let (has_no_users, has_no_ranges) =
            (self.route.auth.is_empty(), self.route.allow.is_empty());
        if let Some(label) =
            label_if_empty("basicauth", has_no_users).or(label_if_empty("ip", has_no_ranges))
        {
            return Err(label.notice("the middleware allows no client"));
        }
        // A response passes through the middlewares in reverse order, so the first middleware takes precedence.
        response_headers.append(&mut self.route.response_headers);
        self.route.response_headers = response_headers;
        Ok(())
    }

    fn apply_label(
        &mut self,
        label: &TraefikLabel,
        response_headers: &mut BTreeMap<String, String>,
    ) -> Result<(), String> {
        let route = &mut self.route;
        let (kind, option) = label.key.split_once('.').unwrap_or((&label.key, ""));
        match (kind, option) {
            ("redirectscheme", "scheme") if label.value == "https" => {
                self.redirects_to_https = true
            }
            ("basicauth", "users") if route.auth.is_empty() => {
                route.auth = label.comma_separated().map(str::to_owned).collect();
            }
            ("basicauth", "removeheader") if label.is_true() => {
                route.request_headers.insert("authorization".to_owned(), String::new());
            }
            ("ipallowlist" | "ipwhitelist", "sourcerange") if route.allow.is_empty() => {
                route.allow = label.comma_separated().map(ip_range).collect::<Result<_, _>>()?;
            }
            ("stripprefix", "prefixes") if self.strip_prefixes.is_none() => {
                self.strip_prefixes = Some(label.clone())
            }
            ("redirectregex", "regex") if self.redirect_regex.is_none() => {
                self.redirect_regex = Some(label.clone())
            }
            ("redirectregex", "replacement") => self.redirect_replacement = Some(label.clone()),
            ("basicauth", "users")
            | ("stripprefix", "prefixes")
            | ("redirectregex", "regex")
            | (_, "sourcerange") => {
                return Err(format!("a route has only one `{}`", excerpt(kind)));
            }
            ("compress", _) => route.compress |= !option.is_empty() || label.enables_section(),
            ("buffering", "maxrequestbodybytes") => {
                let bytes =
                    parse_digits::<u64>(&label.value).ok_or("this is no number of bytes")?;
                let limits = route.max_body_bytes.into_iter().chain((bytes > 0).then_some(bytes));
                route.max_body_bytes = limits.min();
            }
            ("headers", _) => return self.apply_header_option(option, label, response_headers),
            // These options affect neither access control nor routing.
            ("redirectscheme", "permanent" | "port")
            | ("redirectregex", "permanent")
            | ("basicauth", "realm" | "removeheader")
            | ("ipallowlist", "rejectstatuscode")
            | ("stripprefix", "forceslash")
            | ("buffering", "memrequestbodybytes" | "memresponsebodybytes" | "retryexpression")
            | ("retry", _) => {}
            _ => return Err(unsupported_message(label)),
        }
        Ok(())
    }

    fn apply_header_option(
        &mut self,
        option: &str,
        label: &TraefikLabel,
        response_headers: &mut BTreeMap<String, String>,
    ) -> Result<(), String> {
        if let Some((_, name, fixed)) = RESPONSE_HEADERS.iter().find(|entry| entry.0 == option) {
            let value =
                fixed.map_or(
                    label.value.as_str(),
                    |fixed_value| if label.is_true() { fixed_value } else { "" },
                );
            response_headers
                .extend((!value.is_empty()).then(|| ((*name).to_owned(), value.to_owned())));
            return Ok(());
        }
        match option.split_once('.').unwrap_or((option, "")) {
            ("customrequestheaders", name) => {
                self.route.request_headers.insert(name.to_owned(), label.value.clone());
            }
            ("customresponseheaders", name) => {
                response_headers.insert(name.to_owned(), label.value.clone());
            }
            ("sslredirect" | "ssltemporaryredirect", _) => {
                self.redirects_to_https |= label.is_true()
            }
            ("stsseconds" | "stsincludesubdomains" | "stspreload" | "forcestsheader", _) => {}
            ("sslproxyheaders" | "hostsproxyheaders" | "sslhost", _) => {}
            ("isdevelopment" | "sslforcehost" | "addvaryheader", _) if !label.is_true() => {}
            _ => return Err(unsupported_message(label)),
        }
        Ok(())
    }
}

pub fn unsupported_message(label: &TraefikLabel) -> String {
    format!("routes have no `{}`", excerpt(&label.key))
}

/// Returns the labels of a middleware, which any service of the file may define.
fn find_definition<'a>(
    name: &str,
    referrer: &TraefikLabel,
    services: &'a [LabelledService<'_>],
) -> Result<&'a [TraefikLabel], StackNotice> {
    let local_name = strip_provider_suffix(name);
    let mut definitions = services.iter().filter_map(|service| {
        Some((service.middlewares.get(&local_name)?, &service.invalid_label))
    });
    let Some((labels, invalid_label)) = definitions.next() else {
        let name = excerpt(name);
        return Err(
            referrer.notice(format!("middleware `{name}` is not in this file, and may be a guard"))
        );
    };
    if invalid_label.is_some()
        || definitions.any(|(other, _)| key_values(other) != key_values(labels))
    {
        return Err(
            referrer.notice(format!("middleware `{}` has no clear definition", excerpt(name)))
        );
    }
    Ok(labels)
}

/// Returns the `Strict-Transport-Security` header, which combines several options.
fn hsts_header(labels: &[TraefikLabel]) -> BTreeMap<String, String> {
    let option =
        |key: &str| labels.iter().find(|label| label.key.strip_prefix("headers.") == Some(key));
    let seconds = option("stsseconds").and_then(|label| parse_digits::<u64>(&label.value));
    let Some(seconds @ 1..) = seconds else { return BTreeMap::new() };
    let flags = [("stsincludesubdomains", "; includeSubDomains"), ("stspreload", "; preload")];
    let flags = flags.into_iter().filter(|(key, _)| option(key).is_some_and(TraefikLabel::is_true));
    let flags: String = flags.map(|(_, text)| text).collect();
    [("strict-transport-security".to_owned(), format!("max-age={seconds}{flags}"))].into()
}
