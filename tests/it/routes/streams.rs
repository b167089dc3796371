//! Long-lived streams with third-party clients and servers: WebSockets, server-sent events, gRPC, HTTP/2 and a browser.
//!
//! `CLUSTER_ROUTES_SILENCE_SECONDS` sets how long the WebSockets stay idle. See docs/dev/testing.md.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use cluster_tests::cluster::WAIT_ON_DISCONNECT;
use cluster_tests::image::load_busybox;
use cluster_tests::{Cluster, CommandOutput};

use super::curl::CurlClient;
use super::{ChildGuard, add_host, client_command, create_service};
use crate::upgrades::restart_daemon;

/// Debian's own interpreter, which can import the Python packages from Debian.
const PYTHON: &str = "/usr/bin/python3";
const SERVER_SCRIPT: &str = include_str!("streams/server.py");
const CLIENT_SCRIPT: &str = include_str!("streams/client.py");
/// Longer than the timeouts for request headers and for an idle connection to a task.
const DEFAULT_IDLE_TIME: Duration = Duration::from_secs(12);
const EVENT_INTERVAL: Duration = Duration::from_millis(200);

#[test]
fn websockets_events_grpc_and_browser_are_proxied() {
    let idle_time =
        std::env::var("CLUSTER_ROUTES_SILENCE_SECONDS").map_or(DEFAULT_IDLE_TIME, |text| {
            Duration::from_secs(
                text.parse().expect("CLUSTER_ROUTES_SILENCE_SECONDS is a whole number"),
            )
        });
    let cluster = Cluster::up("routes-streams", 1, 2);
    serve_chat(&cluster, &[]);
    create_service(
        &cluster,
        "web",
        &[&["--route", "web.test,compress"][..], &WAIT_ON_DISCONNECT].concat(),
    );
    // One worker runs the task, and the other forwards requests to it.
    let curl_clients = CurlClient::new(&cluster).per_worker();
    let sockets: Vec<ChildGuard> =
        curl_clients.iter().map(|curl_client| open_websocket(&cluster, curl_client)).collect();
    let opened = Instant::now();

    for (worker, _) in cluster.workers() {
        restart_daemon(&cluster, &worker, "cluster-worker");
    }
    cluster.ctl_ok(&["service", "update", "--image", "web:2", "--route-add", "more.test", "web"]);
    for curl_client in &curl_clients {
        // A worker serves the new route only after it has reconnected to the manager.
        curl_client.wait_for_status(200, "https://more.test/");
        events_arrive_one_by_one(curl_client);
        run_ok(&mut python_client(&cluster, curl_client, "grpc"));
        many_streams_share_connections(&cluster, curl_client);
    }
    browser_opens_the_page(&cluster, &curl_clients[1]);

    std::thread::sleep(idle_time.saturating_sub(opened.elapsed()));
    for mut socket in sockets {
        drop(socket.0.stdin.take());
        assert!(socket.0.wait().expect("the client ends").success(), "a WebSocket broke");
    }
    println!("the WebSockets were idle for {:?}", opened.elapsed());
}

/// Creates the service `chat`, which serves WebSockets and gRPC.
pub fn serve_chat(cluster: &Cluster, options: &[&str]) {
    let routes = ["--route", "chat.test,port=8000", "--route", "chat.test/test.Words,port=9000"];
    create_python_service(cluster, "chat", &[&routes, options].concat(), SERVER_SCRIPT);
}

/// Runs a script in a container, with the host's Python bind-mounted.
pub fn create_python_service(cluster: &Cluster, name: &str, options: &[&str], script: &str) {
    load_busybox(cluster.lab());
    let dirs =
        ["/usr", "/lib", "/lib64"].into_iter().filter(|dir| std::path::Path::new(dir).exists());
    let mounts: Vec<String> =
        dirs.map(|dir| format!("--mount=type=bind,source={dir},target={dir},readonly")).collect();
    let mut args = vec!["service", "create", "--name", name, "--stop-signal", "KILL"];
    args.extend(options);
    args.extend(mounts.iter().map(String::as_str).chain(WAIT_ON_DISCONNECT));
    cluster.ctl_ok(&[&args[..], &["--entrypoint", PYTHON, "box:1", "-c", script]].concat());
}

fn python_client(cluster: &Cluster, curl_client: &CurlClient, scenario: &str) -> Command {
    client_command(
        cluster,
        &[PYTHON, "-c", CLIENT_SCRIPT, scenario, &curl_client.worker.to_string(), &curl_client.ca],
    )
}

#[track_caller]
fn run_ok(command: &mut Command) -> String {
    let output = CommandOutput::from(command.output().expect("the program is installed"));
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    output.stdout
}

/// Starts a client with an open WebSocket. The client uses the socket again when its stdin is closed.
pub fn open_websocket(cluster: &Cluster, curl_client: &CurlClient) -> ChildGuard {
    curl_client.wait_for_status(200, "https://chat.test/");
    let mut command = python_client(cluster, curl_client, "websocket");
    let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut socket = ChildGuard(started.expect("Python runs"));
    let first_line = BufReader::new(socket.0.stdout.as_mut().expect("piped stdout")).lines().next();
    assert_eq!(first_line.and_then(Result::ok).as_deref(), Some("open"));
    socket
}

/// Checks that server-sent events are not buffered, even on a route with compression.
fn events_arrive_one_by_one(curl_client: &CurlClient) {
    for version in ["--http1.1", "--http2"] {
        let url = format!("https://web.test/events?count=5&ms={}", EVENT_INTERVAL.as_millis());
        let mut curl = curl_client.curl(&["--no-buffer", "--compressed", version, &url]);
        let mut curl = ChildGuard(curl.stdout(Stdio::piped()).spawn().expect("curl runs"));
        let lines = BufReader::new(curl.0.stdout.take().expect("piped stdout")).lines();
        let delays = lines.map_while(Result::ok).filter_map(|line| {
            let sent = Duration::from_micros(line.strip_prefix("data: ")?.parse().ok()?);
            (SystemTime::UNIX_EPOCH + sent).elapsed().ok()
        });
        let mut delays: Vec<Duration> = delays.collect();
        delays.sort();
        assert!(curl.0.wait().expect("curl ends").success());
        // Most events arrive before the next one is sent, even on a busy host.
        assert!(delays.len() == 5 && delays[2] < EVENT_INTERVAL, "{delays:?}");
        println!(
            "events by {} {version}: at most {:?} late (goal: 50 ms)",
            curl_client.worker, delays[4]
        );
    }
}

fn many_streams_share_connections(cluster: &Cluster, curl_client: &CurlClient) {
    let line = format!("h2load -n 1000 -c 2 -m 20 -N 30 --connect-to {}", curl_client.worker);
    let mut h2load = client_command(cluster, &line.split(' ').collect::<Vec<_>>());
    let report = run_ok(h2load.arg("https://web.test/bytes?count=20000"));
    for expected in ["Application protocol: h2", "1000 succeeded", "1000 2xx", "(20000000) data"] {
        assert!(report.contains(expected), "{report}");
    }
}

/// Opens the page by host name, starting from `http://`, in a browser that trusts the cluster's CA.
fn browser_opens_the_page(cluster: &Cluster, curl_client: &CurlClient) {
    add_host(cluster, "chat.test", curl_client.worker);
    // The certificate store and the profile are both in the client's home directory.
    let store = cluster.lab().dir().join(".pki/nssdb");
    let profile = format!("--user-data-dir={}", cluster.lab().dir().join("browser").display());
    std::fs::create_dir_all(&store).expect("a directory");
    let store = format!("sql:{}", store.display());
    run_ok(&mut client_command(cluster, &["certutil", "-d", &store, "-N", "--empty-password"]));
    let trust =
        ["certutil", "-d", &store, "-A", "-t", "C,,", "-n", "routes", "-i", &curl_client.ca];
    run_ok(&mut client_command(cluster, &trust));

    // Labs run as root, and Chromium starts as root only without its sandbox.
    let line = "timeout 120 chromium --headless --no-sandbox --disable-gpu --disable-quic --no-first-run \
                --disable-background-networking --disable-component-update --disable-sync --dump-dom";
    let mut chromium = client_command(cluster, &line.split(' ').collect::<Vec<_>>());
    let only_this_name = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE chat.test";
    let page = run_ok(chromium.args([only_this_name, &profile, "http://chat.test/"]));
    assert!(page.contains("<p>https://chat.test/ by h2 heard HELLO</p>"), "{page}");
}
