//! Certificates and contexts for tests.
#![allow(clippy::unwrap_used)] // Only tests call this.

use std::time::Duration;

use cluster_identity::{ClusterCa, Context, Identity, Role, Subject, now_unix};

/// Creates the CA of a cluster.
pub fn ca(cluster_id: &str) -> ClusterCa {
    ClusterCa::create(cluster_id, now_unix()).unwrap()
}

/// Issues the identity (key and certificate) of a node or user of the cluster. It is valid for an hour.
pub fn member(ca: &ClusterCa, role: Role, node_id: &str) -> Identity {
    let subject = Subject { role, node_id: node_id.into(), cluster_id: ca.cluster_id().into() };
    ca.issue(&subject, now_unix(), Duration::from_secs(3600)).unwrap()
}

/// Creates an administrator's context.
pub fn context(ca: &ClusterCa, name: &str, managers: Vec<String>) -> Context {
    Context::new(name, managers, &member(ca, Role::Admin, "admin1")).unwrap()
}
