//! Encodes batches as JSON for Loki's push API.

use std::borrow::Cow;

use serde::Serialize;

use super::batch::{self, BatchEntry};

#[derive(Serialize)]
struct PushRequest<'a> {
    streams: Vec<PushStream<'a>>,
}

#[derive(Serialize)]
struct PushStream<'a> {
    stream: StreamLabels<'a>,
    /// Pairs of a timestamp in nanoseconds and a line.
    values: Vec<(String, Cow<'a, str>)>,
}

#[derive(Serialize)]
struct StreamLabels<'a> {
    service: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    stack: &'a str,
    /// Without this label, replicas on one node would share a stream, and Loki would reject the lines of a lagging
    /// replica as too old.
    task: &'a str,
    node: &'a str,
    stream: &'a str,
}

pub fn encode(entries: &[BatchEntry]) -> Vec<u8> {
    let streams = batch::group_by_stream(entries).map(|(source, stream, entries)| PushStream {
        stream: StreamLabels {
            service: &source.service,
            stack: &source.stack,
            task: &source.task,
            node: &source.node,
            stream: stream.name(),
        },
        values: entries
            .into_iter()
            .map(|entry| (entry.unix_nanos.to_string(), String::from_utf8_lossy(&entry.text)))
            .collect(),
    });
    serde_json::to_vec(&PushRequest { streams: streams.collect() }).unwrap_or_default()
}

/// Returns the number of lines that Loki ignored as too old. Loki's response describes only one stream, so the number
/// is returned only if that stream contains all `entry_count` entries of the request. With the number, the sender need
/// not bisect the batch, which is too slow for the thousands of old lines after a long outage.
pub fn ignored_line_count(response: &str, entry_count: usize) -> Option<u64> {
    let (ignored, rest) = response.rsplit_once("total ignored: ")?.1.split_once(" out of ")?;
    let total: usize = rest.split_whitespace().next()?.parse().ok()?;
    ignored.parse().ok().filter(|_| total == entry_count)
}
