//! Certificates and contexts for tests.
#![allow(clippy::unwrap_used)] // Only tests call this.

use std::time::Duration;

use cluster_identity::{Ca, Context, Identity, Role, Subject, now_unix};

/// The CA of a cluster.
pub fn ca(cluster_id: &str) -> Ca {
    Ca::create(cluster_id, now_unix()).unwrap()
}

/// A certificate that is valid for an hour.
pub fn member(ca: &Ca, role: Role, node_id: &str) -> Identity {
    let subject = Subject { role, node_id: node_id.into(), cluster_id: ca.cluster_id().into() };
    ca.issue(&subject, now_unix(), Duration::from_secs(3600)).unwrap()
}

/// An admin's context.
pub fn context(ca: &Ca, name: &str, managers: Vec<String>) -> Context {
    Context::new(name, managers, &member(ca, Role::Admin, "admin1")).unwrap()
}
