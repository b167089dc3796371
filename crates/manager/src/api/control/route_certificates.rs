//! Certificates for the hosts of routes, as users upload, retry and see them, and the rotation of their issuers' keys.

use cluster_daemon::chain;
use cluster_identity::routes::Chain;
use cluster_model::ingress::Route;
use cluster_model::ingress::certificates::{Certificate, CertificateChange, Source};
use cluster_model::{Command, State, validate};
use cluster_pb::control::v1 as pb;
use cluster_planner::acme::{self, Issuer};
use cluster_wire::{Code, Failure};

use crate::context::Context;
use crate::{leader, route_ca};

pub use acme::warnings;

/// The issuer's clock may be ahead by so much.
const CLOCK_SLACK_S: u64 = 300;

/// How a route stands with its certificate.
pub struct Status {
    pub certificate: Option<pb::RouteCertificate>,
    /// Why it has none, or soon will not, and what to do. Empty: all is well.
    pub problem: String,
    /// The first one is being issued, and nothing has gone wrong so far.
    pub is_awaited: bool,
}

pub fn status(state: &State, route: &Route, date_ms: u64) -> Status {
    let acme::Status { problem, is_awaited } = acme::status(state, route, date_ms);
    let serving = state.certificates().serving(&route.host).filter(|_| route.is_https());
    Status { certificate: serving.map(|(_, certificate)| to_pb(certificate)), problem, is_awaited }
}

fn to_pb(certificate: &Certificate) -> pb::RouteCertificate {
    let source = match certificate.source {
        Source::Uploaded => "uploaded",
        Source::Internal => "internal",
        Source::Acme { .. } => "acme",
    };
    pb::RouteCertificate {
        source: source.to_owned(),
        issuer: certificate.issuer.clone(),
        not_before_ms: certificate.not_before_ms,
        not_after_ms: certificate.not_after_ms,
    }
}

pub async fn set_route_certificate(
    context: &Context,
    request: pb::SetRouteCertificateRequest,
) -> Result<pb::SetRouteCertificateResponse, Failure> {
    let host = request.host.to_ascii_lowercase();
    validate::host("host", &host)?;
    if !Route::new(&host).is_https() {
        return Err(Failure::invalid_field(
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
        let read = read_upload(&host, &request, context.clock.date_ms() / 1000)?;
        response.warnings = read.warnings.iter().map(ToString::to_string).collect();
        let is_covered = |it: &str| {
            it == host
                || it
                    .split_once('.')
                    .is_some_and(|(_, parent)| host.strip_prefix("*.") == Some(parent))
        };
        let is_used = |route: &Route| route.is_https() && is_covered(&route.host);
        if !state.routes().any(|(route, _)| is_used(route)) {
            response.warnings.push(format!("no route with HTTPS uses {host} yet"));
        }
        let certificate = Some(route_ca::stored(read, Source::Uploaded));
        response.certificate = certificate.as_ref().map(to_pb);
        let change = CertificateChange::Upload { host: host.clone(), certificate };
        context.propose(Command::ChangeCertificates(change)).await?;
        tracing::info!(host, "certificate uploaded");
    }
    Ok(response)
}

/// Returns a warning if there was nothing to remove, or the result may surprise the user.
async fn remove_upload(
    context: &Context,
    state: &State,
    host: &str,
    immediately: bool,
) -> Result<Option<String>, Failure> {
    let is_retired =
        |state: &State| !state.certificates().hosts_with_retired_upload(host).is_empty();
    let upload = state.certificates().uploaded_for(host).map(|(name, _)| name);
    if upload != Some(host) && !is_retired(state) {
        let wildcard = upload.map(|name| format!("; the upload for '{name}' keeps serving it"));
        return Ok(Some(format!(
            "no certificate was uploaded for {host}{}",
            wildcard.unwrap_or_default()
        )));
    }
    let change = match immediately {
        true => CertificateChange::WithdrawUpload { host: host.to_owned() },
        false => CertificateChange::RetireUpload {
            host: host.to_owned(),
            date_ms: context.clock.date_ms(),
        },
    };
    let fallback = CertificateChange::Upload { host: host.to_owned(), certificate: None };
    let has_older_manager = propose_with_fallback(context, change, fallback).await?;
    tracing::info!(host, immediately, "uploaded certificate removed");
    if has_older_manager {
        let warning =
            "the certificate was withdrawn at once, because a manager is older than 0.4.0";
        return Ok((!immediately).then(|| warning.to_owned()));
    }
    Ok(is_retired(&context.read(false).await?.state).then(|| {
        format!(
            "the certificate serves until the cluster has obtained another; \
             `clusterctl route cert --rm --now '{host}'` withdraws it at once"
        )
    }))
}

/// Returns true if `fallback` was applied, because a manager is too old for `change`.
async fn propose_with_fallback(
    context: &Context,
    change: CertificateChange,
    fallback: CertificateChange,
) -> Result<bool, Failure> {
    match context.propose(Command::ChangeCertificates(change)).await {
        Err(failure) if failure.code == Code::NotUnderstood => {
            context.propose(Command::ChangeCertificates(fallback)).await.map(|_| true)
        }
        result => result.map(|_| false),
    }
}

fn read_upload(
    host: &str,
    request: &pb::SetRouteCertificateRequest,
    now_unix: u64,
) -> Result<Chain, Failure> {
    let read = Chain::read(host, &request.chain, &request.key, now_unix).map_err(|error| {
        Failure::invalid_field(if error.is_about_key() { "key" } else { "chain" }, &chain(&error))
    })?;
    // It would take the place of one that works.
    if read.not_before > now_unix + CLOCK_SLACK_S {
        let from = cluster_identity::date(read.not_before);
        return Err(Failure::invalid_field(
            "chain",
            &format!("it is valid only from {from}; upload it then"),
        ));
    }
    Ok(read)
}

pub async fn retry_route_certificate(
    context: &Context,
    request: pb::RetryRouteCertificateRequest,
) -> Result<pb::RetryRouteCertificateResponse, Failure> {
    let (host, new_key) = (request.host.to_ascii_lowercase(), request.new_key);
    validate::host("host", &host)?;
    let (state, date_ms) = (context.read(false).await?.state, context.clock.date_ms());
    let Some((route, _)) = state.routes_of_host(&host).next() else {
        return Err(Failure::not_found("route", &host));
    };
    let refusal = match (acme::issuer(&state, route), state.certificates().uploaded_for(&host)) {
        (Issuer::Internal | Issuer::Acme, _) => None,
        (Issuer::Impossible(_), _) => Some(acme::status(&state, route, date_ms).problem),
        (Issuer::Nobody, Some((name, _))) if route.is_https() => Some(format!(
            "{host} has an uploaded certificate; after `clusterctl route cert --rm '{name}'` it \
             serves until the cluster has obtained one"
        )),
        (Issuer::Nobody, _) => Some(format!("{host} is served without TLS")),
    };
    if let Some(refusal) = refusal {
        return Err(Failure::invalid_field("host", &refusal));
    }
    let retry = CertificateChange::Retry { host: host.clone(), new_key };
    let serving = state.certificates().serving(&host);
    if new_key && serving.is_some_and(|(_, it)| matches!(it.source, Source::Acme { .. })) {
        let replace = CertificateChange::ReplaceKey { host: host.clone() };
        if propose_with_fallback(context, replace, retry).await? {
            tracing::warn!(
                host,
                "a manager is too old for revocations, so the certificate stays valid"
            );
        }
    } else if new_key || acme::is_due(&state, route, date_ms) {
        context.propose(Command::ChangeCertificates(retry)).await?;
    }
    Ok(pb::RetryRouteCertificateResponse {})
}

pub async fn get_route_ca(
    context: &Context,
    _request: pb::GetRouteCaRequest,
) -> Result<pb::GetRouteCaResponse, Failure> {
    let state = context.read(false).await?.state;
    let mut certificate = route_ca::get_or_create(context, &state).await?.certificate_pem;
    if let Some(next) = state.certificates().next_ca() {
        certificate.push_str(&next.certificate_pem);
    }
    Ok(pb::GetRouteCaResponse { certificate })
}

pub async fn rotate_route_ca(
    context: &Context,
    request: pb::RotateRouteCaRequest,
) -> Result<pb::RotateRouteCaResponse, Failure> {
    let state = context.read(false).await?.state;
    if state.certificates().ca().is_none() {
        return Ok(pb::RotateRouteCaResponse::default());
    }
    if !request.finish {
        let certificate = route_ca::begin_rotation(context, &state).await?;
        tracing::info!("began a rotation of the CA for routes");
        return Ok(pb::RotateRouteCaResponse { certificate });
    }
    let Some(next) = state.certificates().next_ca() else {
        let problem = "no rotation is in progress; begin one with `clusterctl route rotate-ca`";
        return Err(Failure::invalid_field("finish", problem));
    };
    let certificate = next.certificate_pem.clone();
    let change = CertificateChange::FinishCaRotation { certificate_pem: certificate.clone() };
    context.propose(Command::ChangeCertificates(change)).await?;
    tracing::info!("finished the rotation of the CA for routes");
    Ok(pb::RotateRouteCaResponse { certificate })
}

pub async fn rotate_acme_keys(
    context: &Context,
    request: pb::RotateAcmeKeysRequest,
) -> Result<pb::RotateAcmeKeysResponse, Failure> {
    let state = context.read(false).await?.state;
    // The task outlives a client that disconnects, because a key that the CA has accepted must be stored.
    let rotation = tokio::spawn(leader::rotate_account_keys(context.clone(), state, request.force));
    let accounts = rotation.await.map_err(|error| Failure::new(Code::Internal, chain(&error)))?;
    Ok(pb::RotateAcmeKeysResponse { accounts })
}
