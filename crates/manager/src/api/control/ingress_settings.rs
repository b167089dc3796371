//! The settings that hold for all routes.

use cluster_identity::routes::trusted_roots;
use cluster_model::Command;
use cluster_model::cluster::Secret;
use cluster_model::constraint::Constraint;
use cluster_model::ingress::{AcmeBinding, IngressChange, SettingsChange};
use cluster_pb::control::v1 as pb;
use cluster_wire::Failure;
use cluster_wire::ingress::ranges_from_pb;

use super::routes;
use crate::context::Context;
use crate::leader::binding_key;

const KEY_ID_MAX: usize = 1024;

pub async fn get_ingress_settings(
    context: &Context,
    request: pb::GetIngressSettingsRequest,
) -> Result<pb::GetIngressSettingsResponse, Failure> {
    let view = context.read(request.stale).await?;
    let settings = view.state.ingress_settings();
    let acme = &settings.acme;
    Ok(pb::GetIngressSettingsResponse {
        trusted_proxies: settings.trusted_proxies.iter().map(ToString::to_string).collect(),
        proxy_protocol: settings.proxy_protocol,
        nodes: settings.nodes.iter().map(ToString::to_string).collect(),
        acme_directory: acme.directory.clone(),
        acme_email: acme.email.clone(),
        acme_profile: acme.profile.clone(),
        has_acme_ca: !acme.ca_pem.is_empty(),
        acme_eab_key_id: acme.binding.as_ref().map(|it| it.key_id.clone()).unwrap_or_default(),
    })
}

pub async fn update_ingress_settings(
    context: &Context,
    request: pb::UpdateIngressSettingsRequest,
) -> Result<pb::UpdateIngressSettingsResponse, Failure> {
    let change = decode(request)?;
    let trusts_all = change.trusted_proxies.iter().flatten().any(|range| range.prefix_len() == 0);
    context.propose(Command::ChangeIngress(IngressChange::Settings(Box::new(change)))).await?;
    tracing::info!("settings of routes changed");
    let mut warnings = routes::node_warnings(&context.raft.view().state);
    if trusts_all {
        let risk =
            "every address is a trusted proxy, so visitors can claim any address and pass `allow`";
        warnings.push(risk.to_owned());
    }
    Ok(pb::UpdateIngressSettingsResponse { warnings })
}

/// Now, while the user is there: the leader would find out only with the next order.
fn check_acme_files(request: &pb::UpdateIngressSettingsRequest) -> Result<(), Failure> {
    if let Some(ca) = request.acme_ca.as_ref().filter(|ca| !ca.is_empty()) {
        trusted_roots(ca).map_err(|error| Failure::invalid_field("acme_ca", error))?;
    }
    let binding = request.acme_eab.as_ref().filter(|binding| !binding.key_id.is_empty());
    if binding.is_some_and(|it| it.key_id.len() > KEY_ID_MAX || binding_key(&it.hmac_key).is_none())
    {
        let problem = "give the key id and the HMAC key, in base64url, as the CA handed \
                    them out";
        return Err(Failure::invalid_field("acme_eab", problem));
    }
    Ok(())
}

fn decode(request: pb::UpdateIngressSettingsRequest) -> Result<SettingsChange, Failure> {
    check_acme_files(&request)?;
    let constraint = |text: &String| match text.parse::<Constraint>() {
        Ok(constraint) => Ok(constraint.in_words_of_nodes()),
        Err(error) => Err(Failure::invalid_field("nodes", error)),
    };
    let proxies = request.trusted_proxies.map(|it| ranges_from_pb("trusted_proxies", &it.items));
    let nodes = request.nodes.map(|it| it.items.iter().map(constraint).collect());
    let binding =
        |it: pb::AcmeBinding| AcmeBinding { key_id: it.key_id, hmac_key: Secret::new(it.hmac_key) };
    Ok(SettingsChange {
        trusted_proxies: proxies.transpose()?,
        proxy_protocol: request.proxy_protocol,
        nodes: nodes.transpose()?,
        acme_directory: request.acme_directory,
        acme_email: request.acme_email,
        acme_profile: request.acme_profile,
        acme_ca_pem: request.acme_ca,
        acme_binding: request.acme_eab.map(binding),
    })
}
