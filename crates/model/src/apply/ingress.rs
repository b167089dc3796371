//! Applies changes to the routes of services and to the ingress on ports 80 and 443, except for certificates.

use std::sync::Arc;

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply, NewContent, NewVolume, ServiceChange};
use crate::event::{Event, EventDetail, EventKind};
use crate::id::{NodeId, ServiceId};
use crate::ingress::{
    self, CONSOLE_ID, IngressChange, MAX_ROUTES, Route, RoutingSpec, RoutingState,
};
use crate::queue::ServiceDependency;
use crate::service::{RolloutState, Service};
use crate::spec::{NodePort, ServiceMode, ServiceSpec};
use crate::validate::{self, ValidationError};
use crate::version::ClusterVersion;

/// Maximum number of paused hostnames. The texts that clients see for all paused hosts must fit in a single message to
/// workers.
const MAX_PAUSED_HOSTS: usize = 1_000;

/// Returns whether a write to a service must be propagated to the workers that serve routes.
pub(super) fn has_routing_changed(old: &Service, new: &Service) -> bool {
    let (Some(before), Some(after)) = (&old.routed, &new.routed) else {
        return old.routed.is_some() != new.routed.is_some();
    };
    (&before.routing, &before.hook_digest) != (&after.routing, &after.hook_digest)
        || old.removed != new.removed
        || old.spec.task.drain_timeout_ms != new.spec.task.drain_timeout_ms
}

/// Wakes a service whose revision changed while it slept, and lets the rollout watch its new task. Otherwise a broken
/// revision would be deployed successfully, and fail at the next request.
pub(super) fn wake_for_rollout(service: &mut Service) {
    let is_asleep = service.is_asleep();
    if let Some(routed) = service.routed.as_mut().filter(|_| is_asleep) {
        Arc::make_mut(routed).replicas = Some(1);
    }
    let replicas = service.replicas();
    if let Some(rollout) = &mut service.rollout {
        (rollout.state, rollout.total) = (RolloutState::Running, replicas);
        rollout.message = "the service was woken to test the revision".into();
    }
}

impl ApplyContext<'_> {
    /// Writes a service and its routes atomically. The old routes are removed first and the new routes are added last,
    /// so one write can replace a published port 80 with a route, or vice versa.
    pub(super) fn write_with_routes(
        &mut self,
        volumes: &[NewVolume],
        contents: &[NewContent],
        change: &ServiceChange,
        routing: &RoutingSpec,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        validate::routing(change.spec(), routing).map_err(ApplyError::Invalid)?;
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
        let result =
            self.write_with_resources(volumes, contents, change, at_ms).and_then(|reply| {
                self.set_routing(change.id(), old, routing, at_ms)?;
                Ok(reply)
            });
        if result.is_err() {
            *self.state = before;
        }
        result
    }

    /// Queues a change with routes. Conflicts with the routes and ports of other services are checked when the change
    /// is applied, because earlier changes may release them.
    pub(super) fn queue_with_routes(
        &mut self,
        volumes: &[NewVolume],
        change: &ServiceChange,
        dependencies: &[ServiceDependency],
        routing: &RoutingSpec,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        validate::routing(change.spec(), routing).map_err(ApplyError::Invalid)?;
        let reply = self.queue_change(change, volumes, dependencies, at_ms)?;
        self.state.set_queued_routing(&change.spec().name, Some(routing));
        Ok(reply)
    }

    /// Sets the routes of a service that was just written without routes. `old` is the service's previous version, or
    /// the service that it replaces.
    fn set_routing(
        &mut self,
        id: ServiceId,
        old: Option<&Service>,
        routing: &RoutingSpec,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let mut service = self.existing_service(id)?.clone();
        self.check_routes(&routing.routes)?;
        let previous = old.and_then(|old| old.routed.as_deref());
        let has_same_replicas = old.is_some_and(|old| old.spec.mode == service.spec.mode);
        let keeps_scale = has_same_replicas && routing.scaling.is_some();
        let routed = RoutingState {
            routing: routing.clone(),
            hook_digest: previous.and_then(|previous| previous.hook_digest.clone()),
            replicas: previous.and_then(|previous| previous.replicas).filter(|_| keeps_scale),
            last_node: previous.and_then(|previous| previous.last_node).filter(|_| keeps_scale),
        };
        service.routed = (!routing.routes.is_empty()).then(|| Arc::new(routed));
        let is_new_revision =
            old.is_some_and(|old| (old.id, old.revision) != (id, service.revision));
        if is_new_revision && (service.is_asleep() || old.is_some_and(Service::is_asleep)) {
            wake_for_rollout(&mut service);
        }
        self.check_spec_against_routes(&service, &service.spec)?;
        let old = old.filter(|old| old.id == id);
        if old.is_some_and(|old| old.routes() != service.routes()) {
            service.record_event(at_ms, "routes changed");
            self.record_service_event(
                &service,
                EventKind::Service,
                EventDetail::Noted { text: "routes changed".into() },
            );
        }
        if old.is_some_and(|old| old.scaling() != service.scaling()) {
            let event = self.service_event(&service, EventKind::Service, EventDetail::Changed);
            self.add_to_audit_trail(&Event {
                user: self.user.to_owned(),
                fields: vec!["scaling".into()],
                ..event
            });
        }
        if old.is_none_or(|old| has_routing_changed(old, &service)) {
            self.state.tables.endpoints_version = self.index;
        }
        self.state.put_service(Arc::new(service));
        Ok(())
    }

    fn check_routes(&self, routes: &[Route]) -> Result<(), ApplyError> {
        if routes.is_empty() {
            return Ok(());
        }
        for port in ingress::PORTS {
            let mesh_port_owner = self.state.port_owner(port).and_then(|id| self.state.service(id));
            let host_port_owner = || self.state.any_host_port_owner(NodePort::from(port));
            if let Some(owner) = mesh_port_owner.or_else(host_port_owner) {
                return Err(ApplyError::RoutesNeedPort { port, service: owner.spec.name.clone() });
            }
        }
        for (index, new) in routes.iter().enumerate() {
            for (existing, owner) in self.state.routes_of_host(&new.host) {
                let service = owner.spec.name.clone();
                if existing.path == new.path || owner.id == CONSOLE_ID {
                    return Err(ApplyError::RouteTaken { route: new.to_string(), service });
                }
                // A host has one certificate, and one redirect from HTTP.
                if existing.effective_tls() != new.effective_tls() {
                    let problem = format!(
                        "differs from that of route `{existing}` of service `{service}`; all routes of \
                         a host need the same"
                    );
                    let field = format!("routes[{index}].tls");
                    return Err(ApplyError::Invalid(ValidationError { field, problem }));
                }
            }
        }
        if self.state.route_count() + routes.len() > MAX_ROUTES {
            let problem = format!("a cluster has at most {MAX_ROUTES}; use a wildcard");
            return Err(ApplyError::Invalid(ValidationError { field: "routes".into(), problem }));
        }
        Ok(())
    }

    /// The console needs a host of its own, because a service on the same host could read its pages and act for its users.
    /// The same applies to the API host.
    fn check_manager_route(&self, field: &str, route: &Route) -> Result<(), ApplyError> {
        validate::manager_route(field, route).map_err(ApplyError::Invalid)?;
        match self.state.routes_of_host(&route.host).next() {
            Some((_, owner)) if owner.id == CONSOLE_ID => Ok(()),
            Some((existing, owner)) => Err(ApplyError::RouteTaken {
                route: existing.to_string(),
                service: owner.spec.name.clone(),
            }),
            None => self.check_routes(std::slice::from_ref(route)),
        }
    }

    /// Checks that a spec is compatible with the service's routes, and valid at the autoscaler's maximum replica count.
    /// This also applies to a spec that a rollback restores.
    pub(super) fn check_spec_against_routes(
        &self,
        service: &Service,
        spec: &ServiceSpec,
    ) -> Result<(), ApplyError> {
        self.check_ingress_ports(spec)?;
        let Some(routed) = &service.routed else { return Ok(()) };
        validate::routing(spec, &routed.routing).map_err(ApplyError::Invalid)?;
        let Some(scaling) = routed.routing.scaling else { return Ok(()) };
        let mode = ServiceMode::Replicated { replicas: scaling.max_replicas };
        self.check_volumes(service.id, &ServiceSpec { mode, ..spec.clone() })
    }

    /// Refuses a spec that publishes port 80 or 443 while any route exists.
    pub(super) fn check_ingress_ports(&self, spec: &ServiceSpec) -> Result<(), ApplyError> {
        let Some((route, owner)) = self.state.routes().next() else { return Ok(()) };
        let published_ports =
            || spec.ports.iter().chain(&spec.task.host_ports).map(|port| port.node_port());
        match ingress::PORTS
            .into_iter()
            .find(|port| published_ports().any(|used| used == NodePort::from(*port)))
        {
            Some(port) => Err(ApplyError::PortServesRoutes {
                port,
                route: route.to_string(),
                service: owner.spec.name.clone(),
            }),
            None => Ok(()),
        }
    }

    pub(super) fn remove_service_and_unpause(
        &mut self,
        id: ServiceId,
        version: Option<u64>,
    ) -> Result<ApplyReply, ApplyError> {
        let had_routes = self.state.service(id).is_some_and(|service| service.routed.is_some());
        let reply = self.remove_service(id, version)?;
        if had_routes {
            self.resume_unrouted_hosts();
        }
        Ok(reply)
    }

    /// Unpauses hosts that have no route. This is not done on route changes, so a host stays paused while its route
    /// moves from one service to another.
    fn resume_unrouted_hosts(&mut self) {
        let is_unrouted = |host: &&String| self.state.routes_of_host(host).next().is_none();
        let hosts: Vec<String> =
            self.state.paused_hosts().keys().filter(is_unrouted).cloned().collect();
        for host in hosts {
            self.state.edit_ingress(|tables| tables.paused.remove(&host));
        }
    }

    pub(super) fn change_ingress(
        &mut self,
        change: &IngressChange,
    ) -> Result<ApplyReply, ApplyError> {
        match change {
            IngressChange::Settings(change) => {
                let settings = self.state.ingress_settings().with_change(change);
                validate::ingress_settings(&settings).map_err(ApplyError::Invalid)?;
                if let Some(route) = settings.console.as_ref().filter(|_| change.console.is_some())
                {
                    self.check_manager_route("console", route)?;
                }
                if let Some(route) = &settings.api {
                    self.check_manager_route("api-host", route)?;
                    if settings.console.as_ref().is_some_and(|console| console.host == route.host) {
                        let (field, problem) =
                            ("api-host".into(), "needs another host than the console".into());
                        return Err(ApplyError::Invalid(ValidationError { field, problem }));
                    }
                }
                let secret = change.acme_dns_secret.as_deref().filter(|name| !name.is_empty());
                self.check_header_secret(secret)?;
                self.check_dns_secret(&settings.dns)?;
                self.state.set_ingress_settings(settings);
                self.request_dns_sync();
                self.state.tables.endpoints_version = self.index;
            }
            IngressChange::Dns(change) => self.change_dns(change),
            IngressChange::Pause { host, message } => {
                self.set_host_pause(host, message.as_deref())?
            }
            IngressChange::Hook { service, before, digest, at_ms } => {
                self.set_deploy_hook(*service, before.as_deref(), digest.as_deref(), *at_ms)?;
            }
            IngressChange::WorkerError { node, error: trouble } => {
                self.existing_node(*node)?;
                self.set_ingress_error(*node, trouble.as_ref());
            }
            IngressChange::Scale { service, from, to, requests, at_ms } => {
                self.autoscale(*service, (*from, *to), *requests, *at_ms)?;
            }
        }
        Ok(ApplyReply::Done)
    }

    fn set_host_pause(&mut self, host: &str, message: Option<&str>) -> Result<(), ApplyError> {
        if self.state.routes_of_host(host).next().is_none() {
            return Err(ApplyError::NotFound { kind: "route".into(), id: host.to_owned() });
        }
        validate::pause_message(message.unwrap_or_default()).map_err(ApplyError::Invalid)?;
        let paused = self.state.paused_hosts();
        let others = paused.keys().filter(|other| *other != host);
        let others = others.filter(|other| self.state.routes_of_host(other).next().is_some());
        if message.is_some() && others.count() >= MAX_PAUSED_HOSTS {
            return Err(ApplyError::NotNow(format!(
                "{MAX_PAUSED_HOSTS} hosts are paused already; resume some"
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

    /// Sets or removes the key digest of the service's deploy hook, unless the stored digest differs from
    /// `expected_digest`.
    fn set_deploy_hook(
        &mut self,
        id: ServiceId,
        expected_digest: Option<&str>,
        digest: Option<&str>,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let mut service = self.existing_service(id)?.clone();
        let routed =
            service.routed.as_mut().filter(|state| state.hook_digest.as_deref() == expected_digest);
        let Some(routed) = routed else {
            let name = &service.spec.name;
            return Err(ApplyError::NotNow(format!(
                "the routes or the hook of `{name}` just changed"
            )));
        };
        Arc::make_mut(routed).hook_digest = digest.map(str::to_owned);
        service.record_event(
            at_ms,
            if digest.is_some() { "new key for the hook" } else { "hook removed" },
        );
        self.write_service(service);
        Ok(())
    }

    pub(super) fn set_ingress_error(&mut self, node: NodeId, error: Option<&String>) {
        if self.state.ingress_errors().get(&node) != error {
            self.state.edit_ingress(|tables| match error {
                Some(error) => tables.errors.insert(node, error.clone()),
                None => tables.errors.remove(&node),
            });
        }
    }

    /// Applies an autoscaling decision. The service's version is not bumped, so that autoscaling does not make users'
    /// updates stale.
    fn autoscale(
        &mut self,
        id: ServiceId,
        (from, to): (u32, u32),
        active_requests: u32,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let mut service = self.existing_service(id)?.clone();
        let has_rollout = service.rollout.as_ref().is_some_and(|rollout| !rollout.state.is_over());
        let is_allowed = service.replicas() == from
            && (to > 0 || !has_rollout)
            && service.scaling().is_some_and(|scaling| scaling.clamp_replicas(to) == to);
        let Some(routed) = service.routed.as_mut().filter(|_| is_allowed) else {
            return Err(ApplyError::NotNow("the service's replicas changed meanwhile".to_owned()));
        };
        let routed = Arc::make_mut(routed);
        routed.replicas = Some(to);
        if to == 0 && self.state.version() >= ClusterVersion::V0_5 {
            routed.last_node = self
                .state
                .tasks_of_service(id)
                .find(|task| task.is_serving())
                .and_then(|task| task.node);
        }
        let text = match (from, to) {
            (0, _) => "woke up".to_owned(),
            (_, 0) => "went to sleep".to_owned(),
            _ => format!("scaled from {from} to {to} for {active_requests} requests under way"),
        };
        service.record_event(at_ms, text);
        self.write_service(service);
        Ok(())
    }
}
