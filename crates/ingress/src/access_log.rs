//! The access log: one JSON line per request, rotated between two files of 10 MB each.
//!
//! ```json
//! {"time":"2026-01-02T03:04:05.678901Z","host":"a.example.com","route":"*.example.com/api","method":"GET",
//!  "path":"/api/users","status":200,"bytes":512,"duration_ms":1.204,"visitor":"203.0.113.9","service":"api",
//!  "task":"k3v9","reason":""}
//! ```
//!
//! `time` is the end of the request, `bytes` is the size of the response body, `visitor` is the client's IP address,
//! and unknown values are empty. Query strings and deploy hook keys are never logged.

mod line;
mod reader;
mod writer;

pub(crate) use line::AccessLogEntry;
pub use reader::{AccessLogLine, AccessLogReader};
pub(crate) use writer::AccessLogWriter;

const CURRENT_FILE: &str = "access.log";
const ROTATED_FILE: &str = "access.log.1";
const MAX_FILE_BYTES: u64 = 10_000_000;
