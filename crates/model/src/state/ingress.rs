//! Routes, certificates and their settings in the state.
//!
//! What a service has beside its spec is stored in a table of its own, because services of older formats have no room
//! for it. In memory each service holds it too, so that readers need only the service.

use std::ops::Bound;
use std::sync::{Arc, LazyLock};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::data::DataTables;
use super::newer::edit_unless_empty;
use super::{State, read};
use crate::id::{NodeId, ServiceId};
use crate::ingress::certificates::Certificates;
use crate::ingress::{Route, Routed, Routing, Settings};
use crate::named::Named;
use crate::node::Node;
use crate::service::Service;
use crate::understanding::KNOWS_ROUTES;

static NO_TABLES: LazyLock<IngressTables> = LazyLock::new(IngressTables::default);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IngressTables {
    #[serde(deserialize_with = "read::table")]
    services: OrdMap<ServiceId, Named<Arc<Routed>>>,
    /// Of queued changes, by the service's name.
    #[serde(deserialize_with = "read::table")]
    pub queued: OrdMap<String, Named<Arc<Routing>>>,
    /// Texts for visitors, by host.
    #[serde(deserialize_with = "read::table")]
    pub paused: OrdMap<String, String>,
    /// Why workers do not serve.
    #[serde(deserialize_with = "read::table")]
    pub troubles: OrdMap<NodeId, String>,
    pub settings: Named<Arc<Settings>>,
    certificates: Certificates,
    /// Those of the eighth format.
    #[serde(
        deserialize_with = "crate::security::tail::deserialize",
        skip_serializing_if = "Option::is_none"
    )]
    pub data: Option<Arc<DataTables>>,
}

impl State {
    /// Some service has a route.
    pub fn has_routes(&self) -> bool {
        !self.route_owners.is_empty()
    }

    pub fn route_count(&self) -> usize {
        self.route_owners.len()
    }

    /// By host, then path.
    pub fn routes(&self) -> impl Iterator<Item = (&Route, &Service)> {
        self.routes_after("", "")
    }

    /// Those that follow this host and path.
    pub fn routes_after<'a>(
        &'a self,
        host: &str,
        path: &str,
    ) -> impl Iterator<Item = (&'a Route, &'a Service)> + use<'a> {
        let after = (Bound::Excluded((host.to_owned(), path.to_owned())), Bound::Unbounded);
        self.route_owners.range(after).filter_map(|(_, (id, place))| {
            let service = self.service(*id)?;
            Some((service.routes().get(*place)?, service))
        })
    }

    pub fn routes_of_host<'a>(
        &'a self,
        host: &'a str,
    ) -> impl Iterator<Item = (&'a Route, &'a Service)> {
        self.routes_after(host, "").take_while(move |(route, _)| route.host == host)
    }

    /// Services that have routes, without removed ones.
    pub fn routed_services(&self) -> impl Iterator<Item = &Service> {
        let routed = self.ingress_or_none().services.keys().filter_map(|id| self.service(*id));
        routed.filter(|service| !service.removed)
    }

    pub fn ingress_settings(&self) -> &Settings {
        &self.ingress_or_none().settings.0
    }

    /// Whether the settings admit a worker to serve routes.
    pub fn is_ingress_node(&self, node: &Node) -> bool {
        self.ingress_settings().nodes.iter().all(|constraint| constraint.holds(node))
    }

    /// Whether they do, and its release can.
    pub fn serves_routes(&self, node: &Node) -> bool {
        node.description.understands() >= KNOWS_ROUTES && self.is_ingress_node(node)
    }

    pub fn certificates(&self) -> &Certificates {
        &self.ingress_or_none().certificates
    }

    /// The hosts whose certificates may differ from an earlier view. `None` means any host, because an upload changed,
    /// which may be for a wildcard.
    pub fn certificates_changed_since<'a>(&'a self, old: &'a State) -> Option<Vec<&'a str>> {
        let (old, new) = (old.certificates(), self.certificates());
        let hosts = old.issuances.diff(&new.issuances).map(|item| match item {
            DiffItem::Add(host, _) | DiffItem::Remove(host, _) => host.as_str(),
            DiffItem::Update { new: (host, _), .. } => host.as_str(),
        });
        (old.uploaded == new.uploaded).then(|| hosts.collect())
    }

    /// Texts for visitors, by host.
    pub fn paused_hosts(&self) -> &OrdMap<String, String> {
        &self.ingress_or_none().paused
    }

    /// Why workers do not serve routes, by their own reports.
    pub fn ingress_troubles(&self) -> &OrdMap<NodeId, String> {
        &self.ingress_or_none().troubles
    }

    /// What the queued change of this service does to its routes; none: it leaves them.
    pub fn queued_routing(&self, service: &str) -> Option<&Arc<Routing>> {
        self.ingress()?.queued.get(service).map(|routing| &routing.0)
    }

    /// Whether routes, certificates and settings are surely the same in another view. Takes no time.
    pub fn has_ingress_of(&self, other: &State) -> bool {
        std::ptr::eq(self.ingress_or_none(), other.ingress_or_none())
    }

    pub(super) fn ingress(&self) -> Option<&IngressTables> {
        self.sixth()?.ingress.as_deref()
    }

    fn ingress_or_none(&self) -> &IngressTables {
        self.ingress().unwrap_or(&NO_TABLES)
    }

    pub(crate) fn edit_ingress<T>(&mut self, edit: impl FnOnce(&mut IngressTables) -> T) -> T {
        self.edit_sixth(|sixth| edit_unless_empty(&mut sixth.ingress, edit))
    }

    pub(crate) fn edit_certificates<T>(&mut self, edit: impl FnOnce(&mut Certificates) -> T) -> T {
        self.edit_ingress(|tables| edit(&mut tables.certificates))
    }

    /// Keeps the table in step with a service that is written or removed.
    pub(super) fn store_routed(&mut self, id: ServiceId, routed: Option<&Arc<Routed>>) {
        let stored = self.ingress().and_then(|tables| tables.services.get(&id));
        if stored.map(|stored| &stored.0) != routed {
            self.edit_ingress(|tables| match routed {
                Some(routed) => tables.services.insert(id, Named(routed.clone())),
                None => tables.services.remove(&id),
            });
        }
    }

    /// Hands each service its row of the table, after a snapshot was read.
    pub(super) fn derive_routed(&mut self) {
        for (id, routed) in self.ingress_or_none().services.clone() {
            if let Some(service) = self.tables.services.get_mut(&id) {
                Arc::make_mut(service).routed = Some(routed.0);
            }
        }
    }
}
