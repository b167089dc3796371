//! Handlers for registry credentials.

use crate::context::ManagerContext;
use cluster_model::Command;
use cluster_model::cluster::Secret;
use cluster_model::registry::{self, LoginCredentials};
use cluster_pb::control::v1 as pb;
use cluster_wire::ApiError;

pub async fn list_logins(
    context: &ManagerContext,
    request: pb::ListLoginsRequest,
) -> Result<pb::ListLoginsResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let logins = view.state.logins().map(|(scope, login)| pb::RegistryLogin {
        registry: scope.to_owned(),
        username: login.credentials.username().to_owned(),
        changed_at_ms: login.changed_at_ms,
    });
    Ok(pb::ListLoginsResponse { logins: logins.collect(), index: view.applied_index })
}

pub async fn set_login(
    context: &ManagerContext,
    request: pb::SetLoginRequest,
) -> Result<pb::SetLoginResponse, ApiError> {
    let scope = request.registry;
    let credentials = request.credentials.map(credentials_from_pb).transpose()?;
    if let Some(credentials) = &credentials {
        registry::check(&scope, credentials)?;
    }
    let state = context.read(false).await?.state;
    let is_unchanged = state.logins().any(|(stored_scope, login)| {
        stored_scope == scope && Some(&login.credentials) == credentials.as_ref()
    });
    if !is_unchanged {
        let removed = credentials.is_none();
        let at_ms = context.clock.now_ms();
        let command = Command::SetLogin { scope: scope.clone(), credentials, at_ms };
        context.propose(command).await?;
        tracing::info!(registry = scope, removed, "registry login changed");
    }
    Ok(pb::SetLoginResponse {})
}

fn credentials_from_pb(credentials: pb::Credentials) -> Result<LoginCredentials, ApiError> {
    let pb::Credentials { username, password, identity_token, registry_token } = credentials;
    match (password.as_str(), identity_token.as_str(), registry_token.as_str()) {
        (_, "", "") => Ok(LoginCredentials::Password { username, password: Secret::new(password) }),
        ("", _, "") => {
            Ok(LoginCredentials::IdentityToken { username, token: Secret::new(identity_token) })
        }
        ("", "", _) => Ok(LoginCredentials::RegistryToken { token: Secret::new(registry_token) }),
        _ => {
            let problem = "give one of password, identity_token, registry_token";
            Err(ApiError::invalid_field("credentials", problem))
        }
    }
}
