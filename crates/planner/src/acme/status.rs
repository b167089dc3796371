//! What users read about a route's certificate: why it is missing or ends soon, what to do, and what comes next.

use std::collections::BTreeMap;

use cluster_input::duration;
use cluster_model::State;
use cluster_model::alerts::{Warning, WarningKind};
use cluster_model::ingress::Route;
use cluster_model::ingress::certificates::Certificate;

use super::due::{Issuer, Obstacle, is_due, is_staging, issuer};
use super::serving_nodes;
use super::waits::{self, DAY_MS};

/// A certificate of years is not worth a warning for a third of them.
const WARNED_MAX_MS: u64 = 30 * DAY_MS;
const WARNINGS_MAX: usize = 5;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Empty: all is well.
    pub problem: String,
    /// The first certificate is being issued, and nothing has gone wrong so far.
    pub is_awaited: bool,
}

pub fn status(state: &State, route: &Route, now_ms: u64) -> Status {
    if !route.is_https() {
        return Status::default();
    }
    let host = &route.host;
    let serving = state.certificates().serving(host);
    let problem = issuance_problem(state, route, now_ms).or_else(|| {
        let pending = state.certificates().revocations_of(host);
        let reason = pending.iter().find_map(|revocation| revocation.problem.as_ref())?;
        Some(format!("the previous certificate is not revoked yet: {reason}"))
    });
    Status {
        is_awaited: serving.is_none() && problem.is_none(),
        problem: problem.unwrap_or_default(),
    }
}

fn issuance_problem(state: &State, route: &Route, now_ms: u64) -> Option<String> {
    let host = &route.host;
    let serving = state.certificates().serving(host);
    match issuer(state, route) {
        Issuer::Nobody => serving.filter(|(_, it)| ends_soon(it, now_ms)).map(|(name, it)| {
            let end = end(it, now_ms);
            format!("the uploaded certificate {end}; replace it: `clusterctl route cert '{name}'`")
        }),
        Issuer::Internal => {
            host.strip_prefix("*.").filter(|parent| !parent.contains('.')).map(|parent| {
                format!("clients accept no wildcard for a single label; use *.apps.{parent}")
            })
        }
        Issuer::Impossible(Obstacle::Wildcard) => Some(format!(
            "a wildcard cannot be ordered over HTTP; upload a certificate with `clusterctl route \
             cert '{host}'`, or give each name a route"
        )),
        Issuer::Impossible(Obstacle::ExampleName) => Some(
            "Let's Encrypt issues no certificates for example names; use a name of your own, or \
             add `,tls=internal`"
                .to_owned(),
        ),
        Issuer::Acme if is_due(state, route, now_ms) => order_problem(state, host, now_ms),
        Issuer::Acme => None,
    }
}

fn order_problem(state: &State, host: &str, now_ms: u64) -> Option<String> {
    if serving_nodes(state).next().is_none() {
        return Some("the certificate is ordered once a worker serves".to_owned());
    }
    let issuance = state.certificates().issuance(host)?;
    if let Some(dns) = &issuance.dns {
        let wait_ms = waits::next_look_up_ms(dns.since_ms, now_ms) - now_ms;
        let wait = duration::rounded(wait_ms.next_multiple_of(1000));
        return Some(format!("{}; next look-up in {wait}", dns.problem));
    }
    let settings = waits::digest(&state.ingress_settings().acme);
    let problem = &issuance.failure.as_ref().filter(|it| it.settings == settings)?.problem;
    Some(match waits::retry_at_ms(issuance, settings, now_ms).saturating_sub(now_ms) {
        0 => format!("{problem}; trying again"),
        wait_ms => {
            format!("{problem}; next try in {}", duration::rounded(wait_ms.next_multiple_of(1000)))
        }
    })
}

/// The texts about certificates in use that expire soon and are not being replaced, and about the settings.
pub fn warnings(state: &State, now_ms: u64) -> Vec<String> {
    let mut expiring = certificate_warnings(state, now_ms);
    expiring.retain(|it| it.kind != WarningKind::CertificateUnavailable);
    let more = expiring.len().saturating_sub(WARNINGS_MAX);
    let mut all: Vec<_> = expiring.into_iter().take(WARNINGS_MAX).map(|it| it.text).collect();
    if more > 0 {
        all.push(format!("certificates of {more} more hosts end soon: `clusterctl route ls`"));
    }
    all.extend(settings_warnings(state).into_iter().map(|it| it.text));
    all
}

/// All warnings about the certificates of routes, including certificates that cannot be issued.
pub fn typed_warnings(state: &State, now_ms: u64) -> Vec<Warning> {
    let unrevoked = state.certificates().revocations().iter().filter_map(|it| {
        let (host, reason) = (&it.host, it.problem.as_ref()?);
        let text = format!("the previous certificate of {host} is not revoked yet: {reason}");
        let services = state.routes_of_host(host).map(|(_, it)| it.spec.name.clone()).collect();
        Some(Warning { services, ..Warning::new(WarningKind::CertificateNotRevoked, host, text) })
    });
    [certificate_warnings(state, now_ms), unrevoked.collect(), settings_warnings(state)].concat()
}

/// Returns one warning for each certificate, the most urgent first.
fn certificate_warnings(state: &State, now_ms: u64) -> Vec<Warning> {
    let is_served = serving_nodes(state).next().is_some();
    let mut found = BTreeMap::new();
    for (route, service) in state.routes().filter(|(route, _)| route.is_https()) {
        let serving = state.certificates().serving(&route.host);
        let expiring = serving.filter(|(_, it)| ends_soon(it, now_ms));
        let advice = match expiring {
            // A removed upload may still serve, but then the user needs to know why the order fails.
            Some((name, _)) if issuer(state, route) == Issuer::Nobody => {
                format!("upload a new one with `clusterctl route cert '{name}'`")
            }
            // The alert about the workers covers all hosts that wait for one, but it does not resolve an open warning.
            None if !is_served => {
                let alerts = &state.monitoring().alerts;
                let open = alerts.open_warning(WarningKind::CertificateUnavailable, &route.host);
                open.map_or("", |_| "no worker serves routes").to_owned()
            }
            _ => issuance_problem(state, route, now_ms).unwrap_or_default(),
        };
        if advice.is_empty() {
            continue;
        }
        let (kind, what) = match expiring {
            Some((_, it)) if it.not_after_ms < now_ms => {
                (WarningKind::CertificateExpired, end(it, now_ms))
            }
            Some((_, it)) => (WarningKind::CertificateExpiring, end(it, now_ms)),
            None => (WarningKind::CertificateUnavailable, "cannot be issued".to_owned()),
        };
        let (expiry_ms, name) =
            expiring.map_or((0, route.host.as_str()), |(name, it)| (it.not_after_ms, name));
        let warning = found.entry((expiry_ms, name)).or_insert_with(|| {
            Warning::new(kind, name, format!("the certificate of {name} {what}: {advice}"))
        });
        warning.services.push(service.spec.name.clone());
    }
    for warning in found.values_mut() {
        warning.services.sort_unstable();
        warning.services.dedup();
    }
    found.into_values().collect()
}

fn settings_warnings(state: &State) -> Vec<Warning> {
    let mut all = Vec::new();
    if state.has_routes() && is_staging(&state.ingress_settings().acme) {
        let text = "new certificates come from the staging server of Let's Encrypt, which no \
                    browser trusts; `clusterctl cluster update --acme-directory ''` ends that";
        all.push(Warning::new(WarningKind::AcmeStaging, "", text));
    }
    if state.certificates().next_ca().is_some() {
        let text = "the CA for routes is being rotated; when clients trust the new one, run \
                    `clusterctl route rotate-ca --finish`";
        all.push(Warning::new(WarningKind::RouteCaRotating, "", text));
    }
    all
}

fn ends_soon(certificate: &Certificate, now_ms: u64) -> bool {
    certificate.not_after_ms <= now_ms + (certificate.life_ms() / 3).min(WARNED_MAX_MS)
}

fn end(certificate: &Certificate, now_ms: u64) -> String {
    match certificate.not_after_ms.checked_sub(now_ms) {
        Some(left_ms) => format!("expires in {}", duration::rounded(left_ms)),
        None => format!("expired {} ago", duration::rounded(now_ms - certificate.not_after_ms)),
    }
}
