//! Detects that this manager is no longer a member of the cluster.
//!
//! A manager that was removed while it was offline, or excluded by a recovery, would otherwise start elections forever,
//! or serve stale state together with other excluded managers.
//!
//! The manager asks its peers at start-up, frequently while it has no contact with the leader, and periodically
//! otherwise. It stops in two cases:
//!
//! - A peer reports it as a non-member, and the peer's group has a leader and a term that is not behind this manager's.
//!   After a recovery that is the recovered group, whose terms are far ahead.
//! - A peer rejects its certificate as that of a removed node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use cluster_daemon::{fs_util, unix_time_ms};
use cluster_pb::peer::v1::StandingRequest;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use serde::{Deserialize, Serialize};

use crate::context::ManagerContext;

const MARKER_FILE: &str = "removed.json";
/// Interval between checks while this manager is in contact with the leader.
const SLOW_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between checks while this manager has no contact with the leader, or is missing from the Raft membership.
const FAST_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which contact with the leader counts as lost.
const LEADER_CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Content of the marker file in the data directory of a removed manager.
#[derive(Serialize, Deserialize)]
struct RemovalMarker {
    at_ms: u64,
    reason: String,
}

/// The manager that owns the data directory was removed from the cluster. A restart would fail the same way.
#[derive(Debug, thiserror::Error)]
#[error(
    "{reason}; {} says so. To join again, use an empty data directory (--join, --token)",
    path.display()
)]
pub struct ManagerRemovedError {
    reason: String,
    path: PathBuf,
}

fn marker_path(data_dir: &Path) -> PathBuf {
    data_dir.join(MARKER_FILE)
}

/// Fails if the data directory belongs to a removed manager.
pub fn ensure_not_removed(data_dir: &Path) -> anyhow::Result<()> {
    let path = marker_path(data_dir);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    let reason = serde_json::from_slice::<RemovalMarker>(&bytes).map(|marker| marker.reason);
    let reason = reason.unwrap_or_else(|_| "this manager was removed from the cluster".to_owned());
    Err(ManagerRemovedError { reason, path }.into())
}

/// Writes the removal marker, which prevents the manager from starting again.
pub fn write_removal_marker(data_dir: &Path, reason: &str) {
    let marker = RemovalMarker { at_ms: unix_time_ms(), reason: reason.to_owned() };
    let bytes = serde_json::to_vec(&marker).unwrap_or_default();
    if let Err(error) = fs_util::write_atomic(&marker_path(data_dir), &bytes, 0o600) {
        tracing::warn!(%error, "failed to write the removal marker");
    }
}

/// Waits until this manager learns that it is no longer a member. Writes the removal marker and returns the reason.
pub async fn wait_for_removal(context: ManagerContext, data_dir: &Path) -> String {
    let mut was_voter = None;
    // Run the first check immediately: an excluded manager must not serve for long.
    let mut waited = SLOW_CHECK_INTERVAL;
    loop {
        log_voter_change(&context, &mut was_voter);
        let interval = if is_membership_in_doubt(&context) {
            FAST_CHECK_INTERVAL
        } else {
            SLOW_CHECK_INTERVAL
        };
        if waited < interval {
            // Sleep in short steps, so that a loss of contact is noticed during the slow interval.
            tokio::time::sleep(FAST_CHECK_INTERVAL).await;
            waited += FAST_CHECK_INTERVAL;
            continue;
        }
        waited = Duration::ZERO;
        if let Some(address) = find_peer_reporting_removal(&context).await {
            let reason = format!(
                "this manager is no longer in the cluster: the manager at {address} says that it \
                 was removed, or that the cluster was recovered without it"
            );
            write_removal_marker(data_dir, &reason);
            return reason;
        }
    }
}

fn is_membership_in_doubt(context: &ManagerContext) -> bool {
    let members = context.raft.members();
    let is_missing = !members.iter().any(|member| member.id == context.node_id);
    is_missing
        || context.dispatch.leader_contact.watch().borrow().elapsed() > LEADER_CONTACT_TIMEOUT
}

/// Logs when this manager gains or loses its vote.
fn log_voter_change(context: &ManagerContext, was_voter: &mut Option<bool>) {
    let members = context.raft.members();
    let Some(own_member) = members.iter().find(|member| member.id == context.node_id) else {
        return;
    };
    match (was_voter.replace(own_member.voter), own_member.voter) {
        (Some(true), false) => tracing::warn!(
            "this manager was demoted: it is a spare now, holds the log, serves and does not vote"
        ),
        (Some(false), true) => tracing::info!("this manager was promoted: it votes now"),
        (None, false) => tracing::info!("this manager is a spare: it does not vote"),
        _ => {}
    }
}

/// Returns the address of a peer that reports this manager as a non-member, and whose term is not behind this
/// manager's.
async fn find_peer_reporting_removal(context: &ManagerContext) -> Option<String> {
    let state = context.raft.view().state;
    let managers = state.cluster().into_iter().flat_map(|cluster| &cluster.managers);
    let mut addresses: Vec<String> = managers
        .filter(|(id, _)| **id != context.node_id)
        .map(|(_, manager)| manager.address.clone())
        .collect();
    let members = context.raft.members().into_iter();
    addresses.extend(members.filter(|m| m.id != context.node_id).map(|member| member.address));
    addresses.sort();
    addresses.dedup();
    let own_term = context.raft.leadership().borrow().term;
    let requests = addresses.iter().map(|address| peer_reports_removal(context, address, own_term));
    let results = futures::future::join_all(requests).await;
    addresses
        .into_iter()
        .zip(results)
        .find(|(_, is_removed)| *is_removed)
        .map(|(address, _)| address)
}

async fn peer_reports_removal(context: &ManagerContext, address: &str, own_term: u64) -> bool {
    let Ok(mut client) = context.peers.shared_client(address) else { return false };
    match tokio::time::timeout(REQUEST_TIMEOUT, client.standing(StandingRequest {})).await {
        Ok(Ok(response)) => {
            let response = response.into_inner();
            !response.member && response.term >= own_term
        }
        // Every request with the certificate of a removed manager is rejected with this code.
        Ok(Err(status)) => code_of(&status) == Some(Code::Removed),
        Err(_) => false,
    }
}
