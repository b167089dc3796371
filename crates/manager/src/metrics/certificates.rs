//! The leader's metrics of the certificates of routes.

use std::collections::BTreeSet;

use cluster_daemon::metrics::Exposition;
use cluster_model::State;

use super::seconds;

pub(super) fn write(text: &mut Exposition, state: &State, date_ms: u64) {
    let routes = state.routes().map(|(route, _)| route).filter(|route| route.is_https());
    let hosts: BTreeSet<&str> = routes.map(|route| route.host.as_str()).collect();
    for host in hosts {
        let serving = state.certificates().serving(host);
        text.add(super::ROUTE_CERTIFICATE_MISSING, &[host], serving.is_none().into());
        if let Some((_, certificate)) = serving {
            let left = seconds(certificate.not_after_ms) - seconds(date_ms);
            text.add(super::ROUTE_CERTIFICATE_EXPIRES, &[host], left.floor());
            text.add(super::ROUTE_CERTIFICATE_LIFETIME, &[host], seconds(certificate.life_ms()));
        }
    }
}
