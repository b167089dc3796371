//! Samples the nodes while faults are injected: daemon liveness, running containers and resource usage.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_lab::{Lab, NodeRole, NodeState};

use crate::check::RuleViolation;
use crate::check::slots::{GracePeriods, RunContext, SlotChecker};
use crate::container_scan::ContainerScanner;
use crate::fault_tracker::FaultTracker;
use crate::load::{COUNTER_SERVICE, GLOBAL_SERVICE, LoadState};
use crate::usage::UsageSeries;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(400);
const USAGE_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which a node may still run obsolete tasks after a fault or a removal. It covers reconnecting to a manager,
/// receiving the assignments and stopping the tasks gracefully.
pub const GRACE_PERIODS: GracePeriods =
    GracePeriods { settle: Duration::from_secs(15), removal: Duration::from_secs(15) };

/// The results that the monitor collected.
#[derive(Debug, Default)]
pub struct MonitorResults {
    pub violations: Vec<RuleViolation>,
    pub usage: UsageSeries,
    /// Number of samples in which slots could be checked.
    pub checked_samples: u64,
    pub samples: u64,
}

pub struct LabMonitor {
    stop: Arc<AtomicBool>,
    results: Arc<Mutex<MonitorResults>>,
    thread: JoinHandle<()>,
}

impl LabMonitor {
    /// Starts the monitor thread. `lab` is a separate handle, so that the monitor and the injector do not block each
    /// other.
    pub(crate) fn start(
        lab: Lab,
        shared: Arc<LoadState>,
        fault_tracker: Arc<FaultTracker>,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let results = Arc::new(Mutex::new(MonitorResults::default()));
        let monitor = MonitorLoop {
            lab,
            scanner: ContainerScanner::default(),
            checker: SlotChecker::new(GRACE_PERIODS),
            shared,
            fault_tracker,
            results: results.clone(),
            down: BTreeMap::new(),
        };
        let stop_flag = stop.clone();
        let thread = std::thread::spawn(move || monitor.run(&stop_flag));
        Self { stop, results, thread }
    }

    pub fn stop(self) -> MonitorResults {
        self.stop.store(true, Ordering::Release);
        // A panic of the thread is printed on stderr, and the results collected before it remain valid.
        let _ = self.thread.join();
        let mut results = lock(&self.results);
        std::mem::take(&mut *results)
    }
}

struct MonitorLoop {
    lab: Lab,
    scanner: ContainerScanner,
    checker: SlotChecker,
    shared: Arc<LoadState>,
    fault_tracker: Arc<FaultTracker>,
    results: Arc<Mutex<MonitorResults>>,
    /// For each node whose daemon is down without an active fault, the number of consecutive samples that showed this.
    down: BTreeMap<String, u32>,
}

impl MonitorLoop {
    fn run(mut self, stop: &AtomicBool) {
        let mut last_usage_sample: Option<Instant> = None;
        while !stop.load(Ordering::Acquire) {
            // Reading the status can fail while a node starts or stops. Skip the sample.
            let Ok(status) = self.lab.status() else { continue };
            if last_usage_sample.is_none_or(|at| at.elapsed() >= USAGE_INTERVAL) {
                last_usage_sample = Some(Instant::now());
                let at = self.shared.started_at.elapsed();
                let mut results = lock(&self.results);
                for node in &status {
                    results.usage.record(at, node, &self.lab.data_path(&node.name));
                }
            }
            let workers: Vec<String> = status
                .iter()
                .filter(|node| node.role == NodeRole::Worker && node.state != NodeState::Stopped)
                .map(|node| node.name.clone())
                .collect();
            if let Ok(live) = self.scanner.scan(&self.lab, &workers) {
                let context =
                    MonitorContext { fault_tracker: &self.fault_tracker, shared: &self.shared };
                let violations = self.checker.check_sample(&live, &context);
                let mut results = lock(&self.results);
                results.violations.extend(violations);
                results.checked_samples = self.checker.checked_samples;
                results.samples += 1;
            }
            for node in &status {
                self.check_daemon(&node.name, node.state);
            }
            std::thread::sleep(SAMPLE_INTERVAL);
        }
    }

    /// Reports a daemon that exited without an injected fault, and restarts it so that the run can continue.
    fn check_daemon(&mut self, node: &str, state: NodeState) {
        if state != NodeState::AgentDown || self.fault_tracker.has_active_fault(node) {
            self.down.remove(node);
            return;
        }
        let count = self.down.entry(node.to_owned()).or_default();
        *count += 1;
        if *count < 3 {
            return;
        }
        self.down.remove(node);
        let exit_status = self.lab.agent_exit_status(node).ok().flatten().unwrap_or_default();
        let log = std::fs::read(self.lab.log_path(node)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let last_error = log.lines().rev().find(|line| line.contains("ERROR")).unwrap_or_default();
        let detail = format!(
            "the daemon of {node} {exit_status}, and nobody killed it; it said: {last_error}"
        );
        let mut results = lock(&self.results);
        results.violations.push(RuleViolation::new("stopped", detail));
        let _ = self.lab.start_agent(node);
    }
}

struct MonitorContext<'a> {
    fault_tracker: &'a FaultTracker,
    shared: &'a LoadState,
}

impl RunContext for MonitorContext<'_> {
    fn time_since_fault(&self, node: &str) -> Duration {
        self.fault_tracker.time_since_fault(node)
    }

    fn time_since_removal(&self, service_id: &str) -> Option<Duration> {
        self.shared.lock().removed.get(service_id).map(Instant::elapsed)
    }

    fn max_tasks_per_slot(&self, service: &str) -> usize {
        // A drain starts the new task before it stops the old one, except for global tasks and tasks with exclusive
        // data.
        if [COUNTER_SERVICE, GLOBAL_SERVICE].contains(&service) { 1 } else { 2 }
    }

    fn is_global(&self, service: &str) -> bool {
        service == GLOBAL_SERVICE
    }
}
