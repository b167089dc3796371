//! User-facing status of a route's certificate: why it is missing or expires soon, how to fix that, and the next
//! attempt.

use std::collections::BTreeMap;

use cluster_input::duration;
use cluster_model::State;
use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_model::ingress::Route;
use cluster_model::ingress::certificates::TlsCertificate;

use super::backoff::{self, DAY_MS};
use super::renewal::{CertificateIssuer, UnissuableReason, is_due, is_staging, issuer};
use super::serving_nodes;

/// Upper bound of the warning period before expiry. A third of the lifetime would be too long for a certificate that is
/// valid for years.
const MAX_EXPIRY_WARNING_MS: u64 = 30 * DAY_MS;
const MAX_LISTED_WARNINGS: usize = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteCertificateStatus {
    /// Description of the problem; empty if there is none.
    pub problem: String,
    /// The first certificate is being issued, and nothing has gone wrong so far.
    pub is_pending: bool,
}

pub fn status(state: &State, route: &Route, now_ms: u64) -> RouteCertificateStatus {
    if !route.is_https() {
        return RouteCertificateStatus::default();
    }
    let host = &route.host;
    let served = state.served_certificate(host);
    let problem = issuance_problem(state, route, now_ms).or_else(|| {
        let revocations = state.certificates().revocations_of(host);
        let reason = revocations.iter().find_map(|revocation| revocation.problem.as_ref())?;
        Some(format!("the previous certificate is not revoked yet: {reason}"))
    });
    RouteCertificateStatus {
        is_pending: served.is_none() && problem.is_none(),
        problem: problem.unwrap_or_default(),
    }
}

fn issuance_problem(state: &State, route: &Route, now_ms: u64) -> Option<String> {
    let host = &route.host;
    match issuer(state, route) {
        CertificateIssuer::NotNeeded => {
            let (name, certificate) = state.served_certificate(host)?;
            expires_soon(certificate, now_ms).then(|| {
                let expiry = describe_expiry(certificate, now_ms);
                format!("the uploaded certificate {expiry}; replace it: `clusterctl route cert '{name}'`")
            })
        }
        CertificateIssuer::Wildcard => {
            issuance_problem(state, state.covering_wildcard(host)?, now_ms)
        }
        CertificateIssuer::Internal => {
            host.strip_prefix("*.").filter(|parent| !parent.contains('.')).map(|parent| {
                format!("clients accept no wildcard for a single label; use *.apps.{parent}")
            })
        }
        CertificateIssuer::Impossible(UnissuableReason::Wildcard) => Some(format!(
            "a wildcard cannot be ordered over HTTP; add `,tls=dns`, upload a certificate with \
             `clusterctl route cert '{host}'`, or give each name a route"
        )),
        CertificateIssuer::Impossible(UnissuableReason::ExampleName) => Some(
            "Let's Encrypt issues no certificates for example names; use a name of your own, or \
             add `,tls=internal`"
                .to_owned(),
        ),
        CertificateIssuer::Acme if is_due(state, route, now_ms) => {
            order_problem(state, host, now_ms)
        }
        CertificateIssuer::Acme => None,
    }
}

fn order_problem(state: &State, host: &str, now_ms: u64) -> Option<String> {
    if serving_nodes(state).next().is_none() {
        return Some("the certificate is ordered once a worker serves".to_owned());
    }
    let issuance = state.certificates().issuance(host)?;
    if let Some(dns) = &issuance.dns {
        let wait_ms = backoff::next_dns_check_ms(dns.since_ms, now_ms) - now_ms;
        let wait = duration::format_rounded(wait_ms.next_multiple_of(1000));
        return Some(format!("{}; next look-up in {wait}", dns.problem));
    }
    let settings_digest = backoff::hash_acme_settings(state.ingress_settings());
    let problem =
        &issuance.failure.as_ref().filter(|failure| failure.settings == settings_digest)?.problem;
    Some(match backoff::retry_at_ms(issuance, settings_digest, now_ms).saturating_sub(now_ms) {
        0 => format!("{problem}; trying again"),
        wait_ms => {
            format!(
                "{problem}; next try in {}",
                duration::format_rounded(wait_ms.next_multiple_of(1000))
            )
        }
    })
}

/// Returns the warning texts about the ACME settings, and about certificates in use that expire soon and are not being
/// replaced.
pub fn warnings(state: &State, now_ms: u64) -> Vec<String> {
    let mut expiring = certificate_warnings(state, now_ms);
    expiring.retain(|warning| warning.kind != WarningKind::CertificateUnavailable);
    let omitted = expiring.len().saturating_sub(MAX_LISTED_WARNINGS);
    let mut texts: Vec<_> =
        expiring.into_iter().take(MAX_LISTED_WARNINGS).map(|warning| warning.text).collect();
    if omitted > 0 {
        texts.push(format!("certificates of {omitted} more hosts end soon: `clusterctl route ls`"));
    }
    texts.extend(settings_warnings(state).into_iter().map(|warning| warning.text));
    texts
}

/// Returns all warnings about the certificates of routes, including certificates that cannot be issued.
pub fn typed_warnings(state: &State, now_ms: u64) -> Vec<ClusterWarning> {
    let unrevoked = state.certificates().revocations().iter().filter_map(|revocation| {
        let (host, reason) = (&revocation.host, revocation.problem.as_ref()?);
        let text = format!("the previous certificate of {host} is not revoked yet: {reason}");
        let services =
            state.routes_of_host(host).map(|(_, service)| service.spec.name.clone()).collect();
        Some(ClusterWarning {
            services,
            ..ClusterWarning::new(WarningKind::CertificateNotRevoked, host, text)
        })
    });
    [certificate_warnings(state, now_ms), unrevoked.collect(), settings_warnings(state)].concat()
}

/// Returns one warning for each certificate, the most urgent first.
fn certificate_warnings(state: &State, now_ms: u64) -> Vec<ClusterWarning> {
    let has_serving_node = serving_nodes(state).next().is_some();
    let mut by_expiry = BTreeMap::new();
    for (route, service) in state.routes().filter(|(route, _)| route.is_https()) {
        let served = state.served_certificate(&route.host);
        let expiring = served.filter(|(_, certificate)| expires_soon(certificate, now_ms));
        let advice = match expiring {
            // This advice is only for hosts that rely on an uploaded certificate. If that certificate was removed but
            // is still served, the user instead needs to know why the ACME order fails.
            Some((name, _)) if issuer(state, route) == CertificateIssuer::NotNeeded => {
                format!("upload a new one with `clusterctl route cert '{name}'`")
            }
            // While no worker serves routes, the alert about the workers covers all hosts, so no new warning is raised.
            // A warning that is already open is kept, because it would otherwise be reported as resolved.
            None if !has_serving_node => {
                let alerts = &state.monitoring().alerts;
                let open = alerts.open_warning(WarningKind::CertificateUnavailable, &route.host);
                open.map_or("", |_| "no worker serves routes").to_owned()
            }
            _ => issuance_problem(state, route, now_ms).unwrap_or_default(),
        };
        if advice.is_empty() {
            continue;
        }
        let (kind, condition) = match expiring {
            Some((_, certificate)) if certificate.not_after_ms < now_ms => {
                (WarningKind::CertificateExpired, describe_expiry(certificate, now_ms))
            }
            Some((_, certificate)) => {
                (WarningKind::CertificateExpiring, describe_expiry(certificate, now_ms))
            }
            None => (WarningKind::CertificateUnavailable, "cannot be issued".to_owned()),
        };
        let (expiry_ms, name) = expiring.map_or((0, route.host.as_str()), |(name, certificate)| {
            (certificate.not_after_ms, name)
        });
        let warning = by_expiry.entry((expiry_ms, name)).or_insert_with(|| {
            ClusterWarning::new(
                kind,
                name,
                format!("the certificate of {name} {condition}: {advice}"),
            )
        });
        warning.services.push(service.spec.name.clone());
    }
    for warning in by_expiry.values_mut() {
        warning.services.sort_unstable();
        warning.services.dedup();
    }
    by_expiry.into_values().collect()
}

fn settings_warnings(state: &State) -> Vec<ClusterWarning> {
    let mut warnings = Vec::new();
    if state.has_routes() && is_staging(&state.ingress_settings().acme) {
        let text = "new certificates come from the staging server of Let's Encrypt, which no \
                    browser trusts; `clusterctl cluster update --acme-directory ''` ends that";
        warnings.push(ClusterWarning::new(WarningKind::AcmeStaging, "", text));
    }
    if state.certificates().next_ca().is_some() {
        let text = "the CA for routes is being rotated; when clients trust the new one, run \
                    `clusterctl route rotate-ca --finish`";
        warnings.push(ClusterWarning::new(WarningKind::RouteCaRotating, "", text));
    }
    warnings
}

fn expires_soon(certificate: &TlsCertificate, now_ms: u64) -> bool {
    certificate.not_after_ms <= now_ms + (certificate.lifetime_ms() / 3).min(MAX_EXPIRY_WARNING_MS)
}

fn describe_expiry(certificate: &TlsCertificate, now_ms: u64) -> String {
    match certificate.not_after_ms.checked_sub(now_ms) {
        Some(left_ms) => format!("expires in {}", duration::format_rounded(left_ms)),
        None => {
            format!("expired {} ago", duration::format_rounded(now_ms - certificate.not_after_ms))
        }
    }
}
