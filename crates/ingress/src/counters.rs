//! Counts finished requests by route and status class.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde::{Deserialize, Serialize};

/// Request counts of one route. `service` and `route` are empty for the requests that matched no route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteRequests {
    pub service: String,
    /// The route's host and path, as in the access log.
    pub route: String,
    /// Counts by status class, from 1xx to 5xx.
    pub by_class: [u64; 5],
}

#[derive(Default)]
pub struct StatusCounters([AtomicU64; 5]);

impl StatusCounters {
    /// A status above 599 counts as a server error (RFC 9110, section 15).
    pub fn record(&self, status: u16) {
        self.0[usize::from(status / 100).clamp(1, 5) - 1].fetch_add(1, Relaxed);
    }

    /// Returns the current counts, or `None` if no request has been counted yet.
    pub fn snapshot(&self, service: &str, host: &str, path: &str) -> Option<RouteRequests> {
        let by_class = self.0.each_ref().map(|count| count.load(Relaxed));
        (by_class != [0; 5]).then(|| RouteRequests {
            service: service.to_owned(),
            route: format!("{host}{path}"),
            by_class,
        })
    }
}
