//! Route certificate metrics, exported by the leader.

use std::collections::BTreeSet;

use cluster_daemon::metrics::Exposition;
use cluster_model::State;

use super::ms_to_seconds;

pub(super) fn write(page: &mut Exposition, state: &State, now_ms: u64) {
    let routes = state.routes().map(|(route, _)| route).filter(|route| route.is_https());
    let hosts: BTreeSet<&str> = routes.map(|route| route.host.as_str()).collect();
    for host in hosts {
        let served = state.served_certificate(host);
        page.add(super::ROUTE_CERTIFICATE_MISSING, &[host], served.is_none().into());
        if let Some((_, certificate)) = served {
            let remaining_s = ms_to_seconds(certificate.not_after_ms) - ms_to_seconds(now_ms);
            page.add(super::ROUTE_CERTIFICATE_EXPIRES, &[host], remaining_s.floor());
            page.add(
                super::ROUTE_CERTIFICATE_LIFETIME,
                &[host],
                ms_to_seconds(certificate.lifetime_ms()),
            );
        }
    }
}
