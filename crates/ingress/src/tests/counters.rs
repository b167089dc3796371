//! The counters of finished requests.

use super::world::{World, route};

#[tokio::test]
async fn requests_are_counted_by_route_for_as_long_as_it_exists() {
    let mut world = World::new().await;
    world.service("web", [route("*.a.test/api"), route("unused.test")]).await;
    world.change_service("down", |service| service.routes = vec![route("down.test")]);
    for host in ["x.a.test", "y.a.test", "down.test", "unknown.test", "other.test"] {
        world.get(host, &format!("/api/{host}")).await;
    }
    let counters = |world: &World| -> Vec<_> {
        let routes = world.ingress.route_requests().into_iter();
        routes.map(|it| format!("{} {} {:?}", it.service, it.route, it.by_class)).collect()
    };
    let (unrouted, web) = ("  [0, 0, 0, 2, 0]", "web *.a.test/api [0, 2, 0, 0, 0]");
    assert_eq!(counters(&world), [unrouted, "down down.test/ [0, 0, 0, 0, 1]", web]);

    world.change_service("web", |service| service.routes[0].compress = true);
    world.change_service("down", |service| service.routes.clear());
    assert_eq!(counters(&world), [unrouted, web]);
}

#[tokio::test]
async fn a_pause_does_not_count_as_server_errors() {
    let mut world = World::new().await;
    world.service("web", [route("a.test")]).await;
    world.change(|config| config.paused = [("a.test".into(), String::new())].into());
    assert_eq!(world.get("a.test", "/").await.outcome(), "503 paused");
    assert_eq!(world.ingress.route_requests(), []);
}
