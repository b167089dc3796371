//! Tests the ingress process: its privileges, its lifecycle, and its reports to the managers.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster_network::mesh::TaskStream;
use cluster_network::{Backend, Endpoints, RoutedPort};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_pb::dispatcher::v1::worker_message::Item as FromWorker;
use cluster_pb::types::v1 as types;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::ingress_fixture::{
    IngressFixture, ROUTE_HOST, WORKER_BINARY, assert_hello, http_request, wait_until,
    with_ingress_fixture,
};
use crate::mock_manager::MockSession;
use crate::real_host::{script_task, with_real_host};
use crate::simulated_host::id;

const HTTP_ADDRESS: &str = "127.0.0.1:80";

/// Starts the worker with one route. Returns its session and the PID of the ingress process.
async fn start_with_route(fixture: &mut IngressFixture) -> (MockSession, i32) {
    let mut session = fixture.start_worker().await;
    fixture.send_endpoints(&mut session, fixture.routed_endpoints()).await;
    // On a slow host, the worker acknowledges the endpoints without waiting for the ingress process to start.
    wait_until("the ingress process runs", async || fixture.ingress_pid().await.is_some()).await;
    (session, fixture.ingress_pid().await.unwrap())
}

async fn wait_for_ingress_error(
    session: &mut MockSession,
    predicate: impl Fn(&str) -> bool,
) -> String {
    if let Some(latest) = session.ingress_error.take().filter(|error| predicate(error)) {
        return latest;
    }
    let pick = |message| match message {
        FromWorker::IngressStatus(status) if predicate(&status.trouble) => Some(status.trouble),
        _ => None,
    };
    session.expect_message(pick).await
}

async fn has_metric(fixture: &IngressFixture, matches: impl Fn(&str) -> bool) -> bool {
    let metrics =
        tokio::process::Command::from(fixture.worker_command()).arg("metrics").output().await;
    String::from_utf8(metrics.unwrap().stdout).unwrap().lines().any(matches)
}

async fn has_requests_in_flight(fixture: &IngressFixture, count: u32) -> bool {
    has_metric(fixture, |line| line == format!("cluster_ingress_requests {count}")).await
}

#[test]
fn requests_are_counted_by_route_and_status_class() {
    with_ingress_fixture(async |fixture| {
        let _session = start_with_route(fixture).await;
        assert_hello(http_request(HTTP_ADDRESS, "GET /").await);
        let is_counted = |line: &str| {
            line.starts_with(r#"cluster_route_requests_total{service="web",route=""#)
                && line.contains(r#"code="2xx""#)
                && !line.ends_with(" 0")
        };
        wait_until("the request is counted", async || has_metric(fixture, is_counted).await).await;
    });
}

fn is_running(pid: i32) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}

#[test]
fn ingress_runs_unprivileged_and_isolated_from_host() {
    with_ingress_fixture(async |fixture| {
        // Simulate a parent process that leaks a file descriptor to the worker.
        let _inherited = nix::unistd::dup(fs::File::open(WORKER_BINARY).unwrap()).unwrap();
        let (_session, pid) = start_with_route(fixture).await;
        assert_hello(http_request(HTTP_ADDRESS, "GET /").await);
        if TcpListener::bind("[::1]:0").await.is_ok() {
            assert_hello(http_request("[::1]:80", "GET /").await);
        }
        let proc = Path::new("/proc").join(pid.to_string());
        for thread in fs::read_dir(proc.join("task")).unwrap().flatten() {
            let Ok(status) = fs::read_to_string(thread.path().join("status")) else { continue };
            let field =
                |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim();
            for ids in [field("Uid:"), field("Gid:")] {
                assert!(ids.split('\t').all(|id| id != "0"), "{ids}");
            }
            for set in ["CapInh:", "CapPrm:", "CapEff:", "CapBnd:", "CapAmb:"] {
                assert_eq!(field(set), "0000000000000000", "{set}");
            }
            assert_eq!((field("Groups:"), field("NoNewPrivs:")), ("", "1"));
        }
        assert_eq!(
            fs::metadata(proc.join("mem")).unwrap().uid(),
            0,
            "the process must not be dumpable"
        );
        assert_eq!(fs::read_link(proc.join("root")).unwrap(), fixture.dir.path().join("ingress"));
        assert_ne!(
            fs::read_link(proc.join("ns/net")).ok(),
            fs::read_link("/proc/thread-self/ns/net").ok()
        );
        let environment = fs::read_to_string(proc.join("environ")).unwrap();
        let is_harmless = |variable: &str| {
            variable.starts_with("RUST_") || variable.starts_with("CLUSTER_PANIC_LOG=")
        };
        assert!(environment.split_terminator('\0').all(is_harmless), "{environment}");
        let mut fds = fs::read_dir(proc.join("fd")).unwrap().flatten();
        assert!(
            fds.all(|fd| fs::read_link(fd.path()).ok() != fs::canonicalize(WORKER_BINARY).ok())
        );

        let cgroup = format!("{}/ingress", fixture.cgroup_parent());
        assert!(fs::read_to_string(proc.join("cgroup")).unwrap().contains(&cgroup));
        let limit =
            fs::read_to_string(format!("/sys/fs/cgroup{cgroup}/memory.max")).or_else(|_| {
                fs::read_to_string(format!("/sys/fs/cgroup/memory{cgroup}/memory.limit_in_bytes"))
            });
        let eighth_of_memory = cluster_worker::node::description::capacity().memory_bytes / 8;
        let limit: u64 = limit.unwrap().trim().parse().unwrap();
        assert!(limit.abs_diff(eighth_of_memory.max(128 << 20)) < 1 << 20, "{limit}");
    });
}

#[test]
fn ports_and_keys_are_held_only_while_routes_exist() {
    with_ingress_fixture(async |fixture| {
        let port_holder = TcpListener::bind("0.0.0.0:443").await.unwrap();
        let (mut session, _) = start_with_route(fixture).await;
        let error = wait_for_ingress_error(&mut session, |error| !error.is_empty()).await;
        assert!(error.contains("another program has port 443"), "{error}");
        assert_hello(http_request(HTTP_ADDRESS, "GET /").await);
        drop(port_holder);
        wait_for_ingress_error(&mut session, str::is_empty).await;
        TcpStream::connect("127.0.0.1:443").await.unwrap();
        let routes_file = fixture.dir.path().join("ingress.json");
        wait_until("the routes are persisted", async || routes_file.exists()).await;
        assert_eq!(fs::metadata(&routes_file).unwrap().mode() & 0o777, 0o600);

        // Replace the route with a published port, and then switch back.
        let pid = fixture.ingress_pid().await.unwrap();
        let mut published = pb::Endpoints { ingress: None, ..fixture.routed_endpoints() };
        published.services[0].ports =
            vec![types::PortSpec { published: 80, target: 80, ..Default::default() }];
        let last_request = tokio::spawn(http_request(HTTP_ADDRESS, "GET /last"));
        wait_until("a request is in flight", async || has_requests_in_flight(fixture, 1).await)
            .await;
        fixture.send_endpoints(&mut session, published).await;
        TcpStream::connect(HTTP_ADDRESS).await.unwrap();
        assert!(TcpStream::connect("127.0.0.1:443").await.is_err());
        assert_hello(last_request.await.unwrap());
        wait_until("the process and its keys are gone", async || {
            !is_running(pid) && !routes_file.exists()
        })
        .await;
        fixture.send_endpoints(&mut session, fixture.routed_endpoints()).await;
        assert_hello(http_request(HTTP_ADDRESS, "GET /").await);

        let pid = fixture.ingress_pid().await.unwrap();
        session
            .close_with_error(
                cluster_wire::ApiError::new(cluster_wire::Code::Removed, "gone").into(),
            )
            .await;
        wait_until("the removed node stops serving", async || {
            !is_running(pid) && !routes_file.exists()
        })
        .await;
    });
}

#[test]
fn requests_succeed_during_worker_restart_and_upgrade() {
    with_ingress_fixture(async |fixture| {
        let (_session, first_pid) = start_with_route(fixture).await;
        let state_files = ["ingress.json", "endpoints"].map(|name| fixture.dir.path().join(name));
        wait_until("the routes are persisted", async || {
            state_files.iter().all(|file| file.exists())
        })
        .await;
        let stop = CancellationToken::new();
        let client = async |stop: CancellationToken| {
            while !stop.is_cancelled() {
                assert_hello(http_request(HTTP_ADDRESS, "POST /").await);
            }
        };
        let clients = [(); 4].map(|()| tokio::spawn(client(stop.clone())));
        fixture.kill_worker();
        let (_session, second_pid) = start_with_route(fixture).await;
        assert_eq!(first_pid, second_pid);

        // The upgraded worker receives no endpoints from the manager.
        fixture.reinstall_binary().await;
        fixture.kill_worker();
        let _session = fixture.start_worker().await;
        wait_until("the old process exits", async || !is_running(first_pid)).await;
        stop.cancel();
        futures::future::try_join_all(clients).await.unwrap();

        // The worker holds the listening sockets while it restarts a killed ingress process, so no client is refused.
        let killed_pid = fixture.ingress_pid().await.unwrap();
        kill(Pid::from_raw(killed_pid), Signal::SIGKILL).unwrap();
        wait_until("the killed process exits", async || !is_running(killed_pid)).await;
        assert_hello(http_request(HTTP_ADDRESS, "GET /").await);
    });
}

#[test]
fn https_works_after_host_reboot_without_managers() {
    with_ingress_fixture(async |fixture| {
        let certified = rcgen::generate_simple_self_signed([ROUTE_HOST.to_owned()]).unwrap();
        let (chain, key) = (certified.cert.pem(), certified.signing_key.serialize_pem());
        let ca = fixture.dir.path().join("ca.pem");
        fs::write(&ca, &chain).unwrap();
        let mut endpoints = fixture.routed_endpoints();
        let ingress = endpoints.ingress.as_mut().unwrap();
        ingress.services[0].routes[0].tls = types::route::Tls::Auto.into();
        ingress.certificates = vec![pb::HostCertificate { host: ROUTE_HOST.into(), chain, key }];
        let mut session = fixture.start_worker().await;
        fixture.send_endpoints(&mut session, endpoints).await;
        let state_files = ["ingress.json", "endpoints"].map(|name| fixture.dir.path().join(name));
        wait_until("the routes are persisted", async || {
            state_files.iter().all(|file| file.exists())
        })
        .await;
        fixture.kill_worker();
        assert!(fixture.worker_command().arg("stop-traffic").status().unwrap().success());
        wait_until("the ports are free", async || TcpStream::connect(HTTP_ADDRESS).await.is_err())
            .await;

        let _idle_session = fixture.start_worker().await;
        wait_until("HTTPS responds", async || {
            let mut curl = tokio::process::Command::new("curl");
            curl.args([
                "-sm5",
                "--noproxy",
                "*",
                "--resolve",
                &format!("{ROUTE_HOST}:443:127.0.0.1"),
            ]);
            let output =
                curl.arg("--cacert").arg(&ca).arg(format!("https://{ROUTE_HOST}/")).output();
            output.await.expect("curl is installed").stdout == b"hello"
        })
        .await;
    });
}

#[test]
fn hung_process_is_replaced_without_blocking_rollouts() {
    with_ingress_fixture(async |fixture| {
        let (mut session, pid) = start_with_route(fixture).await;
        kill(Pid::from_raw(pid), Signal::SIGSTOP).unwrap();
        let mut renamed = fixture.routed_endpoints();
        renamed.ingress.as_mut().unwrap().services[0].service_name = "other".into();
        let started = Instant::now();
        fixture.send_endpoints(&mut session, renamed).await;
        let waited = started.elapsed();
        assert!(waited >= Duration::from_secs(2) && is_running(pid), "{waited:?}");
        assert_hello(http_request(HTTP_ADDRESS, "GET /").await);
        assert_ne!(fixture.ingress_pid().await, Some(pid));
    });
}

#[test]
fn webhooks_load_reports_and_access_log_reach_manager() {
    with_ingress_fixture(async |fixture| {
        let key = "k".repeat(43);
        let mut endpoints = fixture.routed_endpoints();
        let service = &mut endpoints.ingress.as_mut().unwrap().services[0];
        service.hook_digest = hex::encode(Sha256::digest(&key));
        service.reports_load = true;
        let mut session = fixture.start_worker().await;
        fixture.send_endpoints(&mut session, endpoints).await;
        let webhook_request = format!("POST /.well-known/cluster/{key}?tag=1.4&wait=2");
        let reply = http_request(HTTP_ADDRESS, &webhook_request).await.unwrap();
        assert!(reply.starts_with("HTTP/1.1 202"), "{reply}");
        assert!(reply.contains(&format!(r#"["s1","{key}","1.4",2000]"#)), "{reply}");

        let (request_id, route) = ("r".to_owned(), ROUTE_HOST.to_owned());
        let follow = pb::LogRequest { request_id, route, follow: true, ..Default::default() };
        session.send(ToWorker::LogRequest(follow)).await;
        fixture.manager.await_log_lines(1).await;
        assert_hello(http_request(HTTP_ADDRESS, "GET /later").await);
        let line =
            String::from_utf8(fixture.manager.await_log_lines(2).await.remove(1).text).unwrap();
        assert!(line.contains(r#""path":"/later""#), "{line}");

        let hanging = [(); 3].map(|()| tokio::spawn(http_request(HTTP_ADDRESS, "GET /hang")));
        let has_load = |count| {
            move |message| {
                matches!(message, FromWorker::Load(load) if load.requests.get("s1").copied() == count)
                    .then_some(())
            }
        };
        session.expect_message(has_load(Some(3))).await;
        assert!(has_requests_in_flight(fixture, 3).await);
        hanging.iter().for_each(tokio::task::JoinHandle::abort);
        session.expect_message(has_load(None)).await;

        fixture.kill_worker();
        let reply = http_request(HTTP_ADDRESS, &webhook_request).await.unwrap();
        assert!(reply.starts_with("HTTP/1.1 503") && reply.contains("is not running"), "{reply}");
    });
}

#[test]
fn route_defaults_to_image_port_and_requests_delay_stop() {
    with_real_host(async |mut host| {
        *host.images.exposed_ports.lock().unwrap() = vec!["7/tcp".into(), "53/udp".into()];
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        let task = pb::Assignment {
            target_ports: vec![0],
            ..script_task(1, "nc -ll -p 7 -e cat &", |_| {})
        };
        session.assign(10, true, vec![task.clone()]).await;
        while !session.await_state(&id(1), "running").await.ready {}

        // The route is added after both the worker and the load balancer have restarted.
        host.stop_worker(scope).await;
        drop(session);
        host.mesh.unregister_container(&id(1));
        let scope = host.start_worker().await;
        let (mut session, _) = host.manager.accept_session().await;
        session.await_state(&id(1), "running").await;
        let (task_id, node_id) = (id(1), "00000000000w1".to_owned());
        let node_mesh_addr = host.mesh.mesh_addr();
        let backends = vec![Backend { task_id, node_id, node_mesh_addr, target_port: 0 }];
        let routed = vec![RoutedPort { service_id: id(900), backends }];
        host.mesh
            .apply(Endpoints { routed, serves_routes: true, ..Default::default() }.into())
            .await;
        let mut ingress_stream =
            TaskStream::connect(&host.tasks_socket(), &id(1), 0).await.unwrap();

        let withdrawn = pb::Assignment { desired_state: "shutdown".into(), withdrawn: 1, ..task };
        session.send(ToWorker::Withdrawn(pb::Withdrawn { version: 1 })).await;
        session.assign(11, true, vec![withdrawn]).await;
        let premature_report =
            timeout(Duration::from_millis(1200), session.await_state(&id(1), "shutdown")).await;
        assert!(
            premature_report.is_err(),
            "an ingress request outlasts the default drain timeout of half a second"
        );
        ingress_stream.write_u8(7).await.unwrap();
        assert_eq!(ingress_stream.read_u8().await.unwrap(), 7);
        drop(ingress_stream);
        let stopped =
            timeout(Duration::from_secs(6), session.await_state(&id(1), "shutdown")).await;
        assert!(stopped.is_ok(), "the task stops once the request has finished");
        host.stop_worker(scope).await;
        host
    });
}
