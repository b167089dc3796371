//! A name as a task sees it, for users who look for what is wrong between two services.

use std::net::Ipv4Addr;

use cluster_model::TaskId;
use cluster_network::names::Reaction;
use cluster_network::router::{Exit, Exits};
use cluster_pb::control::v1::exec_response::Item as ToUser;
use cluster_pb::control::v1::{AddressTried, ExecEnded, NameTried, TryName};

use super::{ExecError, User};
use crate::node::{Node, container_id};

/// Fails when the user has left.
pub(super) async fn run(
    node: &Node,
    task: TaskId,
    wanted: &TryName,
    user: &User,
) -> Result<ExecEnded, ExecError> {
    let port = u16::try_from(wanted.port).ok().filter(|port| *port != 0);
    let id = container_id(task);
    let tried = match node.parts.network.try_name(id.as_str(), &wanted.name, port).await {
        Ok(tried) => tried,
        Err(error) => return Ok(ExecEnded { exit_code: None, reason: error.to_string() }),
    };
    let exits = node.parts.network.exits().await;
    let tried =
        NameTried { addresses: told(&tried.addresses, &exits), tasks: told(&tried.tasks, &exits) };
    user.send(ToUser::NameTried(tried)).await?;
    Ok(ExecEnded { exit_code: Some(0), reason: String::new() })
}

fn told(tried: &[(Ipv4Addr, Reaction)], exits: &Exits) -> Vec<AddressTried> {
    let word = |reaction: &Reaction| match reaction {
        Reaction::Accepts => "accepts",
        Reaction::Refuses => "refuses",
        Reaction::LosesLarge => "loses large packets",
        Reaction::Unreachable => "unreachable",
        Reaction::Silent => "silent",
    };
    let way = |exit| match exit {
        Some(Exit::Cable) => "here",
        Some(Exit::Direct) => "direct",
        Some(Exit::Tunnel) => "tunnel",
        Some(Exit::Encrypted) => "encrypted",
        None => "",
    };
    let tried = tried.iter().map(|(address, reaction)| AddressTried {
        address: address.to_string(),
        reaction: word(reaction).to_owned(),
        way: way(exits.to(*address)).to_owned(),
    });
    tried.collect()
}
