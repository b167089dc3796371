//! Tests of handing listening sockets from an old mesh to a new mesh, as during an upgrade.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use cluster_identity::Role;
use cluster_network::mesh::{IdentityTls, Mesh, MeshConfig};
use socket2::{SockFilter, SockRef};
use tokio::io::AsyncReadExt as _;

use super::harness::{MeshCluster, short_timeouts, with_timeout};

#[tokio::test]
async fn connection_opened_during_handover_is_served() {
    let mut cluster = MeshCluster::new(1).await;
    let a = cluster.start_container(0, "a").await;
    cluster.publish(&[&a]).await;
    let old_mesh = cluster.workers[0].mesh.clone();
    old_mesh.set_port_sharing(true).unwrap();
    let listeners = old_mesh.listening_sockets(None, 10).unwrap();
    let addr = SocketAddr::from((cluster.workers[0].addr, cluster.published_port));
    let listener = listeners.iter().find(|socket| socket.local_addr().unwrap() == addr).unwrap();
    let listener = listener.try_clone().unwrap();
    // This filter passes only SYN packets, which delays the final ACK of each handshake.
    let filter = [
        SockFilter::new((libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16, 0, 0, 13),
        SockFilter::new((libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K) as u16, 0, 1, 2),
        SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, u32::MAX),
        SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0),
    ];
    SockRef::from(&listener).attach_filter(&filter).unwrap();
    let mut client = cluster.connect(0).await;

    let mut config = MeshConfig::new("node0", old_mesh.mesh_addr());
    (config.publish_addr, config.limits) = (cluster.workers[0].addr.into(), short_timeouts());
    let tls = Arc::new(IdentityTls::new(&cluster.identity(Role::Worker, "node0")));
    let new_mesh = Mesh::start_with_sockets(config, tls, Some(listeners)).await.unwrap();
    let IpAddr::V4(ip) = a.addr.ip() else { unreachable!("bound to IPv4") };
    new_mesh.register_container("a", ip);
    new_mesh.apply(cluster.next_snapshot(vec![cluster.backend(&a)])).await;
    with_timeout(old_mesh.drain()).await;
    new_mesh.set_port_sharing(false).unwrap();
    SockRef::from(&listener).detach_filter().unwrap();
    drop(listener);
    let mut name = [0; 2];
    with_timeout(client.read_exact(&mut name)).await.unwrap();
    assert_eq!(&name, b"a\n");
    assert_eq!(new_mesh.counters().connected.get(), 1);
}
