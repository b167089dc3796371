//! Certificates by DNS challenge, with Pebble, the authoritative server Knot, and a DNS hook that edits Knot's zone.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, until};
use serde_json::Value;

use super::curl::CurlClient;
use super::pebble::PebbleServer;
use super::{ChildGuard, client_command, create_service, routes_for_host, write_lab_file};

pub const ADDRESS: &str = "10.77.0.2";
pub const ZONE: &str = "example.com";
const AUTHORIZATION: &str = "authorization: bearer token";
/// No host has an address, so no HTTP challenge can succeed. The challenge of `inner` is delegated with an alias, and
/// that of `apps` only seems to be.
const RECORDS: &str = "$TTL 60
@ SOA ns admin 1 60 60 60 60
@ NS ns
ns A 10.77.0.2
_acme-challenge.inner CNAME delegated
*.apps CNAME elsewhere
";

#[derive(Default)]
struct HookState {
    /// While this is set, the hook accepts records without publishing them, like a slow provider.
    is_slow: bool,
    /// The path and the record's name of each request.
    calls: Vec<String>,
}

pub fn start_knot(cluster: &Cluster) -> (ChildGuard, String) {
    let dir = cluster.lab().dir().display().to_string();
    let zone = write_lab_file(cluster, "zone", RECORDS);
    let config = format!(
        "server:\n  listen: {ADDRESS}@53\n  rundir: {dir}\ndatabase:\n  storage: {dir}\nzone:\n  - domain: {ZONE}\n    file: {zone}\n"
    );
    let config = write_lab_file(cluster, "knot.conf", &config);
    let knot =
        client_command(cluster, &[&cluster_test_programs::require("knotd"), "--config", &config])
            .spawn();
    (ChildGuard(knot.expect("knotd runs")), config)
}

pub fn knotc(config: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(cluster_test_programs::require("knotc"))
        .args(["--config", config])
        .args(args)
        .output();
    let output = output.expect("knotc runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

/// Serves one request of the hook's protocol.
fn serve_hook(
    stream: &mut TcpStream,
    state: &Mutex<HookState>,
    config: &str,
) -> Option<&'static str> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
    let head: Vec<String> = lines.map(|line| line.to_lowercase()).collect();
    let length =
        head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())?;
    let body: Value = serde_json::from_reader(reader.take(length)).ok()?;
    if !head.iter().any(|line| line == AUTHORIZATION) {
        return Some("401 Unauthorized");
    }
    let (path, name) = (head[0].split(' ').nth(1)?, body["fqdn"].as_str()?);
    let mut state = state.lock().ok()?;
    state.calls.push(format!("{path} {name}"));
    let value = format!("\"{}\"", body["value"].as_str()?);
    let edit: &[&str] = match path {
        "/dns/present" if state.is_slow => return Some("200 OK"),
        "/dns/present" => &["zone-set", ZONE, name, "60", "TXT", &value],
        _ => &["zone-unset", ZONE, name, "TXT", &value],
    };
    [&["zone-begin", ZONE][..], edit, &["zone-commit", ZONE]]
        .iter()
        .try_for_each(|args| knotc(config, args).map(drop))
        .ok()?;
    Some("200 OK")
}

fn start_hook(cluster: &Cluster, config: String) -> Arc<Mutex<HookState>> {
    let listener =
        cluster.lab().in_netns(ExecTarget::Client, || TcpListener::bind((ADDRESS, 8090)));
    let (listener, state) = (
        listener.expect("the client's namespace").expect("a free port"),
        Arc::new(Mutex::default()),
    );
    let shared = state.clone();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let status = serve_hook(&mut stream, &shared, &config).unwrap_or("500 Failed");
            let _ = write!(
                stream,
                "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
            );
        }
    });
    state
}

pub fn wait_for_problem(cluster: &Cluster, host: &str, text: &str) {
    until("`route ls` names the problem", SHORT_TIMEOUT, || {
        let problem = routes_for_host(cluster, host)[0]["problem"].to_string();
        if problem.contains(text) { Ok(()) } else { Err(problem) }
    });
}

#[test]
fn wildcard_is_issued_although_the_leader_dies_during_the_order() {
    let cluster = Cluster::up("routes-dns", 3, 1);
    let (_knot, config) = start_knot(&cluster);
    until("Knot serves the zone", SHORT_TIMEOUT, || knotc(&config, &["zone-read", ZONE]));
    let hook = start_hook(&cluster, config.clone());
    let pebble = PebbleServer::with_name_server(&cluster, &format!("{ADDRESS}:53"));
    let client = CurlClient::with_ca(&cluster, &pebble.root);

    create_service(&cluster, "inner", &["--detach", "--route", "inner.example.com,tls=dns"]);
    wait_for_problem(&cluster, "inner.example.com", "needs a DNS hook");
    let url = format!("--acme-dns-url=http://{ADDRESS}:8090/dns");
    cluster.ctl_ok(&["cluster", "update", &url, "--acme-dns-resolver", ADDRESS]);
    wait_for_problem(&cluster, "inner.example.com", "the DNS hook answers 401");
    cluster.ctl_ok(&[
        "secret",
        "create",
        "hook",
        &write_lab_file(&cluster, "headers", AUTHORIZATION),
    ]);
    cluster.ctl_ok(&["cluster", "update", "--acme-dns-secret=hook"]);
    client.wait_for_status(200, "https://inner.example.com/");
    assert_eq!(hook.lock().unwrap().calls[0], "/dns/present delegated.example.com.");
    cluster.ctl_fails(1, &["DNS hook"], &["secret", "rm", "hook"]);

    *hook.lock().unwrap() = HookState { is_slow: true, calls: Vec::new() };
    let orders_before = pebble.order_count();
    create_service(&cluster, "apps", &["--detach", "--route", "*.apps.example.com"]);
    until("the hook is called", SHORT_TIMEOUT, || {
        hook.lock().unwrap().calls.pop().ok_or("not yet".to_owned())
    });
    cluster.lab().kill(&cluster.leader()).expect("the leader loses power");
    hook.lock().unwrap().is_slow = false;
    let (wildcard, _) = client.wait_for_status(200, "https://any.apps.example.com/");
    let name = "_acme-challenge.apps.example.com.";
    assert_eq!(
        hook.lock().unwrap().calls,
        [format!("/dns/present {name}"), format!("/dns/cleanup {name}")]
    );
    assert!(!knotc(&config, &["zone-read", ZONE]).unwrap().contains("TXT"));

    create_service(&cluster, "exact", &["--route", "exact.apps.example.com"]);
    let (exact, _) = client.wait_for("https://exact.apps.example.com/", &[], |page| {
        page.field("service") == Some("exact")
    });
    assert_eq!(exact.serial, wildcard.serial);
    assert_eq!(routes_for_host(&cluster, "exact.apps.example.com")[0]["problem"], "");
    assert_eq!(
        pebble.order_count(),
        orders_before + 1,
        "the new leader resumes the order, which serves both hosts"
    );

    // The exact host keeps the wildcard's certificate until it has its own.
    cluster.ctl_ok(&["service", "rm", "apps"]);
    wait_for_problem(&cluster, "exact.apps.example.com", "DNS has no such name");
    assert_eq!(
        client.assert_status(200, "https://exact.apps.example.com/", &[]).serial,
        wildcard.serial
    );
    cluster.ctl_ok(&[
        "service",
        "update",
        "--route-add",
        "exact.apps.example.com,tls=dns",
        "exact",
    ]);
    client.wait_for("https://exact.apps.example.com/", &[], |page| page.serial != wildcard.serial);
}
