//! Per-request data for metrics and the access log. Dropping the record finishes the request and writes its log line,
//! regardless of how the request ended.

use std::net::IpAddr;
use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, Method, Uri};
use tokio::time::Instant;

use crate::access_log::AccessLogEntry;
use crate::client::ClientConnection;
use crate::table::RouteEntry;
use crate::task::TaskEndpoint;

/// nginx's status code for a client that disconnected before the response.
const CLIENT_CLOSED: u16 = 499;

pub struct RequestRecord {
    pub client: Arc<ClientConnection>,
    pub started_at: Instant,
    method: Method,
    uri: Uri,
    pub client_ip: IpAddr,
    pub authority: Option<HeaderValue>,
    /// Any route of the requested host. It attributes the log line to the host even if no route matches the path.
    pub any_host_route: Option<Arc<RouteEntry>>,
    pub matched_route: Option<Arc<RouteEntry>>,
    pub task: Option<Arc<TaskEndpoint>>,
    pub status: u16,
    pub response_bytes: u64,
    pub reason: Option<&'static str>,
    /// Whether the host is in maintenance mode. The resulting 503 responses are not counted, because alert rules would
    /// treat them as failures.
    pub is_paused: bool,
    /// Requests for the health URL are neither counted nor logged.
    pub is_health_check: bool,
}

impl RequestRecord {
    pub fn begin(client: Arc<ClientConnection>, head: &Parts) -> Self {
        let started_at = Instant::now();
        client.activity.begin_request(started_at);
        Self {
            started_at,
            method: head.method.clone(),
            uri: head.uri.clone(),
            client_ip: client.peer.ip(),
            authority: None,
            any_host_route: None,
            matched_route: None,
            task: None,
            status: CLIENT_CLOSED,
            response_bytes: 0,
            reason: None,
            is_paused: false,
            is_health_check: false,
            client,
        }
    }

    pub fn is_head(&self) -> bool {
        self.method == Method::HEAD
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        let now = Instant::now();
        self.client.activity.end_request(now);
        if self.is_health_check {
            return;
        }
        let (shared, entry) = (&self.client.shared, self.matched_route.as_deref());
        if !self.is_paused {
            entry
                .map_or(&shared.unrouted_counters, |entry| &entry.status_counters)
                .record(self.status);
        }
        let Some(log) = &shared.access_log_writer else { return };
        let has_disconnected = self.status == CLIENT_CLOSED && self.reason.is_none();
        log.write(&AccessLogEntry {
            host: self.authority.as_ref().and_then(|value| value.to_str().ok()).unwrap_or_default(),
            route_host: self.any_host_route.as_ref().map_or("", |matched| &matched.route.host),
            route_path: entry.map_or("", |matched| &matched.route.path),
            method: self.method.as_str(),
            path: self.uri.path(),
            status: self.status,
            bytes: self.response_bytes,
            duration: now - self.started_at,
            client_ip: self.client_ip,
            service: entry.map_or("", |matched| &matched.service_name),
            task: self.task.as_ref().map_or("", |task| &task.id),
            reason: if has_disconnected {
                "client-closed"
            } else {
                self.reason.unwrap_or_default()
            },
        });
    }
}
