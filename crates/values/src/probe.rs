//! Parses a probe's check: `--health-cmd`, `--health-http PORT[/path]` or `--health-tcp PORT`. An empty value removes
//! the probe.

use cluster_pb::types::v1::probe::{Check, Exec, Http, Tcp};

use super::port::port;
use super::{excerpt, parse_digits};

/// The check that a probe runs. `None` removes the probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeCheck(pub Option<Check>);

/// Parses a command as Docker does: a string runs in the container's shell, and a JSON array is an executable with its
/// arguments.
pub fn command(text: &str) -> Result<ProbeCheck, String> {
    if text.trim().is_empty() {
        return Ok(ProbeCheck(None));
    }
    let command = if text.trim_start().starts_with('[') {
        serde_json::from_str::<Vec<String>>(text).map_err(|error| {
            format!(
                "`{}` is no JSON array of texts ({error}); write for example [\"/check\", \"-q\"], \
                 or a command for the shell",
                excerpt(text)
            )
        })?
    } else {
        vec!["/bin/sh".to_owned(), "-c".to_owned(), text.to_owned()]
    };
    if command.first().is_none_or(String::is_empty) {
        return Err("names no program; write for example [\"/check\", \"-q\"]".to_owned());
    }
    Ok(ProbeCheck(Some(Check::Exec(Exec { command }))))
}

pub fn http(text: &str) -> Result<ProbeCheck, String> {
    if text.is_empty() {
        return Ok(ProbeCheck(None));
    }
    if text.contains("://") {
        return Err(format!(
            "`{}` is a URL; the check always asks the container itself: write PORT/path, such as \
             8080/healthz",
            excerpt(text)
        ));
    }
    let (port_text, path) = match text.find('/') {
        Some(index) => text.split_at(index),
        None => (text, "/"),
    };
    let port = port(port_text).map_err(|error| format!("{error}, such as 8080/healthz"))?;
    if path.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err(format!(
            "path `{}` contains white space; write for example 8080/healthz",
            excerpt(path)
        ));
    }
    Ok(ProbeCheck(Some(Check::Http(Http { port, path: path.to_owned() }))))
}

pub fn tcp(text: &str) -> Result<ProbeCheck, String> {
    if text.is_empty() {
        return Ok(ProbeCheck(None));
    }
    let port = port(text).map_err(|error| format!("{error}, such as 5432"))?;
    Ok(ProbeCheck(Some(Check::Tcp(Tcp { port }))))
}

/// Parses the number of consecutive failures after which a probe fails.
pub fn retries(text: &str) -> Result<u32, String> {
    match parse_digits(text) {
        Some(count @ 1..=1000) => Ok(count),
        _ => Err(format!("`{}` is not 1 to 1000 failures; write for example 3", excerpt(text))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn string_runs_in_shell_and_array_runs_directly() {
        let argv = |text: &str| match command(text).unwrap().0 {
            Some(Check::Exec(exec)) => exec.command,
            other => panic!("{other:?}"),
        };
        assert_eq!(argv("curl -f localhost || exit 1")[..2], ["/bin/sh", "-c"]);
        assert_eq!(argv(r#"["/check", "a b"]"#), ["/check", "a b"]);
        assert_eq!(command("").unwrap(), ProbeCheck(None));
        assert!(command("[]").unwrap_err().contains("no program"));
        assert!(command("[1]").unwrap_err().contains("JSON"));
    }

    #[test]
    fn http_and_tcp_probes_are_parsed() {
        let expected = |port, path: &str| {
            Ok(ProbeCheck(Some(Check::Http(Http { port, path: path.to_owned() }))))
        };
        assert_eq!(http("8080/healthz?x=1"), expected(8080, "/healthz?x=1"));
        assert_eq!(http("8080"), expected(8080, "/"));
        assert_eq!(tcp("5432"), Ok(ProbeCheck(Some(Check::Tcp(Tcp { port: 5432 })))));
        assert_eq!(tcp(""), Ok(ProbeCheck(None)));
        for text in ["/healthz", "0/x", "70000/x", "http://localhost:80/", "80/a b", "-1"] {
            assert!(http(text).unwrap_err().contains("8080/healthz"), "{text}");
        }
        assert!(tcp("0").unwrap_err().contains("1-65535"));
        assert!(retries("0").unwrap_err().contains("for example 3"));
    }
}
