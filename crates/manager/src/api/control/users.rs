//! Users: who administers the cluster with a certificate of their own.

use cluster_daemon::chain;
use cluster_identity::{Leaf, Peer, Role, Subject};
use cluster_model::apply::check_user;
use cluster_model::user::{SHARED, User, UserChange};
use cluster_model::{Command, NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_wire::{Code, Failure};

use crate::access::users::name_of;
use crate::context::Context;
use crate::credentials::certificates::sign_for;
use crate::ids::mint;
use crate::lookup;

pub async fn create_user(
    context: &Context,
    caller: &Peer,
    request: pb::CreateUserRequest,
) -> Result<pb::CreateUserResponse, Failure> {
    let pb::CreateUserRequest { name, csr_der, cert_validity_s } = request;
    check_user(&name, cert_validity_s)?;
    let view = context.read(false).await?;
    let state = &view.state;
    let cluster = lookup::cluster(state)?;
    let id = NodeId(mint());
    let subject =
        Subject { role: Role::Admin, node_id: id.to_string(), cluster_id: cluster.id.to_string() };
    let validity_s = cert_validity_s.unwrap_or_else(|| state.cert_validity_s());
    let chain = sign_for(state, &csr_der, &subject, Some(&name), validity_s)?;
    let user = User {
        id,
        created_at_ms: context.clock.now_ms(),
        created_by: name_of(caller).to_owned(),
        not_after: end_of(&chain)?,
        cert_validity_s,
    };
    change(context, UserChange::Create { name: name.clone(), user }).await?;
    tracing::info!(name, "created a user");
    let (ca, cluster_name) = (state.trusted_cas(), cluster.name.clone());
    Ok(pb::CreateUserResponse { chain, ca, cluster_name })
}

pub async fn list_users(
    context: &Context,
    request: pb::ListUsersRequest,
) -> Result<pb::ListUsersResponse, Failure> {
    let view = context.read(request.stale).await?;
    let founded_at_ms = lookup::cluster(&view.state)?.created_at_ms;
    let replaced_at_ms = view.state.shared_admin().map(|shared| shared.since_ms);
    let shared = pb::User {
        name: SHARED.to_owned(),
        created_at_ms: replaced_at_ms.unwrap_or(founded_at_ms),
        ..Default::default()
    };
    let users = view.state.users().map(|(name, user)| pb::User {
        name: name.to_owned(),
        created_at_ms: user.created_at_ms,
        created_by: user.created_by.clone(),
        not_after: user.not_after,
    });
    let users = [shared].into_iter().chain(users).collect();
    Ok(pb::ListUsersResponse { users, index: view.applied_index })
}

pub async fn revoke_user(
    context: &Context,
    caller: &Peer,
    request: pb::RevokeUserRequest,
) -> Result<pb::RevokeUserResponse, Failure> {
    let name = request.name;
    if name == name_of(caller) {
        let problem = format!(
            "you use the context of `{name}` yourself, and would be shut out; make another \
             with `clusterctl context create NAME`, import it, and repeat"
        );
        return Err(Failure::invalid_field("name", problem));
    }
    let revoke = match name == SHARED {
        true => {
            let at_ms = context.clock.now_ms();
            UserChange::ReplaceShared { id: NodeId(mint()), at_ms }
        }
        false => UserChange::Revoke { name: name.clone() },
    };
    change(context, revoke).await?;
    tracing::info!(name, "revoked a user");
    Ok(pb::RevokeUserResponse {})
}

/// The next certificate of a user, who may be revoked meanwhile.
pub async fn renew_user(
    context: &Context,
    state: &State,
    csr: &[u8],
    subject: &Subject,
    name: &str,
) -> Result<String, Failure> {
    let known = state.user(name).ok_or_else(|| Failure::not_found("user", name))?;
    let validity_s = known.cert_validity_s.unwrap_or_else(|| state.cert_validity_s());
    let chain = sign_for(state, csr, subject, Some(name), validity_s)?;
    let (name, id, not_after) = (name.to_owned(), known.id, end_of(&chain)?);
    change(context, UserChange::Renew { name, id, not_after }).await?;
    Ok(chain)
}

async fn change(context: &Context, change: UserChange) -> Result<(), Failure> {
    context.propose(Command::ChangeUsers(change)).await.map(drop)
}

/// When a signed certificate ends, unix seconds.
fn end_of(signed: &str) -> Result<u64, Failure> {
    let leaf = Leaf::from_pem(signed);
    leaf.map(|leaf| leaf.not_after).map_err(|error| Failure::new(Code::Internal, chain(&error)))
}
