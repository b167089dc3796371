//! Tests of routes: ownership of hosts and paths, conflicts on ports 80 and 443, and persistence across updates.

use std::sync::Arc;

use super::fixture::{ApplyFixture, WEB, spec};
use crate::ClusterVersion;
use crate::command::ServiceWrite;
use crate::command::{ApplyError, ApplyReply, Command, PlanStep, ServiceChange};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::ingress::{AutoscalePolicy, IngressChange, Route, RouteTls, RoutingSpec};
use crate::queue::{DependencyCondition, ServiceDependency};
use crate::spec::{PortSpec, ServiceMode, ServiceSpec};
use crate::state::State;
use crate::task::DesiredState;
use crate::testing::min_reader_version;
use crate::testing::round_trip;

const API: ServiceId = ServiceId(2);

fn routing(routes: &[&str]) -> RoutingSpec {
    let route = |text: &&str| match text.split_once('/') {
        Some((host, path)) => Route { path: format!("/{path}"), ..Route::new(host) },
        None => Route::new(text),
    };
    RoutingSpec { routes: routes.iter().map(route).collect(), scaling: None }
}

fn write_command(
    change: ServiceChange,
    dependencies: Vec<ServiceDependency>,
    routing: RoutingSpec,
) -> Command {
    let (volumes, contents) = (Vec::new(), Vec::new());
    Command::from(ServiceWrite {
        volumes,
        contents,
        routing: Some(routing),
        after: Some(dependencies).filter(|after: &Vec<_>| !after.is_empty()),
        ..ServiceWrite::new(change, 6)
    })
}

fn api_service_change() -> ServiceChange {
    ServiceChange::Create { id: API, spec: Arc::new(spec("api", &[])) }
}

impl ApplyFixture {
    /// Returns a fixture in which `web` has a route instead of its published port 80.
    fn with_route() -> Self {
        let mut fixture = Self::with_web_service();
        fixture.update_routes(routing(&["example.com"]), |spec| spec.ports.clear()).unwrap();
        fixture
    }

    fn update_routes(
        &mut self,
        routing: RoutingSpec,
        edit: impl FnOnce(&mut ServiceSpec),
    ) -> Result<ApplyReply, ApplyError> {
        let service = self.state.service(WEB).unwrap();
        let (version, mut spec) = (service.version, service.spec.clone());
        edit(Arc::make_mut(&mut spec));
        let change = ServiceChange::Update { id: WEB, version, spec, remove_first: Vec::new() };
        self.apply(write_command(change, Vec::new(), routing))
    }

    fn change_ingress(&mut self, change: IngressChange) -> Result<ApplyReply, ApplyError> {
        self.apply(Command::ChangeIngress(change))
    }

    fn routes(&self) -> Vec<String> {
        self.state
            .routes()
            .map(|(route, service)| format!("{route} {}", service.spec.name))
            .collect()
    }

    fn roll_back(&mut self) -> Result<ApplyReply, ApplyError> {
        let version = self.state.service(WEB).unwrap().version;
        self.apply(Command::RollBackService { id: WEB, version, to: None, at_ms: 7 })
    }

    fn remove(&mut self, id: ServiceId) {
        self.apply(Command::RemoveService { id, at_ms: 8, version: None }).unwrap();
    }

    /// Returns whether the last command bumped the endpoints version, which propagates it to workers.
    fn bumped_endpoints(&self) -> bool {
        self.state.endpoints_version() == self.index
    }
}

#[test]
fn route_belongs_to_one_service_until_its_removal() {
    let mut fixture = ApplyFixture::with_route();
    fixture.start_task(1, 1, 1);
    let taken = fixture.apply(write_command(
        api_service_change(),
        Vec::new(),
        routing(&["example.com/api", "example.com"]),
    ));
    assert_eq!(
        taken.unwrap_err().to_string(),
        "route `example.com` already leads to service `web`"
    );
    let mut without_tls = routing(&["example.com/api"]);
    without_tls.routes[0].tls = RouteTls::Off;
    let tls_conflict = fixture
        .apply(write_command(api_service_change(), Vec::new(), without_tls))
        .unwrap_err()
        .to_string();
    assert!(
        tls_conflict.contains("routes[0].tls") && tls_conflict.contains("`web`"),
        "{tls_conflict}"
    );

    fixture.remove(WEB);
    assert!(
        fixture.bumped_endpoints() && fixture.state.service(WEB).is_some(),
        "its task is stopping"
    );
    fixture
        .apply(write_command(
            api_service_change(),
            Vec::new(),
            routing(&["example.com/api", "example.com"]),
        ))
        .unwrap();
    assert_eq!(fixture.routes(), ["example.com api", "example.com/api api"]);
}

#[test]
fn published_ports_80_and_443_conflict_with_routes() {
    let mut fixture = ApplyFixture::with_web_service();
    let refusal =
        fixture.apply(write_command(api_service_change(), Vec::new(), routing(&["example.com"])));
    assert_eq!(refusal, Err(ApplyError::RoutesNeedPort { port: 80, service: "web".into() }));

    fixture.update_routes(routing(&["example.com"]), |spec| spec.ports.clear()).unwrap();
    let refusal = fixture.create(API, spec("api", &[(443, 443)])).unwrap_err().to_string();
    assert_eq!(refusal, "port 443 serves routes, such as `example.com` of service `web`");

    fixture.update_routes(routing(&[]), |spec| spec.ports.push(PortSpec::new(80, 80))).unwrap();
    assert!(fixture.bumped_endpoints());
    assert!(min_reader_version(&fixture.state) == ClusterVersion::V0_2, "no routing state remains");
}

#[test]
fn rollback_cannot_reclaim_port_80() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.update(WEB, |spec| spec.task.host_ports = std::mem::take(&mut spec.ports)).unwrap();
    fixture.update_routes(routing(&["example.com"]), |spec| spec.task.host_ports.clear()).unwrap();
    assert!(matches!(fixture.roll_back(), Err(ApplyError::PortServesRoutes { port: 80, .. })));
}

#[test]
fn routes_create_no_revision_and_survive_rollbacks() {
    let mut fixture = ApplyFixture::with_route();
    fixture.update_routes(routing(&["example.org"]), |_| {}).unwrap();
    assert!(fixture.bumped_endpoints());
    assert_eq!(fixture.state.service(WEB).unwrap().revision, 1);
    fixture.update_routes(routing(&["example.org"]), |_| {}).unwrap();
    assert!(!fixture.bumped_endpoints(), "the same routes again");

    fixture.update(WEB, |spec| spec.task.container.image = "web:2".into()).unwrap();
    fixture.roll_back().unwrap();
    assert_eq!(fixture.routes(), ["example.org web"]);
}

#[test]
fn routed_task_is_withdrawn_before_it_stops() {
    let mut fixture = ApplyFixture::with_route();
    fixture.start_task(1, 1, 1);
    assert!(fixture.bumped_endpoints());
    assert!(fixture.set_desired(1, DesiredState::Shutdown));
    assert_eq!(fixture.task(1).withdrawn_index, fixture.index);
}

#[test]
fn routes_survive_a_round_trip() {
    let mut fixture = ApplyFixture::with_route();
    fixture
        .apply(write_command(api_service_change(), Vec::new(), routing(&["*.example.com/api"])))
        .unwrap();
    let decoded: State = round_trip(&fixture.state);
    assert_eq!((min_reader_version(&decoded), &decoded), (ClusterVersion::V0_3, &fixture.state));
}

#[test]
fn queued_routes_are_applied_with_their_service() {
    let mut fixture = ApplyFixture::with_route();
    let web_dependency = ServiceDependency {
        service: "web".into(),
        condition: DependencyCondition::Written,
        is_required: true,
        since: 0,
    };
    fixture
        .apply(write_command(api_service_change(), vec![web_dependency], routing(&["example.com"])))
        .unwrap();
    let version = fixture.index;
    fixture.update_routes(routing(&[]), |_| {}).unwrap();
    assert!(fixture.apply_step(PlanStep::ApplyQueued { service: "api".into(), version }));
    assert_eq!(fixture.routes(), ["example.com api"]);
    assert_eq!(fixture.state.queued_routing("api"), None);
}

#[test]
fn host_pause_survives_route_move_but_not_service_removal() {
    let mut fixture = ApplyFixture::with_route();
    let pause =
        |host: &str| IngressChange::Pause { host: host.into(), message: Some("soon".into()) };
    assert!(matches!(
        fixture.change_ingress(pause("example.org")),
        Err(ApplyError::NotFound { .. })
    ));
    fixture.change_ingress(pause("example.com")).unwrap();
    assert!(fixture.bumped_endpoints());
    fixture.update_routes(routing(&[]), |_| {}).unwrap();
    fixture.remove(WEB);
    fixture
        .apply(write_command(api_service_change(), Vec::new(), routing(&["example.com"])))
        .unwrap();
    assert_eq!(fixture.state.paused_hosts().len(), 1);
    fixture.remove(API);
    assert!(fixture.state.paused_hosts().is_empty());
}

#[test]
fn first_of_two_concurrent_hook_keys_wins() {
    let mut fixture = ApplyFixture::with_route();
    let set_hook_key = |digest: &str| IngressChange::Hook {
        service: WEB,
        before: None,
        digest: Some(digest.into()),
        at_ms: 9,
    };
    fixture.change_ingress(set_hook_key("aa")).unwrap();
    assert!(fixture.bumped_endpoints());
    assert!(fixture.change_ingress(set_hook_key("bb")).is_err());
    fixture.update_routes(routing(&["example.org"]), |_| {}).unwrap();
    let routed = fixture.state.service(WEB).unwrap().routed.as_ref().unwrap();
    assert_eq!(routed.hook_digest.as_deref(), Some("aa"));
}

#[test]
fn ingress_error_is_removed_with_its_node() {
    let (mut fixture, node) = (ApplyFixture::with_route(), NodeId(1));
    let error = IngressChange::WorkerError { node, error: Some("port 80 is taken".into()) };
    fixture.change_ingress(error.clone()).unwrap();
    fixture.apply(Command::RemoveNode { id: node, force: true, at_ms: 9 }).unwrap();
    assert!(fixture.change_ingress(error).is_err());
    assert!(fixture.state.ingress_errors().is_empty());
}

#[test]
fn autoscaled_replicas_survive_deploy_but_not_manual_scaling() {
    let mut fixture = ApplyFixture::with_route();
    let scaling = |max_replicas| RoutingSpec {
        scaling: Some(AutoscalePolicy {
            min_replicas: 2,
            max_replicas,
            requests_per_replica: 50,
            sleep_after_ms: 0,
        }),
        ..routing(&["example.com"])
    };
    let scale = |from, to| IngressChange::Scale { service: WEB, from, to, requests: 1, at_ms: 9 };
    let replicas = |fixture: &ApplyFixture| fixture.state.service(WEB).unwrap().replicas();
    assert!(fixture.change_ingress(scale(2, 3)).is_err(), "autoscaling is not enabled yet");
    fixture.update_routes(scaling(10), |_| {}).unwrap();
    let version = fixture.index;
    assert!(fixture.change_ingress(scale(2, 11)).is_err());
    fixture.change_ingress(scale(2, 8)).unwrap();
    assert!(fixture.change_ingress(scale(2, 4)).is_err(), "the decision is stale");
    let service = fixture.state.service(WEB).unwrap();
    assert_eq!((service.version, service.spec.replicas(), service.replicas()), (version, 2, 8));

    fixture.update_routes(scaling(6), |spec| spec.task.container.image = "web:2".into()).unwrap();
    assert_eq!(replicas(&fixture), 6);
    fixture.update(WEB, |spec| spec.mode = ServiceMode::Replicated { replicas: 3 }).unwrap();
    assert_eq!(replicas(&fixture), 3);
    let events = &fixture.state.service(WEB).unwrap().events;
    assert_eq!(&*events.last().unwrap().text, "scaled from 6 to 3");
    fixture.change_ingress(scale(3, 5)).unwrap();
    fixture.update_routes(routing(&["example.com"]), |_| {}).unwrap();
    assert_eq!(replicas(&fixture), 3);
}

#[test]
fn task_removals_are_limited_by_scale_down() {
    let mut fixture = ApplyFixture::with_route();
    let scaling = Some(AutoscalePolicy {
        min_replicas: 2,
        max_replicas: 9,
        requests_per_replica: 50,
        sleep_after_ms: 0,
    });
    fixture.update_routes(RoutingSpec { scaling, ..routing(&["example.com"]) }, |_| {}).unwrap();
    let scale = IngressChange::Scale { service: WEB, from: 2, to: 5, requests: 250, at_ms: 9 };
    fixture.change_ingress(scale).unwrap();
    for (replicas, shrinks_by) in [(4, 1), (1, 3), (2, 0)] {
        let service = fixture.state.service(WEB).unwrap();
        let (version, mut spec) = (service.version, service.spec.clone());
        Arc::make_mut(&mut spec).mode = ServiceMode::Replicated { replicas };
        let give_up = (1..=4).map(TaskId).collect();
        let update = Command::from(ServiceWrite::new(
            ServiceChange::Update { id: WEB, version, spec, remove_first: give_up },
            10,
        ));
        let refusal = fixture.apply(update).unwrap_err().to_string();
        assert!(refusal.contains(&format!("shrinks by {shrinks_by}")), "{replicas}: {refusal}");
    }
}
