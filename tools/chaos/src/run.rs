//! The phases of one run: fault injection, convergence and final checks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cluster_lab::{Lab, NodeRole, NodeState, NodeStatus};

use crate::ChaosOptions;
use crate::check::slots::{self, DesiredService, LiveContainer};
use crate::check::{RuleViolation, growth, writes};
use crate::container_scan::ContainerScanner;
use crate::error::{ChaosError, Result};
use crate::fault_tracker::FaultTracker;
use crate::inject::{self, ActiveFault, FaultInjector, TargetNode};
use crate::load::{ClientLoad, LoadConfig, LoadResults, SERVICE_PREFIX};
use crate::monitor::{LabMonitor, MonitorResults};
use crate::schedule::{self, Fault, FaultTargets, PlannedFault};
use crate::verdict::{ChaosVerdict, DaemonUsage};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for the long-running services to start, before the first fault.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for all processes of removed services to exit.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time after convergence for all nodes to receive the final endpoints.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Executes a chaos run and passes each progress line to `log`. When `stop` is set, no further faults are injected, and
/// the observations so far are checked.
pub fn run(
    lab: &Lab,
    options: &ChaosOptions,
    stop: &AtomicBool,
    log: &mut dyn FnMut(&str),
) -> Result<ChaosVerdict> {
    let nodes = ensure_all_running(lab)?;
    let targets = fault_targets(lab, &nodes)?;
    if !targets.bounded_disks && options.faults.contains(&Fault::Disks) {
        log(
            "skipping disk faults: this lab's disks have no size limit (`lab up --disk 1G` sets one)",
        );
    }
    let plan = schedule::plan(options.seed, options.duration, &options.faults, &targets);
    if plan.is_empty() {
        let problem = "nothing to do: the selected faults do not fit into the duration".to_owned();
        return Err(ChaosError::CannotRun { problem });
    }
    let (fault_tracker, started_at) = (Arc::new(FaultTracker::new()), Instant::now());
    let workers = nodes.iter().filter(|node| node.role == NodeRole::Worker);
    let load = ClientLoad::start(LoadConfig {
        lab,
        image: &options.image,
        seed: options.seed,
        fault_tracker: fault_tracker.clone(),
        started_at,
        workers: workers.map(|node| (node.name.clone(), node.address)).collect(),
    })?;
    let base = lab.dir().parent().unwrap_or(lab.dir());
    let monitor_lab = Lab::open_in(base, lab.name())?;
    let monitor = LabMonitor::start(monitor_lab, load.shared.clone(), fault_tracker.clone());
    let target_nodes =
        nodes.iter().map(|node| TargetNode { name: node.name.clone(), role: node.role });
    let mut run = ChaosRun {
        lab,
        options,
        started_at,
        load,
        nodes: target_nodes.collect(),
        fault_tracker,
        log,
        fault_count: 0,
        leader_kills: Vec::new(),
        violations: Vec::new(),
        convergence_time: None,
    };
    run.log_progress("", "starting the clients");
    let started = run.wait_started();
    if started.is_ok()
        && let Err(error) = run.execute(&plan, stop)
    {
        // An unreachable cluster is a violation, and the earlier observations are still checked.
        run.violations.push(RuleViolation::new("harness", inject::format_error_chain(&error)));
    }
    let results = monitor.stop();
    started?;
    Ok(run.into_verdict(results))
}

fn ensure_all_running(lab: &Lab) -> Result<Vec<NodeStatus>> {
    let nodes = lab.status()?;
    match nodes.iter().find(|node| node.state != NodeState::Running) {
        Some(node) => Err(ChaosError::NodeNotRunning {
            node: node.name.clone(),
            state: node.state.to_string(),
        }),
        None => Ok(nodes),
    }
}

fn fault_targets(lab: &Lab, nodes: &[NodeStatus]) -> Result<FaultTargets> {
    let names_with_role = |role| {
        let all = nodes.iter().filter(move |node| node.role == role);
        all.map(|node| node.name.clone()).collect()
    };
    Ok(FaultTargets {
        managers: names_with_role(NodeRole::Manager),
        workers: names_with_role(NodeRole::Worker),
        bounded_disks: lab.has_size_limited_disks()?,
    })
}

struct ChaosRun<'a> {
    lab: &'a Lab,
    options: &'a ChaosOptions,
    started_at: Instant,
    load: ClientLoad,
    nodes: Vec<TargetNode>,
    fault_tracker: Arc<FaultTracker>,
    log: &'a mut dyn FnMut(&str),
    fault_count: usize,
    /// Times at which a leader was killed.
    leader_kills: Vec<u64>,
    violations: Vec<RuleViolation>,
    convergence_time: Option<Duration>,
}

impl ChaosRun<'_> {
    /// Runs all phases up to the final checks, and stops at the first error.
    fn execute(&mut self, plan: &[PlannedFault], stop: &AtomicBool) -> Result<()> {
        let found = self.inject_faults(plan, stop);
        self.violations.extend(found);
        self.log_progress("", "stopping faults and writers");
        let since = Instant::now();
        self.load.quiesce()?;
        let desired = self.load.desired_services()?;
        self.wait_for_convergence(&desired, since)?;
        self.violations.extend(self.load.check_service_discovery(DISCOVERY_TIMEOUT)?);
        self.violations.extend(self.load.watch_gaps(&desired, WATCH_TIMEOUT));
        self.load.remove_all()?;
        let leftover = self.check_cleanup();
        self.violations.extend(leftover);
        self.log_progress("", "removed all services");
        Ok(())
    }

    fn log_progress(&mut self, target: &str, message: &str) {
        let line = progress_line(self.started_at.elapsed(), target, message);
        (self.log)(&line);
    }

    /// Waits until the long-running services run, so that a failed start is not attributed to a fault.
    fn wait_started(&mut self) -> Result<()> {
        let mut scanner = ContainerScanner::default();
        let workers = self.workers();
        let start = Instant::now();
        loop {
            let live = scanner.scan(self.lab, &workers)?;
            let is_chaos_task = |live: &&LiveContainer| {
                let role = live.identity.as_ref();
                role.is_some_and(|role| role.service.starts_with(SERVICE_PREFIX))
            };
            if live.iter().filter(is_chaos_task).count() >= workers.len() {
                return Ok(());
            }
            if start.elapsed() > START_TIMEOUT {
                let problem = format!(
                    "nothing runs after {START_TIMEOUT:?}: is the image {} on every worker \
                     (`lab load-image`)?",
                    self.options.image
                );
                return Err(ChaosError::CannotRun { problem });
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn workers(&self) -> Vec<String> {
        let workers = self.nodes.iter().filter(|node| node.role == NodeRole::Worker);
        workers.map(|node| node.name.clone()).collect()
    }

    /// Injects and reverts the planned faults. When `stop` is set, active faults are reverted immediately.
    fn inject_faults(&mut self, plan: &[PlannedFault], stop: &AtomicBool) -> Vec<RuleViolation> {
        let mut injector = FaultInjector {
            lab: self.lab,
            load: &self.load,
            fault_tracker: self.fault_tracker.clone(),
            nodes: self.nodes.clone(),
            violations: Vec::new(),
        };
        let start = Instant::now();
        let mut pending = plan.iter().peekable();
        let mut active: Vec<(Duration, ActiveFault)> = Vec::new();
        loop {
            let now = if stop.load(Ordering::Acquire) { Duration::MAX } else { start.elapsed() };
            if let Some(index) = active.iter().position(|(end, _)| *end <= now) {
                let (_, fault) = active.remove(index);
                let target = fault.target.clone();
                if let Some(message) = injector.revert(fault) {
                    (self.log)(&progress_line(self.started_at.elapsed(), &target, &message));
                }
                continue;
            }
            if now == Duration::MAX {
                return injector.violations;
            }
            let Some(planned) = pending.next_if(|planned| planned.at <= now) else {
                if pending.peek().is_none() && active.is_empty() {
                    return injector.violations;
                }
                std::thread::sleep(POLL_INTERVAL);
                continue;
            };
            let injected_at = self.load.shared.now();
            if let Some(fault) = injector.inject(planned) {
                self.fault_count += 1;
                if planned.fault == Fault::Leader {
                    self.leader_kills.push(injected_at);
                }
                let line = format!("{} ({})", fault.description, planned.fault.word());
                (self.log)(&progress_line(self.started_at.elapsed(), &fault.target, &line));
                active.push((start.elapsed().max(planned.end_time()), fault));
            }
        }
    }

    /// Waits until the running tasks match the desired state. On timeout, records each difference as a violation.
    fn wait_for_convergence(&mut self, desired: &[DesiredService], since: Instant) -> Result<()> {
        let mut scanner = ContainerScanner::default();
        let workers = self.workers();
        loop {
            let live = scanner.scan(self.lab, &workers)?;
            let differences = slots::differences(desired, &workers, &live);
            if differences.is_empty() {
                let elapsed = since.elapsed();
                let line = format!("converged after {:.1} s", elapsed.as_secs_f64());
                self.log_progress("", &line);
                self.convergence_time = Some(elapsed);
                return Ok(());
            }
            if since.elapsed() > self.options.convergence_timeout {
                let to_violation = |problem| RuleViolation::new("convergence", problem);
                self.violations.extend(differences.into_iter().map(to_violation));
                return Ok(());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits for the processes of removed services to exit, and returns a violation for each one that remains.
    fn check_cleanup(&mut self) -> Vec<RuleViolation> {
        let start = Instant::now();
        let workers = self.workers();
        loop {
            let leftover = find_leftovers(self.lab, &workers);
            if leftover.is_empty() || start.elapsed() > CLEANUP_TIMEOUT {
                return leftover
                    .into_iter()
                    .map(|leftover| RuleViolation::new("leftover", leftover))
                    .collect();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn into_verdict(self, results: MonitorResults) -> ChaosVerdict {
        let mut violations = self.violations;
        violations.extend(results.violations);
        violations
            .extend(self.lab.panics().into_iter().map(|line| RuleViolation::new("panic", line)));
        let daemons = self.nodes.iter().filter_map(|node| {
            let samples = results.usage.nodes.get(&node.name)?;
            let growth = growth::compute_trends(samples);
            Some((
                growth::check(&node.name, &growth),
                DaemonUsage::new(&node.name, samples, growth),
            ))
        });
        let (leaks, daemons): (Vec<_>, Vec<_>) = daemons.unzip();
        violations.extend(leaks.into_iter().flatten());
        let LoadResults { history, violations: seen, probe_stats: visits, max_counter: counted } =
            self.load.finish();
        violations.extend(seen);
        violations.extend(writes::check(&history));
        let failovers = self
            .leader_kills
            .iter()
            .filter_map(|injected_at| history.time_to_next_ack(*injected_at));
        ChaosVerdict {
            seed: self.options.seed,
            duration: self.started_at.elapsed(),
            faults: self.fault_count,
            counts: history.counts(),
            watch_events: history.watch_events.len(),
            probe_stats: visits,
            max_counter: counted,
            failovers: failovers.map(Duration::from_micros).collect(),
            convergence_time: self.convergence_time,
            samples: (results.checked_samples, results.samples),
            daemons,
            violations,
        }
    }
}

fn progress_line(at: Duration, target: &str, message: &str) -> String {
    let seconds = at.as_secs_f64();
    let minutes = at.as_secs() / 60;
    format!("{minutes:02}:{:04.1}  {target:<10} {message}", seconds - 60.0 * minutes as f64)
}

/// Lists the container processes and shims that still run on the workers.
fn find_leftovers(lab: &Lab, workers: &[String]) -> Vec<String> {
    let mut found = Vec::new();
    for worker in workers {
        let processes = lab.processes(worker).unwrap_or_default();
        for process in processes.iter().filter(|process| process.cgroup.starts_with("ctr/")) {
            let argv = process.argv.join(" ");
            found.push(format!("{worker}: process {} ({argv}) in {}", process.pid, process.cgroup));
        }
        let shims = processes.iter().filter(|process| process.name.starts_with("cluster-shim"));
        found.extend(shims.map(|shim| format!("{worker}: shim {}", shim.pid)));
    }
    found
}
