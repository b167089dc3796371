//! Networks that services share.

use cluster_model::network::{Network, NetworkSpec, Range};
use cluster_model::{Command, NetworkId, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::{Code, Failure};

use crate::context::Context;
use crate::ids::mint;

pub async fn list_networks(
    context: &Context,
    request: pb::ListNetworksRequest,
) -> Result<pb::ListNetworksResponse, Failure> {
    let view = context.read(request.stale).await?;
    let networks = view.state.networks().map(|network| shown(&view.state, network));
    Ok(pb::ListNetworksResponse { networks: networks.collect(), index: view.applied_index })
}

pub async fn create_network(
    context: &Context,
    request: pb::CreateNetworkRequest,
) -> Result<pb::CreateNetworkResponse, Failure> {
    let pb::CreateNetworkRequest { name, labels, internal, subnets, encrypted, ipv6 } = request;
    let subnets = ranges(&subnets)?;
    let state = context.read(false).await?.state;
    // The pool of addresses is set with the first network, which the leader creates.
    let pool = state.network_pool().ok_or_else(|| {
        let text = "not before all managers run this release: then the cluster has networks";
        Failure::new(Code::NotNow, text)
    })?;
    let (id, at_ms) = (NetworkId(mint()), context.clock.now_ms());
    let spec = NetworkSpec { name: name.clone(), labels, internal, subnets, encrypted, ipv6 };
    cluster_model::validate::network(&spec)?;
    context.propose(Command::CreateNetwork { id, spec, pool, at_ms }).await?;
    let view = context.raft.view();
    let encrypted = view.state.network_named(&name).and_then(Network::encrypted);
    tracing::info!(network = name, encrypted, "network created");
    let warnings = encrypted.and_then(|is| is.then(|| unable(&view.state)).flatten());
    let warnings = warnings.into_iter().collect();
    Ok(pb::CreateNetworkResponse { id: id.to_string(), encrypted, warnings })
}

pub async fn update_network(
    context: &Context,
    request: pb::UpdateNetworkRequest,
) -> Result<pb::UpdateNetworkResponse, Failure> {
    let subnets = ranges(&request.add_subnets)?;
    let state = context.read(false).await?.state;
    let known = find(&state, &request.network)?;
    context.propose(Command::ExtendNetwork { id: known.id, subnets }).await?;
    tracing::info!(network = known.spec.name, "network has more addresses");
    Ok(pb::UpdateNetworkResponse {})
}

pub async fn remove_network(
    context: &Context,
    request: pb::RemoveNetworkRequest,
) -> Result<pb::RemoveNetworkResponse, Failure> {
    let state = context.read(false).await?.state;
    let known = find(&state, &request.network)?;
    refuse_if_queued(&state, &known.spec.name)?;
    context.propose(Command::RemoveNetwork { id: known.id }).await?;
    tracing::info!(network = known.spec.name, "network removed");
    Ok(pb::RemoveNetworkResponse {})
}

/// Refuses to remove a network without which a queued change would fail. `apply` does not check this, because its rules
/// for an existing command cannot change.
fn refuse_if_queued(state: &State, network: &str) -> Result<(), Failure> {
    for queued in state.queue().filter(|queued| queued.is_waiting()) {
        let attachments = &queued.change.spec().task.container.options.networks;
        if attachments.iter().any(|attachment| attachment.network == network) {
            let message = format!(
                "network `{network}` is used by the queued change of service {}, which `clusterctl stack cancel` \
                 withdraws",
                queued.name()
            );
            return Err(Failure::new(Code::NetworkInUse, message));
        }
    }
    Ok(())
}

/// Workers that take no task of an encrypted network.
fn unable(state: &State) -> Option<String> {
    let unable = state.nodes().filter(|node| node.description.worker.encryption.is_none());
    let unable: Vec<&str> = unable.map(|node| node.name.as_str()).collect();
    let cure = "a kernel with it, or the package wireguard-go";
    match unable.as_slice() {
        [] => None,
        all if all.len() == state.node_count() => {
            Some(format!("its tasks will wait: no worker has WireGuard ({cure})"))
        }
        [first, others @ ..] => {
            let more = if others.is_empty() { "" } else { " and others" };
            Some(format!("its tasks do not run on {first}{more}, without WireGuard ({cure})"))
        }
    }
}

fn ranges(subnets: &[String]) -> Result<Vec<Range>, Failure> {
    let read: Result<Vec<Range>, _> = subnets.iter().map(|subnet| subnet.parse()).collect();
    read.map_err(|error| Failure::invalid_field("subnet", error))
}

/// By name or id.
fn find<'a>(state: &'a State, wanted: &str) -> Result<&'a Network, Failure> {
    let is_it =
        |network: &&Network| network.spec.name == wanted || network.id.to_string() == wanted;
    state.networks().find(is_it).ok_or_else(|| Failure::not_found("network", wanted))
}

fn shown(state: &State, network: &Network) -> pb::Network {
    let services = network.services().filter_map(|id| Some(state.service(id)?.spec.name.clone()));
    let chosen = &network.spec.subnets;
    let subnets = if chosen.is_empty() { network.ranges() } else { chosen };
    pb::Network {
        id: network.id.to_string(),
        name: network.spec.name.clone(),
        labels: network.spec.labels.clone(),
        internal: network.spec.internal,
        subnets: subnets.iter().map(ToString::to_string).collect(),
        created_at_ms: network.created_at_ms,
        services: services.collect(),
        encrypted: network.encrypted(),
        ipv6: network.spec.ipv6,
        tasks: u32::try_from(network.task_count()).unwrap_or(u32::MAX),
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::spec::Attachment;
    use cluster_model::testing::{queue_service, service};

    use super::*;

    #[test]
    fn the_network_of_a_queued_change_is_not_removed() {
        let mut state = State::default();
        let mut spec = service("app", 1);
        let attachment = Attachment { network: "back".into(), aliases: Vec::new() };
        spec.task.container.options.networks.push(attachment);
        queue_service(&mut state, spec);
        let refusal = refuse_if_queued(&state, "back").expect_err("the change needs it");
        assert_eq!(refusal.code, Code::NetworkInUse);
        refuse_if_queued(&state, "front").expect("nothing needs it");
    }
}
