//! Tests the commands for the traffic process, using real processes with sockets in temporary directories.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use cluster_daemon::DataDirLock;
use cluster_identity::{ClusterCa, Role, Subject, now_unix};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio::process::Child;
use tokio::time::{sleep, timeout};

const WORKER_BINARY: &str = env!("CARGO_BIN_EXE_cluster-worker");
/// A generous timeout whose only purpose is to stop a hung test.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a traffic process and waits until it is listening.
async fn spawn_traffic_process(socket: &Path) -> Child {
    let mut command = tokio::process::Command::new(WORKER_BINARY);
    command.arg("traffic").arg(socket).stdin(Stdio::null()).kill_on_drop(true);
    let child = command.spawn().unwrap();
    let wait_for_socket = async {
        while UnixStream::connect(socket).await.is_err() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(HANG_TIMEOUT, wait_for_socket)
        .await
        .expect("the traffic process did not start listening");
    child
}

/// Runs a subcommand with `dir` as the data and run directory. Returns its exit code, stdout and stderr.
fn run_command(subcommand: &str, dir: &Path) -> (i32, String, String) {
    let mut command = Command::new(WORKER_BINARY);
    command.arg(subcommand).env("CLUSTER_WORKER_DATA_DIR", dir).env("CLUSTER_WORKER_RUN_DIR", dir);
    let output = command.output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

#[tokio::test]
async fn stop_traffic_stops_only_its_own_workers_processes() {
    let (own_dir, other_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut current = spawn_traffic_process(&own_dir.path().join("traffic.sock")).await;
    let mut replaced = spawn_traffic_process(&own_dir.path().join("traffic-1.sock")).await;
    let mut other = spawn_traffic_process(&other_dir.path().join("traffic.sock")).await;

    let worker_lock = DataDirLock::acquire(own_dir.path()).unwrap();
    let (code, _, error) = run_command("stop-traffic", own_dir.path());
    assert!(code == 1 && error.contains("stop it first"), "{code}: {error}");
    assert!(current.try_wait().unwrap().is_none());
    drop(worker_lock);

    assert_eq!(run_command("stop-traffic", own_dir.path()).0, 0);
    for stopped in [&mut current, &mut replaced] {
        assert!(timeout(HANG_TIMEOUT, stopped.wait()).await.unwrap().unwrap().success());
    }
    assert!(other.try_wait().unwrap().is_none());
    let (code, _, stderr) = run_command("stop-traffic", own_dir.path());
    assert!(code == 0 && stderr.contains("no traffic process"), "{code}: {stderr}");
}

/// Sends one request in the format that workers of every release use, and returns the reply.
async fn request(stream: &mut UnixStream, content: Value) -> Value {
    let message = json!({"number": 1, "content": content}).to_string();
    stream.write_u32(message.len().try_into().unwrap()).await.unwrap();
    stream.write_all(message.as_bytes()).await.unwrap();
    let mut reply =
        vec![0; timeout(HANG_TIMEOUT, stream.read_u32()).await.unwrap().unwrap() as usize];
    stream.read_exact(&mut reply).await.unwrap();
    serde_json::from_slice::<Value>(&reply).unwrap()["content"].take()
}

/// Starts and configures a traffic process, and returns it with its control connection.
pub async fn start_configured_process(dir: &Path) -> (Child, UnixStream) {
    let ca = ClusterCa::create("testcluster", now_unix()).unwrap();
    let cluster_id = ca.cluster_id().to_owned();
    let subject = Subject { role: Role::Worker, node_id: "n1".into(), cluster_id };
    ca.issue(&subject, now_unix(), Duration::from_secs(3600)).unwrap().store(dir).unwrap();
    let socket = dir.join("traffic.sock");
    let child = spawn_traffic_process(&socket).await;
    let mut stream = UnixStream::connect(&socket).await.unwrap();
    let settings = json!({"node": "n1", "identity": dir, "publish": "127.0.0.1", "mesh": "127.0.0.1:0",
        "bridge": "10.88.0.0/16", "router": null, "resolv_conf": "/none"});
    let reply =
        request(&mut stream, json!({"begin": {"settings": settings, "shares": false}})).await;
    assert_eq!(reply["begun"]["settings"]["node"], "n1", "{reply}");
    (child, stream)
}

#[tokio::test]
async fn metrics_count_a_connection_through_a_host_port() {
    let dir = tempfile::tempdir().unwrap();
    let (code, _, error) = run_command("metrics", dir.path());
    assert!(code == 1 && error.contains("traffic.sock"), "{code}: {error}");

    let (_process, mut stream) = start_configured_process(dir.path()).await;
    // An unknown request is rejected.
    assert!(request(&mut stream, json!("dance")).await["refused"].is_string());

    // The task listens on another loopback address, so the same port number is free to be published.
    let task_listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let port = task_listener.local_addr().unwrap().port();
    let ports = json!([{"published": port, "target": port, "protocol": "tcp", "source": "node"}]);
    for content in [
        json!({"set_local": {"task": "t", "ip": "127.0.0.2"}}),
        json!({"open_host": {"task": "t", "ports": ports, "insist": false}}),
    ] {
        assert_eq!(request(&mut stream, content).await, "done");
    }
    let mut client = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let (mut server, _) = timeout(HANG_TIMEOUT, task_listener.accept()).await.unwrap().unwrap();
    server.write_all(b"hello").await.unwrap();
    timeout(HANG_TIMEOUT, client.read_exact(&mut [0; 5])).await.unwrap().unwrap();
    let has_metric =
        |line: &str| run_command("metrics", dir.path()).1.lines().any(|metric| metric == line);
    assert!(
        has_metric("cluster_connections 1")
            && has_metric("cluster_mesh_accepted_connections_total 1")
    );

    drop((client, server));
    let drained = request(&mut stream, json!({"drained": {"task": "t"}})).await;
    assert_eq!(drained, "done");
    assert!(
        has_metric("cluster_connections 0")
            && has_metric("cluster_mesh_bytes_total{direction=\"out\"} 5")
    );
}
