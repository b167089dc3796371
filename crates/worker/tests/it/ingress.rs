//! The ingress process: its rights, its life, and what it tells the managers.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster_network::mesh::TaskStream;
use cluster_network::{Backend, Endpoints, RoutedPort};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as Says;
use cluster_pb::dispatcher::v1::worker_message::Item as Told;
use cluster_pb::types::v1 as types;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::door::{Door, HOST, PROGRAM, ask, at_a_door, is_hello, until};
use crate::machine::{on_a_machine, script};
use crate::manager::Session;
use crate::site::id;

const HTTP: &str = "127.0.0.1:80";

async fn serving(door: &mut Door) -> (Session, i32) {
    let mut session = door.start().await;
    door.send(&mut session, door.routed()).await;
    // On a slow machine, the worker acknowledges the version without waiting for the process.
    until("the ingress process runs", async || door.pid().await.is_some()).await;
    (session, door.pid().await.unwrap())
}

async fn trouble(session: &mut Session, wanted: impl Fn(&str) -> bool) -> String {
    if let Some(latest) = session.ingress_trouble.take().filter(|it| wanted(it)) {
        return latest;
    }
    let pick = |told| match told {
        Told::IngressStatus(status) if wanted(&status.trouble) => Some(status.trouble),
        _ => None,
    };
    session.expect(pick).await
}

async fn has_metric(door: &Door, matches: impl Fn(&str) -> bool) -> bool {
    let metrics = tokio::process::Command::from(door.command()).arg("metrics").output().await;
    String::from_utf8(metrics.unwrap().stdout).unwrap().lines().any(matches)
}

async fn has_under_way(door: &Door, count: u32) -> bool {
    has_metric(door, |line| line == format!("cluster_ingress_requests {count}")).await
}

#[test]
fn requests_are_counted_by_route_and_status_class() {
    at_a_door(async |door| {
        let _serving = serving(door).await;
        is_hello(ask(HTTP, "GET /").await);
        let is_counted = |line: &str| {
            line.starts_with(r#"cluster_route_requests_total{service="web",route=""#)
                && line.contains(r#"code="2xx""#)
                && !line.ends_with(" 0")
        };
        until("the request is counted", async || has_metric(door, is_counted).await).await;
    });
}

fn runs(pid: i32) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty())
}

#[test]
fn it_serves_without_any_right_and_sees_nothing_of_the_machine() {
    at_a_door(async |door| {
        // As a careless parent leaves it to the worker.
        let _inherited = nix::unistd::dup(fs::File::open(PROGRAM).unwrap()).unwrap();
        let (_session, pid) = serving(door).await;
        is_hello(ask(HTTP, "GET /").await);
        if TcpListener::bind("[::1]:0").await.is_ok() {
            is_hello(ask("[::1]:80", "GET /").await);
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
        assert_eq!(fs::metadata(proc.join("mem")).unwrap().uid(), 0, "it is not dumpable");
        assert_eq!(fs::read_link(proc.join("root")).unwrap(), door.dir.path().join("ingress"));
        assert_ne!(
            fs::read_link(proc.join("ns/net")).ok(),
            fs::read_link("/proc/thread-self/ns/net").ok()
        );
        let environment = fs::read_to_string(proc.join("environ")).unwrap();
        let is_harmless =
            |it: &str| it.starts_with("RUST_") || it.starts_with("CLUSTER_PANIC_LOG=");
        assert!(environment.split_terminator('\0').all(is_harmless), "{environment}");
        let mut open = fs::read_dir(proc.join("fd")).unwrap().flatten();
        assert!(open.all(|it| fs::read_link(it.path()).ok() != fs::canonicalize(PROGRAM).ok()));

        let cgroup = format!("{}/ingress", door.cgroup_parent());
        assert!(fs::read_to_string(proc.join("cgroup")).unwrap().contains(&cgroup));
        let limit =
            fs::read_to_string(format!("/sys/fs/cgroup{cgroup}/memory.max")).or_else(|_| {
                fs::read_to_string(format!("/sys/fs/cgroup/memory{cgroup}/memory.limit_in_bytes"))
            });
        let eighth = cluster_worker::node::describe::capacity().memory_bytes / 8;
        let limit: u64 = limit.unwrap().trim().parse().unwrap();
        assert!(limit.abs_diff(eighth.max(128 << 20)) < 1 << 20, "{limit}");
    });
}

#[test]
fn ports_and_keys_are_held_only_while_there_are_routes() {
    at_a_door(async |door| {
        let nginx = TcpListener::bind("0.0.0.0:443").await.unwrap();
        let (mut session, _) = serving(door).await;
        let said = trouble(&mut session, |said| !said.is_empty()).await;
        assert!(said.contains("another program has port 443"), "{said}");
        is_hello(ask(HTTP, "GET /").await);
        drop(nginx);
        trouble(&mut session, str::is_empty).await;
        TcpStream::connect("127.0.0.1:443").await.unwrap();
        let file = door.dir.path().join("ingress.json");
        until("the routes are kept", async || file.exists()).await;
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, 0o600);

        // The route is traded for a published port, and back.
        let pid = door.pid().await.unwrap();
        let mut published = pb::Endpoints { ingress: None, ..door.routed() };
        published.services[0].ports =
            vec![types::PortSpec { published: 80, target: 80, ..Default::default() }];
        let last = tokio::spawn(ask(HTTP, "GET /last"));
        until("a request is under way", async || has_under_way(door, 1).await).await;
        door.send(&mut session, published).await;
        TcpStream::connect(HTTP).await.unwrap();
        assert!(TcpStream::connect("127.0.0.1:443").await.is_err());
        is_hello(last.await.unwrap());
        until("the process and its keys are gone", async || !runs(pid) && !file.exists()).await;
        door.send(&mut session, door.routed()).await;
        is_hello(ask(HTTP, "GET /").await);

        let pid = door.pid().await.unwrap();
        session
            .refuse(cluster_wire::Failure::new(cluster_wire::Code::Removed, "gone").into())
            .await;
        until("a node that was removed serves nothing", async || !runs(pid) && !file.exists())
            .await;
    });
}

#[test]
fn no_request_fails_while_the_worker_restarts_and_is_upgraded() {
    at_a_door(async |door| {
        let (_session, first) = serving(door).await;
        let kept = ["ingress.json", "endpoints"].map(|name| door.dir.path().join(name));
        until("the routes are kept", async || kept.iter().all(|file| file.exists())).await;
        let stop = CancellationToken::new();
        let visitor = async |stop: CancellationToken| {
            while !stop.is_cancelled() {
                is_hello(ask(HTTP, "POST /").await);
            }
        };
        let visitors = [(); 4].map(|()| tokio::spawn(visitor(stop.clone())));
        door.kill_worker();
        let (_session, second) = serving(door).await;
        assert_eq!(first, second);

        // No manager says anything to the newer worker.
        door.install_anew().await;
        door.kill_worker();
        let _session = door.start().await;
        until("the older process ends", async || !runs(first)).await;
        stop.cancel();
        futures::future::try_join_all(visitors).await.unwrap();

        // The worker has the ports meanwhile, so nobody is refused.
        let killed = door.pid().await.unwrap();
        kill(Pid::from_raw(killed), Signal::SIGKILL).unwrap();
        until("it ends", async || !runs(killed)).await;
        is_hello(ask(HTTP, "GET /").await);
    });
}

#[test]
fn https_works_after_a_restart_of_the_machine_without_managers() {
    at_a_door(async |door| {
        let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
        let (chain, key) = (made.cert.pem(), made.signing_key.serialize_pem());
        let ca = door.dir.path().join("ca.pem");
        fs::write(&ca, &chain).unwrap();
        let mut endpoints = door.routed();
        let ingress = endpoints.ingress.as_mut().unwrap();
        ingress.services[0].routes[0].tls = types::route::Tls::Auto.into();
        ingress.certificates = vec![pb::HostCertificate { host: HOST.into(), chain, key }];
        let mut session = door.start().await;
        door.send(&mut session, endpoints).await;
        let kept = ["ingress.json", "endpoints"].map(|name| door.dir.path().join(name));
        until("the routes are kept", async || kept.iter().all(|file| file.exists())).await;
        door.kill_worker();
        assert!(door.command().arg("stop-traffic").status().unwrap().success());
        until("the ports are free", async || TcpStream::connect(HTTP).await.is_err()).await;

        let _silent = door.start().await;
        until("HTTPS answers", async || {
            let mut curl = tokio::process::Command::new("curl");
            curl.args(["-sm5", "--noproxy", "*", "--resolve", &format!("{HOST}:443:127.0.0.1")]);
            let output = curl.arg("--cacert").arg(&ca).arg(format!("https://{HOST}/")).output();
            output.await.expect("curl is installed").stdout == b"hello"
        })
        .await;
    });
}

#[test]
fn a_process_that_hangs_holds_up_no_rollout_and_is_replaced() {
    at_a_door(async |door| {
        let (mut session, pid) = serving(door).await;
        kill(Pid::from_raw(pid), Signal::SIGSTOP).unwrap();
        let mut renamed = door.routed();
        renamed.ingress.as_mut().unwrap().services[0].service_name = "other".into();
        let begun = Instant::now();
        door.send(&mut session, renamed).await;
        let waited = begun.elapsed();
        assert!(waited >= Duration::from_secs(2) && runs(pid), "{waited:?}");
        is_hello(ask(HTTP, "GET /").await);
        assert_ne!(door.pid().await, Some(pid));
    });
}

#[test]
fn hooks_load_and_the_access_log_reach_the_manager() {
    at_a_door(async |door| {
        let key = "k".repeat(43);
        let mut endpoints = door.routed();
        let service = &mut endpoints.ingress.as_mut().unwrap().services[0];
        service.hook_digest = hex::encode(Sha256::digest(&key));
        service.reports_load = true;
        let mut session = door.start().await;
        door.send(&mut session, endpoints).await;
        let hook = format!("POST /.well-known/cluster/{key}?tag=1.4&wait=2");
        let reply = ask(HTTP, &hook).await.unwrap();
        assert!(reply.starts_with("HTTP/1.1 202"), "{reply}");
        assert!(reply.contains(&format!(r#"["s1","{key}","1.4",2000]"#)), "{reply}");

        let (request_id, route) = ("r".to_owned(), HOST.to_owned());
        let follow = pb::LogRequest { request_id, route, follow: true, ..Default::default() };
        session.say(Says::LogRequest(follow)).await;
        door.manager.lines(1).await;
        is_hello(ask(HTTP, "GET /later").await);
        let line = String::from_utf8(door.manager.lines(2).await.remove(1).text).unwrap();
        assert!(line.contains(r#""path":"/later""#), "{line}");

        let hanging = [(); 3].map(|()| tokio::spawn(ask(HTTP, "GET /hang")));
        let load = |count| {
            move |told| {
                matches!(told, Told::Load(load) if load.requests.get("s1").copied() == count)
                    .then_some(())
            }
        };
        session.expect(load(Some(3))).await;
        assert!(has_under_way(door, 3).await);
        hanging.iter().for_each(tokio::task::JoinHandle::abort);
        session.expect(load(None)).await;

        door.kill_worker();
        let reply = ask(HTTP, &hook).await.unwrap();
        assert!(reply.starts_with("HTTP/1.1 503") && reply.contains("is not running"), "{reply}");
    });
}

#[test]
fn a_route_without_a_port_finds_that_of_the_image_and_its_requests_delay_the_stop() {
    on_a_machine(async |mut machine| {
        *machine.image.exposed.lock().unwrap() = vec!["7/tcp".into(), "53/udp".into()];
        let scope = machine.start().await;
        let (mut session, _) = machine.manager.session().await;
        let task =
            pb::Assignment { target_ports: vec![0], ..script(1, "nc -ll -p 7 -e cat &", |_| {}) };
        session.assign(10, true, vec![task.clone()]).await;
        while !session.recorded(&id(1), "running").await.ready {}

        // The route comes after a restart of the worker, and of what balances.
        machine.stop(scope).await;
        drop(session);
        machine.mesh.remove_local(&id(1));
        let scope = machine.start().await;
        let (mut session, _) = machine.manager.session().await;
        session.recorded(&id(1), "running").await;
        let (task_id, node_id) = (id(1), "00000000000w1".to_owned());
        let node_mesh_addr = machine.mesh.mesh_addr();
        let backends = vec![Backend { task_id, node_id, node_mesh_addr, target_port: 0 }];
        let routed = vec![RoutedPort { service_id: id(900), backends }];
        machine
            .mesh
            .apply(Endpoints { routed, serves_routes: true, ..Default::default() }.into())
            .await;
        let mut request = TaskStream::connect(&machine.tasks_socket(), &id(1), 0).await.unwrap();

        let withdrawn = pb::Assignment { desired_state: "shutdown".into(), withdrawn: 1, ..task };
        session.say(Says::Withdrawn(pb::Withdrawn { version: 1 })).await;
        session.assign(11, true, vec![withdrawn]).await;
        let early =
            timeout(Duration::from_millis(1200), session.recorded(&id(1), "shutdown")).await;
        assert!(early.is_err(), "other connections get half a second");
        request.write_u8(7).await.unwrap();
        assert_eq!(request.read_u8().await.unwrap(), 7);
        drop(request);
        let soon = timeout(Duration::from_secs(6), session.recorded(&id(1), "shutdown")).await;
        assert!(soon.is_ok(), "it waits for nothing");
        machine.stop(scope).await;
        machine
    });
}
