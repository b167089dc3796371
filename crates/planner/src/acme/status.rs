//! What users read about a route's certificate: why it is missing or ends soon, what to do, and what comes next.

use std::collections::BTreeSet;

use cluster_model::State;
use cluster_model::ingress::Route;
use cluster_model::ingress::certificates::{Certificate, Source};

use super::due::{Issuer, Obstacle, is_due, is_staging, issuer};
use super::waits::{self, DAY_MS, HOUR_MS, MINUTE_MS};
use super::{hosts, serving_nodes};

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
    let problem = match issuer(state, route) {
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
    };
    let problem = problem.or_else(|| {
        let pending = state.certificates().revocations_of(host);
        let reason = pending.iter().find_map(|revocation| revocation.problem.as_ref())?;
        Some(format!("the previous certificate is not revoked yet: {reason}"))
    });
    Status {
        is_awaited: serving.is_none() && problem.is_none(),
        problem: problem.unwrap_or_default(),
    }
}

fn order_problem(state: &State, host: &str, now_ms: u64) -> Option<String> {
    if serving_nodes(state).next().is_none() {
        return Some("the certificate is ordered once a worker serves".to_owned());
    }
    let issuance = state.certificates().issuance(host)?;
    if let Some(dns) = &issuance.dns {
        let wait = span(waits::next_look_up_ms(state, dns.since_ms, now_ms) - now_ms);
        return Some(format!("{}; next look-up in {wait}", dns.problem));
    }
    let settings = waits::digest(&state.ingress_settings().acme);
    let problem = &issuance.failure.as_ref().filter(|it| it.settings == settings)?.problem;
    Some(match waits::retry_at_ms(issuance, settings, now_ms).saturating_sub(now_ms) {
        0 => format!("{problem}; trying again"),
        wait_ms => format!("{problem}; next try in {}", span(wait_ms)),
    })
}

/// About certificates in use that end soon and are not being replaced, the most urgent first.
pub fn warnings(state: &State, now_ms: u64) -> Vec<String> {
    let mut ending = BTreeSet::new();
    for route in hosts(state).filter(|route| route.is_https()) {
        let serving = state.certificates().serving(&route.host);
        let Some((name, it)) = serving.filter(|(_, it)| ends_soon(it, now_ms)) else { continue };
        let advice = match it.source {
            Source::Uploaded => format!("upload a new one with `clusterctl route cert '{name}'`"),
            _ => status(state, route, now_ms).problem,
        };
        if !advice.is_empty() {
            let text = format!("the certificate of {name} {}: {advice}", end(it, now_ms));
            ending.insert((it.not_after_ms, text));
        }
    }
    let more = ending.len().saturating_sub(WARNINGS_MAX);
    let mut all: Vec<_> = ending.into_iter().take(WARNINGS_MAX).map(|(_, text)| text).collect();
    if more > 0 {
        all.push(format!("certificates of {more} more hosts end soon: `clusterctl route ls`"));
    }
    if state.has_routes() && is_staging(&state.ingress_settings().acme) {
        let text = "new certificates come from the staging server of Let's Encrypt, which no \
                    browser trusts; `clusterctl cluster update --acme-directory ''` ends that";
        all.push(text.to_owned());
    }
    if state.certificates().next_ca().is_some() {
        let text = "the CA for routes is being rotated; when clients trust the new one, run \
                    `clusterctl route rotate-ca --finish`";
        all.push(text.to_owned());
    }
    all
}

fn ends_soon(certificate: &Certificate, now_ms: u64) -> bool {
    certificate.not_after_ms <= now_ms + (certificate.life_ms() / 3).min(WARNED_MAX_MS)
}

fn end(certificate: &Certificate, now_ms: u64) -> String {
    match certificate.not_after_ms.checked_sub(now_ms) {
        Some(left_ms) => format!("expires in {}", span(left_ms)),
        None => format!("expired {} ago", span(now_ms - certificate.not_after_ms)),
    }
}

fn span(ms: u64) -> String {
    match ms {
        _ if ms >= 2 * DAY_MS => format!("{} days", ms / DAY_MS),
        _ if ms >= 2 * HOUR_MS => format!("{} h", ms / HOUR_MS),
        _ if ms >= 2 * MINUTE_MS => format!("{} min", ms / MINUTE_MS),
        _ => format!("{} s", ms.div_ceil(1000)),
    }
}
