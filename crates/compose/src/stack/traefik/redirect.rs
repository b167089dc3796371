//! Converts the middleware `redirectregex` if it only changes the host, as from `www.example.com` to `example.com`.

use cluster_values::route;
use regex::RegexBuilder;

const UNSUPPORTED: &str =
    "routes redirect whole hosts, and this `redirectregex` does more or less than that";
/// The expressions that match the rest of any URL.
const TAILS: [&str; 5] = ["/(.*)", "/?(.*)", "(/.*)", "(.*)", "(.+)"];
/// A route redirects both of these paths unchanged, so the expression must too.
const SAMPLE_PATHS: [&str; 2] = ["/", "/a/b?c=d"];
const MAX_REGEX_BYTES: usize = 1 << 20;

/// Returns the host that the middleware redirects `host` to, or `None` if it leaves that host's requests alone.
pub fn target_host(
    host: &str,
    pattern: &str,
    replacement: &str,
) -> Result<Option<String>, &'static str> {
    if host.starts_with('*') || !ignores_path(pattern) {
        return Err(UNSUPPORTED);
    }
    let regex =
        RegexBuilder::new(pattern).size_limit(MAX_REGEX_BYTES).build().map_err(|_| UNSUPPORTED)?;
    let target_for = |path: &str| {
        // A plain HTTP request may be redirected to HTTPS first, so the expression may expect either scheme.
        let urls = ["https", "http"].map(|scheme| format!("{scheme}://{host}{path}"));
        let Some(url) = urls.iter().find(|url| regex.is_match(url)) else { return Ok(None) };
        let location = regex.replace(url, replacement);
        if location == *url {
            return Ok(None);
        }
        let target = location.split_once("://").and_then(|(_, rest)| rest.strip_suffix(path));
        // A redirect to the same host changes the scheme, and a route without it might serve plain HTTP.
        target
            .and_then(|target| route::host(target).ok())
            .filter(|target| target != host)
            .map(Some)
            .ok_or(UNSUPPORTED)
    };
    let [first, second] = SAMPLE_PATHS.map(target_for);
    if first == second { first } else { Err(UNSUPPORTED) }
}

/// Whether the expression consists of a scheme, a part that can match only the host, and one of the [`TAILS`]. Samples
/// cannot prove that: an expression for `/admin` matches none of them, and may restrict access.
fn ignores_path(pattern: &str) -> bool {
    let pattern = pattern.replace("\\/", "/");
    let rest = pattern.trim_end_matches('$').split_once("://").map(|(_, rest)| rest);
    let host = rest.and_then(|rest| TAILS.iter().find_map(|tail| rest.strip_suffix(tail)));
    let is_literal = |c: char| c.is_ascii_alphanumeric() || "-.()?:|".contains(c);
    let without_classes =
        |host: &str| host.replace("\\.", ".").replace("[^/]+", "").replace("[^/]*", "");
    host.is_some_and(|host| without_classes(host).chars().all(is_literal))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_expressions_redirect_one_host_and_leave_the_other() {
        for (pattern, replacement) in [
            (r"^https?://www\.(.+)", "https://${1}"),
            (r"^https?://(?:www\.)?(.+)", "https://$1"),
            (r"^https://www.a.test/(.*)", "https://a.test/${1}"),
            (r"^(https?):\/\/www\.([^\/]+)(\/.*)$", "$1://$2$3"),
        ] {
            assert_eq!(
                target_host("www.a.test", pattern, replacement),
                Ok(Some("a.test".into())),
                "{pattern}"
            );
            assert_eq!(target_host("a.test", pattern, replacement), Ok(None), "{pattern}");
        }
        assert_eq!(
            target_host("a.test", r"^https?://(?:www\.)?(.+)", "https://www.${1}"),
            Ok(Some("www.a.test".into()))
        );
    }

    #[test]
    fn expressions_that_depend_on_or_change_the_path_are_refused() {
        for (pattern, replacement) in [
            (r"^https://a.test/admin(.*)", "https://b.test/$1"),
            (r"^https://(.*)/.well-known/(card|cal)dav", "https://${1}/remote.php/dav/"),
            (r"^https://a.test/(.*)", "https://b.test/"),
            (r"^https://a.test/(.*)", "https://b.test/old/$1"),
            (r"^http://(.*)", "https://$1"),
        ] {
            assert_eq!(target_host("a.test", pattern, replacement), Err(UNSUPPORTED), "{pattern}");
        }
    }
}
