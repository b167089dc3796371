//! Everything that rendering one page of one cluster needs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_pb::control::v1::InUse;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use maud::{Html, html};

use crate::Cluster;
use crate::location::Url;
use crate::snapshot::{ClusterObjects, Connection, Snapshot};
use crate::troubles::{self, Trouble};

/// Timeout of a request for one region of a page. After it, the rest of the page is shown without that region.
pub const REGION_TIMEOUT: Duration = Duration::from_secs(3);
const DAY_MS: u64 = 24 * 3_600_000;

pub struct PageContext {
    pub cluster: Arc<Cluster>,
    pub url: Url,
    pub snapshot: Snapshot,
    pub objects: Arc<ClusterObjects>,
    pub troubles: Vec<Trouble>,
    /// The cluster's time.
    pub now_ms: u64,
    pub time_zone: TimeZone,
    /// The usage of the tasks of the page's service, keyed by id. Only live updates have it.
    pub task_usage: HashMap<String, InUse>,
    /// Identifies the forms of this page, so that each is executed at most once.
    pub form_token: u64,
}

impl PageContext {
    pub fn new(cluster: Arc<Cluster>, url: Url, snapshot: Snapshot, time_zone: TimeZone) -> Self {
        let objects = snapshot.objects.clone().unwrap_or_default();
        let clock =
            snapshot.client.as_ref().map(|client| client.clock().clone()).unwrap_or_default();
        let troubles = troubles::list(&objects, snapshot.warnings.as_deref());
        Self {
            cluster,
            url,
            snapshot,
            objects,
            troubles,
            now_ms: clock.now_ms(),
            time_zone,
            task_usage: HashMap::new(),
            form_token: rand::random(),
        }
    }

    /// Returns the address of a page of this cluster.
    pub fn link(&self, segments: &[&str]) -> Url {
        segments.iter().fold(self.cluster.url(), |url, segment| url.join(segment))
    }

    pub fn client(&self) -> Result<Client, Error> {
        self.snapshot.client.clone().ok_or_else(|| Error::unreachable("no manager answers"))
    }

    /// Sends the request of one region.
    pub async fn request<T, F>(&self, send: impl FnOnce(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let response = tokio::time::timeout(REGION_TIMEOUT, Box::pin(send(self.client()?))).await;
        response.unwrap_or_else(|_| Err(Error::timed_out("the manager did not answer in time")))
    }

    pub fn has_leader(&self) -> bool {
        self.snapshot.connection == Connection::Live
    }

    pub fn is_admin(&self) -> bool {
        self.objects.caller.rights.is_admin()
    }

    /// Names the state in which a manager responds, but confirms no read. A single manager is its own leader, and only slow.
    pub fn no_leader_heading(&self) -> &'static str {
        if self.objects.cluster.managers.len() == 1 {
            "The manager is slow"
        } else {
            "The managers have no leader"
        }
    }

    /// Returns a reassuring heading only if everything has been read, because a list that failed looks empty.
    pub fn unless_incomplete(&self, heading: &str) -> String {
        match self.snapshot.warnings.as_deref() {
            None => "Checking…",
            Some(Ok(_)) if self.objects.errors.is_empty() => heading,
            Some(_) => "Not everything could be checked",
        }
        .to_owned()
    }

    /// Returns the most serious trouble of a service.
    pub fn trouble_of(&self, service: &str) -> Option<&Trouble> {
        self.troubles.iter().find(|trouble| trouble.service.as_deref() == Some(service))
    }

    pub fn format_time(&self, at_ms: u64, pattern: &str) -> String {
        format_time(&self.time_zone, at_ms, pattern)
    }

    /// Renders a time of day, with its date if that is not within the last day.
    pub fn time(&self, at_ms: u64) -> Html {
        let pattern = if self.now_ms.abs_diff(at_ms) < DAY_MS { "%H:%M" } else { "%Y-%m-%d %H:%M" };
        html! { time title=(self.format_time(at_ms, "%Y-%m-%d %H:%M:%S %Z")) { (self.format_time(at_ms, pattern)) } }
    }

    pub fn ago(&self, at_ms: u64) -> String {
        cluster_wire::time::format_time_ago(at_ms, self.now_ms)
    }

    /// Returns the command line for these arguments and this cluster.
    pub fn command_line<S: AsRef<str>>(&self, arguments: &[S]) -> Vec<String> {
        let flags = self.cluster.command_flags.iter().map(String::as_str);
        let words =
            ["clusterctl"].into_iter().chain(flags).chain(arguments.iter().map(AsRef::as_ref));
        words.map(crate::format::shell_word).collect()
    }
}

pub fn timestamp(at_ms: u64) -> Timestamp {
    i64::try_from(at_ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok())
        .unwrap_or(Timestamp::MAX)
}

pub fn format_time(time_zone: &TimeZone, at_ms: u64, pattern: &str) -> String {
    timestamp(at_ms).to_zoned_datetime(time_zone.clone()).strftime(pattern).to_string()
}
