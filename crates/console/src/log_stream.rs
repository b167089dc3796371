//! Reads logs for a page, for its live updates and for a download.
//!
//! *On failure:* a live stream continues on another manager after the last line of each task, so no line is lost or
//! repeated.

use std::collections::VecDeque;
use std::time::Duration;

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use cluster_client::{Client, Error, Exit};
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::control::v1::{LogLine, LogSearch, LogsRequest, LogsResponse};
use cluster_wire::log_resume::LogDeduplicator;
use futures::StreamExt as _;
use jiff::tz::TimeZone;
use maud::{Html, html};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, sleep};
use tonic::Streaming;

use crate::context::{PageContext, format_time};
use crate::location::Url;
use crate::monitor::Monitor;
use crate::{format, html, terminal_text};

/// The browser keeps this many lines.
const MAX_LINES: usize = 5_000;
/// Number of lines of each task that are shown if the user has chosen neither a period nor a search.
const DEFAULT_TAIL: u64 = 200;
const SEND_INTERVAL: Duration = Duration::from_millis(100);
const MAX_LINES_PER_SECOND: usize = 1_000;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Each entry is the value of the parameter `since`, its label, and its length in milliseconds.
pub const PERIODS: [(&str, &str, u64); 4] = [
    ("", "Latest", 0),
    ("15m", "15 min", 900_000),
    ("1h", "Hour", 3_600_000),
    ("24h", "Day", 86_400_000),
];

/// The logs that an address selects.
pub struct LogSelection {
    /// The request, without the fields that depend on the time or on the reader.
    pub request: LogsRequest,
    pub period_ms: u64,
}

impl LogSelection {
    pub fn from_url(url: &Url) -> Option<Self> {
        let mut request = LogsRequest { stale: true, ..Default::default() };
        match url.segments().get(2..)? {
            ["services", service, "logs"] => request.service = (*service).to_owned(),
            ["logs"] | ["logs", "download"] => {
                [request.service, request.task, request.stack, request.route] =
                    ["service", "task", "stack", "host"].map(|name| url.get(name).to_owned());
            }
            _ => return None,
        }
        let pattern = url.get("q").to_owned();
        request.search = (!pattern.is_empty()).then(|| LogSearch {
            pattern,
            ignore_case: true,
            ..Default::default()
        });
        let period = PERIODS.iter().find(|period| period.0 == url.get("since"));
        Some(Self { request, period_ms: period.map_or(0, |period| period.2) })
    }

    pub fn to_request(&self, now_ms: u64) -> LogsRequest {
        let is_narrowed = self.period_ms > 0 || self.request.search.is_some();
        LogsRequest {
            tail: Some(if is_narrowed { MAX_LINES as u64 } else { DEFAULT_TAIL }),
            since_ms: if self.period_ms > 0 { now_ms.saturating_sub(self.period_ms) } else { 0 },
            ..self.request.clone()
        }
    }
}

async fn next_item(stream: &mut Streaming<LogsResponse>) -> Result<Option<Item>, Error> {
    loop {
        match stream.message().await.map_err(|status| Error::from_status(&status))? {
            Some(LogsResponse { item: None }) => {}
            response => return Ok(response.and_then(|response| response.item)),
        }
    }
}

/// Returns the last `count` lines and notices of a request that does not follow.
pub async fn read_last(
    mut client: Client,
    request: LogsRequest,
    count: usize,
) -> Result<VecDeque<Item>, Error> {
    let (mut stream, mut items) = (client.logs(request).await?, VecDeque::new());
    while let Some(item) = next_item(&mut stream).await? {
        if items.len() == count {
            items.pop_front();
        }
        items.push_back(item);
    }
    Ok(items)
}

fn source(line: &LogLine) -> String {
    match line.service_name.as_str() {
        "" => line.node_name.clone(),
        service => format!("{service}.{}", line.slot),
    }
}

pub fn render_item(item: &Item, time_zone: &TimeZone, shows_source: bool) -> Html {
    html! {
        @match item {
            Item::Notice(text) => div.notice { (format::shorten(text)) }
            Item::Line(line) => div {
                time { (format_time(time_zone, line.unix_nanos / 1_000_000, "%H:%M:%S")) } " "
                @if shows_source { span.soft { (source(line)) } " " }
                (terminal_text::render(&line.text))
            }
        }
    }
}

/// Lines that wait to be sent. A token bucket limits their rate. If too many wait, the oldest are skipped.
struct LineBuffer {
    items: VecDeque<Item>,
    skipped: usize,
    allowance: usize,
    /// Whether the next message replaces the lines that the page was loaded with.
    is_first: bool,
}

impl LineBuffer {
    fn push(&mut self, item: Item) {
        self.items.push_back(item);
        if self.items.len() > MAX_LINES {
            self.items.pop_front();
            self.skipped += 1;
        }
    }

    fn take_message(&mut self, time_zone: &TimeZone) -> Option<String> {
        let refill = MAX_LINES_PER_SECOND * SEND_INTERVAL.as_millis() as usize / 1000;
        let count = self.items.len().min(self.allowance);
        self.allowance = (self.allowance - count + refill).min(MAX_LINES);
        if count == 0 {
            return None;
        }
        let (skipped, is_first) =
            (std::mem::take(&mut self.skipped), std::mem::take(&mut self.is_first));
        Some(format::finish(html! {
            div #lines data-append=(if is_first { "replace" } else { "" }) {
                @if skipped > 0 { div.notice { (format::agree(skipped, "line is", "lines are")) " skipped; the download has all" } }
                @for item in self.items.drain(..count) { (render_item(&item, time_zone, true)) }
            }
        }))
    }
}

/// Sends lines until the logs end or are refused.
pub async fn follow(
    monitor: &Monitor,
    selection: &LogSelection,
    time_zone: &TimeZone,
    sender: &mpsc::Sender<String>,
) {
    let mut buffer =
        LineBuffer { items: VecDeque::new(), skipped: 0, allowance: MAX_LINES, is_first: true };
    let (mut delivered, mut started_at_ms) = (LogDeduplicator::default(), None);
    let mut ticks = tokio::time::interval(SEND_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let client = monitor.subscribe().borrow().client.clone();
        let Some(mut client) = client else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        let now_ms = client.clock().now_ms();
        let mut request = LogsRequest { follow: true, ..selection.to_request(now_ms) };
        if let Some(since_ms) = started_at_ms {
            // A task without a position may have written lines during the outage, of which `tail` would skip some.
            (request.tail, request.since_ms, request.after) =
                (None, since_ms, delivered.resume_positions());
        }
        let read = async {
            let mut stream = client.logs(request).await?;
            started_at_ms.get_or_insert(now_ms);
            loop {
                tokio::select! {
                    item = next_item(&mut stream) => match item? {
                        Some(Item::Line(line)) if !delivered.is_new(&line) => {}
                        Some(item) => buffer.push(item),
                        None => return Ok::<(), Error>(()),
                    },
                    _ = ticks.tick() => if let Some(message) = buffer.take_message(time_zone) {
                        let _ = sender.send(message).await;
                    },
                }
            }
        };
        let last_notice = match Box::pin(read).await {
            Err(error) if matches!(error.exit, Exit::Unreachable | Exit::TimedOut) => None,
            Err(error) => Some(format::finish(
                // If the first request fails, the page already has the same error.
                html! { div #lines data-append=(if started_at_ms.is_none() { "replace" } else { "" }) { div.notice { (html::error_text(&error)) } } },
            )),
            Ok(()) => Some(format::finish(
                html! { div #lines data-append { div.notice { "The log has ended." } } },
            )),
        };
        let has_ended = last_notice.is_some();
        buffer.allowance = MAX_LINES;
        for message in buffer.take_message(time_zone).into_iter().chain(last_notice) {
            let _ = sender.send(message).await;
        }
        if has_ended {
            return;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Streams all selected lines as a file. A broken stream aborts the response, so the browser reports a failure.
pub async fn download(context: &PageContext) -> Response {
    let Some(selection) = LogSelection::from_url(&context.url) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let request = LogsRequest { tail: None, ..selection.to_request(context.now_ms) };
    let stream = match context.request(|mut client| async move { client.logs(request).await }).await
    {
        Ok(stream) => stream,
        Err(error) => {
            let status = if error.exit == Exit::Refused {
                StatusCode::BAD_REQUEST
            } else {
                StatusCode::BAD_GATEWAY
            };
            return (status, format!("{error}\n")).into_response();
        }
    };
    let to_bytes = |response: LogsResponse| match response.item {
        Some(Item::Line(line)) => {
            let time = crate::context::timestamp(line.unix_nanos / 1_000_000);
            let text = line.text.strip_suffix(b"\n").unwrap_or(&line.text);
            [format!("{time:.3} {} | ", source(&line)).as_bytes(), text, b"\n"].concat()
        }
        Some(Item::Notice(text)) => format!("notice: {text}\n").into_bytes(),
        None => Vec::new(),
    };
    let headers = [
        (header::CONTENT_TYPE, "text/plain"),
        (header::CONTENT_DISPOSITION, "attachment; filename=logs.txt"),
    ];
    (headers, Body::from_stream(stream.map(move |response| response.map(to_bytes)))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_rate_are_skipped_and_counted() {
        let mut buffer =
            LineBuffer { items: VecDeque::new(), skipped: 0, allowance: MAX_LINES, is_first: true };
        let mut send = |count: usize| {
            (0..count).for_each(|_| buffer.push(Item::Line(LogLine::default())));
            buffer.take_message(&TimeZone::UTC).unwrap()
        };
        let backlog = send(MAX_LINES);
        assert!(backlog.contains(r#"data-append="replace""#) && !backlog.contains("skipped"));
        let flood = send(MAX_LINES + 250);
        assert!(
            flood.contains("250 lines are skipped") && flood.matches("<time>").count() == 100,
            "{flood}"
        );
        let waiting = send(0);
        assert!(!waiting.contains("skipped") && waiting.matches("<time>").count() == 100);
    }
}
