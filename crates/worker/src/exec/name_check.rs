//! Resolves a DNS name from inside a task's network and connects to the resulting addresses, to diagnose connectivity
//! between two services.

use std::net::Ipv4Addr;

use cluster_model::TaskId;
use cluster_network::dns::ConnectOutcome;
use cluster_network::router::{EgressPath, RouteSnapshot};
use cluster_pb::control::v1::exec_response::Item as ToUser;
use cluster_pb::control::v1::{AddressTried, ExecEnded, NameTried, TryName};

use super::{ExecError, UserSender};
use crate::node::{Node, container_id};
use crate::task::sandbox;

/// Runs the check and sends the result. Fails if the user has disconnected.
pub(super) async fn run(
    node: &Node,
    task: TaskId,
    query: &TryName,
    user: &UserSender,
) -> Result<ExecEnded, ExecError> {
    let port = u16::try_from(query.port).ok().filter(|port| *port != 0);
    let id = container_id(task);
    let container = node.drivers.runtime.inspect(&id).await.ok().flatten();
    if container.is_some_and(|container| sandbox::address(&container.labels).is_some()) {
        let reason =
            "a check cannot use the network stack of a task in runsc; check from another service"
                .to_owned();
        return Ok(ExecEnded { exit_code: None, reason });
    }
    let result = match node.drivers.network.check_name(id.as_str(), &query.name, port).await {
        Ok(result) => result,
        Err(error) => return Ok(ExecEnded { exit_code: None, reason: error.to_string() }),
    };
    let routes = node.drivers.network.route_snapshot().await;
    let result = NameTried {
        addresses: probes_to_pb(&result.addresses, &routes),
        tasks: probes_to_pb(&result.tasks, &routes),
    };
    user.send(ToUser::NameTried(result)).await?;
    Ok(ExecEnded { exit_code: Some(0), reason: String::new() })
}

fn probes_to_pb(
    probes: &[(Ipv4Addr, ConnectOutcome)],
    routes: &RouteSnapshot,
) -> Vec<AddressTried> {
    let outcome_name = |outcome: &ConnectOutcome| match outcome {
        ConnectOutcome::Accepted => "accepts",
        ConnectOutcome::Refused => "refuses",
        ConnectOutcome::LargePacketsLost => "loses large packets",
        ConnectOutcome::Unreachable => "unreachable",
        ConnectOutcome::TimedOut => "silent",
    };
    let route_name = |path| match path {
        Some(EgressPath::Local) => "here",
        Some(EgressPath::Direct) => "direct",
        Some(EgressPath::Tunnel) => "tunnel",
        Some(EgressPath::Encrypted) => "encrypted",
        None => "",
    };
    // In the protocol, `reaction` is the outcome of connecting, and `way` is the route to the address.
    let probes = probes.iter().map(|(address, outcome)| AddressTried {
        address: address.to_string(),
        reaction: outcome_name(outcome).to_owned(),
        way: route_name(routes.path_to(*address)).to_owned(),
    });
    probes.collect()
}
