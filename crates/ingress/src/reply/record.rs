//! What is known of a request. Dropping it ends the request and writes its line, however the request ended.

use std::net::IpAddr;
use std::sync::Arc;

use http::request::Parts;
use http::{HeaderValue, Method, Uri};
use tokio::time::Instant;

use crate::access_log::Fields;
use crate::client::Client;
use crate::table::Entry;
use crate::task::Member;

/// nginx's number for a client that left before its response.
const CLIENT_CLOSED: u16 = 499;

pub struct Record {
    pub client: Arc<Client>,
    pub began: Instant,
    method: Method,
    uri: Uri,
    pub visitor: IpAddr,
    pub authority: Option<HeaderValue>,
    /// Any route of the host.
    pub host_entry: Option<Arc<Entry>>,
    pub entry: Option<Arc<Entry>>,
    pub task: Option<Arc<Member>>,
    pub status: u16,
    pub bytes: u64,
    pub reason: Option<&'static str>,
    /// The 503 of a paused host is not counted, because alert rules would take it for a failure.
    pub is_paused: bool,
}

impl Record {
    pub fn begin(client: Arc<Client>, head: &Parts) -> Self {
        let began = Instant::now();
        client.activity.begin_request(began);
        Self {
            began,
            method: head.method.clone(),
            uri: head.uri.clone(),
            visitor: client.peer.ip(),
            authority: None,
            host_entry: None,
            entry: None,
            task: None,
            status: CLIENT_CLOSED,
            bytes: 0,
            reason: None,
            is_paused: false,
            client,
        }
    }

    pub fn is_head(&self) -> bool {
        self.method == Method::HEAD
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let now = Instant::now();
        self.client.activity.end_request(now);
        let (shared, entry) = (&self.client.shared, self.entry.as_deref());
        if !self.is_paused {
            entry.map_or(&shared.unrouted, |entry| &entry.requests).record(self.status);
        }
        let Some(log) = &shared.log else { return };
        let has_left = self.status == CLIENT_CLOSED && self.reason.is_none();
        log.write(&Fields {
            host: self.authority.as_ref().and_then(|it| it.to_str().ok()).unwrap_or_default(),
            route_host: self.host_entry.as_ref().map_or("", |it| &it.route.host),
            route_path: entry.map_or("", |it| &it.route.path),
            method: self.method.as_str(),
            path: self.uri.path(),
            status: self.status,
            bytes: self.bytes,
            duration: now - self.began,
            visitor: self.visitor,
            service: entry.map_or("", |it| &it.service_name),
            task: self.task.as_ref().map_or("", |it| &it.id),
            reason: if has_left { "client-closed" } else { self.reason.unwrap_or_default() },
        });
    }
}
