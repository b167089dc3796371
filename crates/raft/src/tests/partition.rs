//! Managers that cannot all reach each other.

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

use super::fixture::{Group, connector, hang_timeout, write};
use crate::Connector;

/// A relay from each manager to each address, so that one direction of one link can be cut.
#[derive(Clone, Default)]
struct Links(Arc<Mutex<BTreeMap<(NodeId, String), Relay>>>);

/// Where it listens, and the task that passes on what comes.
type Relay = (SocketAddr, AbortHandle);

impl Links {
    fn connector(&self, from: NodeId) -> Connector {
        let (links, runtime, direct) = (self.clone(), Handle::current(), connector());
        Arc::new(move |address, patience| {
            let mut relays = links.0.lock().unwrap();
            let (at, _) = relays.entry((from, address.to_owned())).or_insert_with(|| {
                let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
                listener.set_nonblocking(true).unwrap();
                let at = listener.local_addr().unwrap();
                (at, runtime.spawn(relay(listener, address.to_owned())).abort_handle())
            });
            direct(&at.to_string(), patience)
        })
    }

    fn cut(&self, from: NodeId, to: SocketAddr) {
        // Makes the relay if nothing went that way yet.
        self.connector(from)(&to.to_string(), Duration::from_secs(1)).unwrap();
        self.0.lock().unwrap()[&(from, to.to_string())].1.abort();
    }
}

async fn relay(listener: std::net::TcpListener, to: String) {
    let listener = TcpListener::from_std(listener).unwrap();
    // They end with this task.
    let mut connections = JoinSet::new();
    while let Ok((mut near, _)) = listener.accept().await {
        let to = to.clone();
        connections.spawn(async move {
            let Ok(mut far) = TcpStream::connect(to).await else { return };
            // Either end may go away.
            let _ = copy_bidirectional(&mut near, &mut far).await;
        });
    }
}

/// One is dead and the leader reaches one of the others only; three reach each other.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_its_majority_does_not_keep_others_from_leading() {
    let links = Links::default();
    let mut group = Group::strangers_over(5, |_| {}, |id| links.connector(id)).await;
    group.unite().await;
    let leader = group.leader().await;
    let [dead, one, two] = [1, 3, 4].map(|step| (leader + step) % 5);
    group.managers[dead].kill().await;
    for other in [one, two] {
        let [near, far] = [leader, other].map(|at| &group.managers[at]);
        links.cut(near.id, far.address);
        links.cut(far.id, near.address);
    }
    let cut = Instant::now();
    let mut number = 1000;
    while group.managers[one].node().propose(write(number)).await.is_err() {
        assert!(cut.elapsed() < hang_timeout(), "three of five reach each other");
        number += 1;
    }
}
