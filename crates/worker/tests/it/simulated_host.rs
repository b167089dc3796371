//! Fixture for a simulated host: a data directory and simulated drivers that survive worker restarts.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::Scope;
use cluster_identity::{DEFAULT_VALIDITY, TlsIdentity};
use cluster_model::TaskId;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::types::v1 as types;
use cluster_runtime::{ContainerId, Runtime, SimulatedRuntime, SimulationScript};
use cluster_worker::managers::member::MemberRecord;
use cluster_worker::node::data_dir::DataDir;
use cluster_worker::node::description;
use cluster_worker::node::simulated::{self, SimulatedBalancers, SimulatedNetwork};
use cluster_worker::node::{Node, NodeDrivers};
use cluster_worker::worker::{self, WorkerConfig};

use crate::mock_manager::{HANG_TIMEOUT, MockManager};

pub struct SimulatedHost {
    pub dir: tempfile::TempDir,
    pub runtime: Arc<SimulatedRuntime>,
    pub balancers: Arc<SimulatedBalancers>,
    drivers: NodeDrivers,
    pub tls: TlsIdentity,
    boot_count: u64,
}

/// Starts a worker on the given drivers. Dropping the scope stops the worker.
pub async fn start_worker(
    dir: &Path,
    tls: &TlsIdentity,
    boot_count: u64,
    managers: &[String],
    drivers: NodeDrivers,
) -> Scope {
    start_with_node(dir, tls, boot_count, managers, drivers).await.0
}

/// Starts a worker, and also returns its node state.
pub async fn start_with_node(
    dir: &Path,
    tls: &TlsIdentity,
    boot_count: u64,
    managers: &[String],
    drivers: NodeDrivers,
) -> (Scope, Arc<Node>) {
    let (scope, worker) = start_with_handle(dir, tls, boot_count, managers, drivers).await;
    (scope, worker.node)
}

/// Starts a worker, and also returns the handles that its background loops need.
pub async fn start_with_handle(
    dir: &Path,
    tls: &TlsIdentity,
    boot_count: u64,
    managers: &[String],
    drivers: NodeDrivers,
) -> (Scope, worker::WorkerHandle) {
    let scope = Scope::root("worker");
    let address = "127.0.0.1".parse().unwrap();
    let runtime = "simulated";
    let config = WorkerConfig {
        ingress: None,
        export_host_metrics: true,
        data: DataDir::new(dir),
        tls: tls.clone(),
        member: MemberRecord { name: "w".into(), start_count: boot_count, managers: Vec::new() },
        join_addresses: managers.to_vec(),
        description: description::describe_node(
            address,
            7101,
            boot_count,
            Default::default(),
            runtime,
            Vec::new(),
        ),
        allowed_binds: Vec::new(),
        legacy_defaults: false,
        backup_bandwidth_kib: None,
        drivers,
    };
    let worker = worker::start(config, &scope).await.unwrap();
    (scope, worker)
}

impl SimulatedHost {
    pub fn new(manager: &MockManager) -> Self {
        Self::with_certificate(manager, Duration::ZERO, DEFAULT_VALIDITY)
    }

    /// Creates a host whose certificate was signed `age` ago and is valid for `validity`.
    pub fn with_certificate(manager: &MockManager, age: Duration, validity: Duration) -> Self {
        let runtime = Arc::new(SimulatedRuntime::new(SimulationScript::default()));
        let balancers = Arc::new(SimulatedBalancers::default());
        Self {
            dir: tempfile::tempdir().unwrap(),
            // Containers get the loopback address, so that tests can listen on their ports.
            drivers: simulated::drivers_with_network(
                runtime.clone(),
                balancers.clone(),
                SimulatedNetwork::with_fixed_ip(Ipv4Addr::LOCALHOST),
            ),
            runtime,
            balancers,
            tls: TlsIdentity::new(manager.issue_identity("00000000000w1", age, validity)).unwrap(),
            boot_count: 0,
        }
    }

    /// Starts a worker on this host. Dropping the scope stops the worker.
    pub async fn start_worker(&mut self, managers: &[String]) -> Scope {
        self.boot_count += 1;
        start_worker(self.dir.path(), &self.tls, self.boot_count, managers, self.drivers.clone())
            .await
    }

    pub async fn start_with_node(&mut self, managers: &[String]) -> (Scope, Arc<Node>) {
        self.boot_count += 1;
        start_with_node(self.dir.path(), &self.tls, self.boot_count, managers, self.drivers.clone())
            .await
    }

    pub async fn stop_worker(&self, scope: Scope) {
        scope.drain(HANG_TIMEOUT).await.unwrap();
    }

    pub async fn containers(&self) -> Vec<String> {
        let containers = self.runtime.list(&Default::default()).await.unwrap();
        containers.into_iter().map(|container| container.id.to_string()).collect()
    }

    /// Waits until exactly these containers exist.
    pub async fn await_containers(&self, expected: &[&str]) {
        let poll = async {
            while self.containers().await != expected {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let result = tokio::time::timeout(HANG_TIMEOUT, poll).await;
        assert!(result.is_ok(), "{:?} instead of {expected:?}", self.containers().await);
    }
}

/// Returns the id of the task with this number, as it appears in protobuf messages.
pub fn id(task: u64) -> String {
    TaskId(task).to_string()
}

pub fn container(task: u64) -> ContainerId {
    ContainerId::new(id(task)).unwrap()
}

/// Returns an assignment of the service `web` with the given task number and desired state.
pub fn task(number: u64, desired: &str) -> pb::Assignment {
    pb::Assignment {
        task_id: id(number),
        service_id: id(900),
        service_name: "web".into(),
        slot: 1,
        revision: 1,
        desired_state: desired.into(),
        withdrawn: 0,
        spec: Some(types::TaskSpec {
            container: Some(types::ContainerSpec { image: "web:1".into(), ..Default::default() }),
            ..Default::default()
        }),
        target_ports: vec![80],
        ..Default::default()
    }
}
