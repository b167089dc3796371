//! Lists the managers and their status. In `pb::ManagerStatus`, `answering` marks the manager that built the list,
//! `heard` means reachable, `silent_ms` is the time for which a manager has been unreachable, and `matched` is its Raft
//! match index.
//!
//! The leader has the most accurate status, so other managers query it. If there is no leader, or the caller accepts a
//! stale result, a manager probes its peers instead.

use std::time::Duration;

use cluster_daemon::delays::SLOW_SYNC;
use cluster_model::{Cluster, ManagerMember, NodeId};
use cluster_pb::control::v1 as pb;
use cluster_pb::peer::v1::SurveyManagersRequest;
use cluster_planner::managers::{self as rules, ManagerPeer};

use crate::context::ManagerContext;
use crate::warnings::nodes::membership_warnings;

/// Timeout for the status request to another manager.
const PEER_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for connecting to another manager's port, after which that manager counts as unreachable.
pub const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the leader's list of managers if it is available and `stale` is false, and the result of local probes
/// otherwise.
pub async fn list_managers(context: &ManagerContext, stale: bool) -> pb::ListManagersResponse {
    if !stale && let Some(list) = list_from_leader(context).await {
        return list;
    }
    list_by_probing(context).await
}

/// Returns the leader's list of managers, or `None` if no leader responds.
pub async fn list_from_leader(context: &ManagerContext) -> Option<pb::ListManagersResponse> {
    if let Some(list) = list_as_leader(context) {
        return Some(list);
    }
    let (id, address) = context.raft.leader()?;
    if id == context.node_id {
        return None;
    }
    let mut client = context.peers.shared_client(&address).ok()?;
    let request = client.survey_managers(SurveyManagersRequest {});
    match tokio::time::timeout(PEER_REQUEST_TIMEOUT, request).await {
        Ok(Ok(list)) => Some(list.into_inner()),
        _ => None,
    }
}

/// Returns the name and replication status of each Raft member, or `None` unless this manager is the leader.
pub fn peer_statuses(context: &ManagerContext) -> Option<Vec<ManagerPeer>> {
    context.health.leader_since()?;
    let state = context.raft.view().state;
    let cluster = state.cluster();
    let peers = context.raft.peer_statuses()?.into_iter().map(|peer| ManagerPeer {
        id: peer.member.id,
        name: manager_name(cluster, peer.member.id),
        is_voter: peer.member.voter,
        since_contact_ms: millis(peer.since_last_contact.unwrap_or(peer.silence)),
        lag: peer.lag,
    });
    Some(peers.collect())
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn manager_name(cluster: Option<&Cluster>, id: NodeId) -> String {
    let recorded = cluster.and_then(|cluster| cluster.managers.get(&id));
    recorded.map_or_else(|| id.to_string(), |manager| manager.name.clone())
}

/// Builds the list of managers from the leader's own data. Returns `None` unless this manager is the leader.
pub fn list_as_leader(context: &ManagerContext) -> Option<pb::ListManagersResponse> {
    let peers = peer_statuses(context)?;
    let members = context.raft.members();
    let view = context.raft.view();
    let cluster = view.state.cluster()?;
    let health = &context.health;
    let mut managers: Vec<pb::ManagerStatus> = peers
        .iter()
        .map(|peer| {
            let is_self = peer.id == context.node_id;
            let report = if is_self { context.local_health() } else { health.peer_report(peer.id) };
            let timing = context.raft.peer_timing(peer.id);
            let member = members.iter().find(|member| member.id == peer.id);
            let address = member.map(|member| member.address.clone()).unwrap_or_default();
            pb::ManagerStatus {
                id: peer.id.to_string(),
                name: peer.name.clone(),
                address,
                leader: is_self,
                voter: peer.is_voter,
                matched: member.and_then(|member| member.matched_index).unwrap_or(0),
                answering: is_self,
                role: role_name(is_self, peer.is_voter).to_owned(),
                heard: peer.is_reachable(),
                silent_ms: if peer.is_reachable() { 0 } else { peer.since_contact_ms },
                lag: Some(peer.lag),
                version: report.version,
                snapshot_at_ms: report.snapshot_at_ms,
                snapshot_failure: report.snapshot_failure,
                busy: report.busy_age_ms.is_some(),
                panic: report.panic,
                disk: report.disk,
                overdue_certificate_not_after: report.overdue_certificate_not_after,
                delays: report.delays,
                pause_allowance_ms: millis(timing.allowance),
                round_trip_ms: millis(timing.round_trip),
            }
        })
        .collect();
    let non_members =
        cluster.managers.iter().filter(|(id, _)| !peers.iter().any(|peer| peer.id == **id));
    managers.extend(non_members.map(|(id, manager)| leaving_status(*id, manager)));
    let mut leader_warnings = health.warnings();
    leader_warnings.extend(context.dispatch.state_rollback.warning());
    let warnings = membership_warnings(&managers)
        .iter()
        .chain(&leader_warnings)
        .map(|warning| warning.text.clone())
        .collect();
    let may_fail = u32::try_from(rules::failure_tolerance(&peers)).unwrap_or(u32::MAX);
    sort_by_name(&mut managers);
    let common_command_set = context.raft.common_version().map_or(0, u32::from);
    Some(pb::ListManagersResponse {
        managers,
        from_leader: true,
        warnings,
        may_fail,
        common_command_set,
        leader_warnings: leader_warnings.into_iter().map(cluster_wire::warnings::to_pb).collect(),
    })
}

fn role_name(is_leader: bool, is_voter: bool) -> &'static str {
    match (is_leader, is_voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "spare",
    }
}

/// Returns the status of a manager that is in the state but not in the Raft group, because a membership change was left
/// unfinished.
fn leaving_status(id: NodeId, manager: &ManagerMember) -> pb::ManagerStatus {
    pb::ManagerStatus {
        id: id.to_string(),
        name: manager.name.clone(),
        address: manager.address.clone(),
        role: "leaving".to_owned(),
        ..Default::default()
    }
}

fn sort_by_name(managers: &mut [pb::ManagerStatus]) {
    managers.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
}

/// Builds the list of managers without the leader, by probing each member.
async fn list_by_probing(context: &ManagerContext) -> pb::ListManagersResponse {
    let members = context.raft.members();
    let state = context.raft.view().state;
    let leader = context.raft.leader().map(|(id, _)| id);
    let probes = members.iter().map(|member| is_answering(context, member.id, &member.address));
    let reachability = futures::future::join_all(probes).await;
    // An unreachable manager is not shown as the leader, even if it is the last known leader.
    let to_status = |(member, reachable): (&cluster_raft::RaftMember, bool)| {
        let is_self = member.id == context.node_id;
        let is_leader =
            leader == Some(member.id) && reachable && (!is_self || is_current_leader(context));
        let timing = context.raft.peer_timing(member.id);
        let peer_delays = (timing.recent_sync > SLOW_SYNC).then(|| pb::HostDelays {
            slow_fsync_ms: millis(timing.recent_sync),
            ..Default::default()
        });
        pb::ManagerStatus {
            delays: if is_self { context.local_health().delays } else { peer_delays },
            pause_allowance_ms: millis(timing.allowance),
            id: member.id.to_string(),
            name: manager_name(state.cluster(), member.id),
            address: member.address.clone(),
            leader: is_leader,
            voter: member.voter,
            matched: member.matched_index.unwrap_or(0),
            answering: is_self,
            role: role_name(is_leader, member.voter).to_owned(),
            heard: reachable,
            version: if is_self { env!("CARGO_PKG_VERSION").to_owned() } else { String::new() },
            ..Default::default()
        }
    };
    let mut managers: Vec<_> = members.iter().zip(reachability).map(to_status).collect();
    sort_by_name(&mut managers);
    let unreachable: Vec<&str> =
        managers.iter().filter(|m| !m.heard).map(|manager| manager.name.as_str()).collect();
    let mut warnings = Vec::new();
    if !unreachable.is_empty() {
        let text = format!("managers that do not answer this one: {}", unreachable.join(", "));
        warnings.push(text);
    }
    let (voters, reachable) = managers
        .iter()
        .filter(|manager| manager.voter)
        .fold((0, 0), |(voters, reachable), manager| {
            (voters + 1, reachable + usize::from(manager.heard))
        });
    if 2 * reachable <= voters {
        warnings.push(format!(
            "{reachable} of {voters} voters answer, fewer than a majority: nothing can be changed. \
             Start the others; if they are lost for good: `cluster-manager recover`"
        ));
    }
    pb::ListManagersResponse { managers, from_leader: false, warnings, ..Default::default() }
}

fn is_current_leader(context: &ManagerContext) -> bool {
    context.raft.leadership().borrow().this_node_leads_and_caught_up
}

/// Returns whether manager `id` answers a request. The kernel also accepts connections for a process that is frozen.
async fn is_answering(context: &ManagerContext, id: NodeId, address: &str) -> bool {
    let request = async {
        let Ok(mut client) = context.peers.shared_client(address) else { return false };
        let response = client.survey_managers(SurveyManagersRequest {}).await;
        // A manager's refusal has an error code, and is an answer too.
        response.err().is_none_or(|status| cluster_wire::ApiError::from_status(&status).is_some())
    };
    id == context.node_id
        || (is_reachable(context, id, address).await
            && tokio::time::timeout(PEER_REQUEST_TIMEOUT, request).await == Ok(true))
}

/// Returns whether this manager can currently connect to the port of manager `id`.
pub async fn is_reachable(context: &ManagerContext, id: NodeId, address: &str) -> bool {
    if id == context.node_id {
        return true;
    }
    let connect = context.identity.transport().connect(address);
    matches!(tokio::time::timeout(PROBE_TIMEOUT, connect).await, Ok(Ok(_)))
}
