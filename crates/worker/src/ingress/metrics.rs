//! Ingress metrics. The ingress process sends only names and numbers; the worker renders the Prometheus text.

use std::path::Path;

use cluster_daemon::metrics::Exposition;
use cluster_ingress::RouteRequests;

use super::messages::{IngressKind, IngressReply, IngressRequest};
use crate::companion;

/// Maximum number of routes that are reported, which bounds the number of series.
const MAX_ROUTES: usize = 5000;
/// Keeps the reply below the size limit for messages of an untrusted process.
const MAX_REPLY_BYTES: usize = 1_000_000;
const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

cluster_daemon::metrics! {
    /// In-flight requests at this node's ingress, excluding WebSockets and event streams.
    REQUESTS: Gauge "cluster_ingress_requests" [];
    /// Finished requests by route and status class. Service and route are empty if no route matched.
    ROUTE_REQUESTS: Counter "cluster_route_requests_total" ["service", "route", "code"];
}

/// Renders the metrics in the Prometheus text format. The result is empty if no ingress process is running.
pub async fn render(run_dir: &Path) -> String {
    let mut text = Exposition::default();
    let request = async |request| companion::request::<IngressKind>(run_dir, &request).await;
    if let Ok(IngressReply::Count(count)) = request(IngressRequest::InFlightCount).await {
        text.add(REQUESTS, &[], count.into());
    }
    if let Ok(IngressReply::RouteRequests(routes)) = request(IngressRequest::RouteRequests).await {
        for RouteRequests { service, route, by_class } in routes.iter().take(MAX_ROUTES) {
            // Zeros are included, because Prometheus' `rate` ignores the first value of a new series.
            for (class, count) in STATUS_CLASSES.into_iter().zip(by_class) {
                text.add(ROUTE_REQUESTS, &[service, route, class], *count as f64);
            }
        }
    }
    text.to_string()
}

/// Truncates the list of routes so that it fits into one reply.
pub(super) fn truncate_routes(routes: Vec<RouteRequests>) -> Vec<RouteRequests> {
    let mut bytes = 0;
    let fits = |route: &RouteRequests| {
        bytes += serde_json::to_vec(route).map_or(0, |json| json.len() + 1);
        bytes <= MAX_REPLY_BYTES
    };
    routes.into_iter().take(MAX_ROUTES).take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_is_bounded_in_routes_and_bytes() {
        let truncated = |name_length| {
            let route = RouteRequests {
                service: "web".into(),
                route: "a".repeat(name_length),
                by_class: [1; 5],
            };
            truncate_routes(vec![route; MAX_ROUTES + 1])
        };
        assert_eq!(truncated(20).len(), MAX_ROUTES);
        let bytes = serde_json::to_vec(&IngressReply::RouteRequests(truncated(500))).unwrap().len();
        assert!((900_000..1 << 20).contains(&bytes), "{bytes}");
    }

    #[test]
    fn metric_names_follow_conventions() {
        assert_eq!(cluster_daemon::metrics::lint_metrics("cluster_", ALL), Vec::<String>::new());
    }
}
