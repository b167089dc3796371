//! Tests of published UDP ports.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster_network::mesh::{ClientAddressMode, PortProtocol};
use cluster_network::{Backend, Endpoints, PublishedPort};
use tokio::net::UdpSocket;
use tokio_util::task::AbortOnDropHandle;

use super::harness::{MeshCluster, unique_loopback, with_timeout};

/// Spawns a server that responds to each datagram with the server's name and the datagram's length.
async fn spawn_server(
    cluster: &MeshCluster,
    worker: usize,
    name: &str,
) -> (Backend, AbortOnDropHandle<()>) {
    let ip = unique_loopback();
    let socket = UdpSocket::bind((ip, 0)).await.unwrap();
    let worker = &cluster.workers[worker];
    worker.mesh.register_container(name, ip);
    let backend = Backend {
        task_id: name.to_owned(),
        node_id: worker.node_id.clone(),
        node_mesh_addr: worker.mesh.mesh_addr(),
        target_port: socket.local_addr().unwrap().port(),
    };
    let name = name.to_owned();
    let server_task = tokio::spawn(async move {
        let mut datagram = vec![0; 2000];
        while let Ok((length, from)) = socket.recv_from(&mut datagram).await {
            let response = format!("{name} {length}");
            let _ = socket.send_to(response.as_bytes(), from).await;
        }
    });
    (backend, AbortOnDropHandle::new(server_task))
}

async fn publish(cluster: &MeshCluster, version: u64, backends: &[&Backend]) {
    let port = PublishedPort {
        published: cluster.published_port,
        protocol: PortProtocol::Udp,
        source: ClientAddressMode::Visitor,
        service_id: "s".to_owned(),
        service_name: "dns".to_owned(),
        backends: backends.iter().map(|backend| (*backend).clone()).collect(),
    };
    let snapshot = Arc::new(Endpoints { version, newer_ports: vec![port], ..Endpoints::default() });
    for worker in &cluster.workers {
        assert_eq!(worker.mesh.apply(snapshot.clone()).await, version);
    }
}

async fn connect_client(cluster: &MeshCluster, worker: usize) -> UdpSocket {
    let socket = UdpSocket::bind((unique_loopback(), 0)).await.unwrap();
    let to = SocketAddr::from((cluster.workers[worker].addr, cluster.published_port));
    socket.connect(to).await.unwrap();
    socket
}

/// Sends a datagram and returns the response. It retries, because datagrams may be lost while the flow is set up.
async fn request(client: &UdpSocket, length: usize) -> String {
    let mut response = [0; 100];
    with_timeout(async {
        loop {
            let _ = client.send(&vec![7; length]).await;
            let receive =
                tokio::time::timeout(Duration::from_millis(300), client.recv(&mut response));
            if let Ok(Ok(length)) = receive.await {
                return String::from_utf8_lossy(&response[..length]).into_owned();
            }
        }
    })
    .await
}

#[tokio::test]
async fn udp_flow_sticks_to_one_task_until_removal() {
    let cluster = MeshCluster::new(2).await;
    let (a, _server_a) = spawn_server(&cluster, 0, "a").await;
    let (b, _server_b) = spawn_server(&cluster, 1, "b").await;
    publish(&cluster, 1, &[&a, &b]).await;
    for worker in 0..2 {
        let clients =
            [connect_client(&cluster, worker).await, connect_client(&cluster, worker).await];
        let mut responses = Vec::new();
        for client in &clients {
            let first = request(client, 1400).await;
            for _ in 0..5 {
                assert_eq!(request(client, 1400).await, first, "on worker {worker}");
            }
            responses.push(first);
        }
        responses.sort();
        assert_eq!(responses, ["a 1400", "b 1400"], "on worker {worker}");
    }
    let long_lived = connect_client(&cluster, 0).await;
    request(&long_lived, 1).await;
    for (version, backend, expected) in [(2, &a, "a 9"), (3, &b, "b 9")] {
        publish(&cluster, version, &[backend]).await;
        assert_eq!(request(&long_lived, 9).await, expected);
    }
    publish(&cluster, 4, &[]).await;
    long_lived.send(b"anybody?").await.unwrap();
    let mut response = [0; 100];
    let receive = tokio::time::timeout(Duration::from_millis(300), long_lived.recv(&mut response));
    assert!(!matches!(receive.await, Ok(Ok(_))), "got a response without any backend");
    for worker in &cluster.workers {
        with_timeout(worker.mesh.wait_drained("a")).await;
    }
}
