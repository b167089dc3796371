//! The URL of a log target. Only the scheme, host and port are ever displayed, because the rest may contain
//! credentials.

use std::fmt;
use std::net::Ipv6Addr;

use crate::cluster::Secret;

const URL_BYTES_MAX: usize = 2048;
/// The supported schemes, each with its format, whether it uses TLS, and its default port.
const SCHEMES: [(&str, LogTargetFormat, bool, u16); 5] = [
    ("loki+https", LogTargetFormat::Loki, true, 443),
    ("loki+http", LogTargetFormat::Loki, false, 80),
    ("otlp+https", LogTargetFormat::Otlp, true, 443),
    ("otlp+http", LogTargetFormat::Otlp, false, 80),
    ("syslog+tls", LogTargetFormat::Syslog, true, 6514),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogTargetFormat {
    Loki,
    Otlp,
    Syslog,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogTargetAddress {
    scheme: &'static str,
    pub format: LogTargetFormat,
    pub is_tls: bool,
    /// The host name or IP address. An IPv6 address has no brackets.
    pub host: String,
    pub port: u16,
    /// The credentials as `USER:PASSWORD`.
    pub login: Option<Secret>,
    /// The path and query, or the format's default path if the URL has none.
    pub path: Secret,
}

impl LogTargetAddress {
    pub fn parse(url: &str) -> Result<Self, &'static str> {
        let unknown_scheme = "begin with loki+https://, otlp+https://, syslog+tls://, or without encryption \
                       loki+http:// or otlp+http://";
        let (scheme, rest) = url.split_once("://").ok_or(unknown_scheme)?;
        let known = SCHEMES.into_iter().find(|(name, ..)| *name == scheme);
        let (scheme, format, is_tls, default_port) = known.ok_or(unknown_scheme)?;
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'#' | b'\\');
        if url.len() > URL_BYTES_MAX || !url.bytes().all(is_allowed) {
            return Err(
                "use at most 2048 ASCII characters, and percent signs for spaces, `#` and `\\`",
            );
        }
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (login, host_and_port) = match authority.rsplit_once('@') {
            Some((login, host_and_port)) => (Some(Secret::new(login.to_owned())), host_and_port),
            None => (None, authority),
        };
        let (host, port) = parse_host_and_port(host_and_port)?;
        let has_path = !matches!(path, "" | "/");
        let path = match format {
            LogTargetFormat::Syslog if has_path || login.is_some() => {
                return Err("syslog takes only a host and a port");
            }
            LogTargetFormat::Loki if !has_path => "/loki/api/v1/push",
            LogTargetFormat::Otlp if !has_path => "/v1/logs",
            _ => path,
        };
        let (host, port) = (host.to_owned(), port.unwrap_or(default_port));
        Ok(Self { scheme, format, is_tls, host, port, login, path: Secret::new(path.to_owned()) })
    }

    /// Returns `HOST:PORT` in URL syntax.
    pub fn host_and_port(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

impl fmt::Display for LogTargetAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}", self.scheme, self.host_and_port())
    }
}

fn parse_host_and_port(host_and_port: &str) -> Result<(&str, Option<u16>), &'static str> {
    let (host, port) = match host_and_port.rsplit_once(':') {
        Some((host, port)) if !host_and_port.ends_with(']') => {
            let port = port.parse().ok().filter(|port| *port != 0);
            (host, Some(port.ok_or("the port must be 1 to 65535")?))
        }
        _ => (host_and_port, None),
    };
    let is_name_byte =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(host) if host.parse::<Ipv6Addr>().is_ok() => Ok((host, port)),
        None if !host.is_empty() && host.bytes().all(is_name_byte) => Ok((host, port)),
        _ => Err("the host must be a name, an IPv4 address, or an IPv6 address in brackets"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_has_only_scheme_host_and_port() {
        for (url, displayed, path) in [
            ("loki+http://shop_loki:3100", "loki+http://shop_loki:3100", "/loki/api/v1/push"),
            ("loki+https://me:s3cret@a.example/s3cret", "loki+https://a.example:443", "/s3cret"),
            ("otlp+https://[::1]:4318/", "otlp+https://[::1]:4318", "/v1/logs"),
            ("otlp+http://[::1]/x?key=s3cret", "otlp+http://[::1]:80", "/x?key=s3cret"),
            ("syslog+tls://192.0.2.1", "syslog+tls://192.0.2.1:6514", ""),
        ] {
            let address = LogTargetAddress::parse(url).unwrap();
            assert_eq!((address.to_string().as_str(), address.path.expose()), (displayed, path));
            assert!(!format!("{address:?}").contains("s3cret"));
        }
    }

    #[test]
    fn parse_error_names_the_problem() {
        for (url, expected) in [
            ("https://a.example", "begin with"),
            ("loki+https://", "host"),
            ("loki+https://::1", "host"),
            ("loki+https://a.example:0", "port"),
            ("loki+https://a.example:65536", "port"),
            ("loki+https://a.example\\@b.example", "percent"),
            ("loki+https://a.example/a b", "percent"),
            ("syslog+tls://a.example/path", "only a host"),
        ] {
            assert!(LogTargetAddress::parse(url).unwrap_err().contains(expected), "{url}");
        }
    }
}
