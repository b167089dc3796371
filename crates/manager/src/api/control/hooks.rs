//! Deploy hooks: a URL with a key that updates one service to another tag of its own repository, and can do nothing
//! else. Only the key's hash is stored.

pub mod call;

use cluster_model::ingress::{IngressChange, Route};
use cluster_model::{Command, Service};
use cluster_pb::control::v1 as pb;
use cluster_wire::{Code, Failure};
use ring::digest::{SHA256, digest};

use crate::context::Context;
use crate::lookup;

pub async fn set_hook(
    context: &Context,
    request: pb::SetHookRequest,
) -> Result<pb::SetHookResponse, Failure> {
    let view = context.read(false).await?;
    let service = lookup::service(&view.state, &request.service)?;
    let name = &service.spec.name;
    let before = service.routed.as_ref().and_then(|routed| routed.hook_digest.clone());
    let refuse =
        |message: String| Err(Failure::new(Code::NotNow, message).about_service().about_service());
    let (url, digest) = match origin(service) {
        _ if request.remove && before.is_none() => return Ok(pb::SetHookResponse::default()),
        _ if request.remove => (String::new(), None),
        None => {
            return refuse(format!(
                "a hook is called by a host name, and service `{name}` has none; add one with \
                 `clusterctl service update --route-add NAME {name}`"
            ));
        }
        Some(_) if before.is_some() && !request.rotate => {
            return refuse(format!(
                "service `{name}` has a hook, and only the hash of its key is stored; --rotate \
                 replaces the key"
            ));
        }
        Some(origin) => {
            let key = hex::encode(rand::random::<[u8; 24]>());
            (format!("{origin}/.well-known/cluster/{key}"), Some(digest_of(&key)))
        }
    };
    let (id, at_ms) = (service.id, context.clock.now_ms());
    let change = IngressChange::Hook { service: id, before, digest, at_ms };
    context.propose(Command::ChangeIngress(change)).await?;
    tracing::info!(service_id = %id, removed = request.remove, "hook changed");
    Ok(pb::SetHookResponse { url })
}

/// Scheme and host of the service's best route: with HTTPS if there is one, and no wildcard.
fn origin(service: &Service) -> Option<String> {
    let named = service.routes().iter().filter(|route| !route.host.starts_with('*'));
    let route: &Route = named.min_by_key(|route| (!route.is_https(), route.redirect.is_some()))?;
    Some(match &route.host {
        host if route.is_https() => format!("https://{host}"),
        host if host.contains(':') => format!("http://[{host}]"),
        host => format!("http://{host}"),
    })
}

fn digest_of(key: &str) -> String {
    hex::encode(digest(&SHA256, key.as_bytes()))
}
