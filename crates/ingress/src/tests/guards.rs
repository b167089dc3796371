//! Who may pass: `auth`, `allow`, pauses and the deploy hook.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest;

use super::GET;
use super::peer::Peer;
use super::world::{World, route};
use crate::limits::Limits;
use crate::{Deploy, Route, Tls, lock};

/// Made by Apache's `htpasswd` with `-m`, `-s` and `-B -C 4`.
const USERS: [&str; 4] = [
    "ann:$apr1$flT6MG56$vJHO.9qQ.k/nEIQour3Wt/",
    "long:$apr1$wAp5XK4T$t45lFimjABEFBRRaKstFs/",
    "sam:{SHA}XyRLaTIb/WCdo8CuWc58gPVHl68=",
    "bob:$2y$04$X6WgzBTTERSS989nRyCH5eU4VL.N93iOv0FoJoiMaA8MayOgeehK.",
];

fn locked(address: &str) -> Route {
    Route { auth: USERS.map(String::from).into(), ..route(address) }
}

async fn log_in(world: &World, credentials: &str) -> u16 {
    let encoded = STANDARD.encode(credentials);
    world
        .ask(&format!("GET / HTTP/1.1\nHost: a.test\nAuthorization: basic {encoded}\n\n"))
        .await
        .status()
}

#[tokio::test]
async fn each_hash_of_htpasswd_takes_its_password_only() {
    let mut world = World::new().await;
    world.service("web", [locked("a.test")]).await;
    let response = world.ask(GET).await;
    assert_eq!(response.outcome(), "401 login-required");
    assert!(response.header("www-authenticate").starts_with("Basic realm=\"a.test\""));
    for right in [
        "ann:open sesame",
        "long:a password of more than sixteen bytes: é",
        "sam:pa:ss",
        "bob:secret",
    ] {
        // The second round is answered from memory.
        for _ in 0..2 {
            assert_eq!(log_in(&world, right).await, 200, "{right}");
            assert_eq!(log_in(&world, &format!("{right}x")).await, 401, "{right}");
        }
    }
    for wrong in ["nobody:open sesame", "bob:open sesame", "ann:", "ann", ":"] {
        assert_eq!(log_in(&world, wrong).await, 401, "{wrong}");
    }
    world.change_service("web", |service| service.routes[0].auth = vec!["bob:secret".into()]);
    assert_eq!(log_in(&world, "bob:secret").await, 401, "no hash, and nothing remembered");
}

#[tokio::test]
async fn no_spelling_of_a_path_gets_around_its_guard() {
    let mut world = World::new().await;
    world
        .service("web", [route("a.test"), locked("a.test/admin"), route("a.test/admin/open")])
        .await;
    let guarded = "/admin //admin /%61dmin /ADMIN/x /admin;x/y /;x/admin /admin%2Fx /%2fadmin /admin\\x /%5Cadmin \
                   //host/admin /admin//open /admin/%6Fpen /admin/OPEN /admin/open;x /admin%2Fopen /admin#x";
    let refused = "/x/../admin /./admin /x/%2e%2E/admin /x/.%2e /admin/open/..;/x /x/..%2Fadmin /x/..\\admin \
                   /admin%00 /%zz /% /x/..";
    let open =
        "/ /admins /x/admin /admin/open /admin/open/A%20b;c//d /.hidden /a..b /... /a%2Fb /100%25";
    for (paths, status) in [(guarded, 401), (refused, 400), (open, 200)] {
        for path in paths.split(' ') {
            assert_eq!(world.get("a.test", path).await.status(), status, "{path}");
        }
    }
}

#[tokio::test]
async fn allow_believes_only_trusted_proxies() {
    let mut world = World::new().await;
    let allow = vec!["192.0.2.0/24".parse().unwrap()];
    world.service("web", [Route { allow, ..route("a.test") }]).await;
    let from = |hops: &str| format!("GET / HTTP/1.1\nHost: a.test\nX-Forwarded-For: {hops}\n\n");
    assert_eq!(world.ask(&from("192.0.2.1")).await.outcome(), "403 not-allowed");
    world.change(|it| {
        it.trusted_proxies = ["127.0.0.1/32", "10.0.0.0/8"].map(|it| it.parse().unwrap()).into()
    });
    for (hops, status) in [
        ("192.0.2.1", 200),
        ("198.51.100.1, 192.0.2.1:5000, 10.1.1.1", 200),
        ("::ffff:192.0.2.1", 200),
        ("192.0.2.1, 198.51.100.1", 403),
        ("192.0.2.1\nX-Forwarded-For: 198.51.100.1", 403),
        ("192.0.2.1, unknown", 403),
    ] {
        assert_eq!(world.ask(&from(hops)).await.status(), status, "{hops}");
    }
}

#[tokio::test]
async fn a_paused_host_says_its_message() {
    let mut world = World::new().await;
    world.service("web", [route("*.w.test"), route("a.w.test")]).await;
    world.change(|config| config.paused = [("*.w.test".into(), "Back at 10.".into())].into());
    let response = world.get("b.w.test", "/").await;
    assert_eq!((response.outcome(), response.text()), ("503 paused".into(), "Back at 10.\n"));
    assert_eq!(world.get("a.w.test", "/").await.status(), 200);
    world.change(|config| config.paused.clear());
    assert_eq!(world.get("b.w.test", "/").await.status(), 200);
}

#[tokio::test]
async fn the_hook_needs_its_key_and_nothing_else() {
    let mut world = World::new().await;
    world.service("front", [route("a.test"), route("b.test")]).await;
    world.change_service("api", |service| {
        let office = Route { allow: vec!["10.0.0.0/8".parse().unwrap()], ..route("office.test") };
        service.routes = vec![Route { tls: Tls::Required, ..locked("a.test/api") }, office];
        service.hook_digest = Some(hex::encode(digest::digest(&digest::SHA256, b"key")));
    });
    world.certify(&["a.test"]);
    world.change(|config| config.paused = [("a.test".into(), String::new())].into());
    let call = |host: &str, rest: &str| {
        format!("POST /.well-known/cluster/{rest} HTTP/1.1\nHost: {host}\n\n")
    };

    assert_eq!(world.ask(&call("a.test", "key")).await.outcome(), "403 hook-in-clear");
    assert_eq!(world.ask(&call("office.test", "key")).await.outcome(), "403 not-allowed");
    assert_eq!(world.ask(&call("b.test", "key")).await.outcome(), "404 no-hook");
    for (rest, status) in [
        ("wrong", 404),
        ("", 404),
        ("key?tag=", 400),
        ("key?tag=a/b:c", 400),
        ("key?tag=-x", 400),
        ("key?tag=1&tag=2", 400),
        ("key?tga=1", 400),
        ("key?wait=soon", 400),
        ("key?wait=3601", 400),
    ] {
        assert_eq!(
            world.tls_client("a.test").await.ask(&call("a.test", rest)).await.status(),
            status,
            "{rest}"
        );
    }
    let response = world.tls_client("a.test").await.get("a.test", "/.well-known/cluster/key").await;
    assert_eq!((response.status(), response.header("allow")), (405, "POST".into()));
    assert!(lock(&world.tasks.deploys).is_empty());

    let response =
        world.tls_client("a.test").await.ask(&call("a.test", "key?tag=1.4.2&wait=120")).await;
    assert_eq!((response.status(), response.text()), (202, r#"{"revision":2}"#));
    let (tag, wait) = (Some("1.4.2".into()), Some(Duration::from_secs(120)));
    assert!(
        *lock(&world.tasks.deploys)
            == [Deploy { service_id: "api".into(), key: "key".into(), tag, wait }]
    );
}

#[tokio::test]
async fn no_escaped_slash_hides_a_guarded_path() {
    let mut world = World::new().await;
    world.service("web", [route("a.test"), locked("a.test/api/admin")]).await;
    // Tomcat drops parameters before it decodes, so each of these is /api/admin to it.
    for path in ["/api;a%2Fb/admin", "/;%5Cb/api/%61dmin/x", "/api;a\\b/admin;c"] {
        assert_eq!(world.get("a.test", path).await.status(), 401, "{path}");
    }
    // And this to a URL parser, which sees a user and a host.
    assert_eq!(world.get("a.test", "//a%2Fb@c/api/admin").await.status(), 401);
    assert_eq!(world.get("a.test", "/api;a%2Fb/other").await.status(), 200);
}

#[tokio::test]
async fn no_unchecked_user_comes_along_with_a_login() {
    let mut world = World::new().await;
    world.service("web", [locked("a.test")]).await;
    let line = |credentials| format!("Authorization: Basic {}\n", STANDARD.encode(credentials));
    let both = format!("GET / HTTP/1.1\nHost: a.test\n{}{}\n", line("bob:secret"), line("ann:"));
    assert_eq!(world.ask(&both).await.status(), 401);
}

#[tokio::test]
async fn a_local_task_has_the_address_of_its_node() {
    let source = [127, 0, 0, 2].into();
    let options = crate::Options { local_tasks_address: Some(source), ..Default::default() };
    let mut world = World::with(options, Limits::default()).await;
    world.service("web", [route("a.test")]).await;
    for (node, allowed, trusted, visitor) in [
        ("127.0.0.1", "127.0.0.1/32", "192.0.2.1/32", "127.0.0.1"),
        ("127.0.0.1", "127.0.0.2/32", "192.0.2.1/32", "127.0.0.1"),
        ("127.0.0.1", "127.0.0.3/32", "192.0.2.1/32", ""),
        ("127.0.0.1", "0.0.0.0/0", "127.0.0.1/32", "127.0.0.1"),
        ("127.0.0.1", "0.0.0.0/0", "127.0.0.2/32", "203.0.113.9"),
        ("127.0.0.1", "127.0.0.2/32", "127.0.0.2/32", ""),
        // The task calls another interface of its node.
        ("127.0.0.3", "127.0.0.1/32", "192.0.2.1/32", ""),
        ("127.0.0.3", "127.0.0.3/32", "192.0.2.1/32", ""),
        // No other node serves routes.
        ("", "127.0.0.1/32", "192.0.2.1/32", ""),
        ("", "127.0.0.2/32", "192.0.2.1/32", "127.0.0.2"),
    ] {
        world.change(|config| config.node_address = node.parse().ok());
        world.change_service("web", |it| it.routes[0].allow = vec![allowed.parse().unwrap()]);
        world.change(|config| config.trusted_proxies = vec![trusted.parse().unwrap()]);
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((source, 0).into()).unwrap();
        let mut client = Peer::new(socket.connect(world.http).await.unwrap());
        let response =
            client.ask("GET / HTTP/1.1\nHost: a.test\nX-Forwarded-For: 203.0.113.9\n\n").await;
        assert_eq!(response.header("got-x-real-ip"), visitor, "{node} {allowed} {trusted}");
    }
}
