//! The CA service. Joining, renewal and recovery after expiry are the only ways for a node to get a certificate. CI jobs
//! log in here too.

mod issuer_keys;
mod login;

use cluster_daemon::{error_chain, unix_time_ms};
use cluster_identity::{
    CaDigest, JoinSecret, JoinToken, LeafCertificate, Role, SecretPem, Subject, derive_node_id,
    now_unix,
};
use cluster_input::duration;
use cluster_model::{CaPhase, Cluster, Command, NodeId, SecurityCommand, validate};
use cluster_pb::ca::v1::ca_server::Ca as CaRpc;
use cluster_pb::ca::v1::{
    ConfirmTrustRequest, ConfirmTrustResponse, JoinRequest, JoinResponse, LogInRequest,
    LogInResponse, RecoverRequest, RenewRequest, RenewResponse,
};
use cluster_wire::{ApiError, Code};
use tonic::{Request, Response, Status};

use crate::access::users::revoked_error;
use crate::access::{node_of, peer_of};
use crate::api::control::users::renew_user;
use crate::context::ManagerContext;
use crate::credentials::certificates::sign;
use crate::ids::random_id;
use crate::lookup;

/// Maximum clock skew of a joining node. Certificates are backdated by one hour, so a much larger skew would make a new
/// certificate appear not yet valid.
const CLOCK_SKEW_MAX_MS: u64 = 30 * 60 * 1000;
/// Number of seconds after its certificate expired during which a worker can recover automatically.
const RECOVERY_WINDOW_S: u64 = 30 * 24 * 3600;
/// Prefix of the message that an expired certificate's key signs, so that the signature is valid for no other purpose.
pub const RECOVER_SIGNATURE_PREFIX: &[u8] = b"cluster recover";

pub struct CaService {
    context: ManagerContext,
    issuer_keys: issuer_keys::IssuerKeys,
}

impl CaService {
    pub fn new(context: &ManagerContext) -> Self {
        Self { context: context.clone(), issuer_keys: Default::default() }
    }
}

#[tonic::async_trait]
impl CaRpc for CaService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let address =
            request.extensions().get::<cluster_identity::PeerInfo>().map(|info| info.addr);
        let request = request.into_inner();
        let name = request.name.clone();
        let response = join(&self.context, request).await.inspect_err(|failure| {
            tracing::warn!(?address, name, reason = %failure, "rejected a join request");
        })?;
        tracing::info!(
            ?address,
            name,
            node_id = response.node_id,
            "issued a certificate to a joining node"
        );
        Ok(Response::new(response))
    }

    async fn renew(
        &self,
        request: Request<RenewRequest>,
    ) -> Result<Response<RenewResponse>, Status> {
        let peer = peer_of(&request)?;
        let view = self.context.read(false).await?;
        let cluster = lookup::cluster(&view.state)?;
        let id = peer.node_id.parse::<NodeId>().ok();
        let is_member = match peer.role {
            Role::Worker => id.is_some_and(|id| view.state.node(id).is_some()),
            Role::Manager => id.is_some_and(|id| cluster.managers.contains_key(&id)),
            Role::Admin if !view.state.is_valid_admin(peer.user.as_deref(), &peer.node_id) => {
                return Err(revoked_error(&peer).into());
            }
            Role::Admin => true,
        };
        if !is_member {
            let message = format!("node `{}` is not in the cluster", peer.node_id);
            return Err(ApiError::new(Code::Removed, message).into());
        }
        let subject =
            Subject { role: peer.role, node_id: peer.node_id, cluster_id: cluster.id.to_string() };
        let csr = request.into_inner().csr_der;
        let chain = match &peer.user {
            Some(user) => renew_user(&self.context, &view.state, &csr, &subject, user).await?,
            None => sign(&view.state, &csr, &subject)?,
        };
        tracing::info!(node_id = subject.node_id, "renewed a certificate");
        Ok(Response::new(RenewResponse { chain, ca: view.state.trusted_cas() }))
    }

    async fn log_in(
        &self,
        request: Request<LogInRequest>,
    ) -> Result<Response<LogInResponse>, Status> {
        Ok(Response::new(
            Box::pin(login::log_in(&self.context, &self.issuer_keys, request.into_inner())).await?,
        ))
    }

    async fn recover(
        &self,
        request: Request<RecoverRequest>,
    ) -> Result<Response<RenewResponse>, Status> {
        let response = recover(&self.context, request.into_inner()).await.inspect_err(|failure| {
            tracing::warn!(reason = %failure, "rejected the recovery of an expired certificate");
        })?;
        Ok(Response::new(response))
    }

    async fn confirm_trust(
        &self,
        request: Request<ConfirmTrustRequest>,
    ) -> Result<Response<ConfirmTrustResponse>, Status> {
        let peer = peer_of(&request)?;
        let node = node_of(&request)?;
        let view = self.context.read(false).await?;
        let cluster = lookup::cluster(&view.state)?;
        let ok = Ok(Response::new(ConfirmTrustResponse {}));
        let Some(rotation) = view.state.ca_rotation() else { return ok };
        if !peer.is_issued_by(&cluster.ca_certificate) {
            let message = "the certificate shown is not one of the new CA: renew it first";
            return Err(ApiError::new(Code::CaNotNow, message).into());
        }
        let digest = |pem: &str| {
            CaDigest::from_pem(pem)
                .map(|digest| digest.to_string())
                .map_err(|error| ApiError::new(Code::Internal, error_chain(&error)))
        };
        let trusted_digests = request.into_inner().ca_digests;
        let new_digest = digest(&cluster.ca_certificate)?;
        let old_digest = digest(&rotation.old_certificate)?;
        // During a CA rotation, a node that still trusts the old CA has completed only the reissue phase, in which it
        // gets a certificate from the new CA.
        let phase = match trusted_digests.contains(&old_digest) {
            _ if !trusted_digests.contains(&new_digest) => return ok,
            true => CaPhase::Reissue,
            false => rotation.phase,
        };
        let started_at_ms = rotation.started_at_ms;
        let confirm = SecurityCommand::ConfirmCa { node, started_at_ms, phase };
        self.context.propose(Command::Secure(confirm)).await?;
        ok
    }
}

/// Issues a new certificate to a worker that has signed the request with the key of its expired certificate.
async fn recover(
    context: &ManagerContext,
    request: RecoverRequest,
) -> Result<RenewResponse, ApiError> {
    let view = context.read(false).await?;
    let state = &view.state;
    let cluster = lookup::cluster(state)?;
    let signed_message = [RECOVER_SIGNATURE_PREFIX, &request.csr_der].concat();
    let trusted_cas = state.trusted_cas();
    let leaf = LeafCertificate::verify(
        &request.certificate,
        &trusted_cas,
        &signed_message,
        &request.signature,
    )
    .map_err(|error| ApiError::new(Code::NoCertificate, error_chain(&error)))?;
    let subject = leaf.subject;
    let id = subject.node_id.parse::<NodeId>().ok();
    let is_member = subject.role == Role::Worker
        && subject.cluster_id == cluster.id.to_string()
        && id.is_some_and(|id| state.node(id).is_some() && !state.is_revoked(id));
    if !is_member {
        let message = format!("worker `{}` is not in the cluster", subject.node_id);
        return Err(ApiError::new(Code::Removed, message));
    }
    let late_s = now_unix().saturating_sub(leaf.not_after);
    if late_s > RECOVERY_WINDOW_S {
        let message = format!(
            "the certificate of node `{}` expired {} days ago, more than {}",
            subject.node_id,
            late_s / 86_400,
            RECOVERY_WINDOW_S / 86_400
        );
        return Err(ApiError::new(Code::TooLate, message));
    }
    let chain = sign(state, &request.csr_der, &subject)?;
    tracing::info!(node_id = subject.node_id, late_s, "reissued a node's expired certificate");
    Ok(RenewResponse { chain, ca: trusted_cas })
}

async fn join(context: &ManagerContext, request: JoinRequest) -> Result<JoinResponse, ApiError> {
    validate::name("name", &request.name)?;
    let role: Role = request
        .role
        .parse()
        .ok()
        .filter(|role| *role != Role::Admin)
        .ok_or_else(|| ApiError::invalid_field("role", "use worker or manager"))?;
    let view = context.read(false).await?;
    let cluster = lookup::cluster(&view.state)?;
    check_token(cluster, role, &request.token)?;
    check_clock(request.now_ms, view.state.cert_validity_s())?;
    let ca_key = SecretPem::new(cluster.ca_key.expose());
    let derived_id = NodeId(derive_node_id(&ca_key, &request.name, &request.csr_der));
    // A removed node that joins again gets a new id. A manager is registered later, by `JoinGroup`.
    let needs_random_id = role == Role::Manager || view.state.is_revoked(derived_id);
    let node_id = if needs_random_id { NodeId(random_id()) } else { derived_id };
    let subject =
        Subject { role, node_id: node_id.to_string(), cluster_id: cluster.id.to_string() };
    let chain = sign(&view.state, &request.csr_der, &subject)?;
    if role == Role::Worker {
        let at_ms = context.clock.now_ms();
        let name = request.name;
        let register = Command::RegisterNode { id: node_id, name: name.clone(), at_ms };
        if let Err(failure) = context.propose(register).await {
            // An earlier request may have registered the same node, and its response was lost.
            let registered = context.raft.view().state.node(node_id).cloned();
            if registered.is_none_or(|node| node.name != name) {
                return Err(failure);
            }
        }
    } else if cluster.managers.values().any(|manager| manager.name == request.name) {
        let message = format!("manager name `{}` is already taken", request.name);
        return Err(ApiError::new(Code::NameTaken, message));
    }
    Ok(JoinResponse {
        node_id: node_id.to_string(),
        cluster_id: cluster.id.to_string(),
        chain,
        ca: view.state.trusted_cas(),
        managers: cluster.managers.values().map(|manager| manager.address.clone()).collect(),
    })
}

/// Validates a join token, given either in full or as its secret part. Errors reveal only enough to help a legitimate
/// caller: a valid secret for the other role is reported as such.
fn check_token(cluster: &Cluster, role: Role, token: &str) -> Result<(), ApiError> {
    let token_error = |message: &str| ApiError::new(Code::WrongToken, message);
    let secret = match token.parse::<JoinToken>() {
        Ok(token) => token.secret,
        Err(_) => JoinSecret::parse(token)
            .map_err(|_| token_error("the token is not a join token of this kind of cluster"))?,
    };
    let matches = |stored: &cluster_model::cluster::Secret| {
        JoinSecret::parse(stored.expose()).is_ok_and(|stored| stored.matches(&secret))
    };
    let (role_token, other_role_token) = match role {
        Role::Manager => (&cluster.manager_token, &cluster.worker_token),
        _ => (&cluster.worker_token, &cluster.manager_token),
    };
    if matches(role_token) {
        return Ok(());
    }
    if matches(other_role_token) {
        let message = format!("the token is valid, but not for joining as a {role}");
        return Err(token_error(&message));
    }
    Err(token_error(
        "the token is not this cluster's present token: it was rotated, or is another cluster's",
    ))
}

/// Rejects a joining node whose clock skew is too large. A clock that is ahead by more than the certificate lifetime
/// would make a new certificate appear expired.
fn check_clock(remote_ms: u64, validity_s: u64) -> Result<(), ApiError> {
    let local_ms = unix_time_ms();
    let is_ahead = remote_ms > local_ms;
    let lifetime_ms = if is_ahead { validity_s.saturating_mul(1000) } else { u64::MAX };
    let skew_ms = remote_ms.abs_diff(local_ms);
    if remote_ms == 0 || skew_ms <= CLOCK_SKEW_MAX_MS.min(lifetime_ms) {
        return Ok(());
    }
    let (skew, direction) = (
        duration::format_exact(skew_ms / 1000 * 1000),
        if is_ahead { "ahead of" } else { "behind" },
    );
    let message = format!("the joining machine's clock is {skew} {direction} the manager's");
    Err(ApiError::new(Code::ClockOff, message))
}
