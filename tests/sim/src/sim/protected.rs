//! A run with second copies: databases come up, go through a few [`Ordeal`]s, and are whole and protected in the end.
//!
//! Leases last half a minute, so such a run is longer than others and has no other users. In some, the usual faults
//! fall during the ordeals, too; only the others say how soon something must happen.

use anyhow::Context as _;
use cluster_model::volume::copies::CopyState;
use cluster_model::volume::{Part, Volume};
use cluster_model::{NodeState, State};
use cluster_raft::View;

use super::ordeal::Ordeal;
use super::{CONVERGE, SECOND, Sim, WRITES};
use crate::client::activate_all;
use crate::client::owner::{self, Wish};
use crate::data::ledger::Ledger;
use crate::faults::Plague;
use crate::invariants::{Seen, Violation};
use crate::net::MILLI;

/// A node and its managers that were undisturbed for so long have a session.
const SETTLED: u64 = 5 * SECOND;
/// Then they know within this what it has to say.
const REPORTING: u64 = SECOND;
/// How often all disks are looked at, unless the state changes.
const DISKS: u64 = SECOND;
/// The usual faults fall so many times less often than in other runs.
const RARER: u64 = 6;

/// What only such a run has.
#[derive(Default)]
pub(super) struct Protected {
    pub ledger: Ledger,
    /// The newest that any manager had.
    view: Option<View>,
    /// Of each worker: when it, a manager, or a link between those last had any trouble.
    troubled_at: Vec<u64>,
    /// The usual faults, and when the next one falls.
    noise: Option<(Plague, u64)>,
}

impl Sim {
    pub(super) fn live_protected(&mut self) -> anyhow::Result<()> {
        let access = self.access.clone().context("the cluster is not up")?;
        let opening = owner::open(access.clone(), self.rng.split());
        self.ask(self.now + CONVERGE, opening)?;
        self.rest()?;
        let seed = self.options.seed;
        let first = Ordeal::ALL[usize::try_from(seed)? % Ordeal::ALL.len()];
        // Seeds go through all ordeals in turn: the first round has only these, and the longest of each.
        let is_plain = seed < Ordeal::ALL.len() as u64 || self.options.calm;
        let is_noisy = !is_plain && self.rng.chance(60);
        let further = if is_plain { 0 } else { self.rng.index(3) };
        self.wish(Wish::Convert);
        if is_plain || self.rng.chance(50) {
            self.until_protected("the shop is converted", |volume, _| {
                volume.spec.protection.second_copy
            })?;
            self.rest()?;
        }
        for number in 0..=further {
            let ordeal = if number == 0 { first } else { *self.rng.pick(&Ordeal::ALL) };
            let plague = Plague::draw(self.rng.split(), self.managers.len(), self.workers.len());
            self.protected.noise = is_noisy.then_some((plague, self.now));
            let is_long = is_plain || self.rng.chance(60);
            self.undergo(ordeal, is_long).with_context(|| format!("ordeal {}", ordeal.name()))?;
            self.protected.noise = None;
            self.heal_all();
            self.tell("everything heals");
            self.ask(self.now + CONVERGE, activate_all(access.clone()))?;
            if number == further || !is_noisy || self.rng.chance(50) {
                self.rest()?;
            }
        }
        let index = self.settle(None)?;
        self.rest()?;
        Ok(self.invariants.at_the_end(index)?)
    }

    /// Until all that should have a second copy has a current one.
    pub(super) fn rest(&mut self) -> anyhow::Result<()> {
        self.until_protected("every second copy is current", |volume, part| {
            let is_current = part.second.as_ref().is_some_and(|it| it.state == CopyState::Current);
            let is_protected = is_current || !volume.spec.protection.second_copy;
            part.written && part.is_settled() && is_protected
        })
    }

    pub(super) fn until_protected(
        &mut self,
        what: &str,
        holds: impl Fn(&Volume, &Part) -> bool,
    ) -> anyhow::Result<()> {
        let lacking = |state: &State| {
            let mut lacking = Vec::new();
            for (name, volume) in state.volumes() {
                let parts = volume.parts.iter().filter(|(_, part)| !holds(volume, part));
                lacking.extend(parts.map(|(part, it)| format!("{name}/{part}: {it:?}")));
                lacking.extend(volume.parts.is_empty().then(|| format!("{name} has no part")));
            }
            lacking
        };
        let all_hold = |sim: &Self| {
            let is_up = |state: &&State| state.services().count() == 2;
            sim.now.is_multiple_of(WRITES)
                && sim.state().filter(is_up).is_some_and(|state| lacking(state).is_empty())
        };
        let deadline = self.now + CONVERGE;
        let waited = self.until(deadline, what, all_hold);
        if self.now < deadline {
            return waited;
        }
        waited.with_context(|| format!("{:#?}", self.state().map(lacking).unwrap_or_default()))
    }

    /// The newest that any manager had.
    pub(super) fn state(&self) -> Option<&State> {
        self.protected.view.as_ref().map(|view| &view.state)
    }

    /// Whatever becomes of it.
    pub(super) fn wish(&mut self, wish: Wish) {
        self.tell(format!("the owner asks: {wish:?}"));
        if let Some(access) = self.access.clone() {
            self.client.beside(owner::ask(access, wish));
        }
    }

    pub(super) fn is_noisy(&self) -> bool {
        self.protected.noise.is_some()
    }

    /// Lets one of the usual faults fall, if one is due.
    pub(super) fn make_noise(&mut self) {
        let now = self.now;
        let Some((plague, next)) = self.protected.noise.as_mut().filter(|it| it.1 <= now) else {
            return;
        };
        *next = now + plague.pause_ms() * RARER * MILLI;
        let fault = plague.strike();
        self.strike(fault);
    }

    /// After each step.
    pub(super) fn judge_data(&mut self, managers: &[Seen]) -> Result<(), Violation> {
        let known = self.protected.view.as_ref().map(|view| view.applied_index);
        let newest = managers.iter().map(|seen| &seen.view).max_by_key(|view| view.applied_index);
        let news = newest.filter(|view| Some(view.applied_index) > known);
        if let Some(view) = news {
            self.protected.ledger.follow(&view.state)?;
            self.protected.view = Some(view.clone());
        }
        self.note_contact();
        let Protected { ledger, view: Some(view), .. } = &mut self.protected else { return Ok(()) };
        if self.now.is_multiple_of(WRITES) {
            ledger.write(&self.workers, self.now)?;
        }
        if news.is_some() || self.now.is_multiple_of(DISKS) {
            ledger.check_disks(&view.state, &self.workers)?;
        }
        ledger.check_moves(&view.state, &self.workers)
    }

    /// What a home writes while managers cannot hear it may be lost, however old it is.
    fn note_contact(&mut self) {
        let managers = self.managers.len();
        let all_run = self.managers.iter().all(|it| it.host.is_running() && it.host.skew == 0);
        let Protected { ledger, view, troubled_at, .. } = &mut self.protected;
        troubled_at.resize(self.workers.len(), self.now);
        for (worker, troubled_at) in self.workers.iter().zip(troubled_at) {
            let matters = |host| host < managers || host == worker.number;
            if !all_run || worker.host.skew != 0 || self.healing.concerns(matters) {
                *troubled_at = self.now;
            } else if self.now - *troubled_at >= SETTLED && self.now.is_multiple_of(WRITES) {
                let mut nodes = view.iter().flat_map(|view| view.state.nodes());
                let node =
                    nodes.find(|it| it.name == worker.name() && it.state == NodeState::Ready);
                node.inspect(|node| ledger.heard(node.id, self.now - REPORTING));
            }
        }
    }
}
