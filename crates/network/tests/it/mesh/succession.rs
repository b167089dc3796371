//! A mesh that goes on where another one ends, as at an upgrade.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use cluster_identity::Role;
use cluster_network::mesh::{IdentityTls, Mesh, MeshConfig};
use socket2::{SockFilter, SockRef};
use tokio::io::AsyncReadExt as _;

use super::world::{World, quick, within};

#[tokio::test]
async fn who_is_connecting_meanwhile_gets_an_answer() {
    let mut world = World::new(1).await;
    let a = world.container(0, "a").await;
    world.publish(&[&a]).await;
    let old = world.workers[0].mesh.clone();
    old.share(true).unwrap();
    let lent = old.listening(None, 10).unwrap();
    let addr = SocketAddr::from((world.workers[0].addr, world.port));
    let port = lent.iter().find(|socket| socket.local_addr().unwrap() == addr).unwrap();
    let port = port.try_clone().unwrap();
    // The last packet of each handshake comes late: only those that begin one pass.
    let filter = [
        SockFilter::new((libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16, 0, 0, 13),
        SockFilter::new((libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K) as u16, 0, 1, 2),
        SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, u32::MAX),
        SockFilter::new((libc::BPF_RET | libc::BPF_K) as u16, 0, 0, 0),
    ];
    SockRef::from(&port).attach_filter(&filter).unwrap();
    let mut client = world.connect(0).await;

    let mut config = MeshConfig::new("node0", old.mesh_addr());
    (config.publish_addr, config.limits) = (world.workers[0].addr.into(), quick());
    let tls = Arc::new(IdentityTls::new(&world.identity(Role::Worker, "node0")));
    let new = Mesh::start_beside(config, tls, Some(lent)).await.unwrap();
    let IpAddr::V4(ip) = a.addr.ip() else { unreachable!("bound to IPv4") };
    new.set_local("a", ip);
    new.apply(world.snapshot(vec![world.backend(&a)])).await;
    within(old.leave()).await;
    new.share(false).unwrap();
    SockRef::from(&port).detach_filter().unwrap();
    drop(port);
    let mut name = [0; 2];
    within(client.read_exact(&mut name)).await.unwrap();
    assert_eq!(&name, b"a\n");
    assert_eq!(new.counters().connected.get(), 1);
}
