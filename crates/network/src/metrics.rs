//! The names and descriptions of this crate's metrics. For UDP, the datagrams of one client count as a connection.

cluster_daemon::metrics! {
    /// Connections to tasks that are open through this node's mesh.
    CONNECTIONS: Gauge "cluster_connections" [];
    /// Client connections that were closed because no task could be reached.
    CONNECT_FAILURES: Counter "cluster_connect_failures_total" [];
    /// Client connections accepted on published ports.
    ACCEPTED: Counter "cluster_mesh_accepted_connections_total" [];
    /// Client connections that reached a task.
    ESTABLISHED: Counter "cluster_mesh_established_connections_total" [];
    /// Connections that were aborted because their task or its node was lost.
    ABORTED: Counter "cluster_mesh_aborted_connections_total" [];
    /// Connections to the mesh port that did not come from a worker.
    REJECTED: Counter "cluster_mesh_rejected_connections_total" [];
    /// Further attempts to reach a task after one failed.
    RETRIES: Counter "cluster_mesh_retries_total" [];
    /// Times that another worker stopped responding and all connections to it were aborted.
    LOST_NODES: Counter "cluster_mesh_lost_nodes_total" [];
    /// Connections to other workers that were ready when needed (hit), or made while a client waited (miss).
    POOL: Counter "cluster_mesh_pool_requests_total" ["result"];
    /// Requests of other workers for a task on this node, served or refused.
    PEER_REQUESTS: Counter "cluster_mesh_peer_requests_total" ["result"];
    /// Connections to tasks that this node's ingress asked for, served or refused.
    INGRESS_CONNECTIONS: Counter "cluster_mesh_ingress_connections_total" ["result"];
    /// Connections from this node's ingress to a remote task without the relay, established or failed.
    BYPASS_CONNECTIONS: Counter "cluster_mesh_bypass_connections_total" ["result"];
    /// Bytes from clients to tasks (in) and back (out). A TCP connection's bytes count once it has closed cleanly.
    BYTES: Counter "cluster_mesh_bytes_total" ["direction"];
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_are_unique_and_have_prefix_and_unit() {
        assert_eq!(
            cluster_daemon::metrics::lint_metrics("cluster_", super::ALL),
            Vec::<String>::new()
        );
    }
}
