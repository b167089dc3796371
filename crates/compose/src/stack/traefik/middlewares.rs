//! Middlewares as the keys of a route. Whatever is not listed here makes no route: it may be the password.

use std::collections::BTreeMap;

use cluster_input::quote::shown;
use cluster_pb::types::v1 as pb;
use cluster_values::digits;
use cluster_values::route::range;

use super::labels::{Label, Labelled, local_name, pairs};
use crate::stack::Notice;

/// Of one router, with those in chains, which may name each other.
const MIDDLEWARES_MAX: usize = 64;

/// Options of `headers` that set one header: to their own value, or, if they are switches, to this one.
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

/// What the middlewares of a router do together.
#[derive(Clone, Default)]
pub struct Effect {
    /// Without host, path and port.
    pub route: pb::Route,
    pub redirects_to_https: bool,
    /// The prefixes of `stripprefix`, which mean something only beside a path.
    pub strips: Option<Label>,
    count: usize,
}

impl Effect {
    /// Adds the middleware that the label `by` names.
    pub fn add(&mut self, name: &str, by: &Label, all: &[Labelled<'_>]) -> Result<(), Notice> {
        self.count += 1;
        if self.count > MIDDLEWARES_MAX {
            return Err(by.notice(format!("more than {MIDDLEWARES_MAX} middlewares, or a circle")));
        }
        let labels = defined(name, by, all)?;
        if let [label] = labels
            && label.key == "chain.middlewares"
        {
            return label.list().try_for_each(|name| self.add(name, label, all));
        }
        let mut response_headers = strict_transport(labels);
        // Options of their own come after `customresponseheaders`, and values after switches.
        let is_option =
            |label: &&Label| RESPONSE_HEADERS.iter().position(|it| label.key.ends_with(it.0));
        let mut ordered: Vec<&Label> = labels.iter().collect();
        ordered.sort_by_key(is_option);
        for label in ordered {
            self.set(label, &mut response_headers).map_err(|why| label.notice(why))?;
        }
        let lacks = |kind: &str, is_empty: bool| {
            labels.iter().find(|label| is_empty && label.key.starts_with(kind))
        };
        let (auth, allow) = (self.route.auth.is_empty(), self.route.allow.is_empty());
        if let Some(label) = lacks("basicauth", auth).or(lacks("ip", allow)) {
            return Err(label.notice("the middleware lets nobody in"));
        }
        // The answer passes the middlewares backwards, so the first one has the last word.
        response_headers.append(&mut self.route.response_headers);
        self.route.response_headers = response_headers;
        Ok(())
    }

    fn set(
        &mut self,
        label: &Label,
        response: &mut BTreeMap<String, String>,
    ) -> Result<(), String> {
        let route = &mut self.route;
        let (kind, option) = label.key.split_once('.').unwrap_or((&label.key, ""));
        match (kind, option) {
            ("redirectscheme", "scheme") if label.value == "https" => {
                self.redirects_to_https = true
            }
            ("basicauth", "users") if route.auth.is_empty() => {
                route.auth = label.list().map(str::to_owned).collect();
            }
            ("basicauth", "removeheader") if label.is_on() => {
                route.request_headers.insert("authorization".to_owned(), String::new());
            }
            ("ipallowlist" | "ipwhitelist", "sourcerange") if route.allow.is_empty() => {
                route.allow = label.list().map(range).collect::<Result<_, _>>()?;
            }
            ("stripprefix", "prefixes") if self.strips.is_none() => {
                self.strips = Some(label.clone())
            }
            ("basicauth", "users") | ("stripprefix", "prefixes") | (_, "sourcerange") => {
                return Err(format!("a route has only one `{}`", shown(kind)));
            }
            ("compress", _) => route.compress |= !option.is_empty() || label.enables_section(),
            ("buffering", "maxrequestbodybytes") => {
                let bytes = digits::<u64>(&label.value).ok_or("this is no number of bytes")?;
                let limits = route.max_body_bytes.into_iter().chain((bytes > 0).then_some(bytes));
                route.max_body_bytes = limits.min();
            }
            ("headers", _) => return self.set_header(option, label, response),
            // These change how it is done, and not who gets what.
            ("redirectscheme", "permanent" | "port")
            | ("basicauth", "realm" | "removeheader")
            | ("ipallowlist", "rejectstatuscode")
            | ("stripprefix", "forceslash")
            | ("buffering", "memrequestbodybytes" | "memresponsebodybytes" | "retryexpression")
            | ("retry", _) => {}
            _ => return Err(lacking(label)),
        }
        Ok(())
    }

    fn set_header(
        &mut self,
        option: &str,
        label: &Label,
        response: &mut BTreeMap<String, String>,
    ) -> Result<(), String> {
        if let Some((_, name, fixed)) = RESPONSE_HEADERS.iter().find(|it| it.0 == option) {
            let value =
                fixed.map_or(label.value.as_str(), |it| if label.is_on() { it } else { "" });
            response.extend((!value.is_empty()).then(|| ((*name).to_owned(), value.to_owned())));
            return Ok(());
        }
        match option.split_once('.').unwrap_or((option, "")) {
            ("customrequestheaders", name) => {
                self.route.request_headers.insert(name.to_owned(), label.value.clone());
            }
            ("customresponseheaders", name) => {
                response.insert(name.to_owned(), label.value.clone());
            }
            ("sslredirect" | "ssltemporaryredirect", _) => self.redirects_to_https |= label.is_on(),
            ("stsseconds" | "stsincludesubdomains" | "stspreload" | "forcestsheader", _) => {}
            ("sslproxyheaders" | "hostsproxyheaders" | "sslhost", _) => {}
            ("isdevelopment" | "sslforcehost" | "addvaryheader", _) if !label.is_on() => {}
            _ => return Err(lacking(label)),
        }
        Ok(())
    }
}

fn lacking(label: &Label) -> String {
    format!("routes have no `{}`", shown(&label.key))
}

/// The labels of a middleware, on whichever service of the file they stand.
fn defined<'a>(name: &str, by: &Label, all: &'a [Labelled<'_>]) -> Result<&'a [Label], Notice> {
    let local = local_name(name);
    let mut found = all.iter().filter_map(|it| Some((it.middlewares.get(&local)?, &it.mistake)));
    let Some((labels, mistake)) = found.next() else {
        let name = shown(name);
        return Err(
            by.notice(format!("middleware `{name}` is not in this file, and may be a guard"))
        );
    };
    if mistake.is_some() || found.any(|(other, _)| pairs(other) != pairs(labels)) {
        return Err(by.notice(format!("middleware `{}` has no clear definition", shown(name))));
    }
    Ok(labels)
}

/// The one header that several options make.
fn strict_transport(labels: &[Label]) -> BTreeMap<String, String> {
    let option = |key: &str| labels.iter().find(|it| it.key.strip_prefix("headers.") == Some(key));
    let seconds = option("stsseconds").and_then(|label| digits::<u64>(&label.value));
    let Some(seconds @ 1..) = seconds else { return BTreeMap::new() };
    let flags = [("stsincludesubdomains", "; includeSubDomains"), ("stspreload", "; preload")];
    let flags = flags.into_iter().filter(|(key, _)| option(key).is_some_and(Label::is_on));
    let flags: String = flags.map(|(_, text)| text).collect();
    [("strict-transport-security".to_owned(), format!("max-age={seconds}{flags}"))].into()
}
