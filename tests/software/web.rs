//! Tests of third-party web servers and proxies.

use std::net::UdpSocket;

use cluster_lab::ExecTarget;

use crate::machine::{GATEWAY, TestMachine, ensure_contains, ensure_eq};

const HAPROXY_CONFIG: &str = "defaults\n  mode http\n  timeout connect 2s\n  timeout client 5s\n  timeout server 5s\n\
    frontend web\n  bind :80\n  default_backend pages\n\
    backend pages\n  server pages ${PAGES} check inter 500ms\n";

/// HAProxy runs as a non-root user, and must still be able to listen on port 80.
#[test]
fn haproxy_forwards_to_httpd_across_restarts() {
    let machine = TestMachine::with_images("proxy", &["httpd", "haproxy"]);
    machine.create_service("pages", &["--publish", "8080:80", "httpd:1"]);
    let config = machine.write_file("haproxy.cfg", HAPROXY_CONFIG);
    let source = config.display();
    let mount = format!("type=bind,source={source},target=/usr/local/etc/haproxy/haproxy.cfg");
    let pages = format!("PAGES={GATEWAY}:8080");
    let args = ["--publish", "80:80", "--mount", &mount, "--env", &pages, "haproxy:1"];
    machine.create_service("front", &args);
    let check_page = || ensure_contains(&machine.curl(80, &[], "/")?, "It works!");
    machine.exercise_lifecycle("front", "Proxy web stopped", check_page);
    machine.exercise_lifecycle("pages", "shutting down gracefully", check_page);
}

#[test]
fn nginx_follows_config_updates_and_rollback() {
    let machine = TestMachine::with_images("config-nginx", &["nginx"]);
    let store_config = |verb: &str, text: &str| {
        let server_block = format!("server {{ listen 80; return 200 {text}; }}\n");
        let file = machine.write_file("site.conf", &server_block).display().to_string();
        machine.cluster.ctl_ok(&["config", verb, "site.conf", &file]);
    };
    store_config("create", "one");
    let config = "source=site.conf,target=/etc/nginx/conf.d/default.conf";
    machine.create_service("www", &["--publish", "80:80", "--config", config, "nginx:1"]);
    machine.wait_until("the first page", || ensure_eq(&machine.curl(80, &[], "/")?, "one"));
    store_config("update", "two");
    machine.wait_until("the second page", || ensure_eq(&machine.curl(80, &[], "/")?, "two"));
    machine.cluster.ctl_ok(&["service", "rollback", "www"]);
    machine.wait_until("the first page again", || ensure_eq(&machine.curl(80, &[], "/")?, "one"));
}

const CLIENT_ADDRESS_CONFIG: &str = "server { listen 80; return 200 \"$remote_addr\"; }\n\
    server { listen 81 proxy_protocol; return 200 \"$proxy_protocol_addr by $remote_addr\"; }\n";

/// nginx needs the real client address for its logs, rate limits and access rules.
#[test]
fn nginx_sees_client_addresses() {
    let machine = TestMachine::with_images("visitors-nginx", &["nginx"]);
    let source = machine.write_file("visitors.conf", CLIENT_ADDRESS_CONFIG);
    let mount =
        format!("type=bind,source={},target=/etc/nginx/conf.d/default.conf", source.display());
    let publish_option = |port, protocol| format!("published={port},target=81,source={protocol}");
    let (first, second) = (publish_option(8081, "proxy-v1"), publish_option(8082, "proxy-v2"));
    let ports = ["--publish", "80:80", "--publish", &first, "--publish", &second];
    machine.create_service("front", &[&["--mount", &mount], &ports[..], &["nginx:1"]].concat());
    let client_ip = machine.cluster.lab().in_netns(ExecTarget::Client, {
        let worker = machine.address;
        move || {
            let socket =
                UdpSocket::bind("0.0.0.0:0").and_then(|udp| udp.connect((worker, 9)).map(|()| udp));
            socket.and_then(|udp| udp.local_addr()).expect("the client's address").ip().to_string()
        }
    });
    let client_ip = client_ip.expect("a thread in the lab");
    machine.wait_until("nginx sees the client", || {
        ensure_eq(&machine.curl(80, &[], "/")?, &client_ip)
    });
    for port in [8081, 8082] {
        let expected = format!("{client_ip} by 169.254.1.1");
        machine.wait_until("nginx gets the PROXY header", || {
            ensure_eq(&machine.curl(port, &[], "/")?, &expected)
        });
    }
}
