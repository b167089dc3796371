//! A simulated operator who promotes and demotes managers, sometimes disconnects before the response arrives, and
//! restores the expected number of voters at the end of a run.

use std::time::Duration;

use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use tonic::transport::Channel;

use super::{AdminAccess, RPC_TIMEOUT, StopFlag, with_timeout};
use crate::rng::SimRng;

/// Delay between two attempts of an operation that is retried until it succeeds.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of polls that must show the desired voter count before it counts as stable. A change whose response was lost,
/// or a manager that joins late, may still add a voter.
const REQUIRED_STABLE_POLLS: u32 = 30;
/// Timeout of one attempt of a write that is retried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the leader's list of managers, or `None` if the response does not come from a leader.
async fn list_managers(control: &mut ControlClient<Channel>) -> Option<Vec<pb::ManagerStatus>> {
    let request = with_timeout(control.list_managers(pb::ListManagersRequest::default()));
    let response = request.await.ok()?.into_inner();
    response.from_leader.then_some(response.managers)
}

fn change_request(manager: &str, change: &str) -> pb::ChangeManagerRequest {
    pb::ChangeManagerRequest { manager: manager.into(), change: change.into(), force: true }
}

/// Promotes and demotes random managers until `stop` is set, keeping at least `voters - 1` voters.
pub async fn shuffle_voters(
    access: AdminAccess,
    mut rng: SimRng,
    voters: usize,
    stop: StopFlag,
) -> anyhow::Result<()> {
    let controls = access.all_controls()?;
    while !stop.is_set() {
        tokio::time::sleep(Duration::from_millis(rng.in_range(50..600))).await;
        let mut control = rng.pick(&controls).clone();
        let Some(mut statuses) = list_managers(&mut control).await else { continue };
        if statuses.iter().filter(|manager| manager.voter).count() < voters {
            statuses.retain(|manager| !manager.voter);
        }
        if statuses.is_empty() {
            continue;
        }
        let manager = rng.pick(&statuses);
        let change = if manager.voter { "demote" } else { "promote" };
        let disconnects_early = rng.chance(60);
        let timeout = if disconnects_early {
            Duration::from_millis(rng.in_range(1..30))
        } else {
            RPC_TIMEOUT
        };
        let response = Box::pin(control.change_manager(change_request(&manager.id, change)));
        // The result does not matter: the voter count is restored at the end of the run.
        let _ = tokio::time::timeout(timeout, response).await;
    }
    Ok(())
}

/// Promotes or demotes managers until exactly `desired` are voters, without a timeout. Also waits until the leader
/// reaches all `members`, because a manager that is still joining may add a voter.
pub async fn ensure_voter_count(
    access: &AdminAccess,
    desired: usize,
    members: usize,
) -> anyhow::Result<()> {
    let controls = access.all_controls()?;
    let mut stable_polls = 0;
    for mut control in controls.into_iter().cycle() {
        if let Some(statuses) = list_managers(&mut control).await {
            let voters = statuses.iter().filter(|manager| manager.voter).count();
            if voters == desired {
                stable_polls +=
                    u32::from(statuses.iter().filter(|manager| manager.heard).count() >= members);
                if stable_polls == REQUIRED_STABLE_POLLS {
                    break;
                }
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            stable_polls = 0;
            let (voter, change) =
                if voters < desired { (false, "promote") } else { (true, "demote") };
            let is_candidate =
                |manager: &&pb::ManagerStatus| manager.voter == voter && !manager.leader;
            if let Some(manager) = statuses.iter().find(is_candidate) {
                // The next poll shows whether the change took effect.
                let _ =
                    with_timeout(control.change_manager(change_request(&manager.id, change))).await;
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Removes a manager from the Raft group, and retries until that succeeds.
pub async fn remove_manager(access: AdminAccess, name: String) -> anyhow::Result<()> {
    for mut control in access.all_controls()?.into_iter().cycle() {
        match with_timeout(control.change_manager(change_request(&name, "remove"))).await {
            Ok(_) => break,
            Err(Some(status)) if code_of(&status) == Some(Code::NotFound) => break,
            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
        }
    }
    Ok(())
}

/// Updates the cluster's settings through the given manager, and retries until that succeeds.
pub async fn write_via_manager(
    access: AdminAccess,
    manager: usize,
    replace_dead_managers_after_ms: Option<u64>,
) -> anyhow::Result<()> {
    let mut control = access.control(manager)?;
    loop {
        let attempt = async {
            let cluster = control.get_cluster(pb::GetClusterRequest::default()).await.ok()?;
            let request = pb::UpdateClusterRequest {
                version: cluster.into_inner().object_version,
                strategy: "spread".into(),
                replace_dead_managers_after_ms,
                ..Default::default()
            };
            control.update_cluster(request).await.ok()
        };
        if let Ok(Some(_)) = tokio::time::timeout(ATTEMPT_TIMEOUT, Box::pin(attempt)).await {
            return Ok(());
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
