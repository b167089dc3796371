//! The mesh's counters in the metrics registry; [`crate::metrics`] describes each of them.

use cluster_daemon::metrics::{Counter, MetricsRegistry};

use crate::metrics;

/// Running totals since the mesh started.
#[derive(Debug)]
pub struct MeshCounters {
    pub accepted: Counter,
    pub connected: Counter,
    pub retries: Counter,
    pub connect_failures: Counter,
    pub aborted: Counter,
    pub nodes_lost: Counter,
    pub pool_hits: Counter,
    pub pool_misses: Counter,
    pub peer_served: Counter,
    pub peer_refused: Counter,
    pub rejected: Counter,
    pub ingress_served: Counter,
    pub ingress_refused: Counter,
    pub bypass_established: Counter,
    pub bypass_failed: Counter,
    pub bytes_in: Counter,
    pub bytes_out: Counter,
}

impl MeshCounters {
    pub(super) fn register(registry: &MetricsRegistry) -> Self {
        Self {
            accepted: registry.counter(metrics::ACCEPTED, &[]),
            connected: registry.counter(metrics::ESTABLISHED, &[]),
            retries: registry.counter(metrics::RETRIES, &[]),
            connect_failures: registry.counter(metrics::CONNECT_FAILURES, &[]),
            aborted: registry.counter(metrics::ABORTED, &[]),
            nodes_lost: registry.counter(metrics::LOST_NODES, &[]),
            pool_hits: registry.counter(metrics::POOL, &["hit"]),
            pool_misses: registry.counter(metrics::POOL, &["miss"]),
            peer_served: registry.counter(metrics::PEER_REQUESTS, &["served"]),
            peer_refused: registry.counter(metrics::PEER_REQUESTS, &["refused"]),
            rejected: registry.counter(metrics::REJECTED, &[]),
            ingress_served: registry.counter(metrics::INGRESS_CONNECTIONS, &["served"]),
            ingress_refused: registry.counter(metrics::INGRESS_CONNECTIONS, &["refused"]),
            bypass_established: registry.counter(metrics::BYPASS_CONNECTIONS, &["established"]),
            bypass_failed: registry.counter(metrics::BYPASS_CONNECTIONS, &["failed"]),
            bytes_in: registry.counter(metrics::BYTES, &["in"]),
            bytes_out: registry.counter(metrics::BYTES, &["out"]),
        }
    }
}
