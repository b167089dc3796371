//! Routes between users, managers and workers.

use cluster_pb::control::v1 as pb;
use cluster_pb::dispatcher::v1::worker_message::Item;
use cluster_pb::dispatcher::v1::{CallHookRequest, IngressStatus, Load, TaskReport};
use cluster_pb::types::v1 as types;
use cluster_wire::Code;

use crate::harness::{Cluster, eventually, refusal, spec};
use cluster_model::ClusterVersion;

/// The service `web`, with routes in clear.
async fn create(cluster: &Cluster, hosts: &[&str], scaling: Option<types::Scaling>) -> String {
    let route = |host: &&str| types::Route {
        host: (*host).to_owned(),
        port: 8080,
        tls: types::route::Tls::Off.into(),
        ..Default::default()
    };
    create_with(cluster, types::Routing { routes: hosts.iter().map(route).collect(), scaling })
        .await
}

async fn create_with(cluster: &Cluster, routing: types::Routing) -> String {
    let routing = Some(routing);
    let request =
        pb::CreateServiceRequest { spec: Some(spec("web", 1, 0)), routing, ..Default::default() };
    cluster.control(0).create_service(request).await.unwrap().into_inner().id
}

async fn list(cluster: &Cluster, after: &str, limit: u32) -> pb::ListRoutesResponse {
    let request = pb::ListRoutesRequest { after: after.into(), limit, ..Default::default() };
    cluster.control(0).list_routes(request).await.unwrap().into_inner()
}

#[tokio::test]
async fn the_list_says_why_a_route_does_not_answer() {
    let cluster = Cluster::new().await;
    let id = create(&cluster, &["b.example", "a.example"], None).await;
    let first = list(&cluster, "", 1).await;
    assert!(first.routes[0].problem.starts_with("no worker serves routes"), "{first:?}");
    let second = list(&cluster, &first.next, 1).await;
    assert_eq!(
        (second.routes[0].route.as_ref().unwrap().host.as_str(), &*second.next),
        ("b.example", "")
    );

    let mut session = cluster.worker("worker-1").await.ready(&cluster.managers[0]).await;
    let task = session.run(1).await.remove(0);
    assert_eq!(session.heard.assignments[&task].target_ports, [8080]);
    session.until("the backend", |known| known.backends[&id].contains(&task)).await;
    assert_eq!(list(&cluster, "", 0).await.routes[0].problem, "");

    session.send(Item::IngressStatus(IngressStatus { trouble: "port 80 is taken".into() })).await;
    let warning =
        eventually("a warning", async || list(&cluster, "", 0).await.warnings.pop()).await;
    assert_eq!(warning, "worker worker-1 serves no routes: port 80 is taken");
    session.send(Item::IngressStatus(IngressStatus::default())).await;
    eventually("its end", async || list(&cluster, "", 0).await.warnings.is_empty().then_some(()))
        .await;

    // As a client that knows no routes.
    cluster.scale(&id, 0).await;
    eventually("no ready task", async || {
        (list(&cluster, "", 0).await.routes[0].ready == 0).then_some(())
    })
    .await;
    assert_eq!(
        list(&cluster, "", 0).await.routes[0].problem,
        "no replicas: `clusterctl service scale web=1`"
    );
}

#[tokio::test]
async fn the_list_names_a_wrong_port_and_a_circle_of_redirects() {
    let cluster = Cluster::new().await;
    let route = |(host, port, redirect): (&str, u32, &str)| types::Route {
        host: host.into(),
        port,
        redirect: redirect.into(),
        tls: types::route::Tls::Off.into(),
        ..Default::default()
    };
    let routes = [("a", 0, ""), ("b", 8080, ""), ("c", 0, "d"), ("d", 0, "c"), ("e", 0, "a")];
    create_with(&cluster, types::Routing { routes: routes.map(route).into(), scaling: None }).await;
    let mut session = cluster.worker("worker-1").await.ready(&cluster.managers[0]).await;
    let task = session.run(1).await.remove(0);
    let circle = "its redirects lead back to it; remove one of them";
    let other = "nothing listens on port 8080: give the route `port=3000`";
    for (readiness, port, wanted) in [
        (1, 80, ["nothing listens on port 80: give the route `port=3000`", other]),
        (2, 8080, ["", other]),
    ] {
        let message = format!(
            "port {port} is published, but nothing listens on it in the container (its programs \
             listen on 3000)"
        );
        let report = TaskReport {
            task_id: task.clone(),
            state: "running".into(),
            at_ms: 1,
            ready: true,
            readiness,
            message,
            ..Default::default()
        };
        let sequence = session.send_report(vec![report]).await;
        session.until("the remark to be recorded", |known| known.reported >= sequence).await;
        let routes = list(&cluster, "", 0).await.routes;
        let problems: Vec<&str> = routes.iter().map(|route| route.problem.as_str()).collect();
        assert_eq!(problems, [wanted[0], wanted[1], circle, circle, ""]);
    }
}

#[tokio::test]
async fn a_host_name_finds_its_routes() {
    let cluster = Cluster::new().await;
    create(&cluster, &["*.example", "a.example"], None).await;
    let ask = async |name: &str| {
        let request = pb::ListRoutesRequest { service: name.into(), ..Default::default() };
        cluster.control(0).list_routes(request).await
    };
    for (name, host) in [("A.example", "a.example"), ("b.example", "*.example")] {
        let routes = ask(name).await.unwrap().into_inner().routes;
        let hosts: Vec<String> = routes.into_iter().map(|it| it.route.unwrap().host).collect();
        assert_eq!(hosts, [host]);
    }
    assert_eq!(refusal(ask("b.test").await).0, Code::NotFound);
    for (host, instead) in [("b.example", "belongs to `*.example`"), ("web", "of that service")] {
        let request =
            pb::PauseHostRequest { host: host.into(), paused: true, ..Default::default() };
        let (code, text) = refusal(cluster.control(0).pause_host(request).await);
        assert!(code == Code::NotFound && text.contains(instead), "{text}");
    }
}

#[tokio::test]
async fn only_the_workers_that_serve_routes_receive_them() {
    let cluster = Cluster::new().await;
    let mut older = cluster.worker("older").await;
    older.understands = ClusterVersion::V0_2;
    let mut older = older.ready(&cluster.managers[0]).await;
    let id = create(&cluster, &["a.example"], None).await;
    let task = older.run(1).await.remove(0);
    older
        .until("the backend", |known| known.backends.get(&id).is_some_and(|it| it.contains(&task)))
        .await;
    assert!(
        older.heard.routed.is_empty() && older.heard.assignments[&task].target_ports.is_empty()
    );
    assert!(list(&cluster, "", 0).await.warnings[0].contains(": older; upgrade"));

    let mut session = cluster.worker("worker-1").await.ready(&cluster.managers[0]).await;
    session.until("the routes", |known| known.routed.contains_key(&id)).await;
    for (constraint, serves) in
        [("node.labels.edge==true", false), ("node.hostname==worker-1", true)]
    {
        let nodes =
            Some(pb::update_ingress_settings_request::List { items: vec![constraint.into()] });
        let request = pb::UpdateIngressSettingsRequest { nodes, ..Default::default() };
        cluster.control(0).update_ingress_settings(request).await.unwrap();
        session.until(constraint, |known| known.routed.contains_key(&id) == serves).await;
    }
}

#[tokio::test]
async fn the_leader_adds_up_the_requests_of_all_managers() {
    let cluster = Cluster::of(2).await;
    let mut sessions = Vec::new();
    for (name, manager) in ["worker-1", "worker-2"].into_iter().zip(&cluster.managers) {
        sessions.push(cluster.worker(name).await.ready(manager).await);
        if sessions.len() == 1 {
            let scaling =
                types::Scaling { min_replicas: 1, max_replicas: 9, requests_per_replica: 10 };
            create(&cluster, &["a.example"], Some(scaling)).await;
            sessions[0].run(1).await;
        }
    }
    let (id, routed) = sessions[1].heard.routed.pop_first().unwrap();
    assert!(routed.reports_load);
    for session in &sessions {
        session.send(Item::Load(Load { requests: [(id.clone(), 25)].into() })).await;
    }
    eventually("five tasks", async || (cluster.tasks(0, "web").await.len() == 5).then_some(()))
        .await;
}

#[tokio::test]
async fn a_hook_obeys_only_its_newest_key_and_never_guesses_an_image() {
    let cluster = Cluster::new().await;
    let session = cluster.worker("worker-1").await.ready(&cluster.managers[0]).await;
    let id = create(&cluster, &["*.example", "a.example"], None).await;
    let set = async |rotate| {
        let request = pb::SetHookRequest { service: "web".into(), rotate, remove: false };
        cluster.control(0).set_hook(request).await
    };
    let call = async |url: &str| {
        let key = url.strip_prefix("http://a.example/.well-known/cluster/").unwrap().into();
        let request = CallHookRequest { service_id: id.clone(), key, tag: "2".into(), wait_ms: 0 };
        session.call_hook(request).await.status
    };
    let old = set(false).await.unwrap().into_inner().url;
    assert_eq!(refusal(set(false).await).0, Code::NotNow);
    let new = set(true).await.unwrap().into_inner().url;
    // This worker looks no image up.
    assert_eq!([call(&old).await, call(&new).await, call(&new).await], [404, 422, 429]);
}
