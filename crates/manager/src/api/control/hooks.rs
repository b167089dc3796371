//! Deploy hooks. A hook is a URL with a secret key that can only update one service to another tag of its image
//! repository. Only the key's hash is stored.

pub mod call;

use cluster_model::ingress::{IngressChange, Route};
use cluster_model::{Command, Service};
use cluster_pb::control::v1 as pb;
use cluster_wire::{ApiError, Code};
use ring::digest::{SHA256, digest};

use crate::context::ManagerContext;

pub async fn set_hook(
    context: &ManagerContext,
    request: pb::SetHookRequest,
) -> Result<pb::SetHookResponse, ApiError> {
    let view = context.read(false).await?;
    let service = context.find_service(&view.state, &request.service)?;
    let name = &service.spec.name;
    let old_digest = service.routed.as_ref().and_then(|routed| routed.hook_digest.clone());
    let reject = |message: String| Err(ApiError::new(Code::NotNow, message).about_service());
    let (url, digest) = match hook_base_url(service) {
        _ if request.remove && old_digest.is_none() => return Ok(pb::SetHookResponse::default()),
        _ if request.remove => (String::new(), None),
        None => {
            return reject(format!(
                "a hook is called by a host name, and service `{name}` has none; add one with \
                 `clusterctl service update --route-add NAME {name}`"
            ));
        }
        Some(_) if old_digest.is_some() && !request.rotate => {
            return reject(format!(
                "service `{name}` has a hook, and only the hash of its key is stored; --rotate \
                 replaces the key"
            ));
        }
        Some(origin) => {
            let key = hex::encode(rand::random::<[u8; 24]>());
            (format!("{origin}/.well-known/cluster/{key}"), Some(key_digest(&key)))
        }
    };
    let (id, at_ms) = (service.id, context.clock.now_ms());
    let change = IngressChange::Hook { service: id, before: old_digest, digest, at_ms };
    context.propose(Command::ChangeIngress(change)).await?;
    tracing::info!(service_id = %id, removed = request.remove, "hook changed");
    Ok(pb::SetHookResponse { url })
}

/// Returns the scheme and host of one of the service's routes. HTTPS routes are preferred, then routes without a
/// redirect. Wildcard hosts are skipped.
fn hook_base_url(service: &Service) -> Option<String> {
    let without_wildcard = service.routes().iter().filter(|route| !route.host.starts_with('*'));
    let route: &Route =
        without_wildcard.min_by_key(|route| (!route.is_https(), route.redirect.is_some()))?;
    Some(match &route.host {
        host if route.is_https() => format!("https://{host}"),
        host if host.contains(':') => format!("http://[{host}]"),
        host => format!("http://{host}"),
    })
}

pub fn key_digest(key: &str) -> String {
    hex::encode(digest(&SHA256, key.as_bytes()))
}
