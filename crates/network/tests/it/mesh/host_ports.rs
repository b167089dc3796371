//! Tests of host ports, which are opened on one node and forward to one task.

use std::time::Duration;

use cluster_network::mesh::{ClientAddressMode, HostPort, PortProtocol};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::harness::{MeshCluster, free_port, with_timeout};

fn host_port(published: u16, target: u16) -> HostPort {
    HostPort { published, target, protocol: PortProtocol::Tcp, source: ClientAddressMode::Visitor }
}

#[tokio::test]
async fn host_port_forwards_to_its_task_and_drains() {
    let mut cluster = MeshCluster::new(1).await;
    let a = cluster.start_container(0, "a").await;
    let other = cluster.start_container(0, "b").await;
    let (mesh, addr) = (cluster.workers[0].mesh.clone(), cluster.workers[0].addr);
    let port = host_port(free_port(), a.addr.port());
    mesh.open_host_ports("a", &[port], false).await.unwrap();

    let mut stream = TcpStream::connect((addr, port.published)).await.unwrap();
    let mut name = [0; 2];
    with_timeout(stream.read_exact(&mut name)).await.unwrap();
    assert_eq!(&name, b"a\n");
    assert_eq!(mesh.open_connections("a"), 1);
    // Endpoint snapshots do not list host ports, so applying one must not close this port.
    cluster.publish(&[&other]).await;

    mesh.close_host_ports("a").await;
    assert!(TcpStream::connect((addr, port.published)).await.is_err(), "the port still accepts");
    let drained = tokio::time::timeout(Duration::from_millis(100), mesh.wait_drained("a")).await;
    assert!(drained.is_err(), "drained despite an open connection");
    stream.write_all(b"x").await.unwrap();
    stream.shutdown().await.unwrap();
    let mut rest = String::new();
    with_timeout(stream.read_to_string(&mut rest)).await.unwrap();
    assert_eq!(rest, "xbye");
    with_timeout(mesh.wait_drained("a")).await;
}

#[tokio::test]
async fn port_conflict_is_reported_and_opens_no_ports() {
    let cluster = MeshCluster::new(1).await;
    let (mesh, addr) = (cluster.workers[0].mesh.clone(), cluster.workers[0].addr);
    let occupant = TcpListener::bind((addr, 0)).await.unwrap();
    let used_port = occupant.local_addr().unwrap().port();
    let unused_port = free_port();
    let ports = [unused_port, used_port].map(|published| host_port(published, 80));
    let error = mesh.open_host_ports("a", &ports, false).await.unwrap_err();
    assert_eq!(error.port, used_port.into());
    assert!(error.to_string().contains("in use"), "{error}");
    assert!(TcpStream::connect((addr, unused_port)).await.is_err());
    // With `keep_retrying`, which is set for running tasks, the port is opened as soon as it becomes free.
    mesh.open_host_ports("a", &ports, true).await.unwrap();
    drop(occupant);
    with_timeout(async {
        while TcpStream::connect((addr, used_port)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
}
