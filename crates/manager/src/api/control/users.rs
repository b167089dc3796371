//! Handlers for users: the administrators who have their own certificate.

use cluster_daemon::error_chain;
use cluster_identity::{LeafCertificate, Role, Subject, TlsPeer};
use cluster_model::apply::check_user;
use cluster_model::user::{SHARED_ADMIN_NAME, User, UserChange};
use cluster_model::{Command, NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::{ApiError, Code};

use crate::access::users::user_name;
use crate::context::ManagerContext;
use crate::credentials::certificates::sign_with_validity;
use crate::ids::random_id;
use crate::lookup;

pub async fn create_user(
    context: &ManagerContext,
    caller: &TlsPeer,
    request: pb::CreateUserRequest,
) -> Result<pb::CreateUserResponse, ApiError> {
    let pb::CreateUserRequest { name, csr_der, cert_validity_s } = request;
    check_user(&name, cert_validity_s)?;
    let view = context.read(false).await?;
    let state = &view.state;
    let cluster = lookup::cluster(state)?;
    let id = NodeId(random_id());
    let subject =
        Subject { role: Role::Admin, node_id: id.to_string(), cluster_id: cluster.id.to_string() };
    let validity_s = cert_validity_s.unwrap_or_else(|| state.cert_validity_s());
    let chain = sign_with_validity(state, &csr_der, &subject, Some(&name), validity_s)?;
    let user = User {
        id,
        created_at_ms: context.clock.now_ms(),
        created_by: user_name(caller).to_owned(),
        not_after: expiry_of(&chain)?,
        cert_validity_s,
    };
    propose_change(context, UserChange::Create { name: name.clone(), user }).await?;
    tracing::info!(name, "created a user");
    let (ca, cluster_name) = (state.trusted_cas(), cluster.name.clone());
    Ok(pb::CreateUserResponse { chain, ca, cluster_name })
}

pub async fn list_users(
    context: &ManagerContext,
    request: pb::ListUsersRequest,
) -> Result<pb::ListUsersResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let cluster_created_at_ms = lookup::cluster(&view.state)?.created_at_ms;
    let replaced_at_ms = view.state.shared_admin().map(|shared_admin| shared_admin.since_ms);
    let shared_admin = pb::User {
        name: SHARED_ADMIN_NAME.to_owned(),
        created_at_ms: replaced_at_ms.unwrap_or(cluster_created_at_ms),
        ..Default::default()
    };
    let users = view.state.users().map(|(name, user)| pb::User {
        name: name.to_owned(),
        created_at_ms: user.created_at_ms,
        created_by: user.created_by.clone(),
        not_after: user.not_after,
    });
    let users = [shared_admin].into_iter().chain(users).collect();
    Ok(pb::ListUsersResponse { users, index: view.applied_index })
}

pub async fn revoke_user(
    context: &ManagerContext,
    caller: &TlsPeer,
    request: pb::RevokeUserRequest,
) -> Result<pb::RevokeUserResponse, ApiError> {
    let name = request.name;
    if name == user_name(caller) {
        let problem = format!(
            "you use the context of `{name}` yourself, and would be shut out; make another \
             with `clusterctl context create NAME`, import it, and repeat"
        );
        return Err(ApiError::invalid_field("name", problem));
    }
    let change = if name == SHARED_ADMIN_NAME {
        let at_ms = context.clock.now_ms();
        UserChange::ReplaceShared { id: NodeId(random_id()), at_ms }
    } else {
        UserChange::Revoke { name: name.clone() }
    };
    propose_change(context, change).await?;
    tracing::info!(name, "revoked a user");
    Ok(pb::RevokeUserResponse {})
}

/// Issues a renewed certificate to a user. The renewal is also proposed, so it fails if the user was revoked
/// concurrently.
pub async fn renew_user(
    context: &ManagerContext,
    state: &State,
    csr: &[u8],
    subject: &Subject,
    name: &str,
) -> Result<String, ApiError> {
    let user = state.user(name).ok_or_else(|| ApiError::not_found("user", name))?;
    let validity_s = user.cert_validity_s.unwrap_or_else(|| state.cert_validity_s());
    let chain = sign_with_validity(state, csr, subject, Some(name), validity_s)?;
    let (name, id, not_after) = (name.to_owned(), user.id, expiry_of(&chain)?);
    propose_change(context, UserChange::Renew { name, id, not_after }).await?;
    Ok(chain)
}

/// Proposes a change of the users.
async fn propose_change(context: &ManagerContext, change: UserChange) -> Result<(), ApiError> {
    context.propose(Command::ChangeUsers(change)).await.map(drop)
}

/// Returns the expiry of a certificate in Unix seconds.
fn expiry_of(pem: &str) -> Result<u64, ApiError> {
    let leaf = LeafCertificate::from_pem(pem);
    leaf.map(|leaf| leaf.not_after)
        .map_err(|error| ApiError::new(Code::Internal, error_chain(&error)))
}
