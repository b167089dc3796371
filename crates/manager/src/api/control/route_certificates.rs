//! Handlers for route certificates: upload, retry, status, and the rotation of the issuers' keys.

use cluster_daemon::error_chain;
use cluster_identity::routes::CertificateChain;
use cluster_model::ingress::Route;
use cluster_model::ingress::certificates::{CertificateChange, CertificateSource, TlsCertificate};
use cluster_model::{Command, State, validate};
use cluster_pb::control::v1 as pb;
use cluster_planner::acme::{self, CertificateIssuer};
use cluster_wire::{ApiError, Code};

use crate::context::ManagerContext;
use crate::{leader, route_ca};

pub use acme::warnings;

/// Maximum number of seconds by which the issuer's clock may be ahead.
const CLOCK_SKEW_MAX_S: u64 = 300;

/// The certificate status of a route.
pub struct RouteTlsStatus {
    pub certificate: Option<pb::RouteCertificate>,
    /// Explains why the host has no valid certificate or is about to lose it, and how to fix that. Empty if there is no
    /// problem.
    pub problem: String,
    /// Whether the first certificate is being issued and no error has occurred so far.
    pub is_pending: bool,
}

pub fn tls_status(state: &State, route: &Route, wall_clock_ms: u64) -> RouteTlsStatus {
    let acme::RouteCertificateStatus { problem, is_pending } =
        acme::status(state, route, wall_clock_ms);
    let served = state.served_certificate(&route.host).filter(|_| route.is_https());
    RouteTlsStatus {
        certificate: served.map(|(_, certificate)| to_pb(certificate)),
        problem,
        is_pending,
    }
}

fn to_pb(certificate: &TlsCertificate) -> pb::RouteCertificate {
    let source = match certificate.source {
        CertificateSource::Uploaded => "uploaded",
        CertificateSource::Internal => "internal",
        CertificateSource::Acme { .. } => "acme",
    };
    pb::RouteCertificate {
        source: source.to_owned(),
        issuer: certificate.issuer.clone(),
        not_before_ms: certificate.not_before_ms,
        not_after_ms: certificate.not_after_ms,
    }
}

pub async fn set_route_certificate(
    context: &ManagerContext,
    request: pb::SetRouteCertificateRequest,
) -> Result<pb::SetRouteCertificateResponse, ApiError> {
    let host = request.host.to_ascii_lowercase();
    validate::host("host", &host)?;
    if !Route::new(&host).is_https() {
        return Err(ApiError::invalid_field(
            "host",
            "`*` and IP addresses are served without TLS; give a name",
        ));
    }
    let state = context.read(false).await?.state;
    let mut response = pb::SetRouteCertificateResponse::default();
    if request.chain.is_empty() && request.key.is_empty() {
        let immediately = !request.keep_until_replaced;
        response.warnings.extend(remove_upload(context, &state, &host, immediately).await?);
    } else {
        let chain = parse_upload(&host, &request, context.clock.wall_clock_ms() / 1000)?;
        response.warnings = chain.warnings.iter().map(ToString::to_string).collect();
        let is_covered = |name: &str| {
            name == host
                || name
                    .split_once('.')
                    .is_some_and(|(_, parent)| host.strip_prefix("*.") == Some(parent))
        };
        let is_used = |route: &Route| route.is_https() && is_covered(&route.host);
        if !state.routes().any(|(route, _)| is_used(route)) {
            response.warnings.push(format!("no route with HTTPS uses {host} yet"));
        }
        let certificate = Some(route_ca::to_stored_certificate(chain, CertificateSource::Uploaded));
        response.certificate = certificate.as_ref().map(to_pb);
        let change = CertificateChange::Upload { host: host.clone(), certificate };
        context.propose(Command::ChangeCertificates(change)).await?;
        tracing::info!(host, "certificate uploaded");
    }
    Ok(response)
}

/// Removes an uploaded certificate. Unless `immediately` is set, the upload is only *retired*: it is served until the
/// cluster has obtained a replacement. Returns a warning if there was no upload, or if the result may surprise the
/// user.
async fn remove_upload(
    context: &ManagerContext,
    state: &State,
    host: &str,
    immediately: bool,
) -> Result<Option<String>, ApiError> {
    let is_retired =
        |state: &State| !state.certificates().hosts_with_retired_upload(host).is_empty();
    let uploaded_host = state.certificates().uploaded_certificate(host).map(|(name, _)| name);
    if uploaded_host != Some(host) && !is_retired(state) {
        let wildcard =
            uploaded_host.map(|name| format!("; the upload for '{name}' keeps serving it"));
        return Ok(Some(format!(
            "no certificate was uploaded for {host}{}",
            wildcard.unwrap_or_default()
        )));
    }
    let change = if immediately {
        CertificateChange::WithdrawUpload { host: host.to_owned() }
    } else {
        CertificateChange::RetireUpload {
            host: host.to_owned(),
            now_ms: context.clock.wall_clock_ms(),
        }
    };
    context.propose(Command::ChangeCertificates(change)).await?;
    tracing::info!(host, immediately, "uploaded certificate removed");
    Ok(is_retired(&context.read(false).await?.state).then(|| {
        format!(
            "the certificate serves until the cluster has obtained another; \
             `clusterctl route cert --rm --now '{host}'` withdraws it at once"
        )
    }))
}

fn parse_upload(
    host: &str,
    request: &pb::SetRouteCertificateRequest,
    now_unix: u64,
) -> Result<CertificateChain, ApiError> {
    let chain =
        CertificateChain::parse(host, &request.chain, &request.key, now_unix).map_err(|error| {
            ApiError::invalid_field(
                if error.is_key_error() { "key" } else { "chain" },
                error_chain(&error),
            )
        })?;
    // A certificate that is not yet valid would replace a working one.
    if chain.not_before > now_unix + CLOCK_SKEW_MAX_S {
        let from = cluster_identity::format_date(chain.not_before);
        return Err(ApiError::invalid_field(
            "chain",
            format!("it is valid only from {from}; upload it then"),
        ));
    }
    Ok(chain)
}

pub async fn retry_route_certificate(
    context: &ManagerContext,
    request: pb::RetryRouteCertificateRequest,
) -> Result<pb::RetryRouteCertificateResponse, ApiError> {
    let (host, new_key) = (request.host.to_ascii_lowercase(), request.new_key);
    validate::host("host", &host)?;
    let (state, wall_clock_ms) = (context.read(false).await?.state, context.clock.wall_clock_ms());
    let Some((route, _)) = state.routes_of_host(&host).next() else {
        return Err(ApiError::not_found("route", &host));
    };
    let rejection = match (
        acme::issuer(&state, route),
        state.certificates().uploaded_certificate(&host),
    ) {
        (CertificateIssuer::Internal | CertificateIssuer::Acme, _) => None,
        (CertificateIssuer::Wildcard, _) => state.covering_wildcard(&host).map(|wildcard| {
            format!("{host} is served by the certificate of '{}'; name that instead", wildcard.host)
        }),
        (CertificateIssuer::Impossible(_), _) => {
            Some(acme::status(&state, route, wall_clock_ms).problem)
        }
        (CertificateIssuer::NotNeeded, Some((name, _))) if route.is_https() => Some(format!(
            "{host} has an uploaded certificate; after `clusterctl route cert --rm '{name}'` it \
             serves until the cluster has obtained one"
        )),
        (CertificateIssuer::NotNeeded, _) => Some(format!("{host} is served without TLS")),
    };
    if let Some(rejection) = rejection {
        return Err(ApiError::invalid_field("host", &rejection));
    }
    let retry = CertificateChange::Retry { host: host.clone(), new_key };
    let served = state.served_certificate(&host);
    if new_key
        && served.is_some_and(|(_, certificate)| {
            matches!(certificate.source, CertificateSource::Acme { .. })
        })
    {
        let replace = CertificateChange::ReplaceKey { host: host.clone() };
        context.propose(Command::ChangeCertificates(replace)).await?;
    } else if new_key || acme::is_due(&state, route, wall_clock_ms) {
        context.propose(Command::ChangeCertificates(retry)).await?;
    }
    Ok(pb::RetryRouteCertificateResponse {})
}

pub async fn get_route_ca(
    context: &ManagerContext,
    _request: pb::GetRouteCaRequest,
) -> Result<pb::GetRouteCaResponse, ApiError> {
    let state = context.read(false).await?.state;
    let mut certificate = route_ca::get_or_create(context, &state).await?.certificate_pem;
    if let Some(next) = state.certificates().next_ca() {
        certificate.push_str(&next.certificate_pem);
    }
    Ok(pb::GetRouteCaResponse { certificate })
}

pub async fn rotate_route_ca(
    context: &ManagerContext,
    request: pb::RotateRouteCaRequest,
) -> Result<pb::RotateRouteCaResponse, ApiError> {
    let state = context.read(false).await?.state;
    if state.certificates().ca().is_none() {
        return Ok(pb::RotateRouteCaResponse::default());
    }
    if !request.finish {
        let certificate = route_ca::begin_rotation(context, &state).await?;
        tracing::info!("route CA rotation started");
        return Ok(pb::RotateRouteCaResponse { certificate });
    }
    let Some(next) = state.certificates().next_ca() else {
        let problem = "no rotation is in progress; begin one with `clusterctl route rotate-ca`";
        return Err(ApiError::invalid_field("finish", problem));
    };
    let certificate = next.certificate_pem.clone();
    let change = CertificateChange::FinishCaRotation { certificate_pem: certificate.clone() };
    context.propose(Command::ChangeCertificates(change)).await?;
    tracing::info!("route CA rotation finished");
    Ok(pb::RotateRouteCaResponse { certificate })
}

pub async fn rotate_acme_keys(
    context: &ManagerContext,
    request: pb::RotateAcmeKeysRequest,
) -> Result<pb::RotateAcmeKeysResponse, ApiError> {
    let state = context.read(false).await?.state;
    // The rotation runs in its own task and survives a client disconnect, because a key that the CA has accepted must
    // be stored.
    let rotation = tokio::spawn(leader::rotate_account_keys(context.clone(), state, request.force));
    let accounts =
        rotation.await.map_err(|error| ApiError::new(Code::Internal, error_chain(&error)))?;
    Ok(pb::RotateAcmeKeysResponse { accounts })
}
