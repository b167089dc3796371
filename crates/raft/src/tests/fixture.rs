//! Test managers on loopback, each with its own server and directory, that can be killed and restarted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_model::{ClusterId, Command, NodeId, State};
use openraft::Membership;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::time::Instant;
use tonic::transport::{Endpoint, Server};

use crate::types::{CommittedLeaderId, LogId, Node, SnapshotMeta, StoredMembership};
use crate::{Connector, RaftConfig, RaftNode};

pub(crate) const CLUSTER: ClusterId = ClusterId(77);
/// Returns a generous timeout whose only purpose is to stop a hung test.
pub(crate) fn hang_timeout() -> Duration {
    Duration::from_secs(60) * cluster_daemon::test_slowdown()
}

/// Reserves a loopback address for a server that starts later, or restarts. A socket that is bound but does not listen
/// keeps the kernel from reassigning the port until this process exits, and `SO_REUSEADDR` lets the server use it.
fn reserve_address() -> std::net::SocketAddr {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    std::mem::forget(socket);
    address
}

/// Returns a command that registers the node `number`, so that a test can look the write up in the state.
pub(crate) fn write_command(number: u64) -> Command {
    Command::RegisterNode { id: NodeId(number), name: format!("n{number}"), at_ms: number }
}

pub(crate) fn bootstrap_command() -> Command {
    Command::Bootstrap(Box::new(cluster_model::testing::cluster(CLUSTER.0)))
}

pub(crate) fn big_state(nodes: u64) -> State {
    let mut state = State::default();
    for number in 1..=nodes {
        cluster_model::apply(&mut state, number, &write_command(number)).reply.unwrap();
    }
    state
}

pub(crate) fn snapshot_meta_at(term: u64, index: u64) -> SnapshotMeta {
    let id = LogId { leader_id: CommittedLeaderId::new(term), index };
    let members =
        Membership::new(vec![[1].into()], BTreeMap::from([(1, Node::new("a:1"))])).unwrap();
    SnapshotMeta {
        last_log_id: Some(id),
        last_membership: StoredMembership::new(Some(id), members),
    }
}

/// Returns a hash of the state, for comparisons.
pub(crate) fn fingerprint(state: &State) -> u32 {
    crc32fast::hash(cluster_archive::state_hash(state).unwrap().as_bytes())
}

pub(crate) fn connector() -> Connector {
    Arc::new(|address, timeout| {
        Ok(Endpoint::from_shared(format!("http://{address}"))?
            .connect_timeout(timeout / 2)
            .tcp_nodelay(true)
            .connect_lazy())
    })
}

/// A test manager, which is either running or stopped.
pub(crate) struct TestManager {
    pub(crate) id: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) config: RaftConfig,
    /// The connector through which this manager reaches its peers.
    connector: Connector,
    running: Option<(RaftNode, Runtime)>,
}

impl TestManager {
    pub(crate) fn node(&self) -> &RaftNode {
        &self.running.as_ref().unwrap().0
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) async fn start(&mut self) {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let (config, address) = (self.config.clone(), self.address);
        let connector = self.connector.clone();
        let starting = runtime.spawn(async move {
            let listener = TcpListener::bind(address).await.unwrap();
            let node = RaftNode::start(config, connector).await.unwrap();
            let server = Server::builder().add_service(node.service());
            tokio::spawn(
                server.serve_with_incoming(tonic::transport::server::TcpIncoming::from(listener)),
            );
            node
        });
        self.running = Some((starting.await.unwrap(), runtime));
    }

    /// Stops the manager abruptly, without notifying its peers.
    pub(crate) async fn kill(&mut self) {
        let (node, runtime) = self.running.take().unwrap();
        let shutdown = move || runtime.shutdown_timeout(Duration::from_secs(5));
        tokio::task::spawn_blocking(shutdown).await.unwrap();
        node.stop().await;
    }
}

impl Drop for TestManager {
    fn drop(&mut self) {
        if let Some((_, runtime)) = self.running.take() {
            runtime.shutdown_background();
        }
    }
}

/// A set of test managers and their temporary directory.
pub(crate) struct TestGroup {
    pub(crate) managers: Vec<TestManager>,
    pub(crate) dir: TempDir,
}

impl TestGroup {
    /// Starts managers that have not joined a Raft group.
    pub(crate) async fn start_unjoined(count: u64, configure: impl Fn(&mut RaftConfig)) -> Self {
        Self::start_unjoined_with_connector(count, configure, |_| connector()).await
    }

    /// Like `start_unjoined`, but with a separate connector for each manager.
    pub(crate) async fn start_unjoined_with_connector(
        count: u64,
        configure: impl Fn(&mut RaftConfig),
        connector: impl Fn(NodeId) -> Connector,
    ) -> Self {
        let dir = TempDir::new().unwrap();
        let mut managers = Vec::new();
        for id in 1..=count {
            let address = reserve_address();
            let raft_dir: PathBuf = dir.path().join(id.to_string());
            let mut config = RaftConfig::new(raft_dir, CLUSTER, NodeId(id), address.to_string());
            configure(&mut config);
            let (id, connector) = (NodeId(id), connector(NodeId(id)));
            let mut manager = TestManager { id, address, config, connector, running: None };
            manager.start().await;
            managers.push(manager);
        }
        Self { managers, dir }
    }

    /// Starts managers and forms a Raft group in which all are voters.
    pub(crate) async fn start(count: u64, configure: impl Fn(&mut RaftConfig)) -> Self {
        let group = Self::start_unjoined(count, configure).await;
        group.form_group().await;
        group
    }

    /// Bootstraps the first manager and adds all other managers as voters.
    pub(crate) async fn form_group(&self) {
        let first = self.managers[0].node();
        first.bootstrap(bootstrap_command()).await.unwrap();
        for manager in &self.managers[1..] {
            first.add_manager(manager.id, &manager.address.to_string(), false).await.unwrap();
        }
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &TestManager> {
        self.managers.iter().filter(|manager| manager.is_running())
    }

    /// Waits for a caught-up leader, and returns its index in `managers`.
    pub(crate) async fn leader(&self) -> usize {
        let found = poll_until(hang_timeout(), || {
            self.managers.iter().position(|manager| {
                manager.is_running()
                    && manager.node().leadership().borrow().this_node_leads_and_caught_up
            })
        });
        found.await.expect("no leader")
    }

    /// Waits until all running managers have applied the same index, at least `index`, and asserts that their states
    /// are equal.
    pub(crate) async fn assert_converged(&self, index: u64) {
        let converged = poll_until(hang_timeout(), || {
            let views: Vec<_> = self.running().map(|manager| manager.node().view()).collect();
            let same_index = views.iter().all(|view| view.applied_index >= index)
                && views.iter().all(|view| view.applied_index == views[0].applied_index);
            same_index
                .then(|| views.iter().map(|view| fingerprint(&view.state)).collect::<Vec<_>>())
        });
        let fingerprints = converged.await.expect("the managers did not reach the same index");
        assert!(
            fingerprints.iter().all(|hash| *hash == fingerprints[0]),
            "equal index, different states: {fingerprints:?}"
        );
    }
}

/// Calls `poll` repeatedly until it returns a value or `timeout` expires.
pub(crate) async fn poll_until<T>(
    timeout: Duration,
    mut poll: impl FnMut() -> Option<T>,
) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(value) = poll() {
            return Some(value);
        }
        if Instant::now() >= deadline {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
