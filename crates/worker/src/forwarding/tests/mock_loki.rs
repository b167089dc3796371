//! A mock Loki server, which responds like the real Loki and the proxies in front of it.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use cluster_daemon::lock;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::watch;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LokiMode {
    Healthy,
    /// Reports success without parsing or storing the lines.
    Discards,
    Disconnects,
    /// Delays the response until the mode changes.
    Stalls,
    FailsWith(u16),
    RateLimits,
    RequiresAuth(&'static str),
    LimitsBodySize {
        status: u16,
        bytes: usize,
    },
    /// Rejects the line `bad`. The real Loki stores the valid lines, and deduplicates them when they are resent.
    RejectsBadLine {
        stores_valid_lines: bool,
    },
    /// Ignores numbered lines below this value as too old.
    IgnoresBelow(u64),
}

#[derive(Default)]
struct ReceivedData {
    requests: usize,
    /// The labels and the text of each stored line.
    lines: Vec<(Value, String)>,
    /// The timestamp and text of each stored line, for detecting duplicates.
    times: HashSet<String>,
}

#[derive(Clone)]
pub struct MockLoki {
    pub port: u16,
    mode: watch::Sender<LokiMode>,
    stored: Arc<Mutex<ReceivedData>>,
}

impl MockLoki {
    pub async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let loki =
            Self { port, mode: watch::Sender::new(LokiMode::Healthy), stored: Arc::default() };
        let server = loki.clone();
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let loki = server.clone();
                let service =
                    hyper::service::service_fn(move |request| loki.clone().respond(request));
                let http = hyper::server::conn::http1::Builder::new();
                tokio::spawn(http.serve_connection(TokioIo::new(socket), service));
            }
        });
        loki
    }

    pub fn url(&self) -> String {
        format!("loki+http://127.0.0.1:{}", self.port)
    }

    pub fn set_mode(&self, mode: LokiMode) {
        self.mode.send_replace(mode);
    }

    pub fn request_count(&self) -> usize {
        lock(&self.stored).requests
    }

    pub fn last_labels(&self) -> Value {
        lock(&self.stored).lines.last().unwrap().0.clone()
    }

    pub fn lines_of_stream(&self, stream: &str) -> Vec<String> {
        let stored = lock(&self.stored);
        let lines = stored.lines.iter().filter(|(labels, _)| labels["stream"] == stream);
        lines.map(|(_, text)| text.clone()).collect()
    }

    pub fn line_numbers(&self) -> Vec<u64> {
        self.lines_of_stream("stdout").iter().map(|text| text.parse().unwrap()).collect()
    }

    /// Returns the total number of lost lines in all loss notices.
    pub fn reported_lost_lines(&self) -> u64 {
        let number = |notice: &String| notice.split(' ').nth(2).unwrap().parse::<u64>().unwrap();
        self.lines_of_stream("cluster").iter().map(number).sum()
    }

    async fn respond(
        self,
        request: Request<Incoming>,
    ) -> Result<Response<Full<Bytes>>, &'static str> {
        let (head, body) = request.into_parts();
        let body = body.collect().await.map_err(|_| "no body")?.to_bytes();
        lock(&self.stored).requests += 1;
        let mode = *self.mode.subscribe().wait_for(|mode| *mode != LokiMode::Stalls).await.unwrap();
        let login = head.headers.get("authorization").map_or("", |value| value.to_str().unwrap());
        let (status, text) = match mode {
            LokiMode::Disconnects => return Err("stopped"),
            LokiMode::Discards => (204, String::new()),
            LokiMode::FailsWith(status) => (status, format!("cannot POST {}\n", head.uri)),
            LokiMode::RateLimits => (429, String::new()),
            LokiMode::RequiresAuth(expected) if login != expected => {
                (401, format!("unknown: {login}"))
            }
            LokiMode::LimitsBodySize { status, bytes } if body.len() > bytes => {
                (status, String::new())
            }
            _ => {
                assert_eq!(head.headers["content-type"], "application/json");
                self.store(mode, &serde_json::from_slice(&body).unwrap())
            }
        };
        let retry_after = if mode == LokiMode::RateLimits { "1" } else { "0" };
        let response = Response::builder().status(status).header("retry-after", retry_after);
        Ok(response.body(text.into()).unwrap())
    }

    fn store(&self, mode: LokiMode, push: &Value) -> (u16, String) {
        let streams = push["streams"].as_array().unwrap().iter();
        let entries = streams.flat_map(|stream| {
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            let values = stream["values"].as_array().unwrap().iter();
            values.map(move |value| (stream["stream"].clone(), text(&value[0]), text(&value[1])))
        });
        let (bad, good): (Vec<_>, Vec<_>) = entries.partition(|(_, _, text)| match mode {
            LokiMode::RejectsBadLine { .. } => text == "bad",
            LokiMode::IgnoresBelow(min) => text.parse().is_ok_and(|number: u64| number < min),
            _ => false,
        });
        let (ignored, total) = (bad.len(), bad.len() + good.len());
        let mut stored = lock(&self.stored);
        if bad.is_empty() || mode != (LokiMode::RejectsBadLine { stores_valid_lines: false }) {
            for (labels, time, text) in good {
                // Deduplicate only in the mode that stores the valid lines of a rejected batch. All other tests must be
                // able to see duplicates.
                let is_new = stored.times.insert(format!("{time} {text}"));
                if is_new || mode != (LokiMode::RejectsBadLine { stores_valid_lines: true }) {
                    stored.lines.push((labels, text));
                }
            }
        }
        match mode {
            _ if ignored == 0 => (204, String::new()),
            LokiMode::RejectsBadLine { .. } => (400, "Max entry size exceeded\n".to_owned()),
            _ => (
                400,
                format!(
                    "too far behind,\nuser 'a', total ignored: {ignored} out of {total} for stream: {{}}\n"
                ),
            ),
        }
    }

    pub fn has_distinct_times(&self) -> bool {
        let stored = lock(&self.stored);
        stored.times.len() == stored.lines.len()
    }
}
