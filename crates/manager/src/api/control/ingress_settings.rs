//! Handlers for the ingress settings, which apply to all routes.

use cluster_identity::routes::trusted_roots;
use cluster_model::Command;
use cluster_model::cluster::Secret;
use cluster_model::constraint::Constraint;
use cluster_model::ingress::{AcmeBinding, IngressChange, IngressSettingsChange};
use cluster_pb::control::v1 as pb;
use cluster_wire::ApiError;
use cluster_wire::ingress::{ip_ranges_from_pb, route_from_pb, route_to_pb};
use cluster_wire::rights::MASK;

use super::{dns, routes};
use crate::context::ManagerContext;
use crate::leader::decode_binding_key;

const KEY_ID_BYTES_MAX: usize = 1024;

pub async fn get_ingress_settings(
    context: &ManagerContext,
    request: pb::GetIngressSettingsRequest,
) -> Result<pb::GetIngressSettingsResponse, ApiError> {
    let view = context.read(request.stale).await?;
    let settings = view.state.ingress_settings();
    let acme = &settings.acme;
    Ok(pb::GetIngressSettingsResponse {
        trusted_proxies: settings.trusted_proxies.iter().map(ToString::to_string).collect(),
        proxy_protocol: settings.proxy_protocol,
        console: settings.console.as_ref().map(route_to_pb),
        api: settings.api.as_ref().map(route_to_pb),
        nodes: settings.nodes.iter().map(ToString::to_string).collect(),
        acme_directory: acme.directory.clone(),
        acme_email: acme.email.clone(),
        acme_profile: acme.profile.clone(),
        // The URL's path may contain a token.
        acme_dns_url: if context.rights.is_admin() || !acme.dns.has_hook() {
            acme.dns.hook_url.clone()
        } else {
            MASK.to_owned()
        },
        acme_dns_secret: acme.dns.header_secret.clone(),
        acme_dns_resolver: acme.dns.resolver.clone(),
        dns: Some(dns::status(&view.state, context.clock.now_ms())),
        has_acme_ca: !acme.ca_pem.is_empty(),
        acme_eab_key_id: acme
            .binding
            .as_ref()
            .map(|binding| binding.key_id.clone())
            .unwrap_or_default(),
    })
}

pub async fn update_ingress_settings(
    context: &ManagerContext,
    request: pb::UpdateIngressSettingsRequest,
) -> Result<pb::UpdateIngressSettingsResponse, ApiError> {
    // `stack deploy` of 0.3.0 sends an empty request to learn whether the managers support routes.
    if !context.rights.is_admin() && request == pb::UpdateIngressSettingsRequest::default() {
        return Ok(pb::UpdateIngressSettingsResponse::default());
    }
    let change = settings_change_from_pb(request)?;
    let trusts_all = change.trusted_proxies.iter().flatten().any(|range| range.prefix_len() == 0);
    context.propose(Command::ChangeIngress(IngressChange::Settings(Box::new(change)))).await?;
    tracing::info!("ingress settings changed");
    let mut warnings = routes::ingress_node_warnings(&context.raft.view().state);
    if trusts_all {
        let risk =
            "every address is a trusted proxy, so visitors can claim any address and pass `allow`";
        warnings.push(risk.to_owned());
    }
    Ok(pb::UpdateIngressSettingsResponse { warnings })
}

/// Validates the ACME CA certificate and the external account binding (EAB) now, so that the user gets an error.
/// Otherwise the leader would detect a problem only at the next certificate order.
fn check_acme_ca_and_binding(request: &pb::UpdateIngressSettingsRequest) -> Result<(), ApiError> {
    if let Some(ca) = request.acme_ca.as_ref().filter(|ca| !ca.is_empty()) {
        trusted_roots(ca).map_err(|error| ApiError::invalid_field("acme_ca", error))?;
    }
    let binding = request.acme_eab.as_ref().filter(|binding| !binding.key_id.is_empty());
    if binding.is_some_and(|eab| {
        eab.key_id.len() > KEY_ID_BYTES_MAX || decode_binding_key(&eab.hmac_key).is_none()
    }) {
        let problem = "give the key id and the HMAC key, in base64url, as the CA handed \
                    them out";
        return Err(ApiError::invalid_field("acme_eab", problem));
    }
    Ok(())
}

pub(super) fn settings_change_from_pb(
    request: pb::UpdateIngressSettingsRequest,
) -> Result<IngressSettingsChange, ApiError> {
    check_acme_ca_and_binding(&request)?;
    let parse_constraint = |text: &String| match text.parse::<Constraint>() {
        Ok(constraint) => Ok(constraint.with_normalized_arch()),
        Err(error) => Err(ApiError::invalid_field("nodes", error)),
    };
    let proxies =
        request.trusted_proxies.map(|list| ip_ranges_from_pb("trusted_proxies", &list.items));
    let nodes = request.nodes.map(|list| list.items.iter().map(parse_constraint).collect());
    let binding_from_pb = |eab: pb::AcmeBinding| AcmeBinding {
        key_id: eab.key_id,
        hmac_key: Secret::new(eab.hmac_key),
    };
    Ok(IngressSettingsChange {
        trusted_proxies: proxies.transpose()?,
        proxy_protocol: request.proxy_protocol,
        nodes: nodes.transpose()?,
        acme_directory: request.acme_directory,
        acme_email: request.acme_email,
        acme_profile: request.acme_profile,
        acme_ca_pem: request.acme_ca,
        acme_dns_url: request.acme_dns_url,
        acme_dns_secret: request.acme_dns_secret,
        acme_dns_resolver: request.acme_dns_resolver,
        api: request.api.map(route_from_pb).transpose()?,
        console: request.console.map(route_from_pb).transpose()?,
        dns: dns::settings_change_from_pb(request.dns.unwrap_or_default())?,
        acme_binding: request.acme_eab.map(binding_from_pb),
    })
}
