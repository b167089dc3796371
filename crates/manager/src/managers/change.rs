//! Promotes, demotes and removes managers.
//!
//! *Flow:* any manager accepts the request and forwards it to the leader, which checks that the change is safe given
//! the managers that are currently reachable. A leader that would lose its own vote first transfers leadership, and its
//! successor makes the change.
//! *Guarantees:* all steps are idempotent. Repeating the request completes an interrupted removal.

use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_model::{Command, NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_planner::managers::{self as rules, VoterChange};
use cluster_raft::MembersError;
use cluster_wire::error::code_of;
use cluster_wire::{ApiError, Code};
use tonic::Status;

use super::member_status;
use crate::context::ManagerContext;
use crate::lookup;

/// Total time limit for finding a leader that executes the change.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(9);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Executes a membership change on the leader, and retries across leader changes.
pub async fn submit(
    context: &ManagerContext,
    request: pb::ChangeManagerRequest,
) -> Result<pb::ChangeManagerResponse, Status> {
    // Validate the action before forwarding, so that every manager returns the same error. The node ID is a
    // placeholder.
    parse_change(&request.change, NodeId(0))?;
    let deadline = tokio::time::Instant::now() + CHANGE_TIMEOUT;
    loop {
        let error: Status = match context.raft.leader() {
            Some((id, _)) if id == context.node_id => {
                match execute_as_leader(context, &request).await {
                    Ok(response) => return Ok(response),
                    Err(failure) => failure.into(),
                }
            }
            Some((_, address)) => {
                let mut client = context.peers.shared_client(&address)?;
                // `steer_manager` is the RPC that forwards a membership change to the leader.
                match tokio::time::timeout_at(deadline, client.steer_manager(request.clone())).await
                {
                    Ok(Ok(response)) => return Ok(response.into_inner()),
                    Ok(Err(status)) => status,
                    Err(_) => return Err(no_leader("the leader did not answer in time").into()),
                }
            }
            None => no_leader("no manager leads").into(),
        };
        // Retry if leadership has moved or is about to move.
        let is_retryable = matches!(code_of(&error), Some(Code::NoLeader | Code::Stopping))
            || (code_of(&error).is_none() && error.code() == tonic::Code::Unavailable);
        if !is_retryable || tokio::time::Instant::now() >= deadline {
            return Err(error);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn no_leader(message: &str) -> ApiError {
    ApiError::new(Code::NoLeader, message)
}

fn parse_change(action: &str, id: NodeId) -> Result<VoterChange, ApiError> {
    match action {
        "promote" => Ok(VoterChange::Promote(id)),
        "demote" => Ok(VoterChange::Demote(id)),
        "remove" => Ok(VoterChange::Remove(id)),
        _ => {
            let problem = "use promote, demote or remove";
            Err(ApiError::invalid_field("change", problem))
        }
    }
}

/// Executes the change on this manager, which must be the leader. If the change would take away the leader's own vote,
/// transfers leadership instead and returns a retryable error.
pub async fn execute_as_leader(
    context: &ManagerContext,
    request: &pb::ChangeManagerRequest,
) -> Result<pb::ChangeManagerResponse, ApiError> {
    if !context.raft.leadership().borrow().this_node_leads_and_caught_up {
        return Err(no_leader("this manager does not lead"));
    }
    let to_api_error = |error: MembersError| ApiError::managers_not_changed(error_chain(&error));
    // Complete any unfinished membership change first, so that the checks below see the effective set of voters.
    context.raft.finish_joint_change().await.map_err(to_api_error)?;
    let view = context.read(false).await?;
    let (id, name) = find_manager(context, &view.state, &request.manager)?;
    let change = parse_change(&request.change, id)?;
    let peers = member_status::peer_statuses(context)
        .ok_or_else(|| no_leader("this manager does not lead"))?;
    rules::check_change(&peers, change)
        .map_err(|reason| ApiError::new(Code::QuorumAtRisk, reason))?;
    let peer = peers.iter().find(|peer| peer.id == id);
    let is_voter = peer.is_some_and(|peer| peer.is_voter);
    if let (VoterChange::Remove(_), Some(peer)) = (change, peer)
        && peer.is_voter
        && peer.is_reachable()
        && !request.force
    {
        let message = format!(
            "manager {name} votes and is reachable: `clusterctl manager demote {name}` first, or use \
             --force"
        );
        return Err(ApiError::new(Code::NotNow, message));
    }
    let loses_vote = matches!(change, VoterChange::Demote(_) | VoterChange::Remove(_)) && is_voter;
    if id == context.node_id && loses_vote {
        let successor = context.raft.hand_over_leadership().await;
        let successor = successor.ok_or_else(|| {
            ApiError::new(Code::NotNow, format!("{name} leads and no voter took over in time"))
        })?;
        tracing::info!(leader = %successor, "transferred leadership before giving up the vote");
        return Err(no_leader("this manager has handed over"));
    }
    let summary = match change {
        VoterChange::Promote(_) if is_voter => format!("{name} votes already"),
        VoterChange::Promote(_) => {
            context.raft.promote_learner(id).await.map_err(to_api_error)?;
            format!("{name} votes now")
        }
        VoterChange::Demote(_) if !is_voter => format!("{name} is a spare already"),
        VoterChange::Demote(_) => {
            context.raft.demote_voter(id).await.map_err(to_api_error)?;
            format!("{name} is a spare now: it holds the log and does not vote")
        }
        VoterChange::Remove(_) => {
            context.raft.remove_manager(id).await.map_err(to_api_error)?;
            context.propose(Command::RemoveManager { id }).await?;
            format!("{name} is removed; if it runs, it ends by itself")
        }
    };
    tracing::info!(node_id = %id, name, change = request.change, "manager changed");
    let summary = format!("{summary}. {}", fault_tolerance_summary(context));
    Ok(pb::ChangeManagerResponse { id: id.to_string(), name, done: summary })
}

/// Finds a manager in the state. A Raft member that was never recorded in the state is found by its full ID only.
fn find_manager(
    context: &ManagerContext,
    state: &State,
    reference: &str,
) -> Result<(NodeId, String), ApiError> {
    lookup::manager(state, reference).or_else(|failure| {
        let members = context.raft.members();
        let member = members.iter().find(|member| member.id.to_string() == reference);
        member.map(|member| (member.id, member.id.to_string())).ok_or(failure)
    })
}

/// Describes the number of voters and how many of them may fail.
fn fault_tolerance_summary(context: &ManagerContext) -> String {
    let peers = member_status::peer_statuses(context).unwrap_or_default();
    let voters = peers.iter().filter(|peer| peer.is_voter).count();
    let voters_text = if voters == 1 { "1 voter".to_owned() } else { format!("{voters} voters") };
    match rules::failure_tolerance(&peers) {
        0 => format!("{voters_text}; none may fail"),
        1 => format!("{voters_text}; 1 may fail"),
        count => format!("{voters_text}; {count} may fail"),
    }
}
