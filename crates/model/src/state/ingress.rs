//! Routes, certificates and their settings in the state.

use std::ops::Bound;
use std::sync::{Arc, LazyLock};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::State;
use crate::ClusterVersion;
use crate::format::{rows, since};
use crate::id::{NodeId, ServiceId};
use crate::ingress::certificates::{CertificateStore, TlsCertificate};
use crate::ingress::dns::{DnsProvider, DnsStatus, RouteDns};
use crate::ingress::{CONSOLE_ID, IngressSettings, Route, RouteTls, RoutingSpec, RoutingState};
use crate::node::Node;
use crate::service::Service;
use crate::spec::{ServiceMode, ServiceSpec};

/// Stands in for the service of the routes to the managers, so that certificates, conflicts and access logs treat these
/// routes like any other. No real service can have this name.
static CONSOLE_OWNER: LazyLock<Service> = LazyLock::new(|| {
    let spec = ServiceSpec {
        name: "(console)".into(),
        mode: ServiceMode::Replicated { replicas: 0 },
        ..ServiceSpec::default()
    };
    Service::new(CONSOLE_ID, &Arc::new(spec), 0, 0)
});

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct IngressTables {
    /// An index of the services that have routes. It is stored here so that [`State::has_same_ingress`] detects their
    /// changes.
    #[serde(skip)]
    pub routed: OrdMap<ServiceId, Arc<RoutingState>>,
    /// The routes of queued changes, by the name of the service.
    #[serde(with = "rows")]
    pub queued: OrdMap<String, Arc<RoutingSpec>>,
    /// The hosts whose routes a user has paused, each with the message that clients get instead.
    #[serde(with = "rows")]
    pub paused: OrdMap<String, String>,
    /// The errors of workers that cannot serve routes.
    #[serde(with = "rows")]
    #[serde(rename = "troubles")]
    pub errors: OrdMap<NodeId, String>,
    pub settings: Arc<IngressSettings>,
    pub certificates: CertificateStore,
    #[serde(default, skip_serializing_if = "crate::is_default", with = "since::v0_5")]
    pub dns: DnsStatus,
}

impl State {
    /// Whether any service has a route.
    pub fn has_routes(&self) -> bool {
        !self.route_owners.is_empty()
    }

    pub fn route_count(&self) -> usize {
        self.route_owners.len()
    }

    /// Returns all routes, ordered by host and then by path.
    pub fn routes(&self) -> impl Iterator<Item = (&Route, &Service)> {
        self.routes_after("", "")
    }

    /// Returns the routes that sort after this host and path.
    pub fn routes_after<'a>(
        &'a self,
        host: &str,
        path: &str,
    ) -> impl Iterator<Item = (&'a Route, &'a Service)> + use<'a> {
        let after = (Bound::Excluded((host.to_owned(), path.to_owned())), Bound::Unbounded);
        self.route_owners.range(after).filter_map(|(_, (id, index))| {
            if *id == CONSOLE_ID {
                return Some((
                    self.ingress_settings().manager_routes().nth(*index)?,
                    &*CONSOLE_OWNER,
                ));
            }
            let service = self.service(*id)?;
            Some((service.routes().get(*index)?, service))
        })
    }

    pub fn routes_of_host<'a>(
        &'a self,
        host: &'a str,
    ) -> impl Iterator<Item = (&'a Route, &'a Service)> {
        self.routes_after(host, "").take_while(move |(route, _)| route.host == host)
    }

    /// Returns the services that have routes. Removed services are excluded.
    pub fn routed_services(&self) -> impl Iterator<Item = &Service> {
        let routed = self.tables.ingress.routed.keys().filter_map(|id| self.service(*id));
        routed.filter(|service| !service.removed)
    }

    pub fn ingress_settings(&self) -> &IngressSettings {
        &self.tables.ingress.settings
    }

    /// Whether the node meets the constraints of the ingress settings.
    pub fn is_ingress_node(&self, node: &Node) -> bool {
        self.ingress_settings().nodes.iter().all(|constraint| constraint.matches_node(node))
    }

    /// Whether the node meets the ingress constraints and its worker's version supports routes.
    pub fn serves_routes(&self, node: &Node) -> bool {
        node.supports(ClusterVersion::V0_3) && self.is_ingress_node(node)
    }

    pub fn certificates(&self) -> &CertificateStore {
        &self.tables.ingress.certificates
    }

    /// Returns the certificate that is served for a route's host, and the name under which it is stored.
    pub fn served_certificate(&self, host: &str) -> Option<(&str, &TlsCertificate)> {
        let store = self.certificates();
        let Some(wildcard) = store.ordered_wildcard(host).filter(|_| self.needs_acme(host)) else {
            return store.stored_certificate(host);
        };
        // A wildcard certificate that is not renewed serves the host until that has a better one.
        let is_preferred = |(_, own): &(&str, &TlsCertificate)| {
            self.covering_wildcard(host).is_none()
                && (own.not_after_ms >= wildcard.1.not_after_ms || wildcard.1.is_from_staging())
        };
        store.stored_certificate(host).filter(is_preferred).or(Some(wildcard))
    }

    /// Returns the wildcard route whose ordered certificate serves this host, so that the host needs none of its own.
    pub fn covering_wildcard(&self, host: &str) -> Option<&Route> {
        let store = self.certificates();
        let (name, wildcard) = store.ordered_wildcard(host)?;
        let (route, _) = self.routes_of_host(name).next()?;
        let is_renewed = self.needs_acme(name)
            && self.uses_dns_challenge(name)
            && !store.issuance(name)?.is_renewal_stuck();
        let would_replace_trusted = wildcard.is_from_staging()
            && store.stored_certificate(host).is_some_and(|(_, own)| !own.is_from_staging());
        (self.needs_acme(host) && is_renewed && !would_replace_trusted).then_some(route)
    }

    /// Whether the host belongs to a branch, which must not use up the certificates that a CA grants to a domain.
    pub fn is_host_of_branch(&self, host: &str) -> bool {
        self.routes_of_host(host).any(|(_, service)| self.branch_of(&service.spec.labels).is_some())
    }

    /// Whether the host has a route that asks for a certificate of the ACME server, and has no uploaded one.
    fn needs_acme(&self, host: &str) -> bool {
        let route = self.routes_of_host(host).next();
        route.is_some_and(|(route, _)| route.effective_tls() == RouteTls::Auto)
            && self.certificates().uploaded_certificate(host).is_none()
    }

    /// Whether the ACME server validates this host through DNS instead of HTTP. That includes the hosts whose records the
    /// cluster writes, because an HTTP challenge would have to wait for these, and may end at Cloudflare's proxy.
    pub fn uses_dns_challenge(&self, host: &str) -> bool {
        let settings = self.ingress_settings();
        host.starts_with('*') && settings.can_write_challenge(host)
            || self.routes_of_host(host).any(|(route, _)| route.dns_challenge)
            || settings.dns.cloudflare_zone_of(host).is_some()
                && !self.dns_status().last_sync.conflicts.contains_key(host)
                && self.dns_mode(host) != Some(RouteDns::Off)
    }

    /// Returns the treatment of a host's DNS records, or `None` if it has no route.
    pub fn dns_mode(&self, host: &str) -> Option<RouteDns> {
        self.routes_of_host(host).map(|(route, _)| route.dns).max()
    }

    pub fn dns_status(&self) -> &DnsStatus {
        &self.tables.ingress.dns
    }

    /// Turns the DNS provider off in a state that was recovered from a snapshot. The recovered cluster keeps its id, so a
    /// drill would otherwise take the names of the original cluster.
    pub fn turn_dns_provider_off(&mut self) {
        if self.ingress_settings().dns.provider != DnsProvider::None {
            self.edit_ingress(|tables| {
                Arc::make_mut(&mut tables.settings).dns.provider = DnsProvider::None;
                tables.dns = DnsStatus::default();
            });
        }
    }

    /// Returns the hosts whose certificates may differ from the earlier state `old`. Returns `None` if an uploaded
    /// certificate or the DNS hook has changed: that may concern a wildcard certificate, so any host may be affected.
    pub fn certificates_changed_since<'a>(&'a self, old: &'a State) -> Option<Vec<&'a str>> {
        let (before, after) = (old.ingress_settings(), self.ingress_settings());
        let has_same_hook = before.acme.dns == after.acme.dns
            && before.dns == after.dns
            && old.dns_status().last_sync.conflicts == self.dns_status().last_sync.conflicts;
        let (old, new) = (old.certificates(), self.certificates());
        let hosts = old.issuances.diff(&new.issuances).map(|item| match item {
            DiffItem::Add(host, _) | DiffItem::Remove(host, _) => host.as_str(),
            DiffItem::Update { new: (host, _), .. } => host.as_str(),
        });
        (has_same_hook && old.uploaded == new.uploaded).then(|| hosts.collect())
    }

    /// Returns the paused hosts, each with the message that its clients get.
    pub fn paused_hosts(&self) -> &OrdMap<String, String> {
        &self.tables.ingress.paused
    }

    /// Returns the errors that prevent workers from serving routes, as the workers reported them.
    pub fn ingress_errors(&self) -> &OrdMap<NodeId, String> {
        &self.tables.ingress.errors
    }

    /// Returns the routing that the service's queued change will set, or `None` if the change leaves the routes
    /// unchanged.
    pub fn queued_routing(&self, service: &str) -> Option<&Arc<RoutingSpec>> {
        self.tables.ingress.queued.get(service)
    }

    /// Whether another snapshot of the state is known to have the same routes, certificates and settings. This only
    /// compares pointers.
    pub fn has_same_ingress(&self, other: &State) -> bool {
        Arc::ptr_eq(&self.tables.ingress, &other.tables.ingress)
    }

    pub(crate) fn edit_ingress<T>(&mut self, edit: impl FnOnce(&mut IngressTables) -> T) -> T {
        edit(Arc::make_mut(&mut self.tables_mut_marking_volumes().ingress))
    }

    pub(crate) fn set_ingress_settings(&mut self, settings: IngressSettings) {
        for old in Vec::from_iter(self.ingress_settings().manager_routes().cloned()) {
            self.route_owners.remove(&(old.host, old.path));
        }
        self.edit_ingress(|tables| tables.settings = Arc::new(settings));
        self.index_manager_routes();
    }

    pub(super) fn index_manager_routes(&mut self) {
        for (index, route) in Vec::from_iter(self.ingress_settings().manager_routes().cloned())
            .into_iter()
            .enumerate()
        {
            self.route_owners.insert((route.host, route.path), (CONSOLE_ID, index));
        }
    }

    pub(crate) fn edit_certificates<T>(
        &mut self,
        edit: impl FnOnce(&mut CertificateStore) -> T,
    ) -> T {
        self.edit_ingress(|tables| edit(&mut tables.certificates))
    }

    /// Updates the index of routed services after a service was written or removed.
    pub(super) fn update_routing_index(
        &mut self,
        id: ServiceId,
        routed: Option<&Arc<RoutingState>>,
    ) {
        if self.tables.ingress.routed.get(&id) != routed {
            self.edit_ingress(|tables| match routed {
                Some(routed) => tables.routed.insert(id, routed.clone()),
                None => tables.routed.remove(&id),
            });
        }
    }
}
