//! Routes: who owns a host and path, ports 80 and 443, and what stays through updates.

use std::sync::Arc;

use super::fixture::{Fixture, WEB, spec};
use crate::ClusterVersion;
use crate::command::ServiceWrite;
use crate::command::{Change, Command, Refusal, Reply, ServiceChange};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::ingress::{IngressChange, Route, Routing, Scaling, Tls};
use crate::queue::{Condition, Dependency};
use crate::spec::{Mode, PortSpec, ServiceSpec};
use crate::state::State;
use crate::task::Desired;
use crate::testing::oldest_reader;
use crate::testing::round_trip;

const API: ServiceId = ServiceId(2);

fn routing(routes: &[&str]) -> Routing {
    let route = |text: &&str| match text.split_once('/') {
        Some((host, path)) => Route { path: format!("/{path}"), ..Route::new(host) },
        None => Route::new(text),
    };
    Routing { routes: routes.iter().map(route).collect(), scaling: None }
}

fn write(service: ServiceChange, after: Vec<Dependency>, routing: Routing) -> Command {
    let (volumes, contents) = (Vec::new(), Vec::new());
    Command::from(ServiceWrite {
        volumes,
        contents,
        routing: Some(routing),
        after: Some(after).filter(|after: &Vec<_>| !after.is_empty()),
        ..ServiceWrite::new(service, 6)
    })
}

fn api() -> ServiceChange {
    ServiceChange::Create { id: API, spec: Arc::new(spec("api", &[])) }
}

impl Fixture {
    /// `web` has traded its port 80 for a route.
    fn routed() -> Self {
        let mut fixture = Self::web();
        fixture.route(routing(&["example.com"]), |spec| spec.ports.clear()).unwrap();
        fixture
    }

    fn route(
        &mut self,
        routing: Routing,
        edit: impl FnOnce(&mut ServiceSpec),
    ) -> Result<Reply, Refusal> {
        let service = self.state.service(WEB).unwrap();
        let (version, mut spec) = (service.version, service.spec.clone());
        edit(Arc::make_mut(&mut spec));
        let change = ServiceChange::Update { id: WEB, version, spec, give_up: Vec::new() };
        self.apply(write(change, Vec::new(), routing))
    }

    fn ingress(&mut self, change: IngressChange) -> Result<Reply, Refusal> {
        self.apply(Command::ChangeIngress(change))
    }

    fn routes(&self) -> Vec<String> {
        self.state
            .routes()
            .map(|(route, service)| format!("{route} {}", service.spec.name))
            .collect()
    }

    fn roll_back(&mut self) -> Result<Reply, Refusal> {
        let version = self.state.service(WEB).unwrap().version;
        self.apply(Command::RollBackService { id: WEB, version, to: None, at_ms: 7 })
    }

    fn remove(&mut self, id: ServiceId) {
        self.apply(Command::RemoveService { id, at_ms: 8, version: None }).unwrap();
    }

    /// Workers learn of the last command.
    fn is_announced(&self) -> bool {
        self.state.endpoints_version() == self.index
    }
}

#[test]
fn a_host_and_path_belong_to_one_service_until_it_is_removed() {
    let mut fixture = Fixture::routed();
    fixture.running(1, 1, 1);
    let taken =
        fixture.apply(write(api(), Vec::new(), routing(&["example.com/api", "example.com"])));
    assert_eq!(
        taken.unwrap_err().to_string(),
        "route `example.com` already leads to service `web`"
    );
    let mut plain = routing(&["example.com/api"]);
    plain.routes[0].tls = Tls::Off;
    let differs = fixture.apply(write(api(), Vec::new(), plain)).unwrap_err().to_string();
    assert!(differs.contains("routes[0].tls") && differs.contains("`web`"), "{differs}");

    fixture.remove(WEB);
    assert!(fixture.is_announced() && fixture.state.service(WEB).is_some(), "its task still ends");
    fixture.apply(write(api(), Vec::new(), routing(&["example.com/api", "example.com"]))).unwrap();
    assert_eq!(fixture.routes(), ["example.com api", "example.com/api api"]);
}

#[test]
fn ports_80_and_443_are_published_or_serve_routes() {
    let mut fixture = Fixture::web();
    let refusal = fixture.apply(write(api(), Vec::new(), routing(&["example.com"])));
    assert_eq!(refusal, Err(Refusal::RoutesNeedPort { port: 80, service: "web".into() }));

    fixture.route(routing(&["example.com"]), |spec| spec.ports.clear()).unwrap();
    let refusal = fixture.create(API, spec("api", &[(443, 443)])).unwrap_err().to_string();
    assert_eq!(refusal, "port 443 serves routes, such as `example.com` of service `web`");

    fixture.route(routing(&[]), |spec| spec.ports.push(PortSpec::new(80, 80))).unwrap();
    assert!(fixture.is_announced());
    assert!(oldest_reader(&fixture.state) == ClusterVersion::V0_2, "nothing of routes is left");
}

#[test]
fn a_rollback_cannot_take_port_80_back() {
    let mut fixture = Fixture::web();
    fixture.update(WEB, |spec| spec.task.host_ports = std::mem::take(&mut spec.ports)).unwrap();
    fixture.route(routing(&["example.com"]), |spec| spec.task.host_ports.clear()).unwrap();
    assert!(matches!(fixture.roll_back(), Err(Refusal::PortServesRoutes { port: 80, .. })));
}

#[test]
fn routes_replace_no_task_and_outlast_updates_and_rollbacks() {
    let mut fixture = Fixture::routed();
    fixture.route(routing(&["example.org"]), |_| {}).unwrap();
    assert!(fixture.is_announced());
    assert_eq!(fixture.state.service(WEB).unwrap().revision, 1);
    fixture.route(routing(&["example.org"]), |_| {}).unwrap();
    assert!(!fixture.is_announced(), "the same routes again");

    fixture.update(WEB, |spec| spec.task.container.image = "web:2".into()).unwrap();
    fixture.roll_back().unwrap();
    assert_eq!(fixture.routes(), ["example.org web"]);
}

#[test]
fn a_routed_task_is_withdrawn_before_it_stops() {
    let mut fixture = Fixture::routed();
    fixture.running(1, 1, 1);
    assert!(fixture.is_announced());
    assert!(fixture.desire(1, Desired::Shutdown));
    assert_eq!(fixture.task(1).withdrawn, fixture.index);
}

#[test]
fn a_stored_state_has_its_routes_back() {
    let mut fixture = Fixture::routed();
    fixture.apply(write(api(), Vec::new(), routing(&["*.example.com/api"]))).unwrap();
    let read: State = round_trip(&fixture.state);
    assert_eq!((oldest_reader(&read), &read), (ClusterVersion::V0_3, &fixture.state));
}

#[test]
fn queued_routes_come_with_their_service() {
    let mut fixture = Fixture::routed();
    let on_web = Dependency {
        service: "web".into(),
        condition: Condition::Written,
        is_required: true,
        since: 0,
    };
    fixture.apply(write(api(), vec![on_web], routing(&["example.com"]))).unwrap();
    let version = fixture.index;
    fixture.route(routing(&[]), |_| {}).unwrap();
    assert!(fixture.change(Change::MakeQueued { service: "api".into(), version }));
    assert_eq!(fixture.routes(), ["example.com api"]);
    assert_eq!(fixture.state.queued_routing("api"), None);
}

#[test]
fn a_pause_outlasts_a_move_of_its_route_but_not_its_service() {
    let mut fixture = Fixture::routed();
    let pause =
        |host: &str| IngressChange::Pause { host: host.into(), message: Some("soon".into()) };
    assert!(matches!(fixture.ingress(pause("example.org")), Err(Refusal::NotFound { .. })));
    fixture.ingress(pause("example.com")).unwrap();
    assert!(fixture.is_announced());
    fixture.route(routing(&[]), |_| {}).unwrap();
    fixture.remove(WEB);
    fixture.apply(write(api(), Vec::new(), routing(&["example.com"]))).unwrap();
    assert_eq!(fixture.state.paused_hosts().len(), 1);
    fixture.remove(API);
    assert!(fixture.state.paused_hosts().is_empty());
}

#[test]
fn of_two_new_hook_keys_the_first_counts() {
    let mut fixture = Fixture::routed();
    let hook = |digest: &str| IngressChange::Hook {
        service: WEB,
        before: None,
        digest: Some(digest.into()),
        at_ms: 9,
    };
    fixture.ingress(hook("aa")).unwrap();
    assert!(fixture.is_announced());
    assert!(fixture.ingress(hook("bb")).is_err());
    fixture.route(routing(&["example.org"]), |_| {}).unwrap();
    let routed = fixture.state.service(WEB).unwrap().routed.as_ref().unwrap();
    assert_eq!(routed.hook_digest.as_deref(), Some("aa"));
}

#[test]
fn a_trouble_leaves_with_its_node() {
    let (mut fixture, node) = (Fixture::routed(), NodeId(1));
    let trouble = IngressChange::Trouble { node, trouble: Some("port 80 is taken".into()) };
    fixture.ingress(trouble.clone()).unwrap();
    fixture.apply(Command::RemoveNode { id: node, force: true, at_ms: 9 }).unwrap();
    assert!(fixture.ingress(trouble).is_err());
    assert!(fixture.state.ingress_troubles().is_empty());
}

#[test]
fn scaled_replicas_stay_through_a_deploy_but_not_a_new_number() {
    let mut fixture = Fixture::routed();
    let scaling = |max_replicas| Routing {
        scaling: Some(Scaling { min_replicas: 2, max_replicas, requests_per_replica: 50 }),
        ..routing(&["example.com"])
    };
    let scale = |from, to| IngressChange::Scale { service: WEB, from, to, requests: 1, at_ms: 9 };
    let replicas = |fixture: &Fixture| fixture.state.service(WEB).unwrap().replicas();
    assert!(fixture.ingress(scale(2, 3)).is_err(), "it does not scale yet");
    fixture.route(scaling(10), |_| {}).unwrap();
    let version = fixture.index;
    assert!(fixture.ingress(scale(2, 11)).is_err());
    fixture.ingress(scale(2, 8)).unwrap();
    assert!(fixture.ingress(scale(2, 4)).is_err(), "a late one");
    let service = fixture.state.service(WEB).unwrap();
    assert_eq!((service.version, service.spec.replicas(), service.replicas()), (version, 2, 8));

    fixture.route(scaling(6), |spec| spec.task.container.image = "web:2".into()).unwrap();
    assert_eq!(replicas(&fixture), 6);
    fixture.update(WEB, |spec| spec.mode = Mode::Replicated { replicas: 3 }).unwrap();
    assert_eq!(replicas(&fixture), 3);
    let events = &fixture.state.service(WEB).unwrap().events;
    assert_eq!(&*events.last().unwrap().text, "scaled from 6 to 3");
    fixture.ingress(scale(3, 5)).unwrap();
    fixture.route(routing(&["example.com"]), |_| {}).unwrap();
    assert_eq!(replicas(&fixture), 3);
}

#[test]
fn tasks_are_given_up_only_as_far_as_the_scaled_replicas_shrink() {
    let mut fixture = Fixture::routed();
    let scaling = Some(Scaling { min_replicas: 2, max_replicas: 9, requests_per_replica: 50 });
    fixture.route(Routing { scaling, ..routing(&["example.com"]) }, |_| {}).unwrap();
    let scale = IngressChange::Scale { service: WEB, from: 2, to: 5, requests: 250, at_ms: 9 };
    fixture.ingress(scale).unwrap();
    for (replicas, fewer) in [(4, 1), (1, 3), (2, 0)] {
        let service = fixture.state.service(WEB).unwrap();
        let (version, mut spec) = (service.version, service.spec.clone());
        Arc::make_mut(&mut spec).mode = Mode::Replicated { replicas };
        let give_up = (1..=4).map(TaskId).collect();
        let update = Command::from(ServiceWrite::new(
            ServiceChange::Update { id: WEB, version, spec, give_up },
            10,
        ));
        let refusal = fixture.apply(update).unwrap_err().to_string();
        assert!(refusal.contains(&format!("shrinks by {fewer}")), "{replicas}: {refusal}");
    }
}
