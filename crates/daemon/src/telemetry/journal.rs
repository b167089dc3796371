//! Sends log events to the systemd journal. Each field appears in the message text and also as a journal field, so that
//! `journalctl CLUSTER_TASK_ID=…` finds the events of a task.

use std::error::Error as StdError;
use std::fmt::{self, Write as _};
use std::io::{self, Write as _};
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

/// Path of journald's socket.
pub(super) const JOURNALD_SOCKET: &str = "/run/systemd/journal/socket";
/// Prefix of our field names, which avoids collisions with the journal's own fields.
const FIELD_PREFIX: &str = "CLUSTER_";
/// The journal's limit on the length of a field name.
const MAX_FIELD_NAME_LEN: usize = 64;
/// Longer values are truncated. The limit is below the maximum size of a datagram.
const MAX_VALUE_BYTES: usize = 32 << 10;

pub(super) struct JournalLayer {
    socket: UnixDatagram,
    /// The binary's name, which `journalctl -t` matches.
    identifier: String,
}

impl JournalLayer {
    pub(super) fn connect(path: &Path) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        let program = std::env::args_os().next().unwrap_or_default();
        let program = Path::new(&program).file_name().unwrap_or_default();
        Ok(Self { socket, identifier: program.to_string_lossy().into_owned() })
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for JournalLayer {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        let mut fields = JournalFields::default();
        attributes.record(&mut fields);
        span.extensions_mut().insert(fields);
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = JournalFields::default();
        event.record(&mut fields);
        // The fields of the enclosing spans identify the object that the event concerns.
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(span_fields) = span.extensions().get::<JournalFields>() {
                fields.message_suffix.push_str(&span_fields.message_suffix);
                fields.encoded.extend_from_slice(&span_fields.encoded);
            }
        }
        let metadata = event.metadata();
        let mut entry = Vec::with_capacity(512);
        append_field(
            &mut entry,
            "MESSAGE",
            &format!("{}{}", fields.message, fields.message_suffix),
        );
        append_field(&mut entry, "PRIORITY", priority(*metadata.level()));
        append_field(&mut entry, "SYSLOG_IDENTIFIER", &self.identifier);
        append_field(&mut entry, "CLUSTER_TARGET", metadata.target());
        entry.extend(fields.encoded);
        if let Err(error) = self.socket.send(&entry) {
            // If this fails too, there is nowhere left to report it.
            let _ = writeln!(
                io::stderr(),
                "{}{} (journal: {error})",
                fields.message,
                fields.message_suffix
            );
        }
    }
}

/// Returns the syslog priority of a level.
pub(super) fn priority(level: Level) -> &'static str {
    match level {
        Level::ERROR => "3",
        Level::WARN => "4",
        Level::INFO => "6",
        Level::DEBUG | Level::TRACE => "7",
    }
}

#[derive(Default)]
struct JournalFields {
    message: String,
    /// All fields except the message, each formatted as ` name=value`.
    message_suffix: String,
    /// The same fields in the journal's native format.
    encoded: Vec<u8>,
}

impl JournalFields {
    fn add(&mut self, field: &Field, display: &str, value: &str) {
        let _ = write!(self.message_suffix, " {}={display}", field.name());
        let name = field.name().chars().map(|c| match c.to_ascii_uppercase() {
            c @ ('A'..='Z' | '0'..='9') => c,
            _ => '_',
        });
        let name: String = FIELD_PREFIX.chars().chain(name).take(MAX_FIELD_NAME_LEN).collect();
        append_field(&mut self.encoded, &name, value);
    }
}

impl Visit for JournalFields {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => value.clone_into(&mut self.message),
            _ => self.add(field, &format!("{value:?}"), value),
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn StdError + 'static)) {
        let chain = crate::error_chain(value);
        self.add(field, &chain, &chain);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let value = format!("{value:?}");
        match field.name() {
            "message" => self.message = value,
            _ => self.add(field, &value, &value),
        }
    }
}

/// Appends a field in the journal's native format. A multi-line value is length-prefixed.
fn append_field(entry: &mut Vec<u8>, name: &str, value: &str) {
    let value = &value[..value.floor_char_boundary(MAX_VALUE_BYTES)];
    entry.extend_from_slice(name.as_bytes());
    if value.contains('\n') {
        entry.push(b'\n');
        entry.extend_from_slice(&(value.len() as u64).to_le_bytes());
    } else {
        entry.push(b'=');
    }
    entry.extend_from_slice(value.as_bytes());
    entry.push(b'\n');
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("writing the log")]
    struct WriteError(#[source] io::Error);

    /// Runs `log` and returns the datagram that journald would receive.
    fn capture_entry(log: impl FnOnce()) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let journald = UnixDatagram::bind(&path).unwrap();
        let hang_timeout = Duration::from_secs(60);
        journald.set_read_timeout(Some(hang_timeout)).unwrap();
        let journal = JournalLayer::connect(&path).unwrap();
        let subscriber = tracing_subscriber::registry().with(journal);
        tracing::subscriber::with_default(subscriber, log);
        let mut bytes = vec![0; 1 << 20];
        let count = journald.recv(&mut bytes).unwrap();
        String::from_utf8(bytes[..count].to_vec()).unwrap()
    }

    #[test]
    fn event_fields_appear_in_message_and_journal_fields() {
        let error = WriteError(io::Error::other("disk full"));
        let error = &error as &dyn StdError;
        let entry =
            capture_entry(|| tracing::warn!(task_id = "t1", slot = 3, error, "task failed"));
        let lines: Vec<&str> = entry.lines().collect();
        for line in [
            "MESSAGE=task failed task_id=\"t1\" slot=3 error=writing the log: disk full",
            "PRIORITY=4",
            "CLUSTER_TARGET=cluster_daemon::telemetry::journal::tests",
            "CLUSTER_TASK_ID=t1",
            "CLUSTER_SLOT=3",
            "CLUSTER_ERROR=writing the log: disk full",
        ] {
            assert!(lines.contains(&line), "{line}: {entry}");
        }
        assert!(lines.iter().any(|line| line.starts_with("SYSLOG_IDENTIFIER=cluster_daemon")));
    }

    #[test]
    fn event_inherits_span_fields() {
        let entry = capture_entry(|| {
            let span = tracing::info_span!("task", task_id = "t2");
            span.in_scope(|| tracing::info!(attempt = 1, "started"));
        });
        assert!(entry.starts_with("MESSAGE=started attempt=1 task_id=\"t2\"\n"), "{entry}");
        assert!(entry.contains("\nCLUSTER_TASK_ID=t2\n"), "{entry}");
    }

    #[test]
    fn multiline_values_are_framed_and_long_values_truncated() {
        let entry = capture_entry(|| tracing::info!(reason = "a\nb", "two"));
        assert!(entry.contains("CLUSTER_REASON\n\x03\0\0\0\0\0\0\0a\nb\n"), "{entry:?}");
        // The message text stays on one line.
        assert!(entry.starts_with("MESSAGE=two reason=\"a\\nb\"\n"), "{entry:?}");
        let long = "ä".repeat(MAX_VALUE_BYTES);
        let entry = capture_entry(|| tracing::info!(long, "three"));
        assert!(entry.len() < 3 * MAX_VALUE_BYTES, "{}", entry.len());
    }
}
