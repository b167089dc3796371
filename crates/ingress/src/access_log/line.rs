//! Formats an access log entry as a JSON line.

use std::io::{self, Write};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

/// Longer values are truncated, so that a few requests cannot push all other entries out of the log.
const MAX_VALUE_BYTES: usize = 1024;
const HOOK_PATH: &str = "well-known/cluster/";

pub struct AccessLogEntry<'a> {
    pub host: &'a str,
    pub route_host: &'a str,
    pub route_path: &'a str,
    pub method: &'a str,
    pub path: &'a str,
    pub status: u16,
    pub bytes: u64,
    pub duration: Duration,
    pub client_ip: IpAddr,
    pub service: &'a str,
    pub task: &'a str,
    pub reason: &'a str,
}

impl AccessLogEntry<'_> {
    pub(super) fn write_json(&self, out: &mut Vec<u8>, now: SystemTime) -> io::Result<()> {
        write!(out, "{{\"time\":\"{}", humantime::format_rfc3339_micros(now))?;
        write_escaped(out, "\",\"host\":\"", self.host);
        write_escaped(out, "\",\"route\":\"", self.route_host);
        write_escaped(out, "", self.route_path);
        write_escaped(out, "\",\"method\":\"", self.method);
        // A deploy hook's URL contains its secret key. Redact everything after `HOOK_PATH`, wherever it occurs in the
        // path, because a mistyped URL contains the key too.
        match self.path.contains(HOOK_PATH).then(|| self.path.split_once(HOOK_PATH)).flatten() {
            Some((path_prefix, _)) => {
                write_escaped(out, "\",\"path\":\"", path_prefix);
                write_escaped(out, HOOK_PATH, "KEY");
            }
            None => write_escaped(out, "\",\"path\":\"", self.path),
        }
        let micros = self.duration.as_micros() as u64;
        let Self { status, bytes, client_ip: visitor, .. } = self;
        write!(
            out,
            "\",\"status\":{status},\"bytes\":{bytes},\"duration_ms\":{}.{:03},\"visitor\":\"{visitor}",
            micros / 1000,
            micros % 1000
        )?;
        write_escaped(out, "\",\"service\":\"", self.service);
        write_escaped(out, "\",\"task\":\"", self.task);
        write_escaped(out, "\",\"reason\":\"", self.reason);
        out.write_all(b"\"}\n")
    }
}

/// Appends `prefix` and the escaped `value`. The output is printable ASCII, so a request cannot inject escape sequences
/// into the terminal that displays the log.
fn write_escaped(out: &mut Vec<u8>, prefix: &str, value: &str) {
    out.extend_from_slice(prefix.as_bytes());
    let value = &value.as_bytes()[..value.len().min(MAX_VALUE_BYTES)];
    let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
    if value.iter().all(is_plain) {
        return out.extend_from_slice(value);
    }
    for byte in value {
        match byte {
            b'"' | b'\\' => out.extend([b'\\', *byte]),
            _ if is_plain(byte) => out.push(*byte),
            _ => out.extend(format!("%{byte:02X}").bytes()),
        }
    }
}
