//! A run with overloaded managers: all workers lose their sessions at once, and the managers have half of the CPU time
//! that they need to admit them within a lease.
//!
//! The invariant is that overload alone declares no node down and replaces no task. The cluster must also recover while
//! the CPU is still limited. With an even seed, the leader restarts at the same time.
//!
//! Simulated code takes no time, so this run freezes a manager for the cost of each handshake that it has begun. All
//! other work is free. Each worker stands for about 40 of a cluster with 5,000.

use anyhow::{Context as _, ensure};
use cluster_model::NodeState;
use cluster_pb::control::v1::CreateServiceRequest;

use super::{CONVERGENCE_TIMEOUT, SECOND, Simulation};
use crate::client::random_spec;
use crate::manager::ManagerHost;
use crate::trace::seconds;

pub(super) const WORKERS: usize = 120;
const DEFAULT_LEASE: u64 = 3 * SECOND;
/// Time for which all sessions must stay open before the cluster counts as recovered.
const STABLE_PERIOD: u64 = 10 * SECOND;

impl Simulation {
    pub(super) fn run_with_overload(&mut self) -> anyhow::Result<()> {
        let access = self.access.clone().context("the cluster is not up")?;
        let spec = Some(random_spec("web", u32::try_from(WORKERS)?, &mut self.rng));
        self.run_on_client(self.now + CONVERGENCE_TIMEOUT, async move {
            let request = CreateServiceRequest { spec, ..Default::default() };
            Ok(access.control(0)?.create_service(request).await?)
        })?;
        self.wait_for_convergence(None)?;
        let containers = self.running_containers();

        let term = self.highest_term();
        self.log_event("all workers lose their sessions");
        for manager in 0..self.managers.len() {
            self.network.take_handshake_count(manager);
            self.workers.iter().for_each(|worker| self.network.reset(worker.number, manager));
        }
        let restarts_leader = self.options.seed.is_multiple_of(2);
        if restarts_leader {
            let leader = self.leader().context("there is no leader")?;
            self.log_event(format!("manager {} restarts", leader + 1));
            self.kill(leader);
            self.start(leader);
        }
        let recovery_time = self.recover_with_limited_cpu()?;
        self.log_event(format!("all workers are back after {:.1} s", seconds(recovery_time)));
        ensure!(recovery_time > DEFAULT_LEASE, "the handshakes were not counted");
        // An election would restart all leases, and so could hide a missing grace period.
        let has_same_leader = self.highest_term() == term;
        ensure!(has_same_leader || restarts_leader, "overload alone has caused an election");

        let index = self.wait_for_convergence(None)?;
        ensure!(self.running_containers() == containers, "overload alone has replaced tasks");
        Ok(self.invariants.check_final(index)?)
    }

    fn highest_term(&self) -> Option<u64> {
        self.raft_positions.iter().map(|(_, term, _)| *term).max()
    }

    /// Runs until all workers have a stable session. Returns the time until the last of these sessions was opened.
    fn recover_with_limited_cpu(&mut self) -> anyhow::Result<u64> {
        let handshake_cost = 2 * DEFAULT_LEASE * self.managers.len() as u64 / WORKERS as u64;
        let mut busy_until = vec![0; self.managers.len()];
        let (started_at, mut incomplete_at) = (self.now, self.now);
        while self.now < incomplete_at + STABLE_PERIOD {
            self.step()?;
            for (manager, busy_until) in self.managers.iter_mut().zip(&mut busy_until) {
                let handshakes = self.network.take_handshake_count(manager.number);
                *busy_until = self.now.max(*busy_until) + handshakes * handshake_cost;
                if *busy_until > self.now {
                    manager.host.freeze(self.now);
                    incomplete_at = self.now;
                } else {
                    manager.host.thaw(self.now);
                }
            }
            let mut sessions = 0;
            for context in self.managers.iter().filter_map(ManagerHost::context) {
                sessions += context.dispatch.sessions.count();
                let state = context.raft.view().state;
                let down = state.nodes().filter(|node| node.state != NodeState::Ready).count();
                ensure!(down == 0, "overload alone has declared {down} nodes down");
            }
            if sessions != WORKERS {
                incomplete_at = self.now;
            }
            ensure!(
                incomplete_at < started_at + CONVERGENCE_TIMEOUT,
                "the overload does not end: {sessions} of {WORKERS} workers have a session"
            );
        }
        Ok(incomplete_at - started_at)
    }
}
