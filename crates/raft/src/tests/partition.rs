//! Tests of network partitions between managers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_model::NodeId;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::fixture::{TestGroup, connector, hang_timeout, write_command};
use crate::Connector;

/// A TCP relay from each manager to each address, so that a test can cut one direction of one link.
#[derive(Clone, Default)]
struct RelayNetwork(Arc<Mutex<BTreeMap<(NodeId, String), Relay>>>);

/// A relay's listen address and its forwarding task.
type Relay = (SocketAddr, AbortHandle);

impl RelayNetwork {
    fn connector(&self, from: NodeId) -> Connector {
        let (network, runtime, connect_directly) = (self.clone(), Handle::current(), connector());
        Arc::new(move |address, timeout| {
            let mut relays = network.0.lock().unwrap();
            let (relay_address, _) =
                relays.entry((from, address.to_owned())).or_insert_with(|| {
                    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
                    listener.set_nonblocking(true).unwrap();
                    let relay_address = listener.local_addr().unwrap();
                    (
                        relay_address,
                        runtime.spawn(relay(listener, address.to_owned())).abort_handle(),
                    )
                });
            connect_directly(&relay_address.to_string(), timeout)
        })
    }

    fn block_link(&self, from: NodeId, to: SocketAddr) {
        // Create the relay if this link has not been used yet.
        self.connector(from)(&to.to_string(), Duration::from_secs(1)).unwrap();
        self.0.lock().unwrap()[&(from, to.to_string())].1.abort();
    }
}

async fn relay(listener: std::net::TcpListener, to: String) {
    let listener = TcpListener::from_std(listener).unwrap();
    // Aborting this task drops the set, which closes all connections.
    let mut connections = JoinSet::new();
    while let Ok((mut inbound, _)) = listener.accept().await {
        let to = to.clone();
        connections.spawn(async move {
            let Ok(mut outbound) = TcpStream::connect(to).await else { return };
            // Either side may close the connection.
            let _ = copy_bidirectional(&mut inbound, &mut outbound).await;
        });
    }
}

/// Of five managers, one is dead and the leader reaches only one follower. The three live followers reach each other.
#[tokio::test(flavor = "multi_thread")]
async fn leader_without_quorum_does_not_block_election() {
    let network = RelayNetwork::default();
    let mut group =
        TestGroup::start_unjoined_with_connector(5, |_| {}, |id| network.connector(id)).await;
    group.form_group().await;
    let leader = group.leader().await;
    let [dead, cut_off_a, cut_off_b] = [1, 3, 4].map(|step| (leader + step) % 5);
    group.managers[dead].kill().await;
    for follower in [cut_off_a, cut_off_b] {
        let [leader_side, follower_side] = [leader, follower].map(|index| &group.managers[index]);
        network.block_link(leader_side.id, follower_side.address);
        network.block_link(follower_side.id, leader_side.address);
    }
    let cut_at = Instant::now();
    let mut number = 1000;
    while group.managers[cut_off_a].node().propose(write_command(number)).await.is_err() {
        assert!(
            cut_at.elapsed() < hang_timeout(),
            "the three connected managers elected no leader"
        );
        number += 1;
    }
}
