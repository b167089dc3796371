//! Clients cannot reach a task while its dump is restored.

use cluster_pb::types::v1 as types;
use cluster_volume::backup::isolation::ensure;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::*;

const HOST_PORT: u16 = 9000;
const TARGET_PORT: u16 = 7;

fn echo_server() -> pb::Assignment {
    script(1, &format!("nc -ll -p {TARGET_PORT} -e cat &"), |spec| {
        let (published, target) = (u32::from(HOST_PORT), u32::from(TARGET_PORT));
        spec.host_ports =
            vec![types::PortSpec { published, target, host: true, ..Default::default() }];
    })
}

fn isolating(peers: &[&str], work: pb::VolumeWork) -> pb::VolumeWork {
    let peers = peers.iter().map(|peer| (*peer).to_owned()).collect();
    let ipv6_prefix = "fd00:1:2:3:4:5::/96".to_owned();
    pb::VolumeWork {
        isolate: vec![pb::IsolatedTask { task_id: id(1), peers, ipv6_prefix }],
        ..work
    }
}

async fn echoes(stream: &mut TcpStream) -> bool {
    stream.write_all(b"x").await.is_ok() && matches!(stream.read_u8().await, Ok(b'x'))
}

/// A new connection through the host port, if the task answers on it.
async fn client() -> Option<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", HOST_PORT)).await.ok()?;
    echoes(&mut stream).await.then_some(stream)
}

async fn wait_for_client() -> TcpStream {
    loop {
        if let Some(stream) = client().await {
            return stream;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[test]
fn only_probes_and_local_clients_reach_a_task_until_the_managers_end_its_restore() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let (mut session, _) = machine.manager.session().await;
        session.assign(10, true, vec![echo_server()]).await;
        session.recorded(&id(1), "running").await;
        let address = node.parts.network.attach(&id(1), None).await.unwrap().ip.unwrap();
        let backups = Backups::start(&node);
        assert_eq!(backups.run(backups.dump(1, "echo rows")).await.error, "");
        let mut open = wait_for_client().await;

        let restore = isolating(&[], backups.restore(2, None, ["cat; sleep 7711; true", ""]));
        backups.volumes.follow(restore.clone());
        until(|| processes("sleep 7711") == 1).await;
        assert!(!echoes(&mut open).await, "an open connection is reset");
        assert!(client().await.is_none(), "the host port is blocked");
        TcpStream::connect((address, TARGET_PORT)).await.expect_err("its address is blocked");
        let probe = node.parts.network.connect_probe((address, TARGET_PORT).into()).await;
        assert!(echoes(&mut probe.unwrap()).await, "a probe gets its reply");
        let local = format!("echo local | nc 127.0.0.1 {TARGET_PORT}");
        assert_eq!(machine.shell(1, &local).await, "local\n");

        // The worker restarts, and the managers may still retry the restore that was cut off.
        drop(backups);
        until(|| processes("sleep 7711") == 0).await;
        let backups = Backups::start(&node);
        assert!(backups.finish(restore).await.error.starts_with("it was cut off"));
        assert!(client().await.is_none(), "the task stays isolated");
        // Unlike a real process, a dropped worker could still finish loading its filter later.
        ensure(&backups.volumes, &id(1)).await.unwrap();

        // The restore ends while the worker is down, so only the marker leads to the filter.
        drop(backups);
        let backups = Backups::start(&node);
        backups.volumes.follow(pb::VolumeWork::default());
        wait_for_client().await;
        machine.stop(scope).await;
        machine
    });
}

#[test]
fn peers_reach_an_isolated_task() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let (mut session, _) = machine.manager.session().await;
        session.assign(10, true, vec![echo_server(), script(2, "", |_| {})]).await;
        session.recorded(&id(1), "running").await;
        session.recorded(&id(2), "running").await;
        let address = node.parts.network.attach(&id(1), None).await.unwrap().ip.unwrap();
        let peer = node.parts.network.attach(&id(2), None).await.unwrap().ip.unwrap().to_string();
        wait_for_client().await;

        let (volumes, task) = (cluster_worker::volumes::new(&node), id(1));
        let request = format!("echo peer | nc {address} {TARGET_PORT} 2>/dev/null");
        for (peers, reply) in [(vec![], ""), (vec![peer.as_str()], "peer\n")] {
            volumes.follow(isolating(&peers, pb::VolumeWork::default()));
            ensure(&volumes, &task).await.unwrap();
            assert_eq!(machine.shell(2, &request).await, reply);
            assert!(client().await.is_none());
        }
        machine.stop(scope).await;
        machine
    });
}
