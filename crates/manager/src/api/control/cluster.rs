//! Handlers for the cluster's summary, settings and join tokens.

use cluster_daemon::{error_chain, lock};
use cluster_identity::{CaDigest, JoinSecret, JoinToken, Role};
use cluster_model::cluster::Secret;
use cluster_model::pause_allowance::FixedAllowance;
use cluster_model::{Command, MaintenanceSettings, NodeState};
use cluster_pb::control::v1 as pb;
use cluster_planner::storm;
use cluster_raft::StateView;
use cluster_wire::{ApiError, Code, spec};

use super::managers::list_managers;
use super::{route_certificates, routes};
use crate::context::ManagerContext;
use crate::lookup;

/// Number of scheduled snapshots to keep if the user sets only their interval.
const DEFAULT_SNAPSHOT_RETENTION: u32 = 10;

pub async fn get_cluster(
    context: &ManagerContext,
    request: pb::GetClusterRequest,
) -> Result<pb::GetClusterResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let state = &view.state;
    let cluster = lookup::cluster(state)?;
    let leadership = context.raft.leadership().borrow().clone();
    let manager_list =
        list_managers(context, pb::ListManagersRequest { stale: request.stale }).await?;
    let state_hash =
        if request.state_hash { state_hash(context, &view).await? } else { String::new() };
    let certificate_warnings = if context.rights.is_limited_to_stacks() {
        Vec::new()
    } else {
        route_certificates::warnings(state, context.clock.wall_clock_ms())
    };
    let to_u32 = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    Ok(pb::GetClusterResponse {
        id: cluster.id.to_string(),
        name: cluster.name.clone(),
        created_at_ms: cluster.created_at_ms,
        managers: manager_list.managers,
        term: leadership.term,
        index: view.applied_index,
        heartbeat_period_ms: cluster.heartbeat_period_ms,
        lease_ms: cluster.lease_ms,
        fixed_pause_allowance_ms: cluster.pause_allowance_ms,
        rebalances: cluster.rebalances,
        maintenance: super::maintenance::to_pb(state, context.clock.now_ms()),
        services: to_u32(state.services().filter(|service| !service.removed).count()),
        tasks: to_u32(state.task_count()),
        workers_ready: to_u32(state.nodes().filter(|n| n.state == NodeState::Ready).count()),
        workers: to_u32(state.node_count()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        strategy: spec::strategy_to_str(cluster.strategy).to_owned(),
        object_version: cluster.version,
        // A storm is the simultaneous loss of most nodes of a zone.
        storm: storm::detect(state, context.clock.now_ms())
            .map(|storm| storm.text)
            .unwrap_or_default(),
        state_hash,
        replace_dead_managers_after_ms: cluster.maintenance.replace_dead_after_ms,
        snapshot_every_ms: cluster.maintenance.snapshot_every_ms,
        snapshot_keep: cluster.maintenance.snapshot_keep,
        autolock: state.security().is_some_and(|security| security.unlock_key.is_some()),
        warnings: [
            manager_list.warnings,
            routes::ingress_node_warnings(state),
            certificate_warnings,
        ]
        .concat(),
    })
}

pub async fn update_cluster(
    context: &ManagerContext,
    request: pb::UpdateClusterRequest,
) -> Result<pb::UpdateClusterResponse, ApiError> {
    let strategy = match request.strategy.as_str() {
        "" => None,
        text => Some(spec::strategy_from_str(text).map_err(ApiError::from)?),
    };
    let view = context.read(false).await?;
    let cluster = lookup::cluster(&view.state)?;
    // `upkeep` holds the maintenance settings: replacement of dead managers, and scheduled snapshots.
    let current = cluster.maintenance;
    let snapshot_every_ms = request.snapshot_every_ms.unwrap_or(current.snapshot_every_ms);
    let snapshot_keep = match request.snapshot_keep {
        Some(keep) => keep,
        None if current.snapshot_keep == 0 && snapshot_every_ms > 0 => DEFAULT_SNAPSHOT_RETENTION,
        None => current.snapshot_keep,
    };
    let upkeep = MaintenanceSettings {
        replace_dead_after_ms: request
            .replace_dead_managers_after_ms
            .unwrap_or(current.replace_dead_after_ms),
        snapshot_every_ms,
        snapshot_keep,
    };
    // Validate first, so that an invalid setting changes nothing.
    upkeep.check().map_err(ApiError::from)?;
    let mut version = request.version;
    let allowance_ms = request.pause_allowance.map_or(cluster.pause_allowance_ms, |it| it.fixed_ms);
    FixedAllowance { version, ms: allowance_ms }.check().map_err(ApiError::from)?;
    // Change the workers' heartbeat lease first. That command is rejected if the value is invalid or a manager runs too
    // old a release, and such a rejection must leave the other settings unchanged.
    if let Some(lease_ms) = request.lease_ms.filter(|lease_ms| *lease_ms != cluster.lease_ms) {
        (version, _) = context.propose(Command::SetLease { version, lease_ms }).await?;
        tracing::info!(lease_ms, "cluster updated");
    }
    if allowance_ms != cluster.pause_allowance_ms {
        let fixed = FixedAllowance { version, ms: allowance_ms };
        (version, _) = context.propose(Command::SetPauseAllowance(fixed)).await?;
        tracing::info!(pause_allowance_ms = allowance_ms, "cluster updated");
    }
    if let Some(strategy) = strategy {
        (version, _) = context.propose(Command::UpdateCluster { version, strategy }).await?;
        tracing::info!(strategy = request.strategy, "cluster updated");
    }
    if upkeep != current {
        context.propose(Command::UpdateUpkeep { version, upkeep }).await?;
        tracing::info!(?upkeep, "cluster updated");
    }
    if let Some(is_on) = request.rebalances.filter(|is_on| *is_on != cluster.rebalances) {
        context.propose(Command::SetRebalancing(is_on)).await?;
    }
    Ok(pb::UpdateClusterResponse {})
}

pub async fn get_token(
    context: &ManagerContext,
    request: pb::GetTokenRequest,
) -> Result<pb::GetTokenResponse, ApiError> {
    let role = match request.role.as_str() {
        "worker" => Role::Worker,
        "manager" => Role::Manager,
        _ => {
            return Err(ApiError::invalid_field("role", "use worker or manager"));
        }
    };
    if request.rotate {
        let generated = JoinSecret::generate()
            .map_err(|error| ApiError::new(Code::Internal, error_chain(&error)))?;
        let secret = Secret::new(generated.expose());
        let command = match role {
            Role::Manager => Command::SetManagerToken(secret),
            _ => Command::SetWorkerToken(secret),
        };
        context.propose(command).await?;
        tracing::info!(%role, "join token rotated");
    }
    let view = context.read(false).await?;
    let cluster = lookup::cluster(&view.state)?;
    context.record_secret_read(&format!("the {role}s' join token"));
    let stored = match role {
        Role::Manager => &cluster.manager_token,
        _ => &cluster.worker_token,
    };
    let internal_error =
        |error: &dyn std::error::Error| ApiError::new(Code::Internal, error_chain(error));
    let token = JoinToken {
        role,
        ca_digest: CaDigest::from_pem(&cluster.ca_certificate).map_err(|e| internal_error(&e))?,
        secret: JoinSecret::parse(stored.expose()).map_err(|e| internal_error(&e))?,
    };
    Ok(pb::GetTokenResponse { token: token.to_string() })
}

/// Returns the hash of the state. The result is cached by log index, and only one hash is computed at a time.
async fn state_hash(context: &ManagerContext, view: &StateView) -> Result<String, ApiError> {
    let cached = || {
        let cache = lock(&context.computations.state_hash_cache);
        cache
            .as_ref()
            .filter(|(index, _)| *index == view.applied_index)
            .map(|(_, hash)| hash.clone())
    };
    if let Some(hash) = cached() {
        return Ok(hash);
    }
    let internal_error = |text: String| ApiError::new(Code::Internal, text);
    let permit = context.computations.encoding_permits.clone().acquire_owned().await;
    let _permit = permit.map_err(|error| internal_error(error.to_string()))?;
    let state = view.state.clone();
    let hashing = cluster_daemon::run_blocking(move || cluster_archive::state_hash(&state));
    let hash = hashing
        .await
        .map_err(|error| internal_error(error.to_string()))?
        .map_err(|error| internal_error(error_chain(&error)))?;
    *lock(&context.computations.state_hash_cache) = Some((view.applied_index, hash.clone()));
    Ok(hash)
}
