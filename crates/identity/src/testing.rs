//! Fixtures shared by this crate's tests.

use std::time::Duration;

use crate::{ClusterCa, Identity, Role, Subject, now_unix};

pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

pub(crate) fn ca(cluster_id: &str) -> ClusterCa {
    ClusterCa::create(cluster_id, now_unix()).unwrap()
}

pub(crate) fn subject(ca: &ClusterCa, role: Role, node_id: &str) -> Subject {
    Subject { role, node_id: node_id.into(), cluster_id: ca.cluster_id().into() }
}

/// Returns the identity of a cluster member (a node or user), with a certificate that is valid for one day from now.
pub(crate) fn member(ca: &ClusterCa, role: Role, node_id: &str) -> Identity {
    ca.issue(&subject(ca, role, node_id), now_unix(), DAY).unwrap()
}

/// Returns an identity whose certificate was issued `ago` before now, with a validity of one day.
pub(crate) fn member_issued_in_past(
    ca: &ClusterCa,
    role: Role,
    node_id: &str,
    ago: Duration,
) -> Identity {
    ca.issue(&subject(ca, role, node_id), now_unix() - ago.as_secs(), DAY).unwrap()
}

/// Returns an identity whose certificate was issued by a signer whose clock is fast by `ahead`.
pub(crate) fn member_issued_in_future(
    ca: &ClusterCa,
    role: Role,
    node_id: &str,
    ahead: Duration,
) -> Identity {
    ca.issue(&subject(ca, role, node_id), now_unix() + ahead.as_secs(), DAY).unwrap()
}

/// Formats an error with all its causes.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text.push_str(": ");
        text.push_str(&error.to_string());
        source = error.source();
    }
    text
}
