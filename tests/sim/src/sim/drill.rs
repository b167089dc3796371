//! Rare misfortunes that need several steps in order. Each is a script that a run may begin with,
//! while users work and nothing else goes wrong, and that says what must hold at each step.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use cluster_model::{NodeId, NodeState};

use super::{SECOND, Sim};
use crate::client::operator::{remove_manager, write_through};
use crate::manager::{Join, ManagerHost};
use crate::net::{Link, MILLI};

/// Log entries that a manager forgets when its disk is put back, at least.
const FORGOTTEN: u64 = 15;
/// A majority that is connected elects a leader and writes within this.
const ELECTED: u64 = 8 * SECOND;
/// The shortest silence after which a dead manager can be replaced.
const REPLACE_AFTER_MS: u64 = 10_000;
/// Nanoseconds.
const DAY: i64 = 86_400 * 1_000_000_000;
/// Certificates live for 90 days, and are renewed when four fifths of that have passed.
const RENEWED_AFTER: i64 = 80 * DAY;
/// All nodes notice within this that a renewal is due.
const RENEWING: u64 = 14 * SECOND;
/// A manager that answers has done so within this.
const HEARD: Duration = Duration::from_secs(1);
/// For whatever else must happen.
const PATIENCE: u64 = 40 * SECOND;

/// What a run may begin with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Drill {
    /// A manager's machine is set back to an earlier image, as one restores a virtual machine; then
    /// the leader dies. Nothing acknowledged may be lost.
    PutBack,
    /// Of five managers one is dead, and the leader reaches one of the others only, which reach each
    /// other. A write must succeed within 8 s.
    Bridge,
    /// A manager dies for good, and a spare takes its vote; the leader may die over it.
    DeadVoter,
    /// All dates are weeks ahead, so that all nodes renew their certificates; then they are set right, and all
    /// programs start again. All nodes must be back within 40 s.
    WrongDate,
}

impl Drill {
    pub const ALL: [Self; 4] = [Self::PutBack, Self::Bridge, Self::DeadVoter, Self::WrongDate];

    /// Its name, for counting and on command lines.
    pub const fn name(self) -> &'static str {
        match self {
            Self::PutBack => "put-back",
            Self::Bridge => "bridge",
            Self::DeadVoter => "dead-voter",
            Self::WrongDate => "wrong-date",
        }
    }
}

impl Sim {
    pub(super) fn drill(&mut self, drill: Drill) -> anyhow::Result<()> {
        *self.faults.entry(drill.name().to_owned()).or_default() += 1;
        let calm = self.rng.below(0..SECOND);
        self.pass(calm)?;
        match drill {
            Drill::PutBack => self.put_back(),
            Drill::Bridge => self.bridge(),
            Drill::DeadVoter => self.dead_voter(),
            Drill::WrongDate => self.wrong_date(),
        }
        .with_context(|| format!("drill {}", drill.name()))?;
        self.tell(format!("the drill {} is over", drill.name()));
        Ok(())
    }

    fn put_back(&mut self) -> anyhow::Result<()> {
        let (leader, others) = self.leader_and_others()?;
        let (back, other) = (others[0], others[1]);
        let image = self.managers[back].image()?;
        self.tell(format!("manager {} is copied", back + 1));
        // Of what is written now, nobody but the leader and the copied one may know.
        let alone = self.rng.chance(70);
        if alone {
            self.tell(format!("manager {} is away", other + 1));
            self.kill(other);
        }
        let copied_at = self.applied(leader);
        self.until(self.now + PATIENCE, "users write on", |sim| {
            sim.applied(leader) >= copied_at + FORGOTTEN
        })?;
        self.kill(back);
        self.managers[back].put_back(&image)?;
        self.forgetful = Some(back);
        self.tell(format!("manager {} is put back", back + 1));
        self.start(back);
        let noticed = self.rng.below(3..6) * SECOND;
        self.pass(noticed)?;
        self.tell(format!("manager {} dies", leader + 1));
        self.kill(leader);
        self.start(other);
        self.pass(3 * SECOND)?;
        self.start(leader);
        self.until(self.now + PATIENCE, "the manager that was put back must join again", |sim| {
            sim.managers[back].last_words.as_ref().is_some_and(|words| words.contains("join again"))
        })?;
        self.join_again(back)
    }

    /// What an operator does with a manager that may take no further part.
    fn join_again(&mut self, manager: usize) -> anyhow::Result<()> {
        let access = self.access.clone().context("the cluster is not up")?;
        let removing = remove_manager(access, self.managers[manager].name());
        self.ask(self.now + PATIENCE, removing)?;
        self.kill(manager);
        self.managers[manager].empty()?;
        let managers = self.managers.iter().filter(|other| other.number != manager);
        let managers = managers.map(ManagerHost::address).collect();
        let token = self.manager_token.clone();
        self.managers[manager].join_with(Join { managers, token, spare: false });
        self.forgetful = None;
        self.start(manager);
        self.until(self.now + PATIENCE, "it is a member again", |sim| {
            sim.managers[manager].is_enrolled()
        })
    }

    fn bridge(&mut self) -> anyhow::Result<()> {
        let (leader, others) = self.leader_and_others()?;
        let [dead, bridge, one, two] = others[..] else { anyhow::bail!("there are not five") };
        self.kill(dead);
        self.tell(format!("manager {} dies, {} reaches only {}", dead + 1, leader + 1, bridge + 1));
        let cut = [(leader, one), (one, leader), (leader, two), (two, leader)];
        for (from, to) in cut {
            self.wires.set(from, to, Link { cut: true, ..Link::default() });
        }
        self.must_write(one, ELECTED, "three of five managers reach each other")?;
        for (from, to) in cut {
            self.wires.set(from, to, Link::default());
        }
        self.start(dead);
        Ok(())
    }

    fn dead_voter(&mut self) -> anyhow::Result<()> {
        let access = self.access.clone().context("the cluster is not up")?;
        self.until(self.now + PATIENCE, "the spare is a member", |sim| {
            sim.managers.iter().all(ManagerHost::is_enrolled)
        })?;
        let (leader, mut others) = self.leader_and_others()?;
        self.ask(self.now + PATIENCE, write_through(access, leader, Some(REPLACE_AFTER_MS)))?;
        let before = self.voters(leader);
        others.retain(|other| before.contains(&self.id_of(*other)));
        let dead = others[0];
        let mut after = before.clone();
        after.remove(&self.id_of(dead));
        self.tell(format!("manager {} dies for good", dead + 1));
        self.kill(dead);
        self.until(self.now + PATIENCE, "a spare takes the dead manager's vote", |sim| {
            sim.voters(leader) != before
        })?;
        if self.rng.chance(60) {
            let pause = self.rng.below(0..10) * MILLI;
            self.pass(pause)?;
            self.tell(format!("manager {} dies over it", leader + 1));
            self.kill(leader);
            self.healing.start_later(self.now + SECOND / 2, leader);
        }
        self.until(
            self.now + PATIENCE,
            "the dead manager votes no more, and a spare does",
            |sim| {
                let voters = sim.leader().map(|leader| sim.voters(leader)).unwrap_or_default();
                voters.len() == before.len() && voters.is_superset(&after) && voters != before
            },
        )?;
        self.start(dead);
        Ok(())
    }

    fn wrong_date(&mut self) -> anyhow::Result<()> {
        self.set_dates(RENEWED_AFTER);
        self.pass(RENEWING)?;
        self.set_dates(0);
        // No connection of before helps them.
        for host in 0..self.managers.len() + self.workers.len() {
            self.kill(host);
            self.start(host);
        }
        self.until(self.now + PATIENCE, "all nodes are back", Self::are_all_heard)
    }

    /// The leader hears all managers and workers; users may have drained some.
    fn are_all_heard(&self) -> bool {
        let leader = self.leader().and_then(|leader| self.managers[leader].context());
        let Some(leader) = leader else { return false };
        let lately = |silent: Option<Duration>| silent.is_some_and(|silent| silent < HEARD);
        let seats = leader.raft.seats().unwrap_or_default();
        let state = leader.raft.view().state;
        seats.iter().all(|seat| lately(seat.silent))
            && state.nodes().filter(|node| node.state == NodeState::Ready).count()
                == self.workers.len()
    }

    /// All machines' clocks are so many nanoseconds ahead.
    fn set_dates(&mut self, ahead: i64) {
        self.tell(format!("all dates are {} days ahead", ahead / DAY));
        let managers = self.managers.iter_mut().map(|manager| &mut manager.host);
        let workers = self.workers.iter_mut().map(|worker| &mut worker.host);
        managers.chain(workers).chain([&mut self.client]).for_each(|host| host.skew = ahead);
    }

    /// Lets time pass, in which users work.
    pub(super) fn pass(&mut self, time: u64) -> anyhow::Result<()> {
        let end = self.now + time;
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }

    /// A write through this manager succeeds within so long, because of `why`.
    pub(super) fn must_write(
        &mut self,
        manager: usize,
        within: u64,
        why: &str,
    ) -> anyhow::Result<()> {
        let access = self.access.clone().context("the cluster is not up")?;
        let writing = write_through(access, manager, None);
        self.ask(self.now + within, writing).with_context(|| {
            format!("{why}, and no write succeeds through manager {}", manager + 1)
        })
    }

    /// The leader, and all others in an order that the seed decides.
    fn leader_and_others(&mut self) -> anyhow::Result<(usize, Vec<usize>)> {
        self.until(self.now + PATIENCE, "a manager leads", |sim| sim.leader().is_some())?;
        let leader = self.leader().context("nobody leads")?;
        let mut rest: Vec<usize> = (0..self.managers.len()).filter(|n| *n != leader).collect();
        let mut others = Vec::new();
        while !rest.is_empty() {
            others.push(rest.swap_remove(self.rng.index(rest.len())));
        }
        Ok((leader, others))
    }

    pub(super) fn applied(&self, manager: usize) -> u64 {
        self.judged_at[manager].0
    }

    /// The id of a manager that runs.
    pub(super) fn id_of(&self, manager: usize) -> NodeId {
        self.managers[manager].context().map_or(NodeId(0), |context| context.node_id)
    }

    /// Who votes, as this manager knows.
    pub(super) fn voters(&self, manager: usize) -> BTreeSet<NodeId> {
        let members = self.managers[manager].context().map(|context| context.raft.members());
        members.into_iter().flatten().filter(|member| member.voter).map(|m| m.id).collect()
    }
}
