//! Encodes batches for the OpenTelemetry protocol (OTLP). Only the required protobuf messages and fields are defined.

use prost::Message;

use super::batch::{BatchEntry, EntryStream};
use super::source::SourceLabels;

pub const CONTENT_TYPE: &str = "application/x-protobuf";

#[derive(Message)]
struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    resource_logs: Vec<ResourceLogs>,
}

#[derive(Message)]
struct ResourceLogs {
    #[prost(message, required, tag = "1")]
    resource: Resource,
    #[prost(message, required, tag = "2")]
    scope_logs: ScopeLogs,
}

#[derive(Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

#[derive(Message)]
struct ScopeLogs {
    #[prost(message, repeated, tag = "2")]
    log_records: Vec<LogRecord>,
}

#[derive(Message)]
struct LogRecord {
    #[prost(fixed64, tag = "1")]
    time_unix_nano: u64,
    #[prost(message, required, tag = "5")]
    body: AnyValue,
    #[prost(message, repeated, tag = "6")]
    attributes: Vec<KeyValue>,
    #[prost(fixed64, tag = "11")]
    observed_time_unix_nano: u64,
}

#[derive(Message)]
struct KeyValue {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, required, tag = "2")]
    value: AnyValue,
}

#[derive(Message)]
struct AnyValue {
    /// The field is optional, so that an empty line is encoded as an empty string and not as an absent value.
    #[prost(string, optional, tag = "1")]
    string_value: Option<String>,
}

#[derive(Message)]
struct ExportResponse {
    #[prost(message, optional, tag = "1")]
    partial_success: Option<PartialSuccess>,
}

#[derive(Message)]
struct PartialSuccess {
    #[prost(int64, tag = "1")]
    rejected_log_records: i64,
    #[prost(string, tag = "2")]
    error_message: String,
}

/// `google.rpc.Status`, the body of an error response.
#[derive(Message)]
struct RpcStatus {
    #[prost(string, tag = "2")]
    message: String,
}

pub fn encode(entries: &[BatchEntry]) -> Vec<u8> {
    let same_resource = |prev: &BatchEntry, next: &BatchEntry| {
        std::sync::Arc::ptr_eq(&prev.source, &next.source)
            && (prev.stream == EntryStream::LossNotice) == (next.stream == EntryStream::LossNotice)
    };
    let resources = entries.chunk_by(same_resource).map(|entries| ResourceLogs {
        resource: resource(&entries[0].source, entries[0].stream),
        scope_logs: ScopeLogs { log_records: entries.iter().map(log_record).collect() },
    });
    ExportRequest { resource_logs: resources.collect() }.encode_to_vec()
}

fn resource(source: &SourceLabels, stream: EntryStream) -> Resource {
    // Loki creates one stream for each instance ID. Notices of lost lines need a stream of their own, because they are
    // newer than the log lines around them.
    let instance = if stream == EntryStream::LossNotice { stream.name() } else { &source.task };
    let attributes = [
        ("service.name", source.service.as_str()),
        ("service.namespace", &source.stack),
        ("service.instance.id", instance),
        ("container.id", &source.task_id),
        ("host.name", &source.node),
    ];
    let non_empty = attributes.into_iter().filter(|(_, value)| !value.is_empty());
    Resource { attributes: non_empty.map(|(key, value)| attribute(key, value)).collect() }
}

fn log_record(entry: &BatchEntry) -> LogRecord {
    let stream = Some(entry.stream).filter(|stream| *stream != EntryStream::LossNotice);
    LogRecord {
        time_unix_nano: entry.unix_nanos,
        observed_time_unix_nano: entry.unix_nanos,
        // A single string with invalid UTF-8 would make the whole request undecodable.
        body: AnyValue { string_value: Some(String::from_utf8_lossy(&entry.text).into_owned()) },
        attributes: Vec::from_iter(stream.map(|stream| attribute("log.iostream", stream.name()))),
    }
}

fn attribute(key: &str, value: &str) -> KeyValue {
    KeyValue { key: key.to_owned(), value: AnyValue { string_value: Some(value.to_owned()) } }
}

/// Returns the number of lines that the receiver dropped from a successful request, and the reason. A response with a
/// message but no count is only a warning, and yields `None`.
pub fn rejected_lines(body: &[u8]) -> Option<(u64, String)> {
    let partial = ExportResponse::decode(body).ok()?.partial_success?;
    let dropped =
        u64::try_from(partial.rejected_log_records).ok().filter(|dropped| *dropped > 0)?;
    Some((dropped, partial.error_message))
}

pub fn status_message(body: &[u8]) -> Option<String> {
    RpcStatus::decode(body).ok().map(|status| status.message)
}
