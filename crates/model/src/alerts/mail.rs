//! Settings of the SMTP server that delivers alerts. TLS is mandatory.

use cluster_input::quote::excerpt;
use serde::{Deserialize, Serialize};

use crate::validate::ValidationError;

/// Length limits from RFC 5321.
const MAX_ADDRESS_BYTES: usize = 254;
const MAX_HOST_BYTES: usize = 253;
const MAX_CA_BYTES: usize = 16 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MailSettings {
    /// The server's URL in the syntax of [`SmtpServer::parse`]. Empty if no server is configured.
    pub server: String,
    pub from: String,
    /// The name of a secret that holds `USER:PASSWORD`. Empty if the server requires no authentication.
    pub login: String,
    /// CA certificates that are trusted in addition to the host's trust store.
    pub ca_pem: String,
}

/// A partial update of [`MailSettings`]. Fields that are `None` keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MailChange {
    pub server: Option<String>,
    pub from: Option<String>,
    pub login: Option<String>,
    pub ca_pem: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SmtpServer<'a> {
    /// The hostname or IP address. An IPv6 address has no brackets.
    pub host: &'a str,
    pub port: u16,
    /// Whether TLS starts after the server's greeting (STARTTLS) instead of before it.
    pub starttls: bool,
}

impl<'a> SmtpServer<'a> {
    /// Parses a server URL. Errors never quote the URL, because it may contain a password.
    pub fn parse(text: &'a str) -> Result<Self, ValidationError> {
        let server_error = |problem: &str| invalid("mail_server", problem.to_owned());
        let usage = "write smtp+tls://HOST[:587] for STARTTLS or smtps://HOST[:465]; mail is never sent without TLS";
        let (starttls, default_port, authority) = match text.split_once("://") {
            Some(("smtp+tls", authority)) => (true, 587, authority),
            Some(("smtps", authority)) => (false, 465, authority),
            _ => return Err(server_error(usage)),
        };
        if authority.contains('@') {
            return Err(server_error(
                "put USER:PASSWORD into a secret, and name that with --mail-login",
            ));
        }
        let authority = authority.strip_suffix('/').unwrap_or(authority);
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port > 0)),
            None => (authority, Some(default_port)),
        };
        let port = port.ok_or_else(|| server_error("use a port from 1 to 65535"))?;
        let is_hostname = |host: &&str| {
            let is_hostname_char =
                |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
            (1..=MAX_HOST_BYTES).contains(&host.len()) && host.chars().all(is_hostname_char)
        };
        let host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(ip) => ip.parse::<std::net::Ipv6Addr>().is_ok().then_some(ip),
            None => Some(host).filter(is_hostname),
        };
        let host = host.ok_or_else(|| server_error(usage))?;
        // With the wrong TLS mode, both sides would wait for each other, or the client would parse the greeting as TLS.
        match (starttls, port) {
            (true, 465) => Err(server_error("port 465 begins with TLS: write smtps://")),
            (false, 25 | 587) => {
                Err(server_error("ports 25 and 587 use STARTTLS: write smtp+tls://"))
            }
            _ => Ok(Self { host, port, starttls }),
        }
    }
}

impl MailSettings {
    /// Returns the validated settings after `change`. Clearing the server also clears all other settings.
    pub fn with_change(&self, change: &MailChange) -> Result<Self, ValidationError> {
        let empty = Self::default();
        let base = if change.server.as_deref() == Some("") { &empty } else { self };
        let merge = |merge: &Option<String>, base: &String| merge.as_ref().unwrap_or(base).clone();
        let settings = Self {
            server: merge(&change.server, &base.server),
            from: merge(&change.from, &base.from),
            login: merge(&change.login, &base.login),
            ca_pem: merge(&change.ca_pem, &base.ca_pem),
        };
        if settings == empty {
            return Ok(empty);
        }
        if settings.server.is_empty() {
            return Err(invalid("mail_server", "is missing; give --mail-server too".into()));
        }
        SmtpServer::parse(&settings.server)?;
        if settings.from.is_empty() {
            return Err(invalid("mail_from", "is missing; give --mail-from too".into()));
        }
        check_email_address("mail_from", &settings.from)?;
        check_ca_size("mail_ca", &settings.ca_pem)?;
        Ok(settings)
    }
}

/// Parses the content of a secret as `USER:PASSWORD`. The password may contain colons.
pub fn parse_login(content: &[u8]) -> Option<(&str, &str)> {
    let line = str::from_utf8(content).ok()?.trim_end_matches(['\r', '\n']);
    let (user, password) = line.split_once(':').filter(|_| !line.contains(char::is_control))?;
    (!user.is_empty() && !password.is_empty()).then_some((user, password))
}

pub(super) fn check_email_address(field: &str, address: &str) -> Result<(), ValidationError> {
    let is_allowed = |c: char| c.is_ascii_graphic() && !"<>,;\"".contains(c);
    let has_user_and_domain =
        address.split_once('@').is_some_and(|(a, b)| !a.is_empty() && !b.is_empty());
    if has_user_and_domain && address.len() <= MAX_ADDRESS_BYTES && address.chars().all(is_allowed)
    {
        return Ok(());
    }
    Err(invalid(field, format!("`{}` is not an address such as ops@example.com", excerpt(address))))
}

pub(super) fn check_ca_size(field: &str, pem: &str) -> Result<(), ValidationError> {
    if pem.len() > MAX_CA_BYTES {
        let max_kib = MAX_CA_BYTES >> 10;
        return Err(invalid(
            field,
            format!("has more than {max_kib} KiB; give only the server's CA"),
        ));
    }
    Ok(())
}

fn invalid(field: &str, problem: String) -> ValidationError {
    ValidationError { field: field.to_owned(), problem }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_url_requires_tls_host_and_matching_port() {
        let parse = |text| {
            SmtpServer::parse(text).map(|server| (server.host, server.port, server.starttls))
        };
        assert_eq!(parse("smtp+tls://mail.test"), Ok(("mail.test", 587, true)));
        assert_eq!(parse("smtps://mail.test/"), Ok(("mail.test", 465, false)));
        assert_eq!(parse("smtps://[::1]"), Ok(("::1", 465, false)));
        assert_eq!(parse("smtp+tls://[::1]:25"), Ok(("::1", 25, true)));
        for (text, expected) in [
            ("smtp://mail.test", "never sent without TLS"),
            ("mail.test:587", "write smtp+tls://"),
            ("smtps://", "write smtp+tls://"),
            ("smtps://mail.test/path", "write smtp+tls://"),
            ("smtps://mail.test:0", "1 to 65535"),
            ("smtps://mail.test:587", "use STARTTLS"),
            ("smtp+tls://mail.test:465", "write smtps://"),
            ("smtps://anna:hunter2@mail.test", "--mail-login"),
        ] {
            let problem = parse(text).unwrap_err().problem;
            assert!(
                problem.contains(expected) && !problem.contains("hunter2"),
                "{text}: {problem}"
            );
        }
    }

    #[test]
    fn login_must_be_a_single_line() {
        assert_eq!(parse_login(b"anna:a:b\r\n"), Some(("anna", "a:b")));
        for content in [&b"anna"[..], b":b", b"anna:", b"anna:a\nb", b"anna:\xff"] {
            assert_eq!(parse_login(content), None);
        }
    }
}
