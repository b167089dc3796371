//! Which service gets a request, what it sees of it, and what ingress answers by itself.

use std::collections::BTreeSet;

use cluster_lab::Place;
use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::image::{Image, load_busybox};
use cluster_tests::{Cluster, released, until};
use serde_json::Value;

use super::visitor::Visitor;
use super::{Pair, create, file, listed};
use crate::upgrades::ids;

/// The client's address in every lab.
const CLIENT: &str = "10.77.0.2";
/// `htpasswd -nbB anna secret`
const LOGIN: &str = "anna:$2y$05$vV.DkkL61N6XKuLi1FyfnuOAeCU.gi5iFpi8ll797EKcnE0MuaybG";

#[test]
fn requests_reach_the_service_of_their_host_and_path() {
    let cluster = Cluster::up("routes", 1, 2);
    a_published_port_80_keeps_routes_out(&cluster);
    create(&cluster, "web", &["--replicas", "2", "--route", "app.test"]);
    let visitor = Visitor::of(&cluster);
    for visitor in visitor.everywhere() {
        visitor.awaits(200, "https://app.test/");
        let moved = visitor.gets(308, "http://app.test/a?b=c", &[]);
        assert_eq!(moved.header("location"), Some("https://app.test/a?b=c"));
    }
    what_is_taken_is_refused_with_its_owner(&cluster);
    the_longest_path_wins_by_whole_segments(&cluster, &visitor);
    errors_say_why(&cluster, &visitor);
    keys_of_routes_take_effect_and_replace_no_task(&cluster, &visitor);
    an_uploaded_certificate_is_served(&cluster);
    a_paused_host_shows_the_message(&cluster, &visitor);
    the_access_log_has_the_requests_of_all_workers(&cluster, &visitor);
    only_trusted_proxies_name_the_visitor(&cluster, &visitor);
}

fn a_published_port_80_keeps_routes_out(cluster: &Cluster) {
    create(cluster, "squatter", &["--replicas", "0", "--publish", "80:80"]);
    let routed = ["service", "create", "--name", "web", "--route", "app.test", "web:1"];
    cluster.bad(1, &["E0104", "80", "squatter"], &routed);
    cluster.good(&["service", "rm", "squatter"]);
}

fn what_is_taken_is_refused_with_its_owner(cluster: &Cluster) {
    let second = |options: [&'static str; 2]| {
        [&["service", "create", "--name", "second"][..], &options, &["web:1"]].concat()
    };
    cluster.bad(1, &["app.test", "`web`"], &second(["--route", "APP.test"]));
    cluster.bad(1, &["E0104", "app.test", "`web`"], &second(["--publish", "443:80"]));
    cluster.bad(1, &["second"], &["service", "inspect", "second"]);
}

fn the_longest_path_wins_by_whole_segments(cluster: &Cluster, visitor: &Visitor) {
    // The routes name no port.
    Image::web(8080, &[]).load(cluster.lab(), "api:1");
    let routes = ["--route", "app.test/api,strip", "--route", "*.app.test"];
    cluster.good(&[&["service", "create", "--name", "api"][..], &routes, &["api:1"]].concat());
    for visitor in visitor.everywhere() {
        let url = "https://app.test/api/v1/echo?a=b";
        let (api, _) = visitor.awaits_that(url, &[], |it| it.says("service") == Some("api"));
        assert_eq!(api.says("request"), Some("GET /v1/echo?a=b"));
        assert_eq!(api.says("x-forwarded-prefix:"), Some("/api"));
        assert_eq!(visitor.gets(200, "https://app.test/api", &[]).says("service"), Some("api"));
        let web = visitor.gets(200, "https://app.test/apis/echo", &[]);
        assert_eq!(
            (web.says("service"), web.says("request")),
            (Some("web"), Some("GET /apis/echo"))
        );
        assert_eq!(visitor.awaits(200, "https://any.app.test/").0.says("service"), Some("api"));
    }
    visitor.gets(400, "https://app.test/api/%2e%2e/echo", &["--path-as-is"]);
}

fn errors_say_why(cluster: &Cluster, visitor: &Visitor) {
    assert_eq!(visitor.gets(404, "http://other.test/", &[]).reason(), Some("no-route"));
    visitor.try_ask("https://other.test/", &["--insecure"]).expect_err("no handshake");
    create(cluster, "idle", &["--replicas", "0", "--route", "idle.test,tls=off"]);
    let (idle, _) = visitor.awaits(503, "http://idle.test/");
    assert_eq!(idle.reason(), Some("no-ready-task"));
    assert!(idle.body.contains("idle") && idle.header("retry-after").is_some(), "{idle:?}");
    let problem = listed(cluster, "idle.test")[0]["problem"].to_string();
    assert!(problem.contains("service scale idle=1"), "{problem}");
    cluster.good(&["service", "rm", "idle"]);
    visitor.awaits(404, "http://idle.test/");
}

fn keys_of_routes_take_effect_and_replace_no_task(cluster: &Cluster, visitor: &Visitor) {
    let before = ids(&cluster.running("web"));
    let login = format!("login.test,auth={LOGIN}");
    let routes = [
        "www.test,redirect=app.test",
        "limits.test,max-body=1K,timeout=1s",
        "sticky.test,sticky",
        &login,
        "inside.test,allow=10.77.0.0/24",
        "outside.test,allow=192.0.2.0/24",
        "extras.test,compress,request-header=X-In:1,response-header=X-Out:2",
    ];
    let added = routes.iter().flat_map(|route| ["--route-add", route]);
    cluster.good(&["service", "update", "web"].into_iter().chain(added).collect::<Vec<_>>());

    let (moved, _) = visitor.awaits(308, "https://www.test/a?b");
    assert_eq!(moved.header("location"), Some("https://app.test/a?b"));

    visitor.awaits(200, "https://limits.test/");
    visitor.gets(413, "https://limits.test/echo", &["--data", &"x".repeat(2000)]);
    let silent = visitor.gets(504, "https://limits.test/slow?ms=60000", &[]);
    assert_eq!(silent.reason(), Some("task-silent"));
    let large = format!("@{}", file(cluster, "large", &"x".repeat(20_000_000)));
    for version in ["--http1.1", "--http2"] {
        let options = [version, "--header", "Expect:", "--data-binary", &large];
        let echo = visitor.gets(200, "https://app.test/echo", &options);
        assert_eq!(echo.says("received"), Some("20000000"));
    }

    // Without the cookie each worker would prefer its own task.
    let (first, _) = visitor.awaits(200, "https://sticky.test/");
    let cookie = first.header("set-cookie").and_then(|it| it.split(';').next()).expect("a cookie");
    for visitor in visitor.everywhere() {
        visitor.awaits(200, "https://sticky.test/");
        let again = visitor.gets(200, "https://sticky.test/", &["--cookie", cookie]);
        assert_eq!(again.says("task"), first.says("task"));
    }

    visitor.awaits(401, "https://login.test/");
    visitor.gets(401, "https://login.test/", &["--user", "anna:wrong"]);
    visitor.gets(200, "https://login.test/", &["--user", "anna:secret"]);
    visitor.awaits(200, "https://inside.test/");
    visitor.awaits(403, "https://outside.test/");

    let (echo, _) = visitor.awaits(200, "https://extras.test/echo");
    assert_eq!((echo.says("x-in:"), echo.header("x-out")), (Some("1"), Some("2")));
    for encoding in ["gzip", "zstd"] {
        let options = ["--compressed", "--header", &format!("Accept-Encoding: {encoding}")];
        let text = visitor.gets(200, "https://extras.test/bytes?count=300000", &options);
        assert_eq!((text.header("content-encoding"), text.body.len()), (Some(encoding), 300_000));
    }

    cluster.good(&["service", "update", "--route-rm", "www.test", "web"]);
    visitor.awaits(404, "http://www.test/");
    assert_eq!(ids(&cluster.running("web")), before);
}

fn an_uploaded_certificate_is_served(cluster: &Cluster) {
    let company = Pair::authority(cluster, "company");
    let own = company.sign("own", "DNS:*.example.com");
    let other = company.sign("other", "DNS:other.example.com");
    cluster.good(&["service", "update", "--detach", "--route-add", "shop.example.com", "web"]);
    let visitor = Visitor::trusting(cluster, &company.certificate);
    let (waiting, _) = visitor.awaits(503, "http://shop.example.com/");
    assert_eq!(waiting.reason(), Some("no-certificate"));

    let upload =
        |certificate, key| ["route", "cert", "*.example.com", "--cert", certificate, "--key", key];
    let unfit = upload(&own.certificate, &other.key);
    cluster.bad(1, &["key does not belong", "*.example.com"], &unfit);
    cluster.bad(1, &["other.example.com"], &upload(&other.certificate, &other.key));
    cluster.good(&upload(&own.certificate, &own.key));
    for visitor in visitor.everywhere() {
        visitor.awaits(200, "https://shop.example.com/");
    }
    visitor.gets(421, "https://shop.example.com/", &["--header", "Host: app.test"]);
    assert_eq!(listed(cluster, "shop.example.com")[0]["certificate"]["source"], "uploaded");
}

fn a_paused_host_shows_the_message(cluster: &Cluster, visitor: &Visitor) {
    cluster.good(&["route", "pause", "app.test", "--message", "Back at noon."]);
    for visitor in visitor.everywhere() {
        assert_eq!(visitor.awaits(503, "https://app.test/").0.body.trim(), "Back at noon.");
        visitor.gets(503, "https://app.test/api", &[]);
    }
    visitor.gets(200, "https://inside.test/", &[]);
    assert!(cluster.good(&["route", "ls"]).contains("route resume app.test"));
    cluster.good(&["route", "resume", "app.test"]);
    for visitor in visitor.everywhere() {
        visitor.awaits(200, "https://app.test/");
    }
}

fn the_access_log_has_the_requests_of_all_workers(cluster: &Cluster, visitor: &Visitor) {
    let mut paths = BTreeSet::new();
    for visitor in visitor.everywhere() {
        let path = format!("/{}/echo", visitor.worker);
        visitor.gets(200, &format!("https://app.test{path}?password=hunter2"), &[]);
        paths.insert(path);
    }
    let (log, _) = until("each worker's line", HANG_TIMEOUT, || {
        let log = cluster.good(&["route", "logs", "app.test"]);
        if paths.iter().all(|path| log.contains(path)) { Ok(log) } else { Err(log) }
    });
    assert!(!log.contains("hunter2") && !log.contains("sticky.test"), "{log}");
    for line in log.lines().filter(|line| paths.iter().any(|path| line.contains(path))) {
        let line: Value = serde_json::from_str(line).expect("a JSON object a line");
        let is_right =
            line["status"] == 200 && line["visitor"] == CLIENT && line["service"] == "web";
        assert!(is_right, "{line}");
    }
}

fn only_trusted_proxies_name_the_visitor(cluster: &Cluster, visitor: &Visitor) {
    const ECHO: &str = "https://app.test/echo";
    let claims = ["-H", "X-Forwarded-For: 203.0.113.9", "-H", "X-Forwarded-Proto: https"];
    let echo = visitor.gets(200, ECHO, &[&claims[..], &["-H", "X-Real-IP: 203.0.113.9"]].concat());
    assert!(!echo.body.contains("203.0.113.9"), "{echo:?}");
    for (header, value) in [
        ("host:", "app.test"),
        ("x-forwarded-for:", CLIENT),
        ("x-real-ip:", CLIENT),
        ("x-forwarded-proto:", "https"),
        ("x-forwarded-host:", "app.test"),
        ("x-forwarded-port:", "443"),
    ] {
        assert_eq!(echo.says(header), Some(value), "{echo:?}");
    }
    visitor.gets(308, "http://app.test/echo", &claims);

    cluster.good(&["cluster", "update", "--trusted-proxy", &format!("{CLIENT}/32")]);
    let extended = format!("203.0.113.9, {CLIENT}");
    visitor.awaits_that(ECHO, &claims, |echo| echo.says("x-forwarded-for:") == Some(&extended));
    // The proxy has done TLS: a redirect would go round in circles.
    visitor.gets(200, "http://app.test/echo", &claims);

    cluster.good(&["cluster", "update", "--proxy-protocol", "on"]);
    let (echo, _) = visitor.awaits_that(ECHO, &["--haproxy-protocol"], |echo| echo.status == 200);
    assert_eq!(echo.says("x-real-ip:"), Some(CLIENT));
    visitor.try_ask(ECHO, &[]).expect_err("a trusted proxy must send the header");
}

#[test]
fn a_clusterctl_of_0_2_0_changes_the_image_and_leaves_the_routes() {
    let Some(old) = released::programs("0.2.0") else { return };
    let cluster = Cluster::up("routes-older", 1, 1);
    create(&cluster, "web", &["--route", "app.test/shop,strip"]);
    let visitor = Visitor::of(&cluster);
    let context = cluster.lab().client_context_file();
    for (line, version) in [
        (&["service", "update", "--image", "web:2", "web"][..], "2"),
        (&["service", "scale", "web=2"], "2"),
        (&["service", "rollback", "web"], "1"),
    ] {
        let ran = cluster.ctl_of(&old, Place::Client, &context, line);
        assert_eq!(ran.code, 0, "{ran:?}");
        visitor.awaits_that("https://app.test/shop", &[], |it| it.says("version") == Some(version));
        assert_eq!(listed(&cluster, "app.test")[0]["strip"], true);
    }
}

#[test]
fn addresses_do_not_depend_on_the_placement_of_a_task() {
    let cluster = Cluster::up("routes-addresses", 1, 2);
    load_busybox(cluster.lab());
    let create = "service create --name box --route box.test,tls=off,allow=10.77.0.0/24 \
                  --entrypoint /busybox box:1 httpd -f -vv";
    cluster.good(&create.split(' ').collect::<Vec<_>>());
    for visitor in Visitor::of(&cluster).everywhere() {
        visitor.awaits(200, "http://box.test/etc/hosts");
        let url = format!("http://{}/etc/hosts", visitor.worker);
        cluster.good(&[
            "exec",
            "box",
            "/busybox",
            "wget",
            "-qO-",
            "--header",
            "Host: box.test",
            &url,
        ]);
    }
    let (log, _) = until("the server's log of four requests", HANG_TIMEOUT, || {
        let log = cluster.ctl(&["service", "logs", "box"]).stderr;
        if log.matches("response:200").count() >= 4 { Ok(log) } else { Err(log) }
    });
    // The manual promises this address.
    let mut requests = log.lines().filter(|line| line.contains("response:200"));
    assert!(requests.all(|line| line.contains("169.254.1.1")), "{log}");

    // The only node that serves routes refuses its own tasks, as it did in 0.3.0.
    let node = cluster.running("box").remove(0).node;
    cluster.good(&["cluster", "update", "--ingress-nodes", &format!("node.hostname=={node}")]);
    let call = format!(
        "exec box /busybox wget -qO- --header Host:box.test http://{}/etc/hosts",
        cluster.address(&node)
    );
    until("the refusal of the task", HANG_TIMEOUT, || {
        let output = cluster.ctl(&call.split(' ').collect::<Vec<_>>()).stderr;
        if output.contains("403 Forbidden") { Ok(()) } else { Err(output) }
    });
}
