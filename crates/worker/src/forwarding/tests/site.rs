//! A node's folder with logs, and its forwarding, which may be stopped and started as by a new process.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_model::{Desired, ServiceId, TaskId};
use cluster_pb::dispatcher::v1::{LogOrder, LogOrders, LogProgress, LogReport};
use cluster_runtime::LogRotation;
use cluster_runtime::bookmark::testing::TestLog;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::assignments::{Assignment, Table};
use crate::forwarding::Forwarding;
use crate::node::data_dir::DataDir;

const SOON: Duration = Duration::from_secs(60);

pub struct Site {
    pub folder: tempfile::TempDir,
    data: DataDir,
    table: Table,
    orders: Vec<LogOrder>,
    forwarding: Arc<Forwarding>,
    running: Option<(CancellationToken, JoinHandle<()>)>,
}

pub fn order(id: u64, url: &str) -> LogOrder {
    let created_at_ms = cluster_daemon::date_ms();
    LogOrder { id, name: "logs".into(), url: url.into(), created_at_ms, ..LogOrder::default() }
}

pub async fn until(what: &str, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < SOON, "waited in vain for {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Site {
    pub fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let data = DataDir::new(folder.path());
        let forwarding = Arc::new(Forwarding::new(&data, "worker-1"));
        Self { folder, data, table: Table::default(), orders: vec![], forwarding, running: None }
    }

    pub fn task(&mut self, id: u64, service: &str, rotation: LogRotation) -> TestLog {
        self.changed_task(id, service, rotation, |_| {})
    }

    pub fn changed_task(
        &mut self,
        id: u64,
        service: &str,
        rotation: LogRotation,
        change: impl FnOnce(&mut Assignment),
    ) -> TestLog {
        let mut assignment = Assignment {
            task: TaskId(id),
            service: ServiceId(1),
            service_name: service.to_owned(),
            stack: String::new(),
            slot: 1,
            revision: 1,
            desired: Desired::Running,
            withdrawn: 0,
            target_ports: Vec::new(),
            generic: Vec::new(),
            stop_after_ms: 0,
            gate: None,
            addresses: Vec::new(),
            volumes: Vec::new(),
            spec: Arc::default(),
        };
        change(&mut assignment);
        self.table.tasks.insert(TaskId(id), Arc::new(assignment));
        self.forwarding.assign(&self.table);
        TestLog::open(&self.container(id), rotation)
    }

    /// As its supervisor does it.
    pub async fn remove(&mut self, id: u64) {
        let assignment = self.table.tasks.remove(&TaskId(id));
        self.forwarding.assign(&self.table);
        self.forwarding.keep_log(TaskId(id), assignment.as_deref()).await;
        std::fs::remove_dir_all(self.container(id)).unwrap();
    }

    pub fn order(&mut self, targets: Vec<LogOrder>) {
        self.orders.clone_from(&targets);
        self.forwarding.follow(LogOrders { targets });
    }

    /// Returns after the first round of each target.
    pub async fn start(&mut self, targets: Vec<LogOrder>) {
        self.forwarding = Arc::new(Forwarding::new(&self.data, "worker-1"));
        self.order(targets);
        self.forwarding.assign(&self.table);
        let stop = CancellationToken::new();
        let run = self.forwarding.clone().run(Ipv4Addr::UNSPECIFIED.into(), stop.clone());
        self.running = Some((stop, tokio::spawn(run)));
        for order in &self.orders {
            self.progress(order.id, |_| true).await;
        }
    }

    pub async fn restart(&mut self) {
        self.start(self.orders.clone()).await;
    }

    pub async fn stop(&mut self) {
        let (stop, running) = self.running.take().unwrap();
        stop.cancel();
        running.await.unwrap();
    }

    /// Waits for such a report.
    pub async fn progress(&self, id: u64, holds: impl Fn(&LogProgress) -> bool) -> LogProgress {
        let find =
            |all: &LogReport| all.targets.iter().find(|it| it.id == id && holds(it)).cloned();
        let mut report = self.forwarding.report.subscribe();
        let found = tokio::time::timeout(SOON, report.wait_for(|all| find(all).is_some())).await;
        let found = found.ok().and_then(|all| find(&all.unwrap()));
        found.unwrap_or_else(|| panic!("the report stays {:?}", self.forwarding.report.borrow()))
    }

    pub fn folder_of(&self, id: u64) -> PathBuf {
        let order = self.orders.iter().find(|order| order.id == id).unwrap();
        self.data.log_targets().join(format!("{id}-{}", order.created_at_ms))
    }

    fn container(&self, id: u64) -> PathBuf {
        self.data.containers().join(TaskId(id).to_string())
    }
}
