//! Tests of forward authentication. The scripted responses follow Authelia's documentation.

use std::time::Duration;

use super::fixture::{ScriptedTask, TestProxy, route};
use super::peer::HttpMessage;
use super::{GET, POST};
use crate::{ForwardAuth, Route};

const ACCEPTED: &str = "HTTP/1.1 200 OK\nRemote-User: ann\nRemote-Email: a@a.test\nConnection: close\nContent-Length: 2\n\nOK";

/// Protects `a.test` and `b.test/admin` as the managers do, and leaves the rest of `b.test` open.
async fn protect(proxy: &mut TestProxy) -> ScriptedTask {
    let headers = vec!["remote-user".into(), "remote-groups".into()];
    let auth = ForwardAuth {
        service: "sso".into(),
        port: 0,
        path: "/verify?rd=x".into(),
        headers,
        cookies: vec!["session".into()],
    };
    let placeholder =
        |address| Route { allow: vec!["0.0.0.0/32".parse().unwrap()], ..route(address) };
    proxy
        .add_echo_service(
            "web",
            [placeholder("a.test"), placeholder("b.test/admin"), route("b.test")],
        )
        .await;
    proxy.update_service("web", |service| {
        let protected = |address| Route { forward_auth: Some(auth.clone()), ..route(address) };
        service.forward_auth_routes = vec![protected("a.test"), protected("b.test/admin")];
    });
    proxy.add_scripted_service("sso", [route("login.test")]).await
}

/// Returns the authentication request, and the client's response after this verdict.
async fn exchange(
    proxy: &TestProxy,
    sso: &ScriptedTask,
    request: &str,
    verdict: &str,
) -> (HttpMessage, HttpMessage) {
    let mut client = proxy.client().await;
    client.send(request).await;
    let mut connection = sso.accept().await;
    let asked = connection.read_head().await;
    connection.send(verdict).await;
    (asked, client.read_message().await)
}

#[tokio::test]
async fn the_service_sees_the_real_request_and_the_task_only_verified_headers() {
    let mut proxy = TestProxy::new().await;
    let sso = protect(&mut proxy).await;
    proxy.update_config(|config| config.trusted_proxies = vec!["127.0.0.1/32".parse().unwrap()]);
    let request = "POST /x?y=1 HTTP/1.1\nHost: A.test.\nCookie: s=1\nContent-Length: 2\nRemote-User: root\nRemote_Groups: root\n\
                   Connection: remote-user\nX-Forwarded-Host: open.test\nX-Forwarded-Uri: /public\nX-Forwarded-Method: OPTIONS\n\
                   X-Forwarded-For: 10.0.0.1, 192.0.2.7\nX-Original-URL: https://open.test/\n\nhi";
    let (asked, response) = exchange(&proxy, &sso, request, ACCEPTED).await;
    assert_eq!(asked.start_line, "GET /verify?rd=x HTTP/1.1");
    for (name, expected) in [
        ("x-forwarded-method", "POST"),
        ("x-forwarded-proto", "http"),
        ("x-forwarded-host", "a.test"),
        ("x-forwarded-uri", "/x?y=1"),
        ("x-forwarded-for", "192.0.2.7"),
        ("cookie", "s=1"),
        ("x-original-url", ""),
        ("remote-user", ""),
        ("content-length", ""),
    ] {
        assert_eq!(asked.header(name), expected, "{name}");
    }
    let received = ["got-remote-user", "got-remote_groups", "got-remote-email"]
        .map(|name| response.header(name));
    assert_eq!((response.text(), received), ("hi", ["ann", "", ""].map(String::from)));
}

#[tokio::test]
async fn the_service_sees_a_target_with_utf8() {
    let mut proxy = TestProxy::new().await;
    let sso = protect(&mut proxy).await;
    let (asked, response) =
        exchange(&proxy, &sso, "GET /é?q=ü HTTP/1.1\nHost: a.test\n\n", ACCEPTED).await;
    assert_eq!((asked.header("x-forwarded-uri").as_str(), response.status()), ("/é?q=ü", 200));
}

#[tokio::test]
async fn verified_headers_do_not_reach_another_service() {
    let mut proxy = TestProxy::new().await;
    let sso = protect(&mut proxy).await;
    proxy.update_service("web", |service| drop(service.routes.pop()));
    proxy.add_echo_service("other", [route("b.test")]).await;
    let (_, response) =
        exchange(&proxy, &sso, "GET /Admin HTTP/1.1\nHost: b.test\n\n", ACCEPTED).await;
    assert_eq!((response.status(), response.header("got-remote-user").as_str()), (200, ""));
}

#[tokio::test]
async fn a_refusal_reaches_the_client_unchanged() {
    let mut proxy = TestProxy::new().await;
    let sso = protect(&mut proxy).await;
    let verdict = "HTTP/1.1 302 Found\nLocation: https://login.test/\nSet-Cookie: a=1\nConnection: close\n\
                   Transfer-Encoding: chunked\n\n5\nFound\n0\n\n";
    for request in [POST, "GET //Admin;x HTTP/1.1\nHost: b.test\n\n"] {
        let (_, response) = exchange(&proxy, &sso, request, verdict).await;
        assert_eq!((response.status(), response.text()), (302, "Found"));
        assert_eq!(
            [response.header("location"), response.header("set-cookie")],
            ["https://login.test/", "a=1"]
        );
    }
}

#[tokio::test]
async fn an_open_route_of_the_service_passes_no_identity_header() {
    let mut proxy = TestProxy::new().await;
    protect(&mut proxy).await;
    let response = proxy.round_trip("GET / HTTP/1.1\nHost: b.test\nRemote-User: root\n\n").await;
    assert_eq!((response.status(), response.header("got-remote-user").as_str()), (200, ""));
}

#[tokio::test]
async fn no_request_passes_without_a_complete_verdict() {
    let mut proxy =
        TestProxy::with_limits(|limits| limits.auth_timeout = Duration::from_millis(50)).await;
    let sso = protect(&mut proxy).await;
    for verdict in
        ["", "nonsense\n\n", "HTTP/1.1 200 OK\nContent-Length: 9\n\n", super::UPGRADE_RESPONSE]
    {
        let (_, response) = exchange(&proxy, &sso, GET, verdict).await;
        assert_eq!(response.status_and_reason(), "503 auth-unavailable", "{verdict}");
    }
    proxy.update_service("sso", |service| {
        service.routes.push(Route { port: 81, ..route("other.test") })
    });
    assert_eq!(
        proxy.round_trip(GET).await.status_and_reason(),
        "503 auth-unavailable",
        "the port is ambiguous"
    );
    proxy.update_config(|config| drop(config.services.remove("sso")));
    assert_eq!(proxy.round_trip(GET).await.status_and_reason(), "503 auth-unavailable");
    assert!(!crate::lock(&proxy.backends.connect_attempts).contains(&"web".to_owned()));
}

#[tokio::test]
async fn only_the_listed_cookies_reach_the_client() {
    let mut proxy = TestProxy::new().await;
    let sso = protect(&mut proxy).await;
    let verdict = "HTTP/1.1 204 No Content\nSet-Cookie: other=1\nSet-Cookie: session=new; Path=/\nSet-Cookie: Session=2\n\n";
    let (_, response) = exchange(&proxy, &sso, GET, verdict).await;
    assert_eq!(response.header("set-cookie"), "session=new; Path=/");
}
