//! The commands for the traffic process, on real processes with sockets in folders of the test.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use cluster_daemon::DataDirLock;
use cluster_identity::{Ca, Role, Subject, now_unix};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::process::Child;
use tokio::time::{sleep, timeout};

const PROGRAM: &str = env!("CARGO_BIN_EXE_cluster-worker");
/// Only stops a test that hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a traffic process, and returns when it listens.
async fn process(socket: &Path) -> Child {
    let mut command = tokio::process::Command::new(PROGRAM);
    command.arg("traffic").arg(socket).stdin(Stdio::null()).kill_on_drop(true);
    let child = command.spawn().unwrap();
    let listens = async {
        while UnixStream::connect(socket).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(HANG_TIMEOUT, listens).await.expect("it listens");
    child
}

/// Exit code, stdout and stderr of a command for a worker that has everything in `folder`.
fn run(verb: &str, folder: &Path) -> (i32, String, String) {
    let mut command = Command::new(PROGRAM);
    command.arg(verb).env("CLUSTER_WORKER_DATA_DIR", folder).env("CLUSTER_WORKER_RUN_DIR", folder);
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

#[tokio::test]
async fn stop_traffic_ends_the_processes_of_one_stopped_worker_and_no_others() {
    let (ours, theirs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut current = process(&ours.path().join("traffic.sock")).await;
    let mut replaced = process(&ours.path().join("traffic-1.sock")).await;
    let mut other = process(&theirs.path().join("traffic.sock")).await;

    let worker = DataDirLock::acquire(ours.path()).unwrap();
    let (code, _, error) = run("stop-traffic", ours.path());
    assert!(code == 1 && error.contains("stop it first"), "{code}: {error}");
    assert!(current.try_wait().unwrap().is_none());
    drop(worker);

    assert_eq!(run("stop-traffic", ours.path()).0, 0);
    for stopped in [&mut current, &mut replaced] {
        assert!(timeout(HANG_TIMEOUT, stopped.wait()).await.unwrap().unwrap().success());
    }
    assert!(other.try_wait().unwrap().is_none());
    let (code, _, note) = run("stop-traffic", ours.path());
    assert!(code == 0 && note.contains("no traffic process"), "{code}: {note}");
}

/// Sends one request as a worker of any release does, and returns the reply.
async fn request(link: &mut UnixStream, content: Value) -> Value {
    let message = json!({"number": 1, "content": content}).to_string();
    link.write_u32(message.len().try_into().unwrap()).await.unwrap();
    link.write_all(message.as_bytes()).await.unwrap();
    let mut reply =
        vec![0; timeout(HANG_TIMEOUT, link.read_u32()).await.unwrap().unwrap() as usize];
    link.read_exact(&mut reply).await.unwrap();
    serde_json::from_slice::<Value>(&reply).unwrap()["content"].take()
}

/// A traffic process with its settings, and the link to it.
pub async fn begun(folder: &Path) -> (Child, UnixStream) {
    let ca = Ca::create("testcluster", now_unix()).unwrap();
    let cluster_id = ca.cluster_id().to_owned();
    let subject = Subject { role: Role::Worker, node_id: "n1".into(), cluster_id };
    ca.issue(&subject, now_unix(), Duration::from_secs(3600)).unwrap().store(folder).unwrap();
    let socket = folder.join("traffic.sock");
    let child = process(&socket).await;
    let mut link = UnixStream::connect(&socket).await.unwrap();
    let settings = json!({"node": "n1", "identity": folder, "publish": "127.0.0.1", "mesh": "127.0.0.1:0",
        "bridge": "10.88.0.0/16", "router": null, "resolv_conf": "/none"});
    let begun = request(&mut link, json!({"begin": {"settings": settings, "shares": false}})).await;
    assert_eq!(begun["begun"]["settings"]["node"], "n1", "{begun}");
    (child, link)
}

#[tokio::test]
async fn metrics_show_a_connection_through_a_port_of_the_node() {
    let folder = tempfile::tempdir().unwrap();
    let (code, _, error) = run("metrics", folder.path());
    assert!(code == 1 && error.contains("traffic.sock"), "{code}: {error}");

    let (_process, mut link) = begun(folder.path()).await;
    assert!(request(&mut link, json!("dance")).await["refused"].is_string());

    // The task has its port on another loopback address, so the same number is free to be published.
    let task = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let port = task.local_addr().unwrap().port();
    let ports = json!([{"published": port, "target": port, "protocol": "tcp", "source": "node"}]);
    for content in [
        json!({"set_local": {"task": "t", "ip": "127.0.0.2"}}),
        json!({"open_host": {"task": "t", "ports": ports, "insist": false}}),
    ] {
        assert_eq!(request(&mut link, content).await, "done");
    }
    let mut client = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (mut server, _) = timeout(HANG_TIMEOUT, task.accept()).await.unwrap().unwrap();
    server.write_all(b"hello").await.unwrap();
    timeout(HANG_TIMEOUT, client.read_exact(&mut [0; 5])).await.unwrap().unwrap();
    let shows = |line: &str| run("metrics", folder.path()).1.lines().any(|shown| shown == line);
    assert!(shows("cluster_connections 1") && shows("cluster_mesh_accepted_connections_total 1"));

    drop((client, server));
    let drained = request(&mut link, json!({"drained": {"task": "t"}})).await;
    assert_eq!(drained, "done");
    assert!(
        shows("cluster_connections 0") && shows("cluster_mesh_bytes_total{direction=\"out\"} 5")
    );
}
