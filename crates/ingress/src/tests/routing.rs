//! Tests of route matching, redirects and certificate selection.

use std::sync::Arc;

use super::fixture::{TestProxy, route};
use super::peer::RawPeer;
use crate::table::RoutingTable;
use crate::{ProxyConfig, Route, ServiceConfig, TaskConfig, TlsMode, lock};

fn https_route(address: &str) -> Route {
    Route { tls: TlsMode::Required, ..route(address) }
}

#[tokio::test]
async fn most_specific_host_then_longest_path_wins() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test"), route("::1"), route("10.0.0.1")]).await;
    proxy.add_echo_service("api", [route("a.test/api"), route("only.w.test/api")]).await;
    proxy.add_echo_service("deep", [route("a.test/api/v2")]).await;
    proxy.add_echo_service("wild", [route("*.w.test")]).await;
    proxy.add_echo_service("any", [route("*")]).await;
    let mut client = proxy.client().await;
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
    assert_eq!(client.get("only.w.test", "/").await.status_and_reason(), "404 no-route");
    assert_eq!(lock(&proxy.backends.connect_attempts).len(), 5, "connections to tasks are reused");
}

#[test]
fn task_change_reuses_route_and_certificate_indexes() {
    let mut config = ProxyConfig::default();
    for number in 0..10_000 {
        let host = format!("{number}.test");
        let service = ServiceConfig { routes: vec![route(&host)], ..ServiceConfig::default() };
        config.services.insert(number.to_string(), service.into());
        config.certificates.insert(host, Arc::default());
    }
    let old = RoutingTable::default().rebuild(config.clone());
    Arc::make_mut(config.services.get_mut("7").unwrap()).tasks.push(TaskConfig::default());
    let new = old.rebuild(config.clone());
    assert!(std::ptr::eq(old.routes("7.test", true), new.routes("7.test", true)));
    assert_eq!(new.routes("7.test", true)[0].balancer.task_count(), 1);

    config.services.remove("8");
    config.certificates.remove("8.test");
    let new = new.rebuild(config);
    assert!(new.routes("8.test", true).is_empty() && new.tls_identity("8.test").is_none());
    assert!(Arc::ptr_eq(old.tls_identity("9.test").unwrap(), new.tls_identity("9.test").unwrap()));
}

#[tokio::test]
async fn absolute_target_overrides_host_header() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let response = proxy.get("b.test", "http://a.test?q").await;
    assert_eq!(
        (response.header("got-host"), response.header("target")),
        ("a.test".into(), "/?q".into())
    );
    assert_eq!(proxy.get("a.test", "http://me@a.test/").await.status(), 400);
}

#[tokio::test]
async fn strip_removes_the_route_prefix() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("api", [Route { strip: true, ..route("a.test/api/v1") }]).await;
    for (path, target) in [
        ("/api/v1", "/"),
        ("/api/v1?a=b", "/?a=b"),
        ("/api/v1/a%2Fb/", "/a%2Fb/"),
        ("//%61pi//v1/x", "/x"),
    ] {
        let response = proxy.get("a.test", path).await;
        assert_eq!(response.header("target"), target);
        assert_eq!(response.header("got-x-forwarded-prefix"), "/api/v1");
    }
}

#[tokio::test]
async fn tls_route_is_never_served_over_http() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [https_route("a.test")]).await;
    assert_eq!(proxy.get("a.test", "/").await.status_and_reason(), "503 no-certificate");
    proxy.add_certificate(&["a.test"]);
    let response = proxy.get("a.test:80", "/x?y").await;
    assert_eq!(
        (response.status(), response.header("location")),
        (308, "https://a.test/x?y".into())
    );
    let forged =
        proxy.round_trip("GET / HTTP/1.1\nHost: a.test\nX-Forwarded-Proto: https\n\n").await;
    assert_eq!(forged.status(), 308);
    assert!(lock(&proxy.backends.connect_attempts).is_empty());

    let response = proxy.tls_client("a.test").await.get("a.test", "/").await;
    assert_eq!(response.header("got-x-forwarded-proto"), "https");
    assert_eq!(response.header("got-x-forwarded-port"), "443");
}

#[tokio::test]
async fn redirect_routes_keep_path_and_query() {
    let mut proxy = TestProxy::new().await;
    let redirect_to = |target: &str, route| Route { redirect: Some(target.into()), ..route };
    let routes = [
        redirect_to("a.test", https_route("www.a.test")),
        redirect_to("b.test", route("www.b.test")),
        route("b.test"),
    ];
    proxy.add_echo_service("web", routes).await;
    proxy.add_certificate(&["a.test", "www.a.test", "www.b.test"]);
    assert_eq!(proxy.get("www.a.test", "/x?y").await.header("location"), "https://a.test/x?y");
    assert_eq!(proxy.get("www.b.test", "/").await.header("location"), "http://b.test/");
    let response = proxy.tls_client("www.b.test").await.get("www.b.test", "/").await;
    assert_eq!((response.status(), response.header("location")), (308, "http://b.test/".into()));
}

#[tokio::test]
async fn acme_challenges_bypass_routing_and_access_rules() {
    let mut proxy = TestProxy::new().await;
    let restricted = Route { allow: vec!["10.0.0.0/8".parse().unwrap()], ..https_route("a.test") };
    proxy.add_echo_service("web", [restricted, route("plain.test")]).await;
    proxy.update_config(|config| {
        config.challenges.insert("token".into(), "token.thumb".into());
        config.paused.insert("a.test".into(), String::new());
    });
    for host in ["a.test", "plain.test", "unknown.test"] {
        assert_eq!(
            proxy.get(host, "/.well-known/acme-challenge/token").await.text(),
            "token.thumb"
        );
    }
    let unknown_challenge = "/.well-known/acme-challenge/other";
    assert_eq!(
        proxy.get("a.test", unknown_challenge).await.status_and_reason(),
        "404 no-challenge"
    );
    assert_eq!(proxy.get("plain.test", unknown_challenge).await.header("task"), "web");
}

#[tokio::test]
async fn connection_serves_only_its_certificate_names() {
    let mut proxy = TestProxy::new().await;
    proxy
        .add_echo_service(
            "web",
            ["a.test", "b.test", "c.test", "x.w.test", "127.0.0.1", "*"].map(https_route),
        )
        .await;
    proxy.add_certificate(&["a.test", "b.test"]);
    proxy.add_certificate(&["c.test"]);
    proxy.add_certificate(&["*.w.test"]);
    for name in ["unknown.test", "x.y.w.test", "127.0.0.1"] {
        let error = proxy.connect_tls(name, "http/1.1").await.unwrap_err().to_string();
        assert!(error.contains("UnrecognisedName"), "{error}");
    }
    let mut client = proxy.tls_client("a.test").await;
    assert_eq!(client.get("b.test", "/").await.status_and_reason(), "200");
    assert_eq!(client.get("c.test", "/").await.status_and_reason(), "421 wrong-certificate");
    let mut client = proxy.tls_client("y.w.test").await;
    assert_eq!(client.get("x.w.test", "/").await.status_and_reason(), "200");
    assert_eq!(
        client.get("y.w.test", "/").await.status_and_reason(),
        "404 no-route",
        "`*` is for plain HTTP"
    );

    proxy.add_certificate(&["127.0.0.1"]);
    assert_eq!(
        proxy.tls_client("127.0.0.1").await.get("127.0.0.1", "/").await.status_and_reason(),
        "200"
    );
    let mut plain = RawPeer::new(tokio::net::TcpStream::connect(proxy.https).await.unwrap());
    assert_eq!(plain.get("a.test", "/").await.status_and_reason(), "400 bad-request");
}

#[tokio::test]
async fn certificate_renewal_keeps_old_connections() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [https_route("a.test")]).await;
    proxy.add_certificate(&["a.test"]);
    let mut old_client = proxy.tls_client("a.test").await;
    proxy.add_certificate(&["a.test"]);
    assert_eq!(proxy.tls_client("a.test").await.get("a.test", "/").await.status(), 200);
    assert_eq!(old_client.get("a.test", "/").await.status(), 200);

    let mismatched_key = rcgen::KeyPair::generate().unwrap().serialize_pem();
    proxy.update_config(|config| {
        Arc::make_mut(config.certificates.get_mut("a.test").unwrap()).key_pem = mismatched_key
    });
    assert!(proxy.connect_tls("a.test", "http/1.1").await.is_err());
    assert_eq!(proxy.get("a.test", "/").await.status_and_reason(), "503 no-certificate");
}

#[tokio::test]
async fn strip_also_applies_to_redirects() {
    let mut proxy = TestProxy::new().await;
    let moved = Route { strip: true, redirect: Some("b.test".into()), ..route("a.test/docs") };
    proxy.add_echo_service("web", [moved]).await;
    for (path, location) in [
        ("/docs", "http://b.test/"),
        ("/docs/x?y", "http://b.test/x?y"),
        ("/docs/é?ü", "http://b.test/é?ü"),
    ] {
        assert_eq!(proxy.get("a.test", path).await.header("location"), location);
    }
}

#[tokio::test]
async fn unknown_acme_challenge_reaches_task_via_redirect() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("mail", [https_route("a.test")]).await;
    proxy.add_certificate(&["a.test"]);
    let path = "/.well-known/acme-challenge/abc";
    assert_eq!(proxy.get("a.test", path).await.header("location"), format!("https://a.test{path}"));
    assert_eq!(proxy.tls_client("a.test").await.get("a.test", path).await.header("task"), "mail");
}
