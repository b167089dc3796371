//! Determines the issuer of a host's certificate and the time of its next renewal.

use cluster_model::State;
use cluster_model::ingress::certificates::CertificateSource;
use cluster_model::ingress::{AcmeSettings, Route, RouteTls};

use super::backoff::host_jitter;

/// Domains reserved by RFC 2606. Users who copy an example get an error at once, and no request goes to Let's Encrypt.
const EXAMPLE_DOMAINS: [&str; 5] =
    ["example.com", "example.net", "example.org", "example", "invalid"];
/// A certificate is used for at least its lifetime divided by this number (11 hours for a 90-day certificate) before it
/// is renewed, even if the CA or a wrong clock suggests an earlier time.
const MIN_USE_DIVISOR: u64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateIssuer {
    /// The route uses plain HTTP or an uploaded certificate.
    NotNeeded,
    /// The ordered certificate of a wildcard route also serves this host.
    Wildcard,
    Internal,
    Acme,
    Impossible(UnissuableReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnissuableReason {
    /// The HTTP-01 challenge cannot validate a wildcard name.
    Wildcard,
    ExampleName,
}

pub fn issuer(state: &State, route: &Route) -> CertificateIssuer {
    let host = route.host.as_str();
    let is_in_zone = |zone: &&str| {
        host.strip_suffix(zone).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    match route.effective_tls() {
        RouteTls::Off => CertificateIssuer::NotNeeded,
        _ if state.certificates().uploaded_certificate(host).is_some() => {
            CertificateIssuer::NotNeeded
        }
        RouteTls::Internal => CertificateIssuer::Internal,
        RouteTls::Auto if state.covering_wildcard(host).is_some() => CertificateIssuer::Wildcard,
        RouteTls::Auto if state.is_host_of_branch(host) => CertificateIssuer::Internal,
        RouteTls::Auto if host.starts_with('*') && !state.uses_dns_challenge(host) => {
            CertificateIssuer::Impossible(UnissuableReason::Wildcard)
        }
        RouteTls::Auto if is_lets_encrypt(state) && EXAMPLE_DOMAINS.iter().any(is_in_zone) => {
            CertificateIssuer::Impossible(UnissuableReason::ExampleName)
        }
        RouteTls::Auto => CertificateIssuer::Acme,
    }
}

fn is_lets_encrypt(state: &State) -> bool {
    state.ingress_settings().acme.directory_url().contains(".api.letsencrypt.org/")
}

pub(super) fn is_staging(acme: &AcmeSettings) -> bool {
    acme.directory_url().starts_with("https://acme-staging-v02.api.letsencrypt.org/")
}

pub fn is_due(state: &State, route: &Route, now_ms: u64) -> bool {
    renew_at_ms(state, &route.host, issuer(state, route), now_ms) <= now_ms
}

/// Returns the time at which the certificate should be renewed, or 0 if the host has no usable certificate.
pub(super) fn renew_at_ms(
    state: &State,
    host: &str,
    issuer: CertificateIssuer,
    now_ms: u64,
) -> u64 {
    let Some(issuance) = state.certificates().issuance(host) else { return 0 };
    let Some(certificate) = &issuance.certificate else { return 0 };
    let acme = &state.ingress_settings().acme;
    let is_usable = match (&certificate.source, issuer) {
        // Clients reject a certificate that was issued while the clock was far ahead. They will soon also reject a
        // certificate from a CA that has been rotated.
        (CertificateSource::Internal, CertificateIssuer::Internal) => {
            certificate.not_before_ms <= now_ms
                && certificate.ca_generation == state.certificates().ca_generation()
        }
        // Trying a new name against the staging server must not replace the trusted certificates of all other hosts.
        (CertificateSource::Acme { .. }, CertificateIssuer::Acme) => {
            certificate.is_issued_by(acme.directory_url()) || is_staging(acme)
        }
        _ => false,
    };
    if !is_usable || issuance.needs_new_key {
        return 0;
    }
    let lifetime_ms = certificate.lifetime_ms();
    let suggested_ms = match issuance.window_ms {
        Some((start_ms, end_ms)) => {
            let chosen_ms =
                start_ms + host_jitter(host, certificate.not_before_ms, end_ms - start_ms);
            chosen_ms.min(certificate.not_after_ms - lifetime_ms / 10)
        }
        None => certificate.not_after_ms - lifetime_ms / 3,
    };
    let obtained_ms = issuance.obtained_ms.min(certificate.not_after_ms);
    suggested_ms.max(obtained_ms + lifetime_ms / MIN_USE_DIVISOR)
}
