//! The volumes of one task reach another node together or not at all, because the task cannot run with only some.
//!
//! A worker repeats the outcomes of all its transfers in each report until they are recorded. So the end of one transfer
//! can be ignored until a report has the others too, and one entry of the log then changes all homes.

use std::cell::LazyCell;

use cluster_model::State;
use cluster_model::volume::change::PartAt;
use cluster_model::volume::moving::{Copied, Transfer};
use cluster_model::volume::{Part, PartName};

use crate::data::group::Groups;

/// The other parts on the same node that the tasks of this part use, or would use if its service had any.
pub fn companions<'a>(
    state: &'a State,
    groups: &Groups,
    volume: &str,
    part: PartName,
) -> Vec<(PartAt, &'a Part)> {
    let find = |volume: &str, part: PartName| state.volume(volume)?.parts.get(&part);
    let Some(own) = find(volume, part) else { return Vec::new() };
    let mut all = groups.with(volume, part).map(|group| group.parts.clone()).unwrap_or_default();
    for at in parts_of_owner(state, volume, part) {
        if !all.contains(&at) {
            all.push(at);
        }
    }
    let others = all.into_iter().filter(|at| (at.volume.as_str(), at.part) != (volume, part));
    let others = others.filter_map(|at| find(&at.volume, at.part).map(|other| (at, other)));
    others.filter(|(_, other)| other.home == own.home).collect()
}

/// The parts that the service which owns the volume mounts together with this part.
fn parts_of_owner(state: &State, volume: &str, part: PartName) -> Vec<PartAt> {
    let owner = state.volume(volume).and_then(|it| state.service(state.service_named(&it.owner)?));
    let mounted: Vec<&str> = owner.into_iter().flat_map(|it| it.spec.task.volumes()).collect();
    if !mounted.contains(&volume) || matches!(part, PartName::Node(_)) {
        return Vec::new();
    }
    let mut parts = Vec::new();
    for name in mounted {
        for (part, kept) in state.volume(name).into_iter().flat_map(|it| &it.parts) {
            parts.push(PartAt { volume: name.to_owned(), part: *part, epoch: kept.epoch });
        }
    }
    // A part that all slots share ties them to one node.
    let is_shared = parts.iter().any(|at| at.part == PartName::All);
    parts.retain(|at| at.part == part || is_shared && !matches!(at.part, PartName::Node(_)));
    parts
}

/// Selects the outcomes of a worker's report that the log records. A failure also ends the moves of the part's
/// companions, and an arrival is left out until they have arrived too.
pub fn outcomes_to_record(state: &State, reported: &[Copied]) -> Vec<Copied> {
    let groups = LazyCell::new(|| Groups::of(state));
    let has_arrived = |transfer: &Transfer| {
        let is_it = |it: &Copied| it.ticket == transfer.ticket && it.last && it.error.is_none();
        transfer.closed && reported.iter().any(is_it)
    };
    let (mut outcomes, mut cancelled) = (Vec::new(), Vec::new());
    for outcome in reported {
        let is_end = outcome.last || outcome.error.is_some();
        let found = state.transfers().find(|(.., it)| it.ticket == outcome.ticket);
        // Imports and conversions do not change the home.
        let found = found.filter(|(.., kept, it)| it.source.is_none() && it.to != kept.home);
        let Some((volume, _, part, _, own)) = found.filter(|_| is_end) else {
            outcomes.push(outcome.clone());
            continue;
        };
        let mut others = companions(state, &groups, volume, part);
        // An arrival does not wait for parts that other tasks still use: those tasks may stop only after this
        // part's task runs again.
        others.retain(|(_, other)| outcome.error.is_some() || !other.is_held());
        let others = others.into_iter().filter_map(|(_, other)| other.transfer.as_ref());
        let mut others = others.filter(|other| other.source.is_none() && other.to == own.to);
        if let Some(error) = &outcome.error {
            let error = format!("its task also needs {volume}/{part}: {error}");
            cancelled.extend(others.map(|other| Copied {
                ticket: other.ticket,
                last: other.closed,
                error: Some(error.clone()),
            }));
            outcomes.push(outcome.clone());
        } else if others.all(has_arrived) {
            outcomes.push(outcome.clone());
        }
    }
    // `apply` ignores all outcomes after the first that ends a transfer, so a part's own error is the one that stays.
    outcomes.append(&mut cancelled);
    outcomes
}
