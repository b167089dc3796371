//! Injects planned faults into a lab and reverts them.
//!
//! *Guarantees.* [`FaultInjector::inject`] marks the target nodes as faulty before it changes them, and
//! [`FaultInjector::revert`] clears the mark after its last change. This module also checks how a daemon must react to
//! a fault, such as rejecting a corrupt log or reporting a full disk.

mod disks;
mod files;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cluster_lab::{Lab, LinkDirection, LinkShaping, NodeProcess, NodeRole};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::check::RuleViolation;
use crate::error::Result;
use crate::fault_tracker::FaultTracker;
use crate::load::ClientLoad;
use crate::schedule::{Fault, PlannedFault};

const LEADER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

pub struct FaultInjector<'a> {
    pub lab: &'a Lab,
    pub load: &'a ClientLoad,
    pub fault_tracker: Arc<FaultTracker>,
    pub nodes: Vec<TargetNode>,
    pub violations: Vec<RuleViolation>,
}

#[derive(Clone, Debug)]
pub struct TargetNode {
    pub name: String,
    pub role: NodeRole,
}

/// A fault that was injected and not yet reverted.
#[derive(Debug)]
pub struct ActiveFault {
    /// The node name or "all hosts", as shown in the progress log.
    pub target: String,
    pub description: String,
    nodes: Vec<String>,
    revert: RevertAction,
}

#[derive(Debug)]
enum RevertAction {
    Nothing,
    StartAgent,
    StartNodes,
    ResumeAgent,
    ResumeNode,
    ResumeProcess(i32),
    HealNetwork,
    FreeDisk,
    SpeedUpDisk,
    /// Restores the data directory from this copy.
    Restore(PathBuf),
    /// Removes the manager from the cluster, wipes its data directory and lets it rejoin.
    Replace,
}

impl FaultInjector<'_> {
    /// Injects a fault. Returns `None` if the fault has no target, for example on a node without containers. An error
    /// is recorded as a `harness` violation, so that the run can continue.
    pub fn inject(&mut self, planned: &PlannedFault) -> Option<ActiveFault> {
        self.try_inject(planned).unwrap_or_else(|error| {
            let target = planned.node.as_deref().unwrap_or("the lab");
            self.fault_tracker.end_fault(target);
            self.add_violation(
                "harness",
                format!("{} at {target}: {}", planned.fault.word(), format_error_chain(&error)),
            );
            None
        })
    }

    fn try_inject(&mut self, planned: &PlannedFault) -> Result<Option<ActiveFault>> {
        let selector = planned.selector;
        let node = match (&planned.node, planned.fault) {
            (Some(node), _) => node.clone(),
            (None, Fault::Blackout) => return self.blackout().map(Some),
            // Skip the fault if there is no healthy leader to kill.
            (None, _) => match self.load.leader(LEADER_LOOKUP_TIMEOUT) {
                Ok(leader) if !self.fault_tracker.has_active_fault(&leader) => leader,
                _ => return Ok(None),
            },
        };
        let on_node = |description: String, revert: RevertAction| {
            Some(ActiveFault {
                target: node.clone(),
                description,
                nodes: vec![node.clone()],
                revert,
            })
        };
        let is_process_fault =
            matches!(planned.fault, Fault::Shims | Fault::Containers | Fault::Hangs);
        if !is_process_fault {
            self.fault_tracker.begin_fault(&node);
        }
        let active = match planned.fault {
            Fault::Workers | Fault::Managers => {
                self.lab.kill_agent(&node)?;
                on_node("kill -9 of its daemon".to_owned(), RevertAction::StartAgent)
            }
            Fault::Leader => {
                self.lab.kill_agent(&node)?;
                on_node("kill -9 of the leader".to_owned(), RevertAction::StartAgent)
            }
            Fault::Hosts | Fault::Blackout => {
                self.lab.kill(&node)?;
                on_node("power off".to_owned(), RevertAction::StartNodes)
            }
            Fault::Pauses if selector.is_multiple_of(2) => {
                self.lab.pause_agent(&node)?;
                on_node("SIGSTOP of its daemon".to_owned(), RevertAction::ResumeAgent)
            }
            Fault::Pauses => {
                self.lab.pause(&node)?;
                on_node("the whole host freezes".to_owned(), RevertAction::ResumeNode)
            }
            Fault::Cuts => {
                let description = match selector % 3 {
                    0 => self.lab.partition(&node).map(|()| "partitioned")?,
                    1 => self.cut_one_way(&node, LinkDirection::In, "inbound traffic dropped")?,
                    _ => self.cut_one_way(&node, LinkDirection::Out, "outbound traffic dropped")?,
                };
                on_node(description.to_owned(), RevertAction::HealNetwork)
            }
            Fault::Links => {
                let (description, link) = degraded_link(selector);
                self.lab.shape_traffic(&node, link)?;
                on_node(description, RevertAction::HealNetwork)
            }
            Fault::Shims | Fault::Containers | Fault::Hangs => {
                return self.signal_process(&node, planned.fault, selector);
            }
            Fault::Disks => {
                self.lab.fill_disk(&node)?;
                on_node("its disk is full".to_owned(), RevertAction::FreeDisk)
            }
            Fault::SlowDisks => {
                let delay = Duration::from_millis([200, 700, 2_000][(selector % 3) as usize]);
                self.lab.slow_down_disk(&node, delay)?;
                on_node(format!("each fsync takes {delay:?}"), RevertAction::SpeedUpDisk)
            }
            Fault::Files => {
                let (description, revert) = self.corrupt_state(&node, selector)?;
                on_node(description, revert)
            }
        };
        Ok(active)
    }

    fn cut_one_way(
        &self,
        node: &str,
        direction: LinkDirection,
        description: &'static str,
    ) -> Result<&'static str> {
        self.lab.partition_one_way(node, direction)?;
        Ok(description)
    }

    fn blackout(&mut self) -> Result<ActiveFault> {
        let names: Vec<String> = self.nodes.iter().map(|node| node.name.clone()).collect();
        for name in &names {
            self.fault_tracker.begin_fault(name);
        }
        for name in &names {
            self.lab.kill(name)?;
        }
        let description = "power off on all hosts".to_owned();
        Ok(ActiveFault {
            target: "all hosts".to_owned(),
            description,
            nodes: names,
            revert: RevertAction::StartNodes,
        })
    }

    /// Sends a signal to one process on the node: a shim or a process in a container.
    fn signal_process(
        &self,
        node: &str,
        fault: Fault,
        selector: u64,
    ) -> Result<Option<ActiveFault>> {
        let is_candidate = |process: &NodeProcess| match fault {
            Fault::Containers => process.cgroup.starts_with("ctr/") && !process.argv.is_empty(),
            _ => process.name.starts_with("cluster-shim"),
        };
        let candidates: Vec<NodeProcess> =
            self.lab.processes(node)?.into_iter().filter(is_candidate).collect();
        let Some(index) = usize::try_from(selector)
            .ok()
            .and_then(|selector| selector.checked_rem(candidates.len()))
        else {
            return Ok(None);
        };
        let pid = candidates[index].pid;
        let (signal, description, revert) = match fault {
            Fault::Hangs => {
                (Signal::SIGSTOP, "SIGSTOP of a shim", RevertAction::ResumeProcess(pid))
            }
            Fault::Shims => (Signal::SIGKILL, "kill -9 of a shim", RevertAction::Nothing),
            _ => (Signal::SIGKILL, "kill -9 of a container's process", RevertAction::Nothing),
        };
        // The process may have exited in the meantime.
        let _ = kill(Pid::from_raw(pid), signal);
        let description = format!("{description} (process {pid})");
        Ok(Some(ActiveFault { target: node.to_owned(), description, nodes: Vec::new(), revert }))
    }

    /// Reverts a fault. Returns a message for the progress log if there was anything to revert.
    pub fn revert(&mut self, active: ActiveFault) -> Option<String> {
        let message = self.try_revert(&active).unwrap_or_else(|error| {
            self.add_violation(
                "harness",
                format!("undoing at {}: {}", active.target, format_error_chain(&error)),
            );
            None
        });
        for name in &active.nodes {
            self.fault_tracker.end_fault(name);
        }
        message
    }

    fn try_revert(&mut self, active: &ActiveFault) -> Result<Option<String>> {
        let node = active.target.as_str();
        let message = match &active.revert {
            RevertAction::Nothing => None,
            RevertAction::StartAgent => {
                self.lab.start_agent(node)?;
                Some("its daemon is restarted".to_owned())
            }
            RevertAction::StartNodes => {
                for name in &active.nodes {
                    self.lab.start(name)?;
                }
                Some("power is back".to_owned())
            }
            RevertAction::ResumeAgent => {
                self.lab.resume_agent(node)?;
                Some("its daemon is resumed".to_owned())
            }
            RevertAction::ResumeNode => {
                self.lab.resume(node)?;
                Some("the host is resumed".to_owned())
            }
            RevertAction::ResumeProcess(pid) => {
                let _ = kill(Pid::from_raw(*pid), Signal::SIGCONT);
                Some("the shim is resumed".to_owned())
            }
            RevertAction::HealNetwork => {
                self.lab.heal(node)?;
                Some("its links are restored".to_owned())
            }
            RevertAction::FreeDisk => Some(self.free_disk(node)?),
            RevertAction::SpeedUpDisk => {
                self.lab.slow_down_disk(node, Duration::ZERO)?;
                Some("its disk is fast again".to_owned())
            }
            RevertAction::Restore(copy) => Some(self.restore(node, copy)?),
            RevertAction::Replace => Some(self.replace(node)?),
        };
        Ok(message)
    }

    fn role(&self, node: &str) -> NodeRole {
        let target = self.nodes.iter().find(|target| target.name == node);
        target.map_or(NodeRole::Worker, |target| target.role)
    }

    fn add_violation(&mut self, rule: &'static str, detail: String) {
        self.violations.push(RuleViolation::new(rule, detail));
    }

    /// Returns the last lines of a node's log.
    fn log_tail(&self, node: &str, lines: usize) -> String {
        let text = std::fs::read(self.lab.log_path(node)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let all: Vec<&str> = text.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }
}

/// Formats an error and its causes as one line.
pub fn format_error_chain(error: &crate::ChaosError) -> String {
    let causes = std::iter::successors(std::error::Error::source(error), |error| error.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

fn degraded_link(selector: u64) -> (String, LinkShaping) {
    let healthy = LinkShaping::default();
    match selector % 3 {
        0 => {
            let link = LinkShaping { delay_ms: 150, jitter_ms: 100, ..healthy };
            ("latency of 150 to 250 ms".to_owned(), link)
        }
        1 => ("10% packet loss".to_owned(), LinkShaping { loss_ppm: 100_000, ..healthy }),
        _ => ("bandwidth of 256 kbit/s".to_owned(), LinkShaping { rate_kbit: 256, ..healthy }),
    }
}
