//! Credentials for registries.

use crate::context::Context;
use cluster_model::Command;
use cluster_model::cluster::Secret;
use cluster_model::registry::{self, Credentials};
use cluster_pb::control::v1 as pb;
use cluster_wire::Failure;

pub async fn list_logins(
    context: &Context,
    request: pb::ListLoginsRequest,
) -> Result<pb::ListLoginsResponse, Failure> {
    let view = context.read(request.stale).await?;
    let logins = view.state.logins().map(|(scope, login)| pb::RegistryLogin {
        registry: scope.to_owned(),
        username: login.credentials.username().to_owned(),
        changed_at_ms: login.changed_at_ms,
    });
    Ok(pb::ListLoginsResponse { logins: logins.collect(), index: view.applied_index })
}

pub async fn set_login(
    context: &Context,
    request: pb::SetLoginRequest,
) -> Result<pb::SetLoginResponse, Failure> {
    let scope = request.registry;
    let credentials = request.credentials.map(credentials_from_pb).transpose()?;
    if let Some(credentials) = &credentials {
        registry::check(&scope, credentials)?;
    }
    let known = context.read(false).await?.state;
    let same = known
        .logins()
        .any(|(other, login)| other == scope && Some(&login.credentials) == credentials.as_ref());
    if !same {
        let removed = credentials.is_none();
        let at_ms = context.clock.now_ms();
        let command = Command::SetLogin { scope: scope.clone(), credentials, at_ms };
        context.propose(command).await?;
        tracing::info!(registry = scope, removed, "registry login changed");
    }
    Ok(pb::SetLoginResponse {})
}

fn credentials_from_pb(given: pb::Credentials) -> Result<Credentials, Failure> {
    let pb::Credentials { username, password, identity_token, registry_token } = given;
    match (password.as_str(), identity_token.as_str(), registry_token.as_str()) {
        (_, "", "") => Ok(Credentials::Password { username, password: Secret::new(password) }),
        ("", _, "") => {
            Ok(Credentials::IdentityToken { username, token: Secret::new(identity_token) })
        }
        ("", "", _) => Ok(Credentials::RegistryToken { token: Secret::new(registry_token) }),
        _ => {
            let problem = "give one of password, identity_token, registry_token";
            Err(Failure::invalid_field("credentials", problem))
        }
    }
}
