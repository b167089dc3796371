//! Raft metrics.

cluster_daemon::metrics! {
    /// How long writes that this manager proposed took until it had applied them.
    COMMIT: Histogram "cluster_commit_seconds" [];
}
