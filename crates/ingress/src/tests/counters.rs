//! Tests of the per-route request counters.

use super::fixture::{TestProxy, route};

#[tokio::test]
async fn requests_are_counted_until_route_is_removed() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("*.a.test/api"), route("unused.test")]).await;
    proxy.update_service("down", |service| service.routes = vec![route("down.test")]);
    for host in ["x.a.test", "y.a.test", "down.test", "unknown.test", "other.test"] {
        proxy.get(host, &format!("/api/{host}")).await;
    }
    let counters = |proxy: &TestProxy| -> Vec<_> {
        let routes = proxy.ingress.request_counts_by_route().into_iter();
        routes.map(|row| format!("{} {} {:?}", row.service, row.route, row.by_class)).collect()
    };
    let (unrouted, web) = ("  [0, 0, 0, 2, 0]", "web *.a.test/api [0, 2, 0, 0, 0]");
    assert_eq!(counters(&proxy), [unrouted, "down down.test/ [0, 0, 0, 0, 1]", web]);

    proxy.update_service("web", |service| service.routes[0].compress = true);
    proxy.update_service("down", |service| service.routes.clear());
    assert_eq!(counters(&proxy), [unrouted, web]);
}

#[tokio::test]
async fn paused_responses_are_not_counted() {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    proxy.update_config(|config| config.paused = [("a.test".into(), String::new())].into());
    assert_eq!(proxy.get("a.test", "/").await.status_and_reason(), "503 paused");
    assert_eq!(proxy.ingress.request_counts_by_route(), []);
}
