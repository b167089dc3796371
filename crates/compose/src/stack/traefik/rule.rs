//! A router's rule, in the syntax of Traefik 2 and 3, as the hosts and paths that it can match.

use cluster_input::quote::shown;
use cluster_values::route::tidy_host;

const BYTES_MAX: usize = 16 << 10;
const DEPTH_MAX: usize = 16;
pub const ALTERNATIVES_MAX: usize = 256;
pub const ANY_HOST: &str = "*";

/// One of the ways in which a request can match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Alternative {
    pub host: String,
    /// As Traefik compares it, letter by letter: `/api` also matches `/apis`.
    pub prefix: String,
    /// A matcher that routes lack. With it, only some of the requests for this host and prefix match.
    pub beyond: Option<String>,
}

impl Alternative {
    pub fn everything() -> Self {
        Self { host: ANY_HOST.to_owned(), prefix: "/".to_owned(), beyond: None }
    }

    /// The requests that match both, if there can be any.
    pub fn and(&self, other: &Self) -> Option<Self> {
        let narrower = |one: &String, other: &String, covers: fn(&str, &str) -> bool| {
            let found = covers(one, other).then_some(other).or(covers(other, one).then_some(one));
            found.cloned()
        };
        Some(Self {
            host: narrower(&self.host, &other.host, covers_host)?,
            prefix: narrower(&self.prefix, &other.prefix, |wide, path| path.starts_with(wide))?,
            beyond: self.beyond.clone().or_else(|| other.beyond.clone()),
        })
    }
}

pub fn covers_host(wide: &str, host: &str) -> bool {
    let below = wide.strip_prefix("*.").zip(host.split_once('.'));
    wide == ANY_HOST || wide == host || below.is_some_and(|(domain, (_, rest))| domain == rest)
}

pub fn parse(text: &str) -> Result<Vec<Alternative>, String> {
    if text.len() > BYTES_MAX {
        return Err(format!("is longer than {} KiB", BYTES_MAX >> 10));
    }
    let mut parser = Parser(text);
    let mut all = parser.any_of(0)?;
    if !parser.0.trim().is_empty() {
        return Err(parser.expected("`&&` or `||`"));
    }
    // Path(`/a`) || PathPrefix(`/a/`) is how whole segments are written for Traefik.
    let whole: Vec<Alternative> = all.iter().filter(|it| it.beyond.is_none()).cloned().collect();
    all.retain(|it| {
        let below = Alternative { prefix: format!("{}/", it.prefix), beyond: None, ..it.clone() };
        it.beyond.as_deref() != Some("Path") || !whole.contains(&below)
    });
    Ok(all)
}

/// The arguments, if the text is one call of this function.
pub fn arguments_of<'a>(function: &str, text: &'a str) -> Option<Vec<&'a str>> {
    let mut parser = Parser(text);
    let (name, arguments) = parser.call().ok()?;
    (name.eq_ignore_ascii_case(function) && parser.0.trim().is_empty()).then_some(arguments)
}

/// What is left to read.
struct Parser<'a>(&'a str);

impl<'a> Parser<'a> {
    fn any_of(&mut self, depth: usize) -> Result<Vec<Alternative>, String> {
        let mut all = self.all_of(depth)?;
        while self.takes("||") {
            all.extend(self.all_of(depth)?);
            bound(all.len())?;
        }
        Ok(all)
    }

    fn all_of(&mut self, depth: usize) -> Result<Vec<Alternative>, String> {
        let mut all = self.single(depth)?;
        while self.takes("&&") {
            let next = self.single(depth)?;
            bound(all.len() * next.len())?;
            all = all.iter().flat_map(|one| next.iter().filter_map(|it| one.and(it))).collect();
        }
        Ok(all)
    }

    fn single(&mut self, depth: usize) -> Result<Vec<Alternative>, String> {
        if depth > DEPTH_MAX {
            return Err(format!("is nested more than {DEPTH_MAX} deep"));
        }
        if self.takes("!") {
            self.single(depth + 1)?;
            return Ok(vec![Alternative { beyond: Some("!".into()), ..Alternative::everything() }]);
        }
        if self.takes("(") {
            let inside = self.any_of(depth + 1)?;
            return if self.takes(")") { Ok(inside) } else { Err(self.expected("`)`")) };
        }
        // In Traefik 2 several arguments are alternatives.
        let (name, arguments) = self.call()?;
        Ok(arguments.into_iter().map(|argument| matcher(name, argument)).collect())
    }

    fn call(&mut self) -> Result<(&'a str, Vec<&'a str>), String> {
        let text = self.0.trim_start();
        let end = text.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(text.len());
        let (name, rest) = text.split_at(end);
        let Some(rest) = rest.trim_start().strip_prefix('(').filter(|_| !name.is_empty()) else {
            return Err(self.expected("a matcher such as Host(`app.example.com`)"));
        };
        self.0 = rest;
        let mut arguments = vec![self.text()?];
        while self.takes(",") && !self.0.trim_start().starts_with(')') {
            arguments.push(self.text()?);
            bound(arguments.len())?;
        }
        if self.takes(")") { Ok((name, arguments)) } else { Err(self.expected("`)`")) }
    }

    /// As in Go: in backticks or double quotes. Escapes stay as they are; no host or path of a route has one.
    fn text(&mut self) -> Result<&'a str, String> {
        let start = self.0.trim_start();
        let quoted = |quote| start.strip_prefix(quote)?.split_once(quote);
        let (text, rest) =
            quoted('`').or(quoted('"')).ok_or_else(|| self.expected("a text in backticks"))?;
        self.0 = rest;
        Ok(text)
    }

    fn takes(&mut self, token: &str) -> bool {
        let rest = self.0.trim_start().strip_prefix(token);
        self.0 = rest.unwrap_or(self.0);
        rest.is_some()
    }

    fn expected(&self, what: &str) -> String {
        match self.0.trim() {
            "" => format!("ends where {what} has to follow"),
            rest => format!("needs {what} at `{}`", shown(rest)),
        }
    }
}

fn bound(alternatives: usize) -> Result<(), String> {
    match alternatives {
        0..=ALTERNATIVES_MAX => Ok(()),
        _ => Err(format!("has more than {ALTERNATIVES_MAX} alternatives")),
    }
}

fn matcher(name: &str, argument: &str) -> Alternative {
    let all = Alternative::everything();
    let beyond = Some(shown(name));
    // Traefik 2 has patterns in braces.
    let plain = argument.split(['{', '\\']).next().filter(|plain| plain.starts_with('/'));
    let prefix = plain.unwrap_or("/").to_owned();
    match name.to_ascii_lowercase().as_str() {
        "host" | "hostheader" => Alternative { host: tidy_host(argument), ..all },
        "hostregexp" if is_catch_all(argument) => all,
        "pathprefix" if prefix == argument => Alternative { prefix, ..all },
        "pathprefix" => {
            Alternative { prefix, beyond: Some("PathPrefix with a pattern".into()), ..all }
        }
        "path" if prefix == argument => Alternative { prefix, beyond: Some("Path".into()), ..all },
        "path" => Alternative { prefix, beyond: Some("Path with a pattern".into()), ..all },
        _ => Alternative { beyond, ..all },
    }
}

/// `.+` in Traefik 3, `{host:.+}` before.
fn is_catch_all(pattern: &str) -> bool {
    let named = || pattern.strip_prefix('{')?.strip_suffix('}')?.split_once(':');
    let pattern = named().map_or(pattern, |(_, pattern)| pattern);
    [".+", ".*"].contains(&pattern.trim_start_matches('^').trim_end_matches('$'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> String {
        let shown = |Alternative { host, prefix, beyond }| {
            format!("{host}{prefix}{}", beyond.map(|it| format!("[{it}]")).unwrap_or_default())
        };
        parse(text).unwrap().into_iter().map(shown).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn rules_mean_what_they_do_for_traefik() {
        for (rule, meant) in [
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
            assert_eq!(read(rule), meant, "{rule}");
        }
    }

    #[test]
    fn mistakes_and_huge_rules_are_refused() {
        let many = ["(Path(`/`) || Path(`/`))"; 9].join(" && ");
        for (rule, said) in [
            ("Host('a')", "backticks"),
            ("Host(`a`", "ends where `)`"),
            ("Host(`a`) & Path(`/`)", "`&&` or `||`"),
            ("Host:a", "a matcher such as"),
            (&"(".repeat(1000), "nested"),
            (&many, "alternatives"),
        ] {
            assert!(parse(rule).unwrap_err().contains(said), "{rule}");
        }
    }
}
