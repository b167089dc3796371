//! Which route gets a request, and what TLS has to do with it.

use std::sync::Arc;

use super::peer::Peer;
use super::world::{World, route};
use crate::table::Table;
use crate::{Config, Route, Service, Task, Tls, lock};

fn secure(address: &str) -> Route {
    Route { tls: Tls::Required, ..route(address) }
}

#[tokio::test]
async fn the_best_name_wins_and_then_the_longest_path() {
    let mut world = World::new().await;
    world.service("web", [route("a.test"), route("::1"), route("10.0.0.1")]).await;
    world.service("api", [route("a.test/api"), route("only.w.test/api")]).await;
    world.service("deep", [route("a.test/api/v2")]).await;
    world.service("wild", [route("*.w.test")]).await;
    world.service("any", [route("*")]).await;
    let mut client = world.client().await;
    for (host, path, task) in [
        ("a.test", "/", "web"),
        ("A.Test.:8080", "/api", "api"),
        ("a.test:", "/api/", "api"),
        ("a.test", "/apis", "web"),
        ("a.test", "/api?x=/v2", "api"),
        ("a.test", "/api/v2/x", "deep"),
        ("a.test", "//%61pi//v2", "deep"),
        ("a.test", "/api%2Fv2", "web"),
        ("[0:0::1]:80", "/", "web"),
        ("10.0.0.1", "/", "web"),
        ("x.w.test", "/", "wild"),
        ("x.y.w.test", "/", "any"),
        ("w.test", "/", "any"),
    ] {
        let response = client.get(host, path).await;
        assert_eq!(response.header("task"), task, "{host} {path}");
        assert_eq!(
            (response.header("got-host"), response.header("target")),
            (host.into(), path.into())
        );
    }
    assert_eq!(client.get("only.w.test", "/").await.outcome(), "404 no-route");
    assert_eq!(lock(&world.tasks.calls).len(), 5, "connections to tasks are used again");
}

#[test]
fn a_change_of_tasks_leaves_ten_thousand_names_as_they_are() {
    let mut config = Config::default();
    for number in 0..10_000 {
        let host = format!("{number}.test");
        let service = Service { routes: vec![route(&host)], ..Service::default() };
        config.services.insert(number.to_string(), service.into());
        config.certificates.insert(host, Arc::default());
    }
    let old = Table::default().followed_by(config.clone());
    Arc::make_mut(config.services.get_mut("7").unwrap()).tasks.push(Task::default());
    let new = old.followed_by(config.clone());
    assert!(std::ptr::eq(old.routes("7.test", true), new.routes("7.test", true)));
    assert_eq!(new.routes("7.test", true)[0].balancer.size(), 1);

    config.services.remove("8");
    config.certificates.remove("8.test");
    let new = new.followed_by(config);
    assert!(new.routes("8.test", true).is_empty() && new.identity("8.test").is_none());
    assert!(Arc::ptr_eq(old.identity("9.test").unwrap(), new.identity("9.test").unwrap()));
}

#[tokio::test]
async fn an_absolute_target_wins_over_host() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    let response = world.get("b.test", "http://a.test?q").await;
    assert_eq!(
        (response.header("got-host"), response.header("target")),
        ("a.test".into(), "/?q".into())
    );
    assert_eq!(world.get("a.test", "http://me@a.test/").await.status(), 400);
}

#[tokio::test]
async fn strip_removes_the_path_of_the_route() {
    let mut world = World::new().await;
    world.service("api", [Route { strip: true, ..route("a.test/api/v1") }]).await;
    for (path, target) in [
        ("/api/v1", "/"),
        ("/api/v1?a=b", "/?a=b"),
        ("/api/v1/a%2Fb/", "/a%2Fb/"),
        ("//%61pi//v1/x", "/x"),
    ] {
        let response = world.get("a.test", path).await;
        assert_eq!(response.header("target"), target);
        assert_eq!(response.header("got-x-forwarded-prefix"), "/api/v1");
    }
}

#[tokio::test]
async fn nothing_goes_out_in_clear() {
    let mut world = World::new().await;
    world.service("web", [secure("a.test")]).await;
    assert_eq!(world.get("a.test", "/").await.outcome(), "503 no-certificate");
    world.certify(&["a.test"]);
    let response = world.get("a.test:80", "/x?y").await;
    assert_eq!(
        (response.status(), response.header("location")),
        (308, "https://a.test/x?y".into())
    );
    let forged = world.ask("GET / HTTP/1.1\nHost: a.test\nX-Forwarded-Proto: https\n\n").await;
    assert_eq!(forged.status(), 308);
    assert!(lock(&world.tasks.calls).is_empty());

    let response = world.tls_client("a.test").await.get("a.test", "/").await;
    assert_eq!(response.header("got-x-forwarded-proto"), "https");
    assert_eq!(response.header("got-x-forwarded-port"), "443");
}

#[tokio::test]
async fn redirect_routes_keep_path_and_query() {
    let mut world = World::new().await;
    let to = |target: &str, route| Route { redirect: Some(target.into()), ..route };
    let routes =
        [to("a.test", secure("www.a.test")), to("b.test", route("www.b.test")), route("b.test")];
    world.service("web", routes).await;
    world.certify(&["a.test", "www.a.test", "www.b.test"]);
    assert_eq!(world.get("www.a.test", "/x?y").await.header("location"), "https://a.test/x?y");
    assert_eq!(world.get("www.b.test", "/").await.header("location"), "http://b.test/");
    let response = world.tls_client("www.b.test").await.get("www.b.test", "/").await;
    assert_eq!((response.status(), response.header("location")), (308, "http://b.test/".into()));
}

#[tokio::test]
async fn challenges_come_before_everything() {
    let mut world = World::new().await;
    let locked = Route { allow: vec!["10.0.0.0/8".parse().unwrap()], ..secure("a.test") };
    world.service("web", [locked, route("plain.test")]).await;
    world.change(|config| {
        config.challenges.insert("token".into(), "token.thumb".into());
        config.paused.insert("a.test".into(), String::new());
    });
    for host in ["a.test", "plain.test", "unknown.test"] {
        assert_eq!(
            world.get(host, "/.well-known/acme-challenge/token").await.text(),
            "token.thumb"
        );
    }
    let other = "/.well-known/acme-challenge/other";
    assert_eq!(world.get("a.test", other).await.outcome(), "404 no-challenge");
    assert_eq!(world.get("plain.test", other).await.header("task"), "web");
}

#[tokio::test]
async fn a_connection_serves_the_names_of_its_certificate() {
    let mut world = World::new().await;
    world
        .service("web", ["a.test", "b.test", "c.test", "x.w.test", "127.0.0.1", "*"].map(secure))
        .await;
    world.certify(&["a.test", "b.test"]);
    world.certify(&["c.test"]);
    world.certify(&["*.w.test"]);
    for name in ["unknown.test", "x.y.w.test", "127.0.0.1"] {
        let refusal = world.tls(name, "http/1.1").await.unwrap_err().to_string();
        assert!(refusal.contains("UnrecognisedName"), "{refusal}");
    }
    let mut client = world.tls_client("a.test").await;
    assert_eq!(client.get("b.test", "/").await.outcome(), "200");
    assert_eq!(client.get("c.test", "/").await.outcome(), "421 wrong-certificate");
    let mut client = world.tls_client("y.w.test").await;
    assert_eq!(client.get("x.w.test", "/").await.outcome(), "200");
    assert_eq!(
        client.get("y.w.test", "/").await.outcome(),
        "404 no-route",
        "`*` is for plain HTTP"
    );

    world.certify(&["127.0.0.1"]);
    assert_eq!(world.tls_client("127.0.0.1").await.get("127.0.0.1", "/").await.outcome(), "200");
    let mut plain = Peer::new(tokio::net::TcpStream::connect(world.https).await.unwrap());
    assert_eq!(plain.get("a.test", "/").await.outcome(), "400 bad-request");
}

#[tokio::test]
async fn a_renewal_serves_new_connections_and_keeps_old_ones() {
    let mut world = World::new().await;
    world.service("web", [secure("a.test")]).await;
    world.certify(&["a.test"]);
    let mut old = world.tls_client("a.test").await;
    world.certify(&["a.test"]);
    assert_eq!(world.tls_client("a.test").await.get("a.test", "/").await.status(), 200);
    assert_eq!(old.get("a.test", "/").await.status(), 200);

    let foreign_key = rcgen::KeyPair::generate().unwrap().serialize_pem();
    world.change(|it| {
        Arc::make_mut(it.certificates.get_mut("a.test").unwrap()).key_pem = foreign_key
    });
    assert!(world.tls("a.test", "http/1.1").await.is_err());
    assert_eq!(world.get("a.test", "/").await.outcome(), "503 no-certificate");
}

#[tokio::test]
async fn strip_holds_for_redirects_too() {
    let mut world = World::new().await;
    let moved = Route { strip: true, redirect: Some("b.test".into()), ..route("a.test/docs") };
    world.service("web", [moved]).await;
    for (path, location) in [("/docs", "http://b.test/"), ("/docs/x?y", "http://b.test/x?y")] {
        assert_eq!(world.get("a.test", path).await.header("location"), location);
    }
}

#[tokio::test]
async fn the_challenge_of_a_task_reaches_it_through_the_redirect() {
    let mut world = World::new().await;
    world.service("mail", [secure("a.test")]).await;
    world.certify(&["a.test"]);
    let path = "/.well-known/acme-challenge/abc";
    assert_eq!(world.get("a.test", path).await.header("location"), format!("https://a.test{path}"));
    assert_eq!(world.tls_client("a.test").await.get("a.test", path).await.header("task"), "mail");
}
