//! The metrics of ingress. The process sends only names and numbers; the text is made here.

use std::path::Path;

use cluster_daemon::metrics::Exposition;
use cluster_ingress::RouteRequests;

use super::messages::{IngressKind, Reply, Request};
use crate::companion;

/// Bounds the number of series. Further routes are not reported.
const ROUTES_MAX: usize = 5000;
/// Keeps the reply below the size limit for messages of an untrusted process.
const REPLY_BYTES_MAX: usize = 1_000_000;
const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

cluster_daemon::metrics! {
    /// Requests that this node's ingress has under way, without WebSockets and event streams.
    REQUESTS: Gauge "cluster_ingress_requests" [];
    /// Finished requests by route and status class. Service and route are empty if no route matched.
    ROUTE_REQUESTS: Counter "cluster_route_requests_total" ["service", "route", "code"];
}

/// In Prometheus' text format; empty where no ingress runs.
pub async fn render(run_dir: &Path) -> String {
    let mut text = Exposition::default();
    let request = async |request| companion::request::<IngressKind>(run_dir, &request).await;
    if let Ok(Reply::Count(count)) = request(Request::UnderWay).await {
        text.add(REQUESTS, &[], count.into());
    }
    if let Ok(Reply::RouteRequests(routes)) = request(Request::RouteRequests).await {
        for RouteRequests { service, route, by_class } in routes.iter().take(ROUTES_MAX) {
            // Zeros are included, because `rate` misses the increase with which a series appears.
            for (class, count) in STATUS_CLASSES.into_iter().zip(by_class) {
                text.add(ROUTE_REQUESTS, &[service, route, class], *count as f64);
            }
        }
    }
    text.to_string()
}

/// Returns as many of the first routes as one reply may contain.
pub(super) fn truncate(routes: Vec<RouteRequests>) -> Vec<RouteRequests> {
    let mut bytes = 0;
    let fits = |route: &RouteRequests| {
        bytes += serde_json::to_vec(route).map_or(0, |json| json.len() + 1);
        bytes <= REPLY_BYTES_MAX
    };
    routes.into_iter().take(ROUTES_MAX).take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_is_bounded_in_routes_and_bytes() {
        let reply = |length| {
            let route = RouteRequests {
                service: "web".into(),
                route: "a".repeat(length),
                by_class: [1; 5],
            };
            truncate(vec![route; ROUTES_MAX + 1])
        };
        assert_eq!(reply(20).len(), ROUTES_MAX);
        let bytes = serde_json::to_vec(&Reply::RouteRequests(reply(500))).unwrap().len();
        assert!((900_000..1 << 20).contains(&bytes), "{bytes}");
    }

    #[test]
    fn names_are_unique_and_have_prefix_and_unit() {
        assert_eq!(cluster_daemon::metrics::problems("cluster_", ALL), Vec::<String>::new());
    }
}
