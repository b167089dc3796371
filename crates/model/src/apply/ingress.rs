//! Routes of services, and what else workers serve on ports 80 and 443, but for certificates.

use std::sync::Arc;

use super::Step;
use crate::command::{NewContent, NewVolume, Refusal, Reply, ServiceChange};
use crate::event::{Happened, Kind};
use crate::id::{NodeId, ServiceId};
use crate::ingress::{self, IngressChange, ROUTES_MAX, Route, Routed, Routing};
use crate::queue::Dependency;
use crate::service::Service;
use crate::spec::{Mode, Port, ServiceSpec};
use crate::validate::{self, Invalid};

/// Their texts reach workers in one message.
const PAUSED_MAX: usize = 1_000;

/// Whether workers that serve routes have to learn of a write.
pub(super) fn is_routed_otherwise(old: &Service, new: &Service) -> bool {
    let (Some(before), Some(after)) = (&old.routed, &new.routed) else {
        return old.routed.is_some() != new.routed.is_some();
    };
    (&before.routing, &before.hook_digest) != (&after.routing, &after.hook_digest)
        || old.removed != new.removed
        || old.spec.task.drain_timeout_ms != new.spec.task.drain_timeout_ms
}

impl Step<'_> {
    /// All or nothing. The old routes leave first and the new ones come last, so one write can trade a published port
    /// 80 for a route, or the other way round.
    pub(super) fn write_routed(
        &mut self,
        volumes: &[NewVolume],
        contents: &[NewContent],
        change: &ServiceChange,
        routing: &Routing,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        validate::routing(change.spec(), routing).map_err(Refusal::Invalid)?;
        let before = self.state.clone();
        let old = match change {
            ServiceChange::Create { .. } => None,
            ServiceChange::Update { id, .. } | ServiceChange::Replace { old: id, .. } => {
                before.service(*id)
            }
        };
        if let (Some(old), ServiceChange::Update { .. }) = (old, change) {
            self.state.put_service(Arc::new(Service { routed: None, ..old.clone() }));
        }
        let written = self.write_with_needs(volumes, contents, change, at_ms).and_then(|reply| {
            self.set_routing(change.id(), old, routing, at_ms)?;
            Ok(reply)
        });
        if written.is_err() {
            *self.state = before;
        }
        written
    }

    /// Other services' routes and ports are checked when the change is made: the changes before it may free them.
    pub(super) fn queue_routed(
        &mut self,
        volumes: &[NewVolume],
        change: &ServiceChange,
        after: &[Dependency],
        routing: &Routing,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        validate::routing(change.spec(), routing).map_err(Refusal::Invalid)?;
        let reply = self.queue_change(change, volumes, after, at_ms)?;
        self.state.set_queued_routing(&change.spec().name, Some(routing));
        Ok(reply)
    }

    /// For a service that was just written without routes; `old` is what it was, or what it replaces.
    fn set_routing(
        &mut self,
        id: ServiceId,
        old: Option<&Service>,
        routing: &Routing,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let mut service = self.existing_service(id)?.clone();
        self.check_routes(&routing.routes)?;
        let kept = old.and_then(|old| old.routed.as_deref());
        let has_same_start = old.is_some_and(|old| old.spec.mode == service.spec.mode);
        let goes_on = has_same_start && routing.scaling.is_some();
        let routed = Routed {
            routing: routing.clone(),
            hook_digest: kept.and_then(|kept| kept.hook_digest.clone()),
            replicas: kept.and_then(|kept| kept.replicas).filter(|_| goes_on),
        };
        service.routed = (!routing.routes.is_empty()).then(|| Arc::new(routed));
        self.check_routed(&service, &service.spec)?;
        let old = old.filter(|old| old.id == id);
        if old.is_some_and(|old| old.routes() != service.routes()) {
            service.note(at_ms, "routes changed");
            self.record_about(
                &service,
                Kind::Service,
                Happened::Noted { text: "routes changed".into() },
            );
        }
        if old.is_none_or(|old| is_routed_otherwise(old, &service)) {
            self.state.tables.endpoints_version = self.index;
        }
        self.state.put_service(Arc::new(service));
        Ok(())
    }

    fn check_routes(&self, routes: &[Route]) -> Result<(), Refusal> {
        if routes.is_empty() {
            return Ok(());
        }
        for port in ingress::PORTS {
            let on_workers = self.state.port_owner(port).and_then(|id| self.state.service(id));
            let on_hosts = || self.state.any_host_port_owner(Port::from(port));
            if let Some(owner) = on_workers.or_else(on_hosts) {
                return Err(Refusal::RoutesNeedPort { port, service: owner.spec.name.clone() });
            }
        }
        for (place, new) in routes.iter().enumerate() {
            for (known, owner) in self.state.routes_of_host(&new.host) {
                let service = owner.spec.name.clone();
                if known.path == new.path {
                    return Err(Refusal::RouteTaken { route: new.to_string(), service });
                }
                // A host has one certificate, and one redirect from HTTP.
                if known.tls_in_force() != new.tls_in_force() {
                    let problem = format!(
                        "differs from that of route `{known}` of service `{service}`; all routes of \
                         a host need the same"
                    );
                    let field = format!("routes[{place}].tls");
                    return Err(Refusal::Invalid(Invalid { field, problem }));
                }
            }
        }
        if self.state.route_count() + routes.len() > ROUTES_MAX {
            let problem = format!("a cluster has at most {ROUTES_MAX}; use a wildcard");
            return Err(Refusal::Invalid(Invalid { field: "routes".into(), problem }));
        }
        Ok(())
    }

    /// A spec has to suit the service's routes, also one that comes by a rollback, and to hold with the most replicas
    /// that the leader may choose.
    pub(super) fn check_routed(
        &self,
        service: &Service,
        spec: &ServiceSpec,
    ) -> Result<(), Refusal> {
        self.refuse_ports_of_routes(spec)?;
        let Some(routed) = &service.routed else { return Ok(()) };
        validate::routing(spec, &routed.routing).map_err(Refusal::Invalid)?;
        let Some(scaling) = routed.routing.scaling else { return Ok(()) };
        let mode = Mode::Replicated { replicas: scaling.max_replicas };
        self.check_volumes(service.id, &ServiceSpec { mode, ..spec.clone() })
    }

    pub(super) fn refuse_ports_of_routes(&self, spec: &ServiceSpec) -> Result<(), Refusal> {
        let Some((route, owner)) = self.state.routes().next() else { return Ok(()) };
        let asked = || spec.ports.iter().chain(&spec.task.host_ports).map(|port| port.port());
        match ingress::PORTS.into_iter().find(|port| asked().any(|it| it == Port::from(*port))) {
            Some(port) => Err(Refusal::PortServesRoutes {
                port,
                route: route.to_string(),
                service: owner.spec.name.clone(),
            }),
            None => Ok(()),
        }
    }

    pub(super) fn remove_with_pauses(
        &mut self,
        id: ServiceId,
        version: Option<u64>,
    ) -> Result<Reply, Refusal> {
        let had_routes = self.state.service(id).is_some_and(|service| service.routed.is_some());
        let reply = self.remove_service(id, version)?;
        if had_routes {
            self.resume_unrouted_hosts();
        }
        Ok(reply)
    }

    /// Not when routes change: a host stays paused while its route moves from one service to another.
    fn resume_unrouted_hosts(&mut self) {
        let is_unrouted = |host: &&String| self.state.routes_of_host(host).next().is_none();
        let hosts: Vec<String> =
            self.state.paused_hosts().keys().filter(is_unrouted).cloned().collect();
        for host in hosts {
            self.state.edit_ingress(|tables| tables.paused.remove(&host));
        }
    }

    pub(super) fn change_ingress(&mut self, change: &IngressChange) -> Result<Reply, Refusal> {
        match change {
            IngressChange::Settings(change) => {
                let settings = self.state.ingress_settings().changed(change);
                validate::ingress_settings(&settings).map_err(Refusal::Invalid)?;
                self.state.edit_ingress(|tables| tables.settings = Arc::new(settings));
                self.state.tables.endpoints_version = self.index;
            }
            IngressChange::Pause { host, message } => self.pause(host, message.as_deref())?,
            IngressChange::Hook { service, before, digest, at_ms } => {
                self.set_hook(*service, before.as_deref(), digest.as_deref(), *at_ms)?;
            }
            IngressChange::Trouble { node, trouble } => {
                self.existing_node(*node)?;
                self.set_trouble(*node, trouble.as_ref());
            }
            IngressChange::Scale { service, from, to, requests, at_ms } => {
                self.scale(*service, (*from, *to), *requests, *at_ms)?;
            }
        }
        Ok(Reply::Done)
    }

    fn pause(&mut self, host: &str, message: Option<&str>) -> Result<(), Refusal> {
        if self.state.routes_of_host(host).next().is_none() {
            return Err(Refusal::NotFound { kind: "route".into(), id: host.to_owned() });
        }
        validate::pause_message(message.unwrap_or_default()).map_err(Refusal::Invalid)?;
        let paused = self.state.paused_hosts();
        let others = paused.keys().filter(|other| *other != host);
        let others = others.filter(|other| self.state.routes_of_host(other).next().is_some());
        if message.is_some() && others.count() >= PAUSED_MAX {
            return Err(Refusal::NotNow(format!(
                "{PAUSED_MAX} hosts are paused already; resume some"
            )));
        }
        self.resume_unrouted_hosts();
        self.state.edit_ingress(|tables| match message {
            Some(message) => tables.paused.insert(host.to_owned(), message.to_owned()),
            None => tables.paused.remove(host),
        });
        self.state.tables.endpoints_version = self.index;
        Ok(())
    }

    fn set_hook(
        &mut self,
        id: ServiceId,
        before: Option<&str>,
        digest: Option<&str>,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let mut service = self.existing_service(id)?.clone();
        let routed = service.routed.as_mut().filter(|it| it.hook_digest.as_deref() == before);
        let Some(routed) = routed else {
            let name = &service.spec.name;
            return Err(Refusal::NotNow(format!(
                "the routes or the hook of `{name}` just changed"
            )));
        };
        Arc::make_mut(routed).hook_digest = digest.map(str::to_owned);
        service.note(at_ms, if digest.is_some() { "new key for the hook" } else { "hook removed" });
        self.write_service(service);
        Ok(())
    }

    pub(super) fn set_trouble(&mut self, node: NodeId, trouble: Option<&String>) {
        if self.state.ingress_troubles().get(&node) != trouble {
            self.state.edit_ingress(|tables| match trouble {
                Some(trouble) => tables.troubles.insert(node, trouble.clone()),
                None => tables.troubles.remove(&node),
            });
        }
    }

    /// The service's version stays: it is that of users' writes, which scaling must not make stale.
    fn scale(
        &mut self,
        id: ServiceId,
        (from, to): (u32, u32),
        requests: u32,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let mut service = self.existing_service(id)?.clone();
        let is_allowed = service.replicas() == from
            && service.scaling().is_some_and(|scaling| scaling.bound(to) == to);
        let Some(routed) = service.routed.as_mut().filter(|_| is_allowed) else {
            return Err(Refusal::NotNow("the service's replicas changed meanwhile".to_owned()));
        };
        Arc::make_mut(routed).replicas = Some(to);
        service
            .note(at_ms, format!("scaled from {from} to {to} for {requests} requests under way"));
        self.write_service(service);
        Ok(())
    }
}
