//! Tests of the guard, and of pages that are rendered from a prepared snapshot. The tests of `clusterctl console` cover
//! the pages and actions that send requests.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response, StatusCode};
use cluster_client::Error;
use cluster_model::rights::{Rights, UserRole};
use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use jiff::tz::TimeZone;
use tower::ServiceExt as _;

use crate::context::PageContext;
use crate::location::Url;
use crate::permissions::Caller;
use crate::snapshot::{ClusterObjects, Connection, Snapshot};
use crate::{Cluster, Console, format, layout, pages};

const HOST: &str = "a1.localhost:4000";
const ORIGIN: &str = "http://a1.localhost:4000";
const MARKUP: &str = "<img src=x onerror=alert(1)>";

fn cluster() -> Cluster {
    Cluster::new(
        "test".into(),
        Vec::new(),
        Arc::new(|| Err(Error::unreachable("no manager answers"))),
    )
}

fn console() -> Arc<Console> {
    Console::new(HOST.into(), vec![cluster()], TimeZone::UTC)
}

async fn send(
    console: &Arc<Console>,
    request: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Response<Body> {
    let (method, path) = request.split_once(' ').unwrap();
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .header("host", HOST)
        .body(Body::from(body.to_owned()))
        .unwrap();
    for (name, value) in headers {
        request
            .headers_mut()
            .insert(name.parse::<axum::http::HeaderName>().unwrap(), value.parse().unwrap());
    }
    console.router().oneshot(request).await.unwrap()
}

async fn sign_in(console: &Arc<Console>, link: &str) -> Option<String> {
    let form = format!("key={}", link.split_once('#').unwrap().1);
    let response = send(console, "POST /sign-in", &[("origin", ORIGIN)], &form).await;
    Some(response.headers().get("set-cookie")?.to_str().unwrap().to_owned())
}

#[tokio::test(start_paused = true)]
async fn link_works_once_for_a_minute_and_until_the_next_link() {
    let console = console();
    let (replaced, link) = (console.sign_in_link(None), console.sign_in_link(None));
    assert_eq!(sign_in(&console, &replaced).await, None);
    assert_eq!(sign_in(&console, "#").await, None);
    assert!(sign_in(&console, &link).await.unwrap().ends_with("; HttpOnly; SameSite=Strict"));
    assert_eq!(sign_in(&console, &link).await, None);
    let expired = console.sign_in_link(None);
    tokio::time::advance(Duration::from_secs(61)).await;
    assert_eq!(sign_in(&console, &expired).await, None);
}

#[tokio::test]
async fn unauthenticated_and_other_sites_are_refused() {
    let console = console();
    let cookie = sign_in(&console, &console.sign_in_link(None)).await.unwrap();
    let cookie = ("cookie", cookie.split(';').next().unwrap());
    let upgrade = ("upgrade", "websocket");
    let status = async |request, headers: &[(&str, &str)]| {
        send(&console, request, headers, "").await.status()
    };
    let page = send(&console, "GET /c/test", &[cookie], "").await;
    assert_eq!(page.status(), StatusCode::OK);
    let policy = page.headers()["content-security-policy"].to_str().unwrap();
    assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
    assert_eq!(
        status("GET /c/test", &[("cookie", "console-4000=0")]).await,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        status("POST /c/test/action", &[("origin", ORIGIN)]).await,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        status("GET /c/test/shell/web/terminal", &[upgrade, ("origin", ORIGIN)]).await,
        StatusCode::UNAUTHORIZED
    );
    assert_eq!(
        status("GET /c/test", &[cookie, ("host", "rebound.example:4000")]).await,
        StatusCode::FORBIDDEN
    );
    for origin in ["http://shop.localhost:4000", "http://a1.localhost:4001", "null"] {
        assert_eq!(
            status("POST /c/test/action", &[cookie, ("origin", origin)]).await,
            StatusCode::FORBIDDEN
        );
        assert_eq!(
            status("GET /c/test", &[cookie, upgrade, ("origin", origin)]).await,
            StatusCode::FORBIDDEN
        );
    }
    assert_eq!(status("POST /c/test/action", &[cookie]).await, StatusCode::FORBIDDEN);
    assert_eq!(
        status("POST /c/test/action", &[cookie, ("origin", ORIGIN)]).await,
        StatusCode::SEE_OTHER
    );
}

fn service(name: &str) -> types::Service {
    let container = types::ContainerSpec {
        image: "registry.example.com/shop/app:1".into(),
        args: vec![MARKUP.into()],
        env: vec![format!("PASSWORD=hunter2{MARKUP}")],
        ..Default::default()
    };
    let task = Some(types::TaskSpec { container: Some(container), ..Default::default() });
    let labels = [(cluster_values::stack::STACK_LABEL.to_owned(), MARKUP.to_owned())].into();
    let spec = Some(types::ServiceSpec {
        name: name.into(),
        labels,
        mode: types::service_spec::Mode::Replicated.into(),
        replicas: 10,
        task,
        ..Default::default()
    });
    types::Service { spec, running: 10, desired: 10, ..Default::default() }
}

fn worker(name: &str) -> types::Node {
    let labels = [("zone".to_owned(), MARKUP.to_owned())].into();
    types::Node {
        name: name.into(),
        state: "ready".into(),
        availability: "active".into(),
        labels,
        tasks: 20,
        ..Default::default()
    }
}

fn volume(name: &str, second: Option<pb::SecondCopy>) -> pb::Volume {
    let part = pb::VolumePart {
        name: "1".into(),
        node: "worker-0000".into(),
        second,
        trouble: MARKUP.into(),
        ..Default::default()
    };
    pb::Volume { name: name.into(), parts: vec![part], ..Default::default() }
}

fn caller(role: UserRole) -> Caller {
    Caller {
        name: "anna".into(),
        rights: Rights::unlimited(role),
        locked_stacks: Vec::new(),
        branches: Vec::new(),
    }
}

/// The user is an admin, unless the objects name one.
fn snapshot(mut objects: ClusterObjects) -> Snapshot {
    if objects.caller.name.is_empty() {
        objects.caller = caller(UserRole::Admin);
    }
    let (objects, warnings) = (Some(Arc::new(objects)), Some(Arc::new(Ok(Vec::new()))));
    Snapshot { connection: Connection::Live, objects, warnings, ..Default::default() }
}

/// Returns a cluster with `count` objects of each kind, all of which contain [`MARKUP`].
fn cluster_of(count: usize) -> Snapshot {
    let names =
        |prefix: &'static str| (0..count).map(move |number| format!("{prefix}-{number:04}"));
    let route = |host| pb::RouteStatus {
        route: Some(types::Route { host, ..Default::default() }),
        problem: MARKUP.into(),
        ..Default::default()
    };
    let alert = |object| pb::Trouble {
        kind: "service_down".into(),
        object,
        text: MARKUP.into(),
        ..Default::default()
    };
    let event =
        |service| Arc::new(pb::ClusterEvent { service, text: MARKUP.into(), ..Default::default() });
    let objects = ClusterObjects {
        services: names("service").map(|name| service(&name)).collect(),
        workers: names("worker").map(|name| worker(&name)).collect(),
        volumes: names("volume").map(|name| volume(&name, None)).collect(),
        routes: names("host").map(route).collect(),
        alerts: names("service").map(alert).collect(),
        ..Default::default()
    };
    Snapshot { events: Arc::new(names("service").map(event).collect()), ..snapshot(objects) }
}

async fn render(snapshot: &Snapshot, address: &str) -> String {
    let (path, query) = address.split_once('?').unwrap_or((address, ""));
    let url = Url::parse(&format!("/c/test/{path}"), query.as_bytes());
    let context = PageContext::new(Arc::new(cluster()), url, snapshot.clone(), TimeZone::UTC);
    let page = pages::render(&context).await;
    format::finish(layout::banner(&context))
        + &format::finish(layout::content(&context, &page.content))
}

#[tokio::test]
async fn pages_of_a_large_cluster_are_small_and_show_markup_as_text() {
    let pages = [
        "",
        "services",
        "services/service-0001",
        "services/service-0001/settings",
        "services/service-0001/events",
        "stacks/%3Cimg%20src=x%20onerror=alert(1)%3E",
        "routes",
        "volumes/volume-0001",
        "nodes/worker-0000",
        "events",
        "find?q=img",
        "volumes",
        "nodes",
    ];
    for count in [300, 1_000] {
        let snapshot = cluster_of(count);
        for address in pages {
            let html = render(&snapshot, address).await;
            assert!(html.len() < 90_000, "/{address} has {} bytes", html.len());
            assert!(!html.contains("<img"), "/{address}");
            assert!(
                html.contains("&lt;img") || ["volumes", "nodes"].contains(&address),
                "/{address}: {html}"
            );
        }
    }
}

#[tokio::test]
async fn only_admins_see_the_commands_for_servers() {
    use cluster_model::rights::UserRole::{Admin, Operator};
    for role in [Admin, Operator] {
        let html = render(
            &snapshot(ClusterObjects { caller: caller(role), ..Default::default() }),
            "nodes",
        )
        .await;
        assert_eq!(html.contains("automatic rebalancing is off"), role == Admin, "{html}");
    }
}

#[tokio::test]
async fn lists_are_filtered_and_paginated() {
    let snapshot = cluster_of(250);
    let last_page = render(&snapshot, "services?page=99").await;
    assert!(
        last_page.contains("201 to 250 of 250")
            && last_page.contains("service-0249")
            && !last_page.contains("service-0199")
    );
    let filtered = render(&snapshot, "services?q=E-0017").await;
    assert!(filtered.contains("service-0017") && !filtered.contains("service-0018"));
}

#[tokio::test]
async fn all_is_well_only_if_everything_was_read() {
    let healthy = snapshot(ClusterObjects { services: vec![service("web")], ..Default::default() });
    assert!(render(&healthy, "").await.contains("All is well"));
    let failure = || Error::refused("too busy");
    for doubtful in [
        Snapshot { warnings: None, ..healthy.clone() },
        Snapshot { warnings: Some(Arc::new(Err(failure()))), ..healthy.clone() },
        Snapshot { connection: Connection::NoLeader { since_ms: 0 }, ..healthy.clone() },
        snapshot(ClusterObjects { errors: vec![("alerts", failure())], ..Default::default() }),
    ] {
        assert!(!render(&doubtful, "").await.contains("All is well"));
    }
}

#[tokio::test]
async fn actions_are_off_without_a_leader() {
    let live = cluster_of(1);
    assert!(render(&live, "nodes/worker-0000").await.contains("do=drain"));
    let html = render(
        &Snapshot { connection: Connection::NoLeader { since_ms: 50_591_000 }, ..live },
        "nodes/worker-0000",
    )
    .await;
    assert!(html.contains("Shown as of 14:03:11") && !html.contains("do=drain"), "{html}");
}

#[tokio::test]
async fn node_shows_the_loss_of_its_worst_data() {
    let copy = || {
        Some(pb::SecondCopy {
            node: "worker-0001".into(),
            state: "current".into(),
            ..Default::default()
        })
    };
    let now_ms = cluster_client::Clock::default().now_ms();
    let until = |name: &str, minutes: u64| {
        (name.to_owned(), ("worker-0001".to_owned(), now_ms - minutes * 60_000 - 1))
    };
    let copied_until = Arc::new([until("a/1", 2), until("b/1", 7)].into());
    let page = async |volumes| {
        let snapshot = snapshot(ClusterObjects { volumes, ..Default::default() });
        render(&Snapshot { copied_until: Arc::clone(&copied_until), ..snapshot }, "volumes").await
    };
    let mut volumes = vec![volume("a", copy()), volume("b", copy())];
    let html = page(volumes.clone()).await;
    assert!(
        html.contains(
            "worker-0000</a><b>8 minutes</b><small>b/1: its second copy takes over by itself"
        ),
        "{html}"
    );
    assert!(page(vec![volume("c", copy())]).await.contains("worker-0000</a><b>Unknown"));
    volumes[0].parts[0].node_down = true;
    let html = page(volumes).await;
    assert!(
        html.contains("worker-0001</a><b>Everything</b><small>a/1")
            && html.contains("1 volume is unavailable"),
        "{html}"
    );
    let spec = Some(types::VolumeSpec {
        options: [("type".into(), "nfs".into())].into(),
        ..Default::default()
    });
    assert!(
        page(vec![pb::Volume { spec, ..Default::default() }])
            .await
            .contains("The protection of 1 volume is unknown")
    );
}

#[tokio::test]
async fn service_that_waits_for_its_node_needs_a_manual_takeover() {
    let mut service = service("db");
    service.spec.as_mut().unwrap().disconnect =
        Some(types::Disconnect { policy: types::disconnect::Policy::Wait.into(), after_ms: 0 });
    let mut volume =
        volume("data", Some(pb::SecondCopy { state: "current".into(), ..Default::default() }));
    (volume.services, volume.parts[0].node_down) = (vec!["db".into()], true);
    let html = render(
        &snapshot(ClusterObjects {
            services: vec![service],
            volumes: vec![volume],
            ..Default::default()
        }),
        "volumes",
    )
    .await;
    assert!(html.contains("value=off") && !html.contains("takes over by itself"), "{html}");
}

#[tokio::test]
async fn overview_begins_with_whether_visitors_are_served() {
    let heading = async |edit: fn(&mut pb::RouteStatus), warning: Option<(&str, &str)>| {
        let route =
            Some(types::Route { host: "shop.test".into(), path: "/".into(), ..Default::default() });
        let mut route =
            pb::RouteStatus { route, service: "web".into(), ready: 1, ..Default::default() };
        edit(&mut route);
        let objects = ClusterObjects {
            services: vec![service("web")],
            routes: vec![route],
            ..Default::default()
        };
        let warnings = warning.map(|(kind, object)| pb::Warning {
            kind: kind.into(),
            object: object.into(),
            ..Default::default()
        });
        let warnings = Some(Arc::new(Ok(Vec::from_iter(warnings))));
        let html = render(&Snapshot { warnings, ..snapshot(objects) }, "").await;
        html.split_once("</span></h1>").unwrap().0.rsplit('>').next().unwrap().to_owned()
    };
    assert_eq!(heading(|_| {}, None).await, "Visitors are being served");
    assert_eq!(
        heading(|route| (route.ready, route.asleep) = (0, true), None).await,
        "Visitors are being served"
    );
    assert_eq!(heading(|route| route.ready = 0, None).await, "Visitors of shop.test get errors");
    assert_eq!(
        heading(|_| {}, Some(("route_fails", "route shop.test/"))).await,
        "Visitors of shop.test get errors"
    );
    assert_eq!(
        heading(|_| {}, Some(("ingress_failed", "worker w1"))).await,
        "Visitors of shop.test may get errors"
    );
    assert_eq!(
        heading(|route| route.paused = true, None).await,
        "Visitors of shop.test see a maintenance page"
    );
}

#[test]
fn commands_are_code_and_long_advice_needs_a_click() {
    let text = format!(
        "the disk of `a; b` is full; {}run `clusterctl image prune`",
        "to free space, ".repeat(8)
    );
    let html = format::finish(crate::html::prose_with_details(&text));
    assert!(html.starts_with("The disk of <code>a; b</code> is full. <details"), "{html}");
    assert!(html.ends_with("<code>clusterctl image prune</code>.</details>"), "{html}");
}

#[tokio::test]
async fn values_are_concealed_and_stay_out_of_addresses() {
    let html = render(&cluster_of(1), "services/service-0000/settings").await;
    assert_eq!(html.matches("hunter2").count(), 1, "{html}");
    assert!(html.contains("</summary><span><code>hunter2"), "{html}");
}

#[tokio::test]
async fn heading_does_not_claim_an_image_that_no_task_runs() {
    let services = vec![types::Service { outdated: 10, revision: 2, ..service("web") }];
    let html =
        render(&snapshot(ClusterObjects { services, ..Default::default() }), "services/web/events")
            .await;
    assert!(html.contains("10 tasks not updated to registry.example.com/shop/app:1"), "{html}");
}

#[tokio::test]
async fn single_manager_is_slow_and_not_without_a_leader() {
    let cluster =
        pb::GetClusterResponse { managers: vec![Default::default()], ..Default::default() };
    let live = snapshot(ClusterObjects { cluster, ..Default::default() });
    let slow = Snapshot { connection: Connection::NoLeader { since_ms: 0 }, ..live };
    let html = render(&slow, "action?do=drain&target=worker-1").await;
    assert!(html.contains("The manager is slow, so actions") && !html.contains("leader"), "{html}");
}

#[tokio::test]
async fn backup_that_may_be_on_the_node_promises_nothing() {
    let mut volume = volume("data", None);
    let last = Some(pb::Backup::default());
    volume.parts[0].backups =
        Some(pb::PartBackups { last, may_be_on_node: true, ..Default::default() });
    let html = render(
        &snapshot(ClusterObjects { volumes: vec![volume], ..Default::default() }),
        "volumes",
    )
    .await;
    assert!(
        html.contains("<b>Unknown</b><small>data/1: its backups may be on the same server"),
        "{html}"
    );
}
