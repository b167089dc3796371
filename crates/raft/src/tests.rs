//! Tests of whole Raft groups in one process, over loopback without TLS: writes, failover, restarts and snapshots.

mod cluster;
pub(crate) mod fixture;
mod joint_consensus;
mod partition;
mod peer_status;
mod rollback_detection;
mod snapshots;
mod store;
mod upgrade;
