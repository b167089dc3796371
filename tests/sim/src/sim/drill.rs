//! Drills: scripted scenarios for rare failures that need several steps in a fixed order. A run may start with one
//! drill, during which users are active but no random faults are injected. Each drill checks the expected result of its
//! steps.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use cluster_model::{NodeId, NodeState};

use super::{SECOND, Simulation};
use crate::client::operator::{remove_manager, write_via_manager};
use crate::manager::{JoinConfig, ManagerHost};
use crate::net::{LinkConfig, MILLI};

/// Minimum number of log entries that a manager loses when it is restored from an old image.
const MIN_LOST_ENTRIES: u64 = 15;
/// Time within which a connected quorum must elect a leader and commit a write.
const ELECTION_AND_WRITE_TIMEOUT: u64 = 8 * SECOND;
/// The shortest allowed time for which a manager must be unreachable before it is replaced.
const REPLACE_AFTER_MS: u64 = 10_000;
/// One day in nanoseconds.
const DAY: i64 = 86_400 * 1_000_000_000;
/// A clock skew that makes renewal due: certificates are valid for 90 days, and are renewed after four fifths of that.
const RENEWAL_CLOCK_SKEW: i64 = 80 * DAY;
/// Time within which all nodes notice that their certificates are due for renewal.
const RENEWAL_WAIT: u64 = 14 * SECOND;
/// A manager counts as reachable if its last response is more recent than this.
const MAX_CONTACT_AGE: Duration = Duration::from_secs(1);
/// Timeout for all other steps of a drill.
const STEP_TIMEOUT: u64 = 40 * SECOND;

/// A scripted failure scenario at the start of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drill {
    /// A manager's host is restored from an older image, like a virtual machine from a snapshot. Then the leader dies.
    /// No acknowledged write may be lost.
    PutBack,
    /// A partial partition of five managers: one is dead, and the leader reaches only one of the other three, which all
    /// reach each other. A write must succeed within 8 s.
    Bridge,
    /// A voter dies permanently, and a spare is promoted in its place. The leader may die during that membership
    /// change.
    DeadVoter,
    /// All clocks are set weeks ahead, so that all nodes renew their certificates. Then the clocks are corrected and
    /// all processes restart. All nodes must be back within 40 s.
    WrongDate,
}

impl Drill {
    pub const ALL: [Self; 4] = [Self::PutBack, Self::Bridge, Self::DeadVoter, Self::WrongDate];

    /// Returns the name that is used in counters and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::PutBack => "put-back",
            Self::Bridge => "bridge",
            Self::DeadVoter => "dead-voter",
            Self::WrongDate => "wrong-date",
        }
    }
}

impl Simulation {
    pub(super) fn drill(&mut self, drill: Drill) -> anyhow::Result<()> {
        *self.faults.entry(drill.name().to_owned()).or_default() += 1;
        let delay = self.rng.in_range(0..SECOND);
        self.run_for(delay)?;
        match drill {
            Drill::PutBack => self.run_restore_drill(),
            Drill::Bridge => self.run_bridge_drill(),
            Drill::DeadVoter => self.run_dead_voter_drill(),
            Drill::WrongDate => self.run_wrong_date_drill(),
        }
        .with_context(|| format!("drill {}", drill.name()))?;
        self.log_event(format!("the drill {} is over", drill.name()));
        Ok(())
    }

    fn run_restore_drill(&mut self) -> anyhow::Result<()> {
        let (leader, others) = self.leader_and_others()?;
        let (restored, other) = (others[0], others[1]);
        let image = self.managers[restored].take_image()?;
        self.log_event(format!("manager {} is copied", restored + 1));
        // Stop the third manager, so that only the leader and the copied manager store the next writes.
        let stop_third_manager = self.rng.chance(70);
        if stop_third_manager {
            self.log_event(format!("manager {} is away", other + 1));
            self.kill(other);
        }
        let copied_at = self.applied_index(leader);
        self.step_until(self.now + STEP_TIMEOUT, "users commit more writes", |sim| {
            sim.applied_index(leader) >= copied_at + MIN_LOST_ENTRIES
        })?;
        self.kill(restored);
        self.managers[restored].restore_image(&image)?;
        self.restored_manager = Some(restored);
        self.log_event(format!("manager {} is put back", restored + 1));
        self.start(restored);
        let detection_time = self.rng.in_range(3..6) * SECOND;
        self.run_for(detection_time)?;
        self.log_event(format!("manager {} dies", leader + 1));
        self.kill(leader);
        self.start(other);
        self.run_for(3 * SECOND)?;
        self.start(leader);
        self.step_until(
            self.now + STEP_TIMEOUT,
            "the restored manager exits and asks to rejoin",
            |sim| {
                sim.managers[restored]
                    .last_error
                    .as_ref()
                    .is_some_and(|error| error.contains("join again"))
            },
        )?;
        self.rejoin_manager(restored)
    }

    /// Removes, wipes and rejoins a manager that can no longer participate, as an operator would.
    fn rejoin_manager(&mut self, manager: usize) -> anyhow::Result<()> {
        let access = self.access.clone().context("the cluster is not up")?;
        let removal = remove_manager(access, self.managers[manager].name());
        self.run_on_client(self.now + STEP_TIMEOUT, removal)?;
        self.kill(manager);
        self.managers[manager].wipe()?;
        let managers = self.managers.iter().filter(|other| other.number != manager);
        let managers = managers.map(ManagerHost::address).collect();
        let token = self.manager_token.clone();
        self.managers[manager].join_with(JoinConfig { managers, token, spare: false });
        self.restored_manager = None;
        self.start(manager);
        self.step_until(self.now + STEP_TIMEOUT, "the manager has rejoined", |sim| {
            sim.managers[manager].is_enrolled()
        })
    }

    fn run_bridge_drill(&mut self) -> anyhow::Result<()> {
        let (leader, others) = self.leader_and_others()?;
        let [dead, bridge, one, two] = others[..] else {
            anyhow::bail!("the drill needs five managers")
        };
        self.kill(dead);
        self.log_event(format!(
            "manager {} dies, {} reaches only {}",
            dead + 1,
            leader + 1,
            bridge + 1
        ));
        let cut = [(leader, one), (one, leader), (leader, two), (two, leader)];
        for (from, to) in cut {
            self.network.set_link(from, to, LinkConfig { cut: true, ..LinkConfig::default() });
        }
        self.expect_write(
            one,
            ELECTION_AND_WRITE_TIMEOUT,
            "three of five managers reach each other",
        )?;
        for (from, to) in cut {
            self.network.set_link(from, to, LinkConfig::default());
        }
        self.start(dead);
        Ok(())
    }

    fn run_dead_voter_drill(&mut self) -> anyhow::Result<()> {
        let access = self.access.clone().context("the cluster is not up")?;
        self.step_until(self.now + STEP_TIMEOUT, "the spare is a member", |sim| {
            sim.managers.iter().all(ManagerHost::is_enrolled)
        })?;
        let (leader, mut others) = self.leader_and_others()?;
        self.run_on_client(
            self.now + STEP_TIMEOUT,
            write_via_manager(access, leader, Some(REPLACE_AFTER_MS)),
        )?;
        let before = self.voters(leader);
        others.retain(|other| before.contains(&self.node_id(*other)));
        let dead = others[0];
        let mut after = before.clone();
        after.remove(&self.node_id(dead));
        self.log_event(format!("manager {} dies for good", dead + 1));
        self.kill(dead);
        self.step_until(self.now + STEP_TIMEOUT, "the voters start to change", |sim| {
            sim.voters(leader) != before
        })?;
        if self.rng.chance(60) {
            let delay = self.rng.in_range(0..10) * MILLI;
            self.run_for(delay)?;
            self.log_event(format!("manager {} dies over it", leader + 1));
            self.kill(leader);
            self.heal_schedule.schedule_start(self.now + SECOND / 2, leader);
        }
        self.step_until(self.now + STEP_TIMEOUT, "a spare replaces the dead voter", |sim| {
            let voters = sim.leader().map(|leader| sim.voters(leader)).unwrap_or_default();
            voters.len() == before.len() && voters.is_superset(&after) && voters != before
        })?;
        self.start(dead);
        Ok(())
    }

    fn run_wrong_date_drill(&mut self) -> anyhow::Result<()> {
        self.set_clock_skew(RENEWAL_CLOCK_SKEW);
        self.run_for(RENEWAL_WAIT)?;
        self.set_clock_skew(0);
        // Restart all processes, so that none can keep using an existing connection.
        for host in 0..self.managers.len() + self.workers.len() {
            self.kill(host);
            self.start(host);
        }
        self.step_until(self.now + STEP_TIMEOUT, "all nodes are back", Self::all_nodes_reachable)
    }

    /// Returns whether the leader reaches all managers and workers. Ignores availability, because users may have
    /// drained nodes.
    fn all_nodes_reachable(&self) -> bool {
        let leader = self.leader().and_then(|leader| self.managers[leader].context());
        let Some(leader) = leader else { return false };
        let is_recent = |age: Option<Duration>| age.is_some_and(|age| age < MAX_CONTACT_AGE);
        let peers = leader.raft.peer_statuses().unwrap_or_default();
        let state = leader.raft.view().state;
        peers.iter().all(|peer| is_recent(peer.since_last_contact))
            && state.nodes().filter(|node| node.state == NodeState::Ready).count()
                == self.workers.len()
    }

    /// Sets the wall clocks of all hosts `ahead` nanoseconds ahead.
    fn set_clock_skew(&mut self, ahead: i64) {
        self.log_event(format!("all dates are {} days ahead", ahead / DAY));
        let managers = self.managers.iter_mut().map(|manager| &mut manager.host);
        let workers = self.workers.iter_mut().map(|worker| &mut worker.host);
        managers.chain(workers).chain([&mut self.client]).for_each(|host| host.clock_skew = ahead);
    }

    /// Advances the simulation by `duration` nanoseconds. Users stay active meanwhile.
    pub(super) fn run_for(&mut self, duration: u64) -> anyhow::Result<()> {
        let end = self.now + duration;
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }

    /// Checks that a write through this manager succeeds within `timeout`. `reason` explains in the error why it
    /// should.
    pub(super) fn expect_write(
        &mut self,
        manager: usize,
        timeout: u64,
        reason: &str,
    ) -> anyhow::Result<()> {
        let access = self.access.clone().context("the cluster is not up")?;
        let write = write_via_manager(access, manager, None);
        self.run_on_client(self.now + timeout, write).with_context(|| {
            format!("{reason}, and no write succeeds through manager {}", manager + 1)
        })
    }

    /// Waits for a leader. Returns it together with the other managers, in a random order.
    fn leader_and_others(&mut self) -> anyhow::Result<(usize, Vec<usize>)> {
        self.step_until(self.now + STEP_TIMEOUT, "a leader is elected", |sim| {
            sim.leader().is_some()
        })?;
        let leader = self.leader().context("there is no leader")?;
        let mut remaining: Vec<usize> = (0..self.managers.len()).filter(|n| *n != leader).collect();
        let mut others = Vec::new();
        while !remaining.is_empty() {
            others.push(remaining.swap_remove(self.rng.index(remaining.len())));
        }
        Ok((leader, others))
    }

    pub(super) fn applied_index(&self, manager: usize) -> u64 {
        self.raft_positions[manager].0
    }

    /// Returns the node ID of a running manager.
    pub(super) fn node_id(&self, manager: usize) -> NodeId {
        self.managers[manager].context().map_or(NodeId(0), |context| context.node_id)
    }

    /// Returns the voters according to this manager.
    pub(super) fn voters(&self, manager: usize) -> BTreeSet<NodeId> {
        let members = self.managers[manager].context().map(|context| context.raft.members());
        members.into_iter().flatten().filter(|member| member.voter).map(|m| m.id).collect()
    }
}
