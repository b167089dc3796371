//! Handlers for the security settings: certificate validity, CA rotation, autolock and data keys.

use cluster_daemon::error_chain;
use cluster_identity::{
    CaDigest, ClusterCa, JoinSecret, LeafCertificate, SecretPem, UnlockKey, now_unix,
};
use cluster_model::cluster::Secret;
use cluster_model::security::NewCa;
use cluster_model::{Command, NodeId, SecurityCommand, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::states::StateName;
use cluster_wire::{ApiError, Code};

use crate::context::ManagerContext;
use crate::lookup;

/// Maximum length of the list of nodes that have not confirmed a CA rotation.
const UNCONFIRMED_NODES_MAX: usize = 100;

fn internal_error(error: &dyn std::error::Error) -> ApiError {
    ApiError::new(Code::Internal, error_chain(error))
}

pub async fn get_security(
    context: &ManagerContext,
    request: pb::GetSecurityRequest,
) -> Result<pb::GetSecurityResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let state = &view.state;
    let ca = &lookup::cluster(state)?.ca_certificate;
    let security = state.security();
    let revoked = security.map_or(0, |security| security.revoked.len());
    Ok(pb::GetSecurityResponse {
        ca_digest: CaDigest::from_pem(ca).map_err(|error| internal_error(&error))?.to_string(),
        ca_not_after: LeafCertificate::parse_expiry(ca).map_err(|error| internal_error(&error))?,
        cert_validity_s: state.cert_validity_s(),
        autolock: security.is_some_and(|security| security.unlock_key.is_some()),
        rotation: rotation_to_pb(state),
        ca_rotated_at_ms: security.map_or(0, |security| security.ca_rotated_at_ms),
        revoked: u32::try_from(revoked).unwrap_or(u32::MAX),
        index: view.applied_index,
    })
}

pub async fn update_security(
    context: &ManagerContext,
    request: pb::UpdateSecurityRequest,
) -> Result<pb::UpdateSecurityResponse, ApiError> {
    let mut response = pb::UpdateSecurityResponse::default();
    if let Some(seconds) = request.cert_validity_s {
        propose_change(context, SecurityCommand::SetCertValidity { seconds }).await?;
        tracing::info!(seconds, "certificate validity changed");
    }
    match request.autolock {
        Some(true) => {
            let view = context.read(false).await?;
            let current_key =
                view.state.security().and_then(|security| security.unlock_key.clone());
            response.unlock_key = match current_key {
                Some(key) => key.expose().to_owned(),
                None => new_unlock_key(context).await?,
            };
        }
        Some(false) => {
            propose_change(context, SecurityCommand::SetUnlockKey { key: None }).await?;
            tracing::info!("autolock disabled");
        }
        None => {}
    }
    if request.rotate_data_keys {
        propose_change(context, SecurityCommand::RotateDataKeys).await?;
        tracing::info!("data key rotation requested");
    }
    Ok(response)
}

pub async fn get_unlock_key(
    context: &ManagerContext,
    request: pb::GetUnlockKeyRequest,
) -> Result<pb::GetUnlockKeyResponse, ApiError> {
    let view = context.read(false).await?;
    let current_key = view.state.security().and_then(|security| security.unlock_key.clone());
    let Some(key) = current_key else {
        return Err(ApiError::new(Code::NotLocked, "the managers are not locked"));
    };
    let unlock_key =
        if request.rotate { new_unlock_key(context).await? } else { key.expose().to_owned() };
    context.record_secret_read("the unlock key");
    Ok(pb::GetUnlockKeyResponse { unlock_key })
}

async fn new_unlock_key(context: &ManagerContext) -> Result<String, ApiError> {
    let key = UnlockKey::generate().map_err(|error| internal_error(&error))?.expose();
    propose_change(context, SecurityCommand::SetUnlockKey { key: Some(Secret::new(key.clone())) })
        .await?;
    tracing::info!("new unlock key set");
    Ok(key)
}

pub async fn rotate_ca(
    context: &ManagerContext,
    request: pb::RotateCaRequest,
) -> Result<pb::RotateCaResponse, ApiError> {
    let view = context.read(false).await?;
    if request.force && view.state.ca_rotation().is_some() {
        propose_change(context, SecurityCommand::ForceCa).await?;
        tracing::warn!("CA rotation forced; no longer waiting for unreachable nodes");
        return Ok(pb::RotateCaResponse {});
    }
    let cluster = lookup::cluster(&view.state)?;
    let key = SecretPem::new(cluster.ca_key.expose());
    let old_ca = ClusterCa::from_pem(&cluster.ca_certificate, &key)
        .map_err(|error| internal_error(&error))?;
    let now = now_unix();
    let new_ca =
        ClusterCa::create(old_ca.cluster_id(), now).map_err(|error| internal_error(&error))?;
    let generate_token = || JoinSecret::generate().map(|secret| Secret::new(secret.expose()));
    let next_ca = NewCa {
        replaces: cluster.ca_certificate.clone(),
        certificate: new_ca.cert_pem().to_owned(),
        key: Secret::new(new_ca.key_pem().expose().to_owned()),
        cross_certificate: old_ca
            .cross_sign(&new_ca, now)
            .map_err(|error| internal_error(&error))?,
        worker_token: generate_token().map_err(|error| internal_error(&error))?,
        manager_token: generate_token().map_err(|error| internal_error(&error))?,
        at_ms: context.clock.now_ms(),
    };
    propose_change(context, SecurityCommand::RotateCa(Box::new(next_ca))).await?;
    if request.force {
        propose_change(context, SecurityCommand::ForceCa).await?;
    }
    tracing::warn!(force = request.force, "CA rotation started");
    Ok(pb::RotateCaResponse {})
}

/// Proposes a change of the security settings.
async fn propose_change(context: &ManagerContext, change: SecurityCommand) -> Result<(), ApiError> {
    context.propose(Command::Secure(change)).await.map(drop)
}

fn rotation_to_pb(state: &State) -> Option<pb::CaRotation> {
    let rotation = state.ca_rotation()?;
    let unconfirmed: Vec<NodeId> = state.ca_unconfirmed_members().collect();
    let blocker_ids: Vec<NodeId> = state.ca_rotation_blockers().collect();
    let manager_count = state.cluster().map_or(0, |cluster| cluster.managers.len());
    let node_count = manager_count + state.node_count();
    let node_to_pb = |id: &NodeId| {
        let worker = state.node(*id);
        let manager = state.cluster().and_then(|cluster| cluster.managers.get(id));
        let name = worker.map(|node| &node.name).or(manager.map(|manager| &manager.name));
        pb::CaMissing {
            id: id.to_string(),
            name: name.cloned().unwrap_or_default(),
            role: if worker.is_some() { "worker" } else { "manager" }.to_owned(),
            state: worker.map_or("", |node| node.state.name()).to_owned(),
            waited_for: blocker_ids.contains(id),
        }
    };
    let to_u32 = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    // The nodes that block the rotation are listed first.
    let (blocking, other): (Vec<NodeId>, Vec<NodeId>) = unconfirmed
        .iter()
        .partition(|id| blocker_ids.binary_search(id).is_ok() || blocker_ids.contains(id));
    Some(pb::CaRotation {
        phase: rotation.phase.as_str().to_owned(),
        started_at_ms: rotation.started_at_ms,
        force: rotation.force,
        done: to_u32(node_count.saturating_sub(unconfirmed.len())),
        nodes: to_u32(node_count),
        missing: blocking
            .iter()
            .chain(&other)
            .take(UNCONFIRMED_NODES_MAX)
            .map(node_to_pb)
            .collect(),
    })
}
