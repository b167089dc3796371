//! Request routing: which service receives a request, how the request is rewritten, and which responses the ingress
//! generates itself.

use std::collections::BTreeSet;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::image::{TestImage, load_busybox};
use cluster_tests::{Cluster, released, until};
use serde_json::Value;

use super::curl::CurlClient;
use super::{CertificateFiles, create_service, routes_for_host, write_lab_file};
use crate::upgrades::task_ids;

/// The client's address in every lab.
const CLIENT_IP: &str = "10.77.0.2";
/// The output of `htpasswd -nbB anna secret`.
const LOGIN: &str = "anna:$2y$05$vV.DkkL61N6XKuLi1FyfnuOAeCU.gi5iFpi8ll797EKcnE0MuaybG";

#[test]
fn requests_are_routed_by_host_and_path() {
    let cluster = Cluster::up("routes", 1, 2);
    published_port_80_conflicts_with_routes(&cluster);
    create_service(&cluster, "web", &["--replicas", "2", "--route", "app.test"]);
    let client = CurlClient::new(&cluster);
    for client in client.per_worker() {
        client.wait_for_status(200, "https://app.test/");
        let redirect = client.assert_status(308, "http://app.test/a?b=c", &[]);
        assert_eq!(redirect.header("location"), Some("https://app.test/a?b=c"));
    }
    conflicts_name_the_owning_service(&cluster);
    longest_path_wins_by_whole_segments(&cluster, &client);
    error_responses_have_a_reason(&cluster, &client);
    route_options_apply_without_replacing_tasks(&cluster, &client);
    uploaded_certificate_is_served(&cluster);
    paused_host_shows_its_message(&cluster, &client);
    access_log_covers_all_workers(&cluster, &client);
    only_trusted_proxies_set_the_client_address(&cluster, &client);
}

fn published_port_80_conflicts_with_routes(cluster: &Cluster) {
    create_service(cluster, "squatter", &["--replicas", "0", "--publish", "80:80"]);
    let routed = ["service", "create", "--name", "web", "--route", "app.test", "web:1"];
    cluster.ctl_fails(1, &["E0104", "80", "squatter"], &routed);
    cluster.ctl_ok(&["service", "rm", "squatter"]);
}

fn conflicts_name_the_owning_service(cluster: &Cluster) {
    let second = |options: [&'static str; 2]| {
        [&["service", "create", "--name", "second"][..], &options, &["web:1"]].concat()
    };
    cluster.ctl_fails(1, &["app.test", "`web`"], &second(["--route", "APP.test"]));
    cluster.ctl_fails(1, &["E0104", "app.test", "`web`"], &second(["--publish", "443:80"]));
    cluster.ctl_fails(1, &["second"], &["service", "inspect", "second"]);
}

fn longest_path_wins_by_whole_segments(cluster: &Cluster, client: &CurlClient) {
    // The routes specify no port, so the image's port is used.
    TestImage::web(8080, &[]).load(cluster.lab(), "api:1");
    let routes = ["--route", "app.test/api,strip", "--route", "*.app.test"];
    cluster.ctl_ok(&[&["service", "create", "--name", "api"][..], &routes, &["api:1"]].concat());
    for client in client.per_worker() {
        let url = "https://app.test/api/v1/echo?a=b";
        let (api, _) = client.wait_for(url, &[], |page| page.field("service") == Some("api"));
        assert_eq!(api.field("request"), Some("GET /v1/echo?a=b"));
        assert_eq!(api.field("x-forwarded-prefix:"), Some("/api"));
        assert_eq!(
            client.assert_status(200, "https://app.test/api", &[]).field("service"),
            Some("api")
        );
        let web = client.assert_status(200, "https://app.test/apis/echo", &[]);
        assert_eq!(
            (web.field("service"), web.field("request")),
            (Some("web"), Some("GET /apis/echo"))
        );
        assert_eq!(
            client.wait_for_status(200, "https://any.app.test/").0.field("service"),
            Some("api")
        );
    }
    client.assert_status(400, "https://app.test/api/%2e%2e/echo", &["--path-as-is"]);
}

fn error_responses_have_a_reason(cluster: &Cluster, client: &CurlClient) {
    assert_eq!(client.assert_status(404, "http://other.test/", &[]).reason(), Some("no-route"));
    client.try_request("https://other.test/", &["--insecure"]).expect_err("no handshake");
    create_service(cluster, "idle", &["--replicas", "0", "--route", "idle.test,tls=off"]);
    let (idle, _) = client.wait_for_status(503, "http://idle.test/");
    assert_eq!(idle.reason(), Some("no-ready-task"));
    assert!(idle.body.contains("idle") && idle.header("retry-after").is_some(), "{idle:?}");
    let problem = routes_for_host(cluster, "idle.test")[0]["problem"].to_string();
    assert!(problem.contains("service scale idle=1"), "{problem}");
    cluster.ctl_ok(&["service", "rm", "idle"]);
    client.wait_for_status(404, "http://idle.test/");
}

fn route_options_apply_without_replacing_tasks(cluster: &Cluster, client: &CurlClient) {
    let before = task_ids(&cluster.running("web"));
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
    cluster.ctl_ok(&["service", "update", "web"].into_iter().chain(added).collect::<Vec<_>>());

    let (redirect, _) = client.wait_for_status(308, "https://www.test/a?b");
    assert_eq!(redirect.header("location"), Some("https://app.test/a?b"));

    client.wait_for_status(200, "https://limits.test/");
    client.assert_status(413, "https://limits.test/echo", &["--data", &"x".repeat(2000)]);
    let timed_out = client.assert_status(504, "https://limits.test/slow?ms=60000", &[]);
    assert_eq!(timed_out.reason(), Some("task-silent"));
    let large = format!("@{}", write_lab_file(cluster, "large", &"x".repeat(20_000_000)));
    for version in ["--http1.1", "--http2"] {
        let options = [version, "--header", "Expect:", "--data-binary", &large];
        let echo = client.assert_status(200, "https://app.test/echo", &options);
        assert_eq!(echo.field("received"), Some("20000000"));
    }

    // Without the cookie, each worker would prefer its local task.
    let (first, _) = client.wait_for_status(200, "https://sticky.test/");
    let cookie =
        first.header("set-cookie").and_then(|value| value.split(';').next()).expect("a cookie");
    for client in client.per_worker() {
        client.wait_for_status(200, "https://sticky.test/");
        let again = client.assert_status(200, "https://sticky.test/", &["--cookie", cookie]);
        assert_eq!(again.field("task"), first.field("task"));
    }

    client.wait_for_status(401, "https://login.test/");
    client.assert_status(401, "https://login.test/", &["--user", "anna:wrong"]);
    client.assert_status(200, "https://login.test/", &["--user", "anna:secret"]);
    client.wait_for_status(200, "https://inside.test/");
    client.wait_for_status(403, "https://outside.test/");

    let (echo, _) = client.wait_for_status(200, "https://extras.test/echo");
    assert_eq!((echo.field("x-in:"), echo.header("x-out")), (Some("1"), Some("2")));
    for encoding in ["gzip", "zstd"] {
        let options = ["--compressed", "--header", &format!("Accept-Encoding: {encoding}")];
        let text = client.assert_status(200, "https://extras.test/bytes?count=300000", &options);
        assert_eq!((text.header("content-encoding"), text.body.len()), (Some(encoding), 300_000));
    }

    cluster.ctl_ok(&["service", "update", "--route-rm", "www.test", "web"]);
    client.wait_for_status(404, "http://www.test/");
    assert_eq!(task_ids(&cluster.running("web")), before);
}

fn uploaded_certificate_is_served(cluster: &Cluster) {
    let company = CertificateFiles::create_ca(cluster, "company");
    let matching = company.sign("own", "DNS:*.example.com");
    let other = company.sign("other", "DNS:other.example.com");
    cluster.ctl_ok(&["service", "update", "--detach", "--route-add", "shop.example.com", "web"]);
    let client = CurlClient::with_ca(cluster, &company.certificate);
    let (waiting, _) = client.wait_for_status(503, "http://shop.example.com/");
    assert_eq!(waiting.reason(), Some("no-certificate"));

    let upload =
        |certificate, key| ["route", "cert", "*.example.com", "--cert", certificate, "--key", key];
    let wrong_key = upload(&matching.certificate, &other.key);
    cluster.ctl_fails(1, &["key does not belong", "*.example.com"], &wrong_key);
    cluster.ctl_fails(1, &["other.example.com"], &upload(&other.certificate, &other.key));
    cluster.ctl_ok(&upload(&matching.certificate, &matching.key));
    for client in client.per_worker() {
        client.wait_for_status(200, "https://shop.example.com/");
    }
    client.assert_status(421, "https://shop.example.com/", &["--header", "Host: app.test"]);
    assert_eq!(
        routes_for_host(cluster, "shop.example.com")[0]["certificate"]["source"],
        "uploaded"
    );
}

fn paused_host_shows_its_message(cluster: &Cluster, client: &CurlClient) {
    cluster.ctl_ok(&["route", "pause", "app.test", "--message", "Back at noon."]);
    for client in client.per_worker() {
        assert_eq!(client.wait_for_status(503, "https://app.test/").0.body.trim(), "Back at noon.");
        client.assert_status(503, "https://app.test/api", &[]);
    }
    client.assert_status(200, "https://inside.test/", &[]);
    assert!(cluster.ctl_ok(&["route", "ls"]).contains("route resume app.test"));
    cluster.ctl_ok(&["route", "resume", "app.test"]);
    for client in client.per_worker() {
        client.wait_for_status(200, "https://app.test/");
    }
}

fn access_log_covers_all_workers(cluster: &Cluster, client: &CurlClient) {
    let mut paths = BTreeSet::new();
    for client in client.per_worker() {
        let path = format!("/{}/echo", client.worker);
        client.assert_status(200, &format!("https://app.test{path}?password=hunter2"), &[]);
        paths.insert(path);
    }
    let (log, _) = until("each worker's line", HANG_TIMEOUT, || {
        let log = cluster.ctl_ok(&["route", "logs", "app.test"]);
        if paths.iter().all(|path| log.contains(path)) { Ok(log) } else { Err(log) }
    });
    assert!(!log.contains("hunter2") && !log.contains("sticky.test"), "{log}");
    for line in log.lines().filter(|line| paths.iter().any(|path| line.contains(path))) {
        let line: Value = serde_json::from_str(line).expect("one JSON object per line");
        let is_right =
            line["status"] == 200 && line["visitor"] == CLIENT_IP && line["service"] == "web";
        assert!(is_right, "{line}");
    }
}

fn only_trusted_proxies_set_the_client_address(cluster: &Cluster, client: &CurlClient) {
    const ECHO: &str = "https://app.test/echo";
    let forwarded = ["-H", "X-Forwarded-For: 203.0.113.9", "-H", "X-Forwarded-Proto: https"];
    let echo = client.assert_status(
        200,
        ECHO,
        &[&forwarded[..], &["-H", "X-Real-IP: 203.0.113.9"]].concat(),
    );
    assert!(!echo.body.contains("203.0.113.9"), "{echo:?}");
    for (header, value) in [
        ("host:", "app.test"),
        ("x-forwarded-for:", CLIENT_IP),
        ("x-real-ip:", CLIENT_IP),
        ("x-forwarded-proto:", "https"),
        ("x-forwarded-host:", "app.test"),
        ("x-forwarded-port:", "443"),
    ] {
        assert_eq!(echo.field(header), Some(value), "{echo:?}");
    }
    client.assert_status(308, "http://app.test/echo", &forwarded);

    cluster.ctl_ok(&["cluster", "update", "--trusted-proxy", &format!("{CLIENT_IP}/32")]);
    let extended = format!("203.0.113.9, {CLIENT_IP}");
    client.wait_for(ECHO, &forwarded, |echo| echo.field("x-forwarded-for:") == Some(&extended));
    // The proxy has terminated TLS, so a redirect would loop.
    client.assert_status(200, "http://app.test/echo", &forwarded);

    cluster.ctl_ok(&["cluster", "update", "--proxy-protocol", "on"]);
    let (echo, _) = client.wait_for(ECHO, &["--haproxy-protocol"], |echo| echo.status == 200);
    assert_eq!(echo.field("x-real-ip:"), Some(CLIENT_IP));
    client.try_request(ECHO, &[]).expect_err("a trusted proxy must send the header");
}

#[test]
fn old_clusterctl_update_preserves_routes() {
    let Some(old) = released::release_bin_dir("0.2.0") else { return };
    let cluster = Cluster::up("routes-older", 1, 1);
    create_service(&cluster, "web", &["--route", "app.test/shop,strip"]);
    let client = CurlClient::new(&cluster);
    let context = cluster.lab().client_context_file();
    for (args, version) in [
        (&["service", "update", "--image", "web:2", "web"][..], "2"),
        (&["service", "scale", "web=2"], "2"),
        (&["service", "rollback", "web"], "1"),
    ] {
        let output = cluster.ctl_of_build(&old, ExecTarget::Client, &context, args);
        assert_eq!(output.code, 0, "{output:?}");
        client
            .wait_for("https://app.test/shop", &[], |page| page.field("version") == Some(version));
        assert_eq!(routes_for_host(&cluster, "app.test")[0]["strip"], true);
    }
}

#[test]
fn addresses_do_not_depend_on_task_placement() {
    let cluster = Cluster::up("routes-addresses", 1, 2);
    load_busybox(cluster.lab());
    let create = "service create --name box --route box.test,tls=off,allow=10.77.0.0/24 \
                  --entrypoint /busybox box:1 httpd -f -vv";
    cluster.ctl_ok(&create.split(' ').collect::<Vec<_>>());
    for client in CurlClient::new(&cluster).per_worker() {
        client.wait_for_status(200, "http://box.test/etc/hosts");
        let url = format!("http://{}/etc/hosts", client.worker);
        cluster.ctl_ok(&[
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
    // The manual documents this source address.
    let mut requests = log.lines().filter(|line| line.contains("response:200"));
    assert!(requests.all(|line| line.contains("169.254.1.1")), "{log}");

    // If only one node serves routes, it refuses requests from its own tasks, as it did in 0.3.0.
    let node = cluster.running("box").remove(0).node;
    cluster.ctl_ok(&["cluster", "update", "--ingress-nodes", &format!("node.hostname=={node}")]);
    let command = format!(
        "exec box /busybox wget -qO- --header Host:box.test http://{}/etc/hosts",
        cluster.address(&node)
    );
    until("the task's request is refused", HANG_TIMEOUT, || {
        let output = cluster.ctl(&command.split(' ').collect::<Vec<_>>()).stderr;
        if output.contains("403 Forbidden") { Ok(()) } else { Err(output) }
    });
}
