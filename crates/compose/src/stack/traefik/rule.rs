//! Parses a router rule in the syntax of Traefik 2 and 3 into the hosts and paths that it can match.

use cluster_input::quote::excerpt;
use cluster_values::route::normalize_host;

const MAX_RULE_BYTES: usize = 16 << 10;
const MAX_DEPTH: usize = 16;
pub const MAX_ALTERNATIVES: usize = 256;
pub const ANY_HOST: &str = "*";

/// One alternative of a rule: a host and a path prefix that a request can match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleAlternative {
    pub host: String,
    /// The path prefix. Traefik compares it character by character, so `/api` also matches `/apis`.
    pub path_prefix: String,
    /// A matcher that routes do not support. If set, only some of the requests for this host and prefix match.
    pub unsupported_matcher: Option<String>,
}

impl RuleAlternative {
    pub fn match_all() -> Self {
        Self { host: ANY_HOST.to_owned(), path_prefix: "/".to_owned(), unsupported_matcher: None }
    }

    /// Returns the alternative for the requests that match both `self` and `other`, or `None` if no request can.
    pub fn intersect(&self, other: &Self) -> Option<Self> {
        let narrower = |left: &String, right: &String, covers: fn(&str, &str) -> bool| {
            let found =
                covers(left, right).then_some(right).or(covers(right, left).then_some(left));
            found.cloned()
        };
        Some(Self {
            host: narrower(&self.host, &other.host, covers_host)?,
            path_prefix: narrower(&self.path_prefix, &other.path_prefix, |pattern, path| {
                path.starts_with(pattern)
            })?,
            unsupported_matcher: self
                .unsupported_matcher
                .clone()
                .or_else(|| other.unsupported_matcher.clone()),
        })
    }
}

/// Returns whether `pattern` (a host name, `*.domain` or `*`) matches `host`.
pub fn covers_host(pattern: &str, host: &str) -> bool {
    let wildcard = pattern.strip_prefix("*.").zip(host.split_once('.'));
    pattern == ANY_HOST
        || pattern == host
        || wildcard.is_some_and(|(domain, (_, rest))| domain == rest)
}

pub fn parse(text: &str) -> Result<Vec<RuleAlternative>, String> {
    if text.len() > MAX_RULE_BYTES {
        return Err(format!("is longer than {} KiB", MAX_RULE_BYTES >> 10));
    }
    let mut parser = RuleParser(text);
    let mut alternatives = parser.parse_or(0)?;
    if !parser.0.trim().is_empty() {
        return Err(parser.expected("`&&` or `||`"));
    }
    // Path(`/a`) || PathPrefix(`/a/`) is the Traefik idiom for matching whole path segments.
    let supported: Vec<RuleAlternative> =
        alternatives.iter().filter(|alt| alt.unsupported_matcher.is_none()).cloned().collect();
    alternatives.retain(|alt| {
        let subtree = RuleAlternative {
            path_prefix: format!("{}/", alt.path_prefix),
            unsupported_matcher: None,
            ..alt.clone()
        };
        alt.unsupported_matcher.as_deref() != Some("Path") || !supported.contains(&subtree)
    });
    Ok(alternatives)
}

/// Returns the arguments if the text is a single call of `function`.
pub fn call_arguments<'a>(function: &str, text: &'a str) -> Option<Vec<&'a str>> {
    let mut parser = RuleParser(text);
    let (name, arguments) = parser.parse_call().ok()?;
    (name.eq_ignore_ascii_case(function) && parser.0.trim().is_empty()).then_some(arguments)
}

/// A recursive descent parser that holds the remaining input.
struct RuleParser<'a>(&'a str);

impl<'a> RuleParser<'a> {
    fn parse_or(&mut self, depth: usize) -> Result<Vec<RuleAlternative>, String> {
        let mut alternatives = self.parse_and(depth)?;
        while self.consume("||") {
            alternatives.extend(self.parse_and(depth)?);
            check_alternative_count(alternatives.len())?;
        }
        Ok(alternatives)
    }

    fn parse_and(&mut self, depth: usize) -> Result<Vec<RuleAlternative>, String> {
        let mut alternatives = self.parse_term(depth)?;
        while self.consume("&&") {
            let next = self.parse_term(depth)?;
            check_alternative_count(alternatives.len() * next.len())?;
            alternatives = alternatives
                .iter()
                .flat_map(|left| next.iter().filter_map(|right| left.intersect(right)))
                .collect();
        }
        Ok(alternatives)
    }

    fn parse_term(&mut self, depth: usize) -> Result<Vec<RuleAlternative>, String> {
        if depth > MAX_DEPTH {
            return Err(format!("is nested more than {MAX_DEPTH} deep"));
        }
        if self.consume("!") {
            self.parse_term(depth + 1)?;
            return Ok(vec![RuleAlternative {
                unsupported_matcher: Some("!".into()),
                ..RuleAlternative::match_all()
            }]);
        }
        if self.consume("(") {
            let inside = self.parse_or(depth + 1)?;
            return if self.consume(")") { Ok(inside) } else { Err(self.expected("`)`")) };
        }
        // In Traefik 2, several arguments are alternatives.
        let (name, arguments) = self.parse_call()?;
        Ok(arguments.into_iter().map(|argument| convert_matcher(name, argument)).collect())
    }

    fn parse_call(&mut self) -> Result<(&'a str, Vec<&'a str>), String> {
        let text = self.0.trim_start();
        let end = text.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(text.len());
        let (name, rest) = text.split_at(end);
        let Some(rest) = rest.trim_start().strip_prefix('(').filter(|_| !name.is_empty()) else {
            return Err(self.expected("a matcher such as Host(`app.example.com`)"));
        };
        self.0 = rest;
        let mut arguments = vec![self.parse_string()?];
        while self.consume(",") && !self.0.trim_start().starts_with(')') {
            arguments.push(self.parse_string()?);
            check_alternative_count(arguments.len())?;
        }
        if self.consume(")") { Ok((name, arguments)) } else { Err(self.expected("`)`")) }
    }

    /// Parses a Go string in backticks or double quotes. Escapes are not decoded, because no route's host or path
    /// contains one.
    fn parse_string(&mut self) -> Result<&'a str, String> {
        let start = self.0.trim_start();
        let quoted = |quote| start.strip_prefix(quote)?.split_once(quote);
        let (text, rest) =
            quoted('`').or(quoted('"')).ok_or_else(|| self.expected("a text in backticks"))?;
        self.0 = rest;
        Ok(text)
    }

    fn consume(&mut self, token: &str) -> bool {
        let rest = self.0.trim_start().strip_prefix(token);
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    fn expected(&self, expected: &str) -> String {
        match self.0.trim() {
            "" => format!("ends where {expected} has to follow"),
            rest => format!("needs {expected} at `{}`", excerpt(rest)),
        }
    }
}

fn check_alternative_count(alternatives: usize) -> Result<(), String> {
    match alternatives {
        0..=MAX_ALTERNATIVES => Ok(()),
        _ => Err(format!("has more than {MAX_ALTERNATIVES} alternatives")),
    }
}

fn convert_matcher(name: &str, argument: &str) -> RuleAlternative {
    let match_all = RuleAlternative::match_all();
    let unsupported = Some(excerpt(name));
    // Traefik 2 allows patterns in braces.
    let literal = argument.split(['{', '\\']).next().filter(|literal| literal.starts_with('/'));
    let prefix = literal.unwrap_or("/").to_owned();
    match name.to_ascii_lowercase().as_str() {
        "host" | "hostheader" => RuleAlternative { host: normalize_host(argument), ..match_all },
        "hostregexp" if is_catch_all(argument) => match_all,
        "pathprefix" if prefix == argument => RuleAlternative { path_prefix: prefix, ..match_all },
        "pathprefix" => RuleAlternative {
            path_prefix: prefix,
            unsupported_matcher: Some("PathPrefix with a pattern".into()),
            ..match_all
        },
        "path" if prefix == argument => RuleAlternative {
            path_prefix: prefix,
            unsupported_matcher: Some("Path".into()),
            ..match_all
        },
        "path" => RuleAlternative {
            path_prefix: prefix,
            unsupported_matcher: Some("Path with a pattern".into()),
            ..match_all
        },
        _ => RuleAlternative { unsupported_matcher: unsupported, ..match_all },
    }
}

/// Returns whether a pattern matches every host: `.+` in Traefik 3, or `{host:.+}` in earlier versions.
fn is_catch_all(pattern: &str) -> bool {
    let named_group = || pattern.strip_prefix('{')?.strip_suffix('}')?.split_once(':');
    let pattern = named_group().map_or(pattern, |(_, pattern)| pattern);
    [".+", ".*"].contains(&pattern.trim_start_matches('^').trim_end_matches('$'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_and_format(text: &str) -> String {
        let describe =
            |RuleAlternative { host, path_prefix: prefix, unsupported_matcher: unsupported }| {
                format!(
                    "{host}{prefix}{}",
                    unsupported.map(|name| format!("[{name}]")).unwrap_or_default()
                )
            };
        parse(text).unwrap().into_iter().map(describe).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn rules_are_parsed_like_traefik() {
        for (rule, expected) in [
            ("Host(`a`) || Host(`b`) && PathPrefix(`/x`)", "a/ b/x"),
            ("(Host(`a`)||Host(`b`)) && (PathPrefix(`/x`, `/y/`))", "a/x a/y/ b/x b/y/"),
            ("host(\"C.\") && pathprefix(`/Api`)", "c/Api"),
            ("Host(`a`) && Host(`b`)", ""),
            ("Host(`*.a`) && Host(`x.a`)", "x.a/"),
            ("Host(`a`) && !PathPrefix(`/x`)", "a/[!]"),
            ("Host(`a`) && ClientIP(`10.0.0.0/8`)", "a/[ClientIP]"),
            ("Path(`/x`) || PathPrefix(`/x/`) || Path(`/y`)", "*/x/ */y[Path]"),
            ("PathPrefix(`/u/{id:[0-9]+}`)", "*/u/[PathPrefix with a pattern]"),
            ("HostRegexp(`{host:.+}`) || HostRegexp(`^.+$`)", "*/ */"),
            ("HostRegexp(`a{any:.*}`)", "*/[HostRegexp]"),
        ] {
            assert_eq!(parse_and_format(rule), expected, "{rule}");
        }
    }

    #[test]
    fn invalid_and_oversized_rules_are_rejected() {
        let many = ["(Path(`/`) || Path(`/`))"; 9].join(" && ");
        for (rule, expected) in [
            ("Host('a')", "backticks"),
            ("Host(`a`", "ends where `)`"),
            ("Host(`a`) & Path(`/`)", "`&&` or `||`"),
            ("Host:a", "a matcher such as"),
            (&"(".repeat(1000), "nested"),
            (&many, "alternatives"),
        ] {
            assert!(parse(rule).unwrap_err().contains(expected), "{rule}");
        }
    }
}
