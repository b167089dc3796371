//! Handlers for the networks that services share.

use cluster_model::network::{AddressRange, Network, NetworkSpec, UNENCRYPTED_ROUTES_LABEL};
use cluster_model::rights::Allowance;
use cluster_model::{Command, NetworkId, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::{ApiError, Code};

use crate::context::ManagerContext;
use crate::ids::random_id;

pub async fn list_networks(
    context: &ManagerContext,
    request: pb::ListNetworksRequest,
) -> Result<pb::ListNetworksResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let is_visible = |network: &&Network| {
        context
            .rights
            .sees_object(&network.spec.labels, || Allowance::Network(network.spec.name.clone()))
    };
    let networks =
        view.state.networks().filter(is_visible).map(|network| network_to_pb(&view.state, network));
    Ok(pb::ListNetworksResponse { networks: networks.collect(), index: view.applied_index })
}

pub async fn create_network(
    context: &ManagerContext,
    request: pb::CreateNetworkRequest,
) -> Result<pb::CreateNetworkResponse, ApiError> {
    let name = request.name.clone();
    let (id, command) = create_command(context, &context.read(false).await?.state, request)?;
    context.propose(command).await?;
    let view = context.raft.view();
    let encrypted = view.state.network_named(&name).and_then(Network::encrypted);
    tracing::info!(network = name, encrypted, "network created");
    let warnings = encrypted
        .and_then(|is_encrypted| is_encrypted.then(|| encryption_warning(&view.state)).flatten());
    let routes = view.state.network_named(&name).and_then(routes_warning);
    let warnings = warnings.into_iter().chain(routes).collect();
    Ok(pb::CreateNetworkResponse { id: id.to_string(), encrypted, warnings })
}

pub fn create_command(
    context: &ManagerContext,
    state: &State,
    request: pb::CreateNetworkRequest,
) -> Result<(NetworkId, Command), ApiError> {
    let pb::CreateNetworkRequest { name, labels, internal, subnets, encrypted, ipv6 } = request;
    let subnets = parse_subnets(&subnets)?;
    // The address pool is set with the first network, which the leader creates.
    let pool = state.network_pool().ok_or_else(|| {
        let text = "not before all managers run this release: then the cluster has networks";
        ApiError::new(Code::NotNow, text)
    })?;
    let (id, at_ms) = (NetworkId(random_id()), context.clock.now_ms());
    let spec = NetworkSpec { name, labels, internal, subnets, encrypted, ipv6 };
    cluster_model::validate::network(&spec)?;
    Ok((id, Command::CreateNetwork { id, spec, pool, at_ms }))
}

pub async fn update_network(
    context: &ManagerContext,
    request: pb::UpdateNetworkRequest,
) -> Result<pb::UpdateNetworkResponse, ApiError> {
    let subnets = parse_subnets(&request.add_subnets)?;
    let state = context.read(false).await?.state;
    let existing = find_network(context, &state, &request.network)?;
    context.propose(Command::ExtendNetwork { id: existing.id, subnets }).await?;
    tracing::info!(network = existing.spec.name, "subnets added to network");
    Ok(pb::UpdateNetworkResponse {})
}

pub async fn remove_network(
    context: &ManagerContext,
    request: pb::RemoveNetworkRequest,
) -> Result<pb::RemoveNetworkResponse, ApiError> {
    let state = context.read(false).await?.state;
    let existing = find_network(context, &state, &request.network)?;
    reject_if_queued(&state, &existing.spec.name)?;
    context.propose(Command::RemoveNetwork { id: existing.id }).await?;
    tracing::info!(network = existing.spec.name, "network removed");
    Ok(pb::RemoveNetworkResponse {})
}

/// Rejects the removal of a network that a queued service change needs. `apply` does not check this, because the
/// behaviour of an already released command must not change.
fn reject_if_queued(state: &State, network: &str) -> Result<(), ApiError> {
    for queued in state.queue().filter(|queued| queued.is_waiting()) {
        let attachments = &queued.change.spec().task.container.options.networks;
        if attachments.iter().any(|attachment| attachment.network == network) {
            let message = format!(
                "network `{network}` is used by the queued change of service {}, which `clusterctl stack cancel` \
                 withdraws",
                queued.name()
            );
            return Err(ApiError::new(Code::NetworkInUse, message));
        }
    }
    Ok(())
}

/// Returns a warning if a network's label turns off the encryption of routes, or fails to do so.
fn routes_warning(network: &Network) -> Option<String> {
    let label = UNENCRYPTED_ROUTES_LABEL;
    match (network.spec.labels.get(label)?.as_str(), network.encrypted()) {
        ("false", _) => None,
        ("true", Some(true)) => {
            Some(format!("the label {label} has no effect on an encrypted network"))
        }
        ("true", _) => {
            Some("requests to routes reach its tasks on other nodes without encryption".to_owned())
        }
        (value, _) => {
            Some(format!("the label {label} is `{value}`, and has an effect only if it is `true`"))
        }
    }
}

/// Returns a warning if some workers cannot run the tasks of an encrypted network.
fn encryption_warning(state: &State) -> Option<String> {
    let unsupported = state.nodes().filter(|node| node.description.worker.encryption.is_none());
    let unsupported: Vec<&str> = unsupported.map(|node| node.name.as_str()).collect();
    let remedy = "a kernel with it, or the package wireguard-go";
    match unsupported.as_slice() {
        [] => None,
        all if all.len() == state.node_count() => {
            Some(format!("its tasks will wait: no worker has WireGuard ({remedy})"))
        }
        [first, others @ ..] => {
            let more = if others.is_empty() { "" } else { " and others" };
            Some(format!("its tasks do not run on {first}{more}, without WireGuard ({remedy})"))
        }
    }
}

fn parse_subnets(subnets: &[String]) -> Result<Vec<AddressRange>, ApiError> {
    let parsed: Result<Vec<AddressRange>, _> =
        subnets.iter().map(|subnet| subnet.parse()).collect();
    parsed.map_err(|error| ApiError::invalid_field("subnet", error))
}

/// Finds a network by name or id.
fn find_network<'a>(
    context: &ManagerContext,
    state: &'a State,
    name_or_id: &str,
) -> Result<&'a Network, ApiError> {
    let is_match = |network: &&Network| {
        network.spec.name == name_or_id || network.id.to_string() == name_or_id
    };
    let network = state
        .networks()
        .find(is_match)
        .filter(|network| context.rights.covers_labels(&network.spec.labels));
    network.ok_or_else(|| ApiError::not_found("network", name_or_id))
}

fn network_to_pb(state: &State, network: &Network) -> pb::Network {
    let services = network.services().filter_map(|id| Some(state.service(id)?.spec.name.clone()));
    let configured = &network.spec.subnets;
    let subnets = if configured.is_empty() { network.ranges() } else { configured };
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
    use cluster_model::spec::AttachmentSpec;
    use cluster_model::testing::{queue_service, service};

    use super::*;

    #[test]
    fn queued_change_protects_its_network_from_removal() {
        let mut state = State::default();
        let mut spec = service("app", 1);
        let attachment = AttachmentSpec { network: "back".into(), aliases: Vec::new() };
        spec.task.container.options.networks.push(attachment);
        queue_service(&mut state, spec);
        let failure = reject_if_queued(&state, "back").expect_err("the change needs it");
        assert_eq!(failure.code, Code::NetworkInUse);
        reject_if_queued(&state, "front").expect("the network is unused");
    }
}
