//! When second copies take over: the home is down, no storm is on, they are current, and its containers have surely
//! ended.

use std::collections::BTreeMap;
use std::ops::Deref;

use cluster_model::State;
use cluster_model::event::{Event, Happened, Kind};
use cluster_model::mutants::{Mutant, is};
use cluster_model::volume::change::{DataChange, PartAt, PartChange};
use cluster_model::volume::copies::{Cause, CopyState, LEASE_OVER_MS, Takeover};
use cluster_model::volume::{Part, PartName};

use super::group::{Group, Groups};
use super::{Plan, find};
use crate::storm::Storms;

pub(super) fn plan(plan: &mut Plan<'_>, group: &Group, storms: &impl Deref<Target = Storms>) {
    let state = plan.state.clone();
    let parts = || group.parts.iter().filter_map(|at| Some((at, find(&state, at)?.1)));
    if let Some(takeover) = parts().find_map(|(_, part)| part.takeover()) {
        let order = takeover.order;
        let ordered = parts().filter(|(_, it)| it.takeover().is_some_and(|it| it.order == order));
        return go_on(plan, group, &ordered.collect::<Vec<_>>(), takeover);
    }
    let has_failed = |part: &Part| part.second.as_ref().is_some_and(|second| second.home_failed);
    let failed =
        parts().find(|(_, it)| it.second.is_some() && (state.is_away(it) || has_failed(it)));
    let Some((_, failed)) = failed else { return };
    let cause = if state.is_away(failed) { Cause::Down } else { Cause::Failed };
    let is_held = state.node(failed.home).is_some_and(|home| storms.holds(home).is_some());
    if cause == Cause::Down && (is_held || group.waits_for_home(&state) && !failed.lost) {
        return;
    }
    // Users learn of a group that cannot take over from `uncopied_companions` and the states of its copies.
    if let Ok(parts) = parts_to_take_over(&state, group, failed) {
        plan.add(DataChange::OrderTakeover { parts, cause, accepts_loss: false });
    }
}

/// The parts that have to go with this one, or why its tasks could not run at its second copy.
pub fn parts_to_take_over(
    state: &State,
    group: &Group,
    part: &Part,
) -> Result<Vec<PartAt>, String> {
    let node_of = |part: &Part| part.second.as_ref().map(|second| second.node);
    let parts = group.parts.iter().filter_map(|at| Some((at, find(state, at)?.1)));
    let with_it = parts.filter(|(_, other)| other.home == part.home);
    let checked = with_it.map(|(at, other)| match node_of(other) == node_of(part) {
        true => Ok(at.clone()),
        false => Err(format!(
            "its task also needs {at}, which has no copy on the same node; restore that part there, or \
             reset it, first"
        )),
    });
    checked.collect()
}

/// For each part with a second copy that can never take over: the parts of its tasks whose volumes ask for no copy.
pub fn uncopied_companions(state: &State) -> BTreeMap<(String, PartName), Vec<String>> {
    let mut found = BTreeMap::new();
    if !state.has_had_protection() {
        return found;
    }
    for group in Groups::of(state).all() {
        let parts = group.parts.iter().filter_map(|at| Some((at, find(state, at)?)));
        let (copied, others): (Vec<_>, Vec<_>) =
            parts.partition(|(_, (volume, _))| volume.spec.protection.second_copy);
        for (at, (_, part)) in copied.iter().filter(|(_, (_, part))| part.second.is_some()) {
            let beside = others.iter().filter(|(_, (_, other))| other.home == part.home);
            let names: Vec<String> = beside.map(|(other, _)| other.to_string()).collect();
            if !names.is_empty() {
                found.insert((at.volume.clone(), at.part), names);
            }
        }
    }
    found
}

/// Events for the takeovers that were under way in `before` and have since ended without a change of the home.
///
/// `apply` cannot record them, because managers of 0.3.0 do not, and all managers must have the same history.
pub fn called_off(before: &State, state: &State, at_ms: u64) -> Vec<Event> {
    let mut events = Vec::new();
    for (volume, earlier) in before.volumes() {
        for (name, earlier) in &earlier.parts {
            let Some(takeover) = earlier.takeover() else { continue };
            let at = PartAt { volume: volume.to_owned(), part: *name, epoch: earlier.epoch };
            // A takeover that succeeds gives the part a new epoch.
            let Some((_, part)) = find(state, &at) else { continue };
            if part.takeover().is_some() {
                continue;
            }
            let why = match &part.second {
                _ if takeover.cause != Cause::Failed && !state.is_away(part) => {
                    ": its home is back"
                }
                Some(second) if state.is_down(second.node) => ": the second copy's node is down",
                Some(second) if second.trouble.is_some() => ": the second copy reported an error",
                Some(second) if second.state != CopyState::Current => ": the second copy is late",
                _ => "",
            };
            let text = format!("the takeover of part {name} was called off{why}").into();
            events.push(Event::new(at_ms, Kind::Volume, volume, Happened::Noted { text }));
        }
    }
    events
}

fn go_on(plan: &mut Plan<'_>, group: &Group, ordered: &[(&PartAt, &Part)], takeover: &Takeover) {
    let Some((_, first)) = ordered.first() else { return };
    let (state, order) = (&plan.state, takeover.order);
    let is_whole = parts_to_take_over(state, group, first)
        .is_ok_and(|all| all.iter().all(|at| ordered.iter().any(|(ordered, _)| *ordered == at)));
    let is_there = first.second.iter().all(|second| !state.is_down(second.node));
    // One of them may have turned out to be late.
    if !is_whole || !is_there || !state.stands(first, takeover) {
        ordered.iter().for_each(|(at, _)| plan.change(at, PartChange::CallOffTakeover { order }));
        return;
    }
    // The home counts from an answer that it got before it was down, and that may be written by the clock of a
    // leader that is no more.
    let since_ms = plan.now.since(takeover.begun_at_ms).max(plan.now.leads_since_ms);
    let has_stopped =
        takeover.cause != Cause::Down || plan.now.ms >= since_ms.saturating_add(LEASE_OVER_MS);
    if has_stopped || is(Mutant::TakeoverTooEarly) {
        let parts = ordered.iter().map(|(at, _)| (*at).clone()).collect();
        let ticket = (plan.mint)();
        plan.add(DataChange::TakeOver { parts, order, ticket });
    }
}
