//! The requests that read a cluster's objects for its snapshot.

use cluster_client::{Client, Error};
use cluster_model::rights::Rights;
use cluster_pb::control::v1 as pb;
use cluster_wire::rights::rights_from_pb;
use cluster_wire::states::{HasState as _, NodeRole};
use tokio::time::timeout;

use super::PROBE_INTERVAL;
use crate::permissions::Caller;
use crate::snapshot::ClusterObjects;

/// Returns a client of a manager that has a leader, because the manager in use may be the only one without.
pub async fn find_leader(mut client: Client) -> Option<Client> {
    client.leave_manager();
    read_settings(&mut client, false).await.ok().map(|_| client)
}

/// This is the cheapest read that returns the log index.
pub async fn read_settings(
    client: &mut Client,
    stale: bool,
) -> Result<pb::GetDataSettingsResponse, Error> {
    client.get_data_settings(pb::GetDataSettingsRequest { stale }).await
}

/// Prefers the leader's list of managers, because only that has their versions and their load.
async fn read_cluster(
    client: &mut Client,
    has_leader: bool,
) -> Result<pb::GetClusterResponse, Error> {
    let request = |stale| pb::GetClusterRequest { stale, ..Default::default() };
    if has_leader
        && let Ok(Ok(cluster)) = timeout(PROBE_INTERVAL, client.get_cluster(request(false))).await
    {
        return Ok(cluster);
    }
    client.get_cluster(request(true)).await
}

async fn read_proposals(client: &mut Client) -> Result<Vec<pb::Proposal>, Error> {
    if !client.supports_console() {
        return Ok(Vec::new());
    }
    Ok(client.list_proposals(pb::ListProposalsRequest { stale: true }).await?.proposals)
}

async fn read_caller(client: &mut Client) -> Result<Caller, Error> {
    // Managers before 0.4.0 have only admins.
    let response = if client.supports_console() {
        client.get_caller(pb::GetCallerRequest {}).await?
    } else {
        Default::default()
    };
    let rights = response
        .rights
        .map_or(Ok(Rights::ADMIN), rights_from_pb)
        .map_err(|error| Error::caused(&error))?;
    Ok(Caller {
        name: response.name,
        rights,
        locked_stacks: response.locked_stacks,
        branches: response.branches,
    })
}

/// Reads the manager's own state, which is current after a linearizable read.
pub async fn read_objects(
    client: &Client,
    data_settings: pb::GetDataSettingsResponse,
    has_leader: bool,
) -> ClusterObjects {
    let [mut c1, mut c2, mut c3, mut c4, mut c5, mut c6, mut c7, mut c8, mut c9, mut c10] =
        std::array::from_fn(|_| client.clone());
    let (
        cluster,
        services,
        nodes,
        queued_changes,
        routes,
        volumes,
        alerts,
        proposals,
        caller,
        branches,
    ) = futures::join!(
        read_cluster(&mut c1, has_leader),
        c2.all_services(true),
        c3.all_nodes(true),
        c4.queued_changes(true),
        c5.all_routes("", true),
        c6.list_volumes(pb::ListVolumesRequest { stale: true, measured: false, only_sized: false }),
        c7.list_alerts(pb::ListAlertsRequest { stale: true, instant: true }),
        read_proposals(&mut c8),
        read_caller(&mut c9),
        c10.branches("", true),
    );
    fn or_empty<T: Default>(
        name: &'static str,
        list: Result<T, Error>,
        errors: &mut Vec<(&'static str, Error)>,
    ) -> T {
        list.map_err(|error| errors.push((name, error))).unwrap_or_default()
    }
    let mut errors = Vec::new();
    let nodes = or_empty("nodes", nodes, &mut errors);
    ClusterObjects {
        cluster: or_empty("managers", cluster, &mut errors),
        services: or_empty("services", services, &mut errors),
        workers: nodes.into_iter().filter(|node| node.is(NodeRole::Worker)).collect(),
        queued_changes: or_empty("queued changes", queued_changes, &mut errors),
        routes: or_empty("routes", routes, &mut errors).routes,
        volumes: or_empty("volumes", volumes, &mut errors).volumes,
        alerts: or_empty("alerts", alerts, &mut errors).troubles,
        proposals: or_empty("proposals", proposals, &mut errors),
        branches: or_empty("branches", branches, &mut errors).branches,
        caller: or_empty("rights of your user", caller, &mut errors),
        data_settings,
        errors,
    }
}
