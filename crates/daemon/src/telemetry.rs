//! Logging setup: text or JSON on stderr, or structured entries in the systemd journal.

mod journal;

use std::io::{self, IsTerminal, Write};
use std::path::Path;

use clap::ValueEnum;
use tracing::Metadata;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;

use self::journal::{JOURNALD_SOCKET, JournalLayer};
use crate::panics;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
    /// Log to the systemd journal
    Journal,
}

#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("RUST_LOG={text:?} is not a log filter")]
    BadFilter {
        text: String,
        #[source]
        source: ParseError,
    },
    #[error("logging is already initialized")]
    AlreadyInitialized,
}

/// Initializes logging for this process, including panics. `RUST_LOG` overrides `default_filter` (such as `info`).
pub fn init(format: LogFormat, default_filter: &str) -> Result<(), TelemetryError> {
    let text = match std::env::var("RUST_LOG") {
        Ok(text) if !text.trim().is_empty() => text,
        _ => default_filter.to_owned(),
    };
    let filter =
        EnvFilter::try_new(&text).map_err(|source| TelemetryError::BadFilter { text, source })?;
    let color = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let journal =
        (format == LogFormat::Journal).then(|| JournalLayer::connect(Path::new(JOURNALD_SOCKET)));
    let subscriber = match journal {
        Some(Ok(journal)) => Box::new(tracing_subscriber::registry().with(filter).with(journal)),
        // Text and JSON go to stderr. The journal format also falls back to stderr if journald is unavailable; each
        // line then has a priority prefix, which a log collector may parse.
        _ => build_subscriber(format, filter, color, std::io::stderr),
    };
    tracing::subscriber::set_global_default(subscriber)
        .map_err(|_| TelemetryError::AlreadyInitialized)?;
    panics::log_panics();
    Ok(())
}

fn build_subscriber<W>(
    format: LogFormat,
    filter: EnvFilter,
    color: bool,
    writer: W,
) -> Box<dyn tracing::Subscriber + Send + Sync>
where
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let builder =
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).with_ansi(color);
    match format {
        LogFormat::Text => Box::new(builder.finish()),
        LogFormat::Json => Box::new(builder.json().flatten_event(true).finish()),
        LogFormat::Journal => Box::new(
            builder
                .map_writer(PriorityPrefix)
                .with_ansi(false)
                .with_level(false)
                .without_time()
                .finish(),
        ),
    }
}

/// Prefixes each line with its syslog priority in the form that systemd parses, for example `<4>` for a warning.
struct PriorityPrefix<M>(M);

struct PriorityWriter<W> {
    writer: W,
    priority: &'static str,
}

impl<'w, M: MakeWriter<'w>> MakeWriter<'w> for PriorityPrefix<M> {
    type Writer = PriorityWriter<M::Writer>;

    fn make_writer(&'w self) -> Self::Writer {
        PriorityWriter { writer: self.0.make_writer(), priority: "6" }
    }

    fn make_writer_for(&'w self, metadata: &Metadata<'_>) -> Self::Writer {
        let priority = journal::priority(*metadata.level());
        PriorityWriter { writer: self.0.make_writer_for(metadata), priority }
    }
}

impl<W: Write> Write for PriorityWriter<W> {
    /// Each call receives one whole event, which may span several lines.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut event = Vec::with_capacity(bytes.len() + 16);
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            let _ = write!(event, "<{}>", self.priority);
            event.extend_from_slice(line);
        }
        self.writer.write_all(&event)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    #[derive(Clone, Default)]
    struct LogBuffer(Arc<Mutex<Vec<u8>>>);

    impl io::Write for LogBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn capture_logs(format: LogFormat, filter: &str) -> String {
        let buffer = LogBuffer::default();
        let writer = buffer.clone();
        let subscriber =
            build_subscriber(format, EnvFilter::new(filter), false, move || writer.clone());
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(node_id = "abc", "node joined");
            tracing::debug!("quiet");
        });
        String::from_utf8(buffer.0.lock().unwrap().clone()).unwrap()
    }

    #[test]
    fn text_and_json_include_fields_and_respect_filter() {
        let text = capture_logs(LogFormat::Text, "info");
        assert!(text.contains("node joined") && text.contains("node_id=\"abc\""), "{text}");
        assert!(!text.contains("quiet"));
        let json = capture_logs(LogFormat::Json, "info");
        assert!(json.contains(r#""message":"node joined""#), "{json}");
        assert!(json.contains(r#""node_id":"abc""#) && json.lines().count() == 1, "{json}");
        assert!(capture_logs(LogFormat::Text, "debug").contains("quiet"));
        assert_eq!(capture_logs(LogFormat::Text, "error"), "");
    }

    #[test]
    fn journal_fallback_has_priority_and_no_timestamp() {
        let lines = capture_logs(LogFormat::Journal, "debug");
        let lines: Vec<&str> = lines.lines().collect();
        let target = "cluster_daemon::telemetry::tests";
        assert_eq!(lines[0], format!("<6>{target}: node joined node_id=\"abc\""));
        assert_eq!(lines[1], format!("<7>{target}: quiet"));
    }
}
