//! Web servers and proxies.

use std::net::UdpSocket;

use cluster_lab::Place;

use crate::machine::{GATEWAY, Machine, has, same};

const PROXY: &str = "defaults\n  mode http\n  timeout connect 2s\n  timeout client 5s\n  timeout server 5s\n\
    frontend web\n  bind :80\n  default_backend pages\n\
    backend pages\n  server pages ${PAGES} check inter 500ms\n";

/// haproxy, which is no root and listens on port 80, in front of httpd.
#[test]
fn haproxy_in_front_of_httpd() {
    let machine = Machine::with("proxy", &["httpd", "haproxy"]);
    machine.create("pages", &["--publish", "8080:80", "httpd:1"]);
    let settings = machine.file("haproxy.cfg", PROXY);
    let source = settings.display();
    let mount = format!("type=bind,source={source},target=/usr/local/etc/haproxy/haproxy.cfg");
    let pages = format!("PAGES={GATEWAY}:8080");
    let line = ["--publish", "80:80", "--mount", &mount, "--env", &pages, "haproxy:1"];
    machine.create("front", &line);
    let page = || has(&machine.curl(80, &[], "/")?, "It works!");
    machine.operate("front", "Proxy web stopped", page);
    machine.operate("pages", "shutting down gracefully", page);
}

#[test]
fn nginx_follows_its_config() {
    let machine = Machine::with("config-nginx", &["nginx"]);
    let store = |verb: &str, text: &str| {
        let page = format!("server {{ listen 80; return 200 {text}; }}\n");
        let file = machine.file("site.conf", &page).display().to_string();
        machine.cluster.good(&["config", verb, "site.conf", &file]);
    };
    store("create", "one");
    let config = "source=site.conf,target=/etc/nginx/conf.d/default.conf";
    machine.create("www", &["--publish", "80:80", "--config", config, "nginx:1"]);
    machine.wait("the first page", || same(&machine.curl(80, &[], "/")?, "one"));
    store("update", "two");
    machine.wait("the second page", || same(&machine.curl(80, &[], "/")?, "two"));
    machine.cluster.good(&["service", "rollback", "www"]);
    machine.wait("the first page again", || same(&machine.curl(80, &[], "/")?, "one"));
}

const VISITORS: &str = "server { listen 80; return 200 \"$remote_addr\"; }\n\
    server { listen 81 proxy_protocol; return 200 \"$proxy_protocol_addr by $remote_addr\"; }\n";

/// nginx writes its visitors into logs, limits them and lets some in by their addresses.
#[test]
fn nginx_knows_its_visitors() {
    let machine = Machine::with("visitors-nginx", &["nginx"]);
    let source = machine.file("visitors.conf", VISITORS);
    let mount =
        format!("type=bind,source={},target=/etc/nginx/conf.d/default.conf", source.display());
    let told = |port, by| format!("published={port},target=81,source={by}");
    let (first, second) = (told(8081, "proxy-v1"), told(8082, "proxy-v2"));
    let ports = ["--publish", "80:80", "--publish", &first, "--publish", &second];
    machine.create("front", &[&["--mount", &mount], &ports[..], &["nginx:1"]].concat());
    let own = machine.cluster.lab().inside(Place::Client, {
        let worker = machine.address;
        move || {
            let socket =
                UdpSocket::bind("0.0.0.0:0").and_then(|it| it.connect((worker, 9)).map(|()| it));
            socket.and_then(|it| it.local_addr()).expect("the client's address").ip().to_string()
        }
    });
    let own = own.expect("a thread in the lab");
    machine.wait("nginx sees the client", || same(&machine.curl(80, &[], "/")?, &own));
    for port in [8081, 8082] {
        let told = format!("{own} by 169.254.1.1");
        machine.wait("nginx is told of the client", || same(&machine.curl(port, &[], "/")?, &told));
    }
}
