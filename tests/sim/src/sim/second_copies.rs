//! A run with second copies: databases start, go through a few [`Ordeal`]s (scripted failure scenarios), and must end
//! with intact data and current second copies.
//!
//! Leases last half a minute, so such a run is longer than other runs and has no other users. Some of these runs also
//! inject random background faults during the ordeals. Only runs without background faults check the deadlines of an
//! ordeal.

use anyhow::Context as _;
use cluster_model::volume::copies::CopyState;
use cluster_model::volume::{Part, Volume};
use cluster_model::{NodeState, State};
use cluster_raft::StateView;

use super::ordeal::Ordeal;
use super::{CONVERGENCE_TIMEOUT, SECOND, Simulation, VOLUME_WRITE_INTERVAL};
use crate::client::activate_all;
use crate::client::owner::{self, OwnerRequest};
use crate::data::write_history::WriteHistory;
use crate::faults::FaultGenerator;
use crate::invariants::{InvariantViolation, ManagerObservation};
use crate::net::MILLI;

/// A worker has a session with the managers once no fault has affected them for this long.
const SESSION_SETUP_TIME: u64 = 5 * SECOND;
/// With a session, a worker's status reaches the managers within this time.
const MAX_REPORT_DELAY: u64 = SECOND;
/// Interval at which all disks are checked. They are also checked after every change of the cluster state.
const DISK_CHECK_INTERVAL: u64 = SECOND;
/// The interval between background faults is this many times longer than between the faults of other runs.
const FAULT_INTERVAL_FACTOR: u64 = 6;

/// The additional state of a run with second copies.
#[derive(Default)]
pub(super) struct SecondCopyRun {
    pub write_history: WriteHistory,
    /// The newest view that any manager has had.
    view: Option<StateView>,
    /// For each worker, the last time that a fault affected the worker, a manager, or a link between them.
    last_fault_at: Vec<u64>,
    /// The generator of background faults, and the time of the next one.
    background_faults: Option<(FaultGenerator, u64)>,
}

impl Simulation {
    pub(super) fn run_with_second_copies(&mut self) -> anyhow::Result<()> {
        let access = self.access.clone().context("the cluster is not up")?;
        let creation = owner::create_services(access.clone(), self.rng.split());
        self.run_on_client(self.now + CONVERGENCE_TIMEOUT, creation)?;
        self.wait_until_protected()?;
        let seed = self.options.seed;
        let first = Ordeal::ALL[usize::try_from(seed)? % Ordeal::ALL.len()];
        // The lowest seeds each run exactly one ordeal, to its end and without background faults.
        let is_basic = seed < Ordeal::ALL.len() as u64 || self.options.calm;
        let has_background_faults = !is_basic && self.rng.chance(60);
        let extra_ordeals = if is_basic { 0 } else { self.rng.index(3) };
        self.request(OwnerRequest::Convert);
        if is_basic || self.rng.chance(50) {
            self.wait_for_parts("the shop is converted", |volume, _| {
                volume.spec.protection.second_copy
            })?;
            self.wait_until_protected()?;
        }
        for number in 0..=extra_ordeals {
            let ordeal = if number == 0 { first } else { *self.rng.pick(&Ordeal::ALL) };
            let copies_disk = matches!(ordeal, Ordeal::DiskIsRolledBack | Ordeal::DiskIsCloned);
            if copies_disk {
                self.wait_for_parts("all volumes have copies", |volume, _| {
                    volume.spec.protection.second_copy
                })?;
                self.wait_for_convergence(None)?;
                self.wait_until_protected()?;
            }
            let generator =
                FaultGenerator::new(self.rng.split(), self.managers.len(), self.workers.len());
            self.second_copies.background_faults =
                (has_background_faults && !copies_disk).then_some((generator, self.now));
            let run_to_end = is_basic || copies_disk || self.rng.chance(60);
            self.run_ordeal(ordeal, run_to_end)
                .with_context(|| format!("ordeal {}", ordeal.name()))?;
            self.second_copies.background_faults = None;
            self.heal_all();
            self.log_event("everything heals");
            self.run_on_client(self.now + CONVERGENCE_TIMEOUT, activate_all(access.clone()))?;
            if number == extra_ordeals || !has_background_faults || self.rng.chance(50) {
                self.wait_until_protected()?;
            }
        }
        let index = self.wait_for_convergence(None)?;
        self.wait_until_protected()?;
        Ok(self.invariants.check_final(index)?)
    }

    /// Waits until all parts are settled, and every part that needs a second copy has a current one.
    pub(super) fn wait_until_protected(&mut self) -> anyhow::Result<()> {
        self.wait_for_parts("every second copy is current", |volume, part| {
            let is_current =
                part.second.as_ref().is_some_and(|second| second.state == CopyState::Current);
            let is_protected = is_current || !volume.spec.protection.second_copy;
            part.written && part.is_settled() && is_protected
        })
    }

    pub(super) fn wait_for_parts(
        &mut self,
        description: &str,
        predicate: impl Fn(&Volume, &Part) -> bool,
    ) -> anyhow::Result<()> {
        let failing_parts = |state: &State| {
            let mut failing_parts = Vec::new();
            for (name, volume) in state.volumes() {
                let parts = volume.parts.iter().filter(|(_, part)| !predicate(volume, part));
                failing_parts
                    .extend(parts.map(|(part, details)| format!("{name}/{part}: {details:?}")));
                failing_parts
                    .extend(volume.parts.is_empty().then(|| format!("{name} has no part")));
            }
            failing_parts
        };
        let all_match = |sim: &Self| {
            let has_both_services = |state: &&State| state.services().count() == 2;
            sim.now.is_multiple_of(VOLUME_WRITE_INTERVAL)
                && sim
                    .latest_state()
                    .filter(has_both_services)
                    .is_some_and(|state| failing_parts(state).is_empty())
        };
        let deadline = self.now + CONVERGENCE_TIMEOUT;
        let result = self.step_until(deadline, description, all_match);
        if self.now < deadline {
            return result;
        }
        result.with_context(|| {
            format!("{:#?}", self.latest_state().map(failing_parts).unwrap_or_default())
        })
    }

    /// Returns the newest cluster state that any manager has had.
    pub(super) fn latest_state(&self) -> Option<&State> {
        self.second_copies.view.as_ref().map(|view| &view.state)
    }

    /// Sends a request in the background, and ignores its result.
    pub(super) fn request(&mut self, request: OwnerRequest) {
        self.log_event(format!("the owner asks: {request:?}"));
        if let Some(access) = self.access.clone() {
            self.client.spawn(owner::send_with_retries(access, request));
        }
    }

    pub(super) fn has_background_faults(&self) -> bool {
        self.second_copies.background_faults.is_some()
    }

    /// Injects a background fault if one is due.
    pub(super) fn inject_background_fault(&mut self) {
        let now = self.now;
        let Some((generator, next)) =
            self.second_copies.background_faults.as_mut().filter(|faults| faults.1 <= now)
        else {
            return;
        };
        *next = now + generator.next_interval_ms() * FAULT_INTERVAL_FACTOR * MILLI;
        let fault = generator.next_fault();
        self.inject_fault(fault);
    }

    /// Checks the invariants of volume data. Called after each step.
    pub(super) fn check_data_invariants(
        &mut self,
        managers: &[ManagerObservation],
    ) -> Result<(), InvariantViolation> {
        let last_index = self.second_copies.view.as_ref().map(|view| view.applied_index);
        let newest =
            managers.iter().map(|manager| &manager.view).max_by_key(|view| view.applied_index);
        let new_view = newest.filter(|view| Some(view.applied_index) > last_index);
        if let Some(view) = new_view {
            self.second_copies.write_history.observe_state(&view.state)?;
            self.second_copies.view = Some(view.clone());
        }
        self.record_manager_contact();
        let SecondCopyRun { write_history: ledger, view: Some(view), .. } = &mut self.second_copies
        else {
            return Ok(());
        };
        if self.now.is_multiple_of(VOLUME_WRITE_INTERVAL) {
            ledger.write_for_containers(&self.workers, self.now)?;
        }
        if new_view.is_some() || self.now.is_multiple_of(DISK_CHECK_INTERVAL) {
            ledger.check_disks(&view.state, &self.workers)?;
        }
        ledger.check_moves(&view.state, &self.workers)
    }

    /// Records until when the managers could receive each worker's status. Data that a home writes without that contact
    /// may be lost in a takeover, even if it is older than `max-loss`.
    fn record_manager_contact(&mut self) {
        let managers = self.managers.len();
        let managers_healthy = self
            .managers
            .iter()
            .all(|manager| manager.host.is_running() && manager.host.clock_skew == 0);
        let SecondCopyRun { write_history: ledger, view, last_fault_at: troubled_at, .. } =
            &mut self.second_copies;
        troubled_at.resize(self.workers.len(), self.now);
        for (worker, last_fault_at) in self.workers.iter().zip(troubled_at) {
            let is_relevant = |host| host < managers || host == worker.number;
            if !managers_healthy
                || worker.host.clock_skew != 0
                || self.heal_schedule.has_active_fault(is_relevant)
            {
                *last_fault_at = self.now;
            } else if self.now - *last_fault_at >= SESSION_SETUP_TIME
                && self.now.is_multiple_of(VOLUME_WRITE_INTERVAL)
            {
                let mut nodes = view.iter().flat_map(|view| view.state.nodes());
                let node = nodes.find(|candidate| {
                    candidate.name == worker.name() && candidate.state == NodeState::Ready
                });
                node.inspect(|node| ledger.record_contact(node.id, self.now - MAX_REPORT_DELAY));
            }
        }
    }
}
