//! Routes from Compose files: `x-routes`, and Traefik labels from third-party files.

use std::fs;

use cluster_tests::image::TestImage;
use cluster_tests::{Cluster, CommandOutput};

use super::curl::CurlClient;
use super::pebble::PebbleServer;
use super::{routes_for_host, write_lab_file};
use crate::stacks::samples_dir;

const SHOP: &str = "\
services:
  front:
    image: web:1
    x-routes: [shop.test]
  api:
    image: web:2
    environment: {PORT: 8080}
    labels:
      traefik.http.routers.api.rule: Host(`shop.test`) && PathPrefix(`/api`)
      traefik.http.routers.api.tls: 'true'
      traefik.http.routers.api.middlewares: bare
      traefik.http.middlewares.bare.stripprefix.prefixes: /api
      traefik.http.services.api.loadbalancer.server.port: 8080
";

#[test]
fn stack_deploy_adds_and_removes_routes() {
    let cluster = Cluster::up("routes-stack", 1, 1);
    let deploy = |text: &str| {
        cluster.ctl_ok(&[
            "stack",
            "deploy",
            "-c",
            &write_lab_file(&cluster, "compose.yaml", text),
            "shop",
        ]);
    };
    deploy(SHOP);
    let client = CurlClient::new(&cluster);
    assert_eq!(
        client.wait_for_status(200, "https://shop.test/").0.field("service"),
        Some("shop_front")
    );
    let (api, _) = client.wait_for_status(200, "https://shop.test/api/echo");
    assert_eq!((api.field("service"), api.field("request")), (Some("shop_api"), Some("GET /echo")));

    deploy(&SHOP.replace("    x-routes: [shop.test]\n", ""));
    client.wait_for_status(404, "https://shop.test/");
    client.assert_status(200, "https://shop.test/api", &[]);
    cluster.ctl_ok(&["stack", "rm", "shop"]);
    assert_eq!(routes_for_host(&cluster, "shop.test").len(), 0);
}

#[test]
fn third_party_traefik_labels_are_converted_or_rejected() {
    let Some(samples) = samples_dir() else {
        eprintln!("SKIPPED: the samples are not here");
        return;
    };
    let cluster = Cluster::up("routes-samples", 1, 1);
    let pebble = PebbleServer::start(&cluster);
    let deploy = |name: &str, variables: &str, options: &[&str]| -> CommandOutput {
        let text = fs::read_to_string(samples.join(format!("{name}.yaml"))).expect("the sample");
        let compose = write_lab_file(&cluster, "compose.yaml", &text);
        write_lab_file(&cluster, ".env", variables);
        cluster.ctl(&[&["stack", "deploy", "-c", &compose, name], options].concat())
    };

    // Create the objects that the file requires. The example server stands in for the application.
    TestImage::web(9000, &[]).load(cluster.lab(), "docker.io/thelounge/thelounge:latest");
    cluster.ctl_ok(&["network", "create", "traefik-public"]);
    cluster.ctl_ok(&["node", "update", "--label-add", "thelounge.thelounge-data=true", "worker-1"]);
    pebble.add_record("chat.example.com", &[cluster.address("worker-1")]);
    let output = deploy("thelounge", "DOMAIN=chat.example.com\n", &[]);
    assert_eq!(output.code, 0, "{output:?}");
    let routes = routes_for_host(&cluster, "chat.example.com");
    assert!(routes.len() == 1 && routes[0]["certificate"]["source"] == "acme", "{routes:?}");
    let client = CurlClient::with_ca(&cluster, &pebble.root);
    let (page, _) = client.wait_for_status(200, "https://chat.example.com/");
    assert_eq!(page.field("service"), Some("thelounge_app"));
    client.assert_status(308, "http://chat.example.com/", &[]);

    cluster.ctl_ok(&[
        "secret",
        "create",
        "registry_auth_creds",
        &write_lab_file(&cluster, "logins", "none"),
    ]);
    let variables = "ROUTER_NAME=registry\nROOT_DOMAIN=example.com\nREGISTRY_HTTP_SECRET=none\n\
                     BACKEND_NETWORK_NAME=traefik-public\n";
    let output = deploy("registry-selfhosted", variables, &["--detach"]);
    assert!(output.stderr.contains("chain-no-auth@file"), "{output:?}");
    assert_eq!(routes_for_host(&cluster, "registry.example.com").len(), 0, "{output:?}");
    client.assert_status(404, "http://registry.example.com/", &[]);
}
