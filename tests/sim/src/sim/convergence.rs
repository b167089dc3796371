//! Liveness checks. After the faults have healed, each desired slot must run exactly one container, no other container
//! may run, and the Raft log must stop growing.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};
use cluster_model::{NodeAvailability, NodeState, Rollout, RolloutState, Service};
use cluster_raft::StateView;
use cluster_runtime::ContainerState;
use tokio::task::JoinHandle;

use super::{CONVERGENCE_TIMEOUT, SECOND, Simulation};
use crate::trace::seconds;

/// Interval between two convergence checks.
const POLL_INTERVAL: u64 = SECOND / 4;
/// The cluster has converged once it has been in the desired state for this long without a new log entry.
const STABLE_PERIOD: u64 = 2 * SECOND;
/// Time within which a write must succeed while a quorum is available.
const WRITE_TIMEOUT: u64 = 5 * SECOND;

impl Simulation {
    /// Waits until the cluster has converged, or fails after a timeout. Returns the final log index. `cleanup` is the
    /// task that undoes the users' changes to nodes and managers.
    pub(super) fn wait_for_convergence(
        &mut self,
        cleanup: Option<JoinHandle<anyhow::Result<()>>>,
    ) -> anyhow::Result<u64> {
        let started_at = self.now;
        let mut stable_since: Option<(u64, u64)> = None;
        let mut next = self.now;
        loop {
            self.step()?;
            if self.now < next {
                continue;
            }
            next = self.now + POLL_INTERVAL;
            let is_cleaned_up = cleanup.as_ref().is_none_or(JoinHandle::is_finished);
            let reason = if is_cleaned_up {
                match self.check_converged() {
                    Ok(index) => {
                        let (stable_at, stable_index) =
                            *stable_since.get_or_insert((self.now, index));
                        if index != stable_index {
                            stable_since = Some((self.now, index));
                        } else if self.now - stable_at >= STABLE_PERIOD {
                            let elapsed = seconds(stable_at - started_at);
                            self.log_event(format!("peace after {elapsed:.1} s, at index {index}"));
                            return Ok(index);
                        }
                        "the log keeps growing in the desired state".to_owned()
                    }
                    Err(reason) => {
                        stable_since = None;
                        reason.to_string()
                    }
                }
            } else {
                "not all nodes are active, or the voter count is not restored".to_owned()
            };
            if self.now - started_at > CONVERGENCE_TIMEOUT {
                bail!("no convergence within {:.0} s: {reason}", seconds(CONVERGENCE_TIMEOUT));
            }
        }
    }

    /// Returns the applied index if the cluster is in the desired state, or else an error that describes the first
    /// difference.
    fn check_converged(&self) -> anyhow::Result<u64> {
        let leader = self.leader().context("there is no leader")?;
        let view = self.managers[leader].context().context("the leader is gone")?.raft.view();
        let members = self.managers[leader].context().map(|leader| leader.raft.members());
        let members: Vec<_> = members.into_iter().flatten().map(|member| member.id).collect();
        for manager in &self.managers {
            let context = manager.context().context("a manager does not run")?;
            if !members.contains(&context.node_id) {
                bail!("manager {} is not in the group", manager.number + 1);
            }
            let applied = context.raft.view().applied_index;
            if applied != view.applied_index {
                bail!("manager {} is at index {applied}", manager.number + 1);
            }
        }
        let voters = self.voters(leader).len();
        if voters != self.topology.voters {
            bail!("{voters} managers vote instead of {}", self.topology.voters);
        }
        for node in view.state.nodes() {
            if node.state != NodeState::Ready || node.spec.availability != NodeAvailability::Active
            {
                bail!("node {} is {:?} {:?}", node.name, node.state, node.spec.availability);
            }
        }
        self.check_containers(&view)?;
        Ok(view.applied_index)
    }

    /// Checks that writes succeed while any one voting follower is down. An unfinished membership change would break
    /// this, even though the reported membership looks correct.
    pub(super) fn check_single_voter_failures(&mut self) -> anyhow::Result<()> {
        let leader = self.leader().context("there is no leader")?;
        let voters = self.voters(leader);
        let is_voting_follower =
            |number: &usize| *number != leader && voters.contains(&self.node_id(*number));
        let followers: Vec<usize> = (0..self.managers.len()).filter(is_voting_follower).collect();
        for follower in followers {
            self.log_event(format!("manager {} alone is away", follower + 1));
            self.kill(follower);
            self.expect_write(leader, WRITE_TIMEOUT, "only one manager is down")?;
            self.start(follower);
            self.step_until(self.now + CONVERGENCE_TIMEOUT, "the manager catches up", |sim| {
                sim.managers[follower]
                    .context()
                    .is_some_and(|_| sim.applied_index(follower) >= sim.applied_index(leader))
            })?;
        }
        Ok(())
    }

    fn check_containers(&self, view: &StateView) -> anyhow::Result<()> {
        let mut running: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
        for worker in &self.workers {
            for container in worker.containers() {
                if container.state != ContainerState::Running {
                    continue;
                }
                let label = |key: &str| container.labels.get(key).cloned().unwrap_or_default();
                let slot = (label("cluster.service"), label("cluster.slot"));
                running.entry(slot).or_default().push(container.id.to_string());
            }
        }
        let mut expected = 0;
        for service in view.state.services() {
            if service.removed {
                bail!("service {} is still being removed", service.spec.name);
            }
            let rollout = service.rollout.as_ref();
            if rollout.is_some_and(|rollout| rollout.message.starts_with("no slot came up")) {
                bail!("a rollout hit a deadline that is longer than any run: {rollout:?}");
            }
            // A paused rollout waits for the user, but the service's slots must still run.
            let is_active = |rollout: &Rollout| {
                !rollout.state.is_over() && rollout.state != RolloutState::Paused
            };
            if rollout.is_some_and(is_active) {
                bail!(
                    "service {} is still being rolled out:{}",
                    service.spec.name,
                    describe_service(view, service)
                );
            }
            let id = service.id.to_string();
            let slots = running.keys().filter(|(service_id, _)| *service_id == id).count();
            if slots != service.spec.replicas() as usize {
                let (name, desired) = (&service.spec.name, service.spec.replicas());
                let details = describe_service(view, service);
                bail!("{name} runs in {slots} slots instead of {desired}:{details}");
            }
            expected += slots;
        }
        if let Some((slot, ids)) = running.iter().find(|(_, ids)| ids.len() > 1) {
            bail!("slot {slot:?} runs {} times: {ids:?}", ids.len());
        }
        if running.len() != expected {
            let service_exists =
                |id: &String| view.state.services().any(|s| s.id.to_string() == *id);
            let stray: Vec<_> =
                running.iter().filter(|((service_id, _), _)| !service_exists(service_id)).collect();
            bail!("running containers belong to no service: {stray:?}");
        }
        Ok(())
    }
}

/// Describes a service and its tasks for a failure message.
fn describe_service(view: &StateView, service: &Service) -> String {
    let mut text = format!(
        " revision {} of {} replicas, rollout {:?}",
        service.revision,
        service.spec.replicas(),
        service.rollout
    );
    for task in view.state.tasks_of_service(service.id) {
        text.push_str(&format!(
            "\n    slot {} task {} revision {}: {:?} {:?} on {:?}, {:?}, at {} since {}, {:?}",
            task.slot,
            task.id,
            task.revision,
            task.desired,
            task.status.state,
            task.node.and_then(|node| view.state.node(node)).map(|node| &node.name),
            task.reason,
            task.status.at_ms,
            task.status.started_at_ms,
            task.status.details.message
        ));
    }
    text
}
