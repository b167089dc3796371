//! Who issues a host's certificate, and when the next one is due.

use cluster_model::State;
use cluster_model::ingress::certificates::Source;
use cluster_model::ingress::{AcmeSettings, Route, Tls};

use super::waits::spread;

/// Reserved by RFC 2606. Users who copy an example get an answer at once, and Let's Encrypt is not bothered.
const EXAMPLES: [&str; 5] = ["example.com", "example.net", "example.org", "example", "invalid"];
/// No certificate is renewed before this part of its life has passed since it came, whatever the CA or a wrong clock
/// says: 11 hours of 90 days.
const LEAST_USE_DIVISOR: u64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Issuer {
    /// Plain HTTP, or an uploaded certificate.
    Nobody,
    Internal,
    Acme,
    Impossible(Obstacle),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// HTTP-01 cannot prove one.
    Wildcard,
    ExampleName,
}

pub fn issuer(state: &State, route: &Route) -> Issuer {
    let host = route.host.as_str();
    let is_below = |zone: &&str| {
        host.strip_suffix(zone).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    match route.tls_in_force() {
        Tls::Off => Issuer::Nobody,
        _ if state.certificates().uploaded_for(host).is_some() => Issuer::Nobody,
        Tls::Internal => Issuer::Internal,
        Tls::Auto if host.starts_with('*') => Issuer::Impossible(Obstacle::Wildcard),
        Tls::Auto if is_lets_encrypt(state) && EXAMPLES.iter().any(is_below) => {
            Issuer::Impossible(Obstacle::ExampleName)
        }
        Tls::Auto => Issuer::Acme,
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

/// 0: the host has no certificate that will do.
pub(super) fn renew_at_ms(state: &State, host: &str, issuer: Issuer, now_ms: u64) -> u64 {
    let Some(issuance) = state.certificates().issuance(host) else { return 0 };
    let Some(certificate) = &issuance.certificate else { return 0 };
    let acme = &state.ingress_settings().acme;
    let will_do = match (&certificate.source, issuer) {
        // Clients refuse a certificate from a clock that was far ahead, and soon one from a CA that has been rotated.
        (Source::Internal, Issuer::Internal) => {
            certificate.not_before_ms <= now_ms
                && certificate.ca_generation == state.certificates().ca_generation()
        }
        // A trial of a new name with staging must not take trusted certificates from all others.
        (Source::Acme { .. }, Issuer::Acme) => {
            certificate.is_from(acme.directory_url()) || is_staging(acme)
        }
        _ => false,
    };
    if !will_do || issuance.needs_new_key {
        return 0;
    }
    let life_ms = certificate.life_ms();
    let suggested_ms = match issuance.window_ms {
        Some((start_ms, end_ms)) => {
            let chosen_ms = start_ms + spread(host, certificate.not_before_ms, end_ms - start_ms);
            chosen_ms.min(certificate.not_after_ms - life_ms / 10)
        }
        None => certificate.not_after_ms - life_ms / 3,
    };
    let obtained_ms = issuance.obtained_ms.min(certificate.not_after_ms);
    suggested_ms.max(obtained_ms + life_ms / LEAST_USE_DIVISOR)
}
