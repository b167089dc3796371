//! Checks that acknowledged writes are durable and that compare-and-set is linearizable for each object.
//!
//! Versions are log indexes, so they are a witness: if the history is linearizable at all, it is linearizable in
//! version order. It remains to check that this order agrees with the clients' clock and with the responses that they
//! received, which needs no search.
//!
//! | rule | violated by |
//! | --- | --- |
//! | `ghost` | a write that is visible although it was rejected or not yet sent, or with another id or version |
//! | `order` | a write that was acknowledged before another one started, but has the higher version |
//! | `cas` | a write between the version that an update read and the version that it created |
//! | `lost` | a read that returns an older state than was acknowledged, read or watched before it started |
//! | `index` | a view that is older than the index it claims; indexes that decrease |
//! | `undead` | an object that is read or updated after its removal was acknowledged |
//! | `missing` | a "not found" response for an object that existed throughout the request |
//! | `twins` | two objects with the same name |
//! | `refusal` | a version conflict or "not found" rejection that no other write explains |

use std::collections::{BTreeMap, HashMap};

use super::RuleViolation;
use crate::history::{
    ClientOp, Micros, ObjectKind, ObjectSnapshot, OpOutcome, OpRequest, RejectionReason,
    RunHistory, WatchEvent, WriteId,
};

/// A write whose version is known, either from its response or from an observation of its write id.
#[derive(Clone, Copy)]
struct VersionedWrite<'a> {
    version: u64,
    op: &'a ClientOp,
    /// The version that the write replaced, or `None` for a create.
    read_version: Option<u64>,
}

/// All operations and observations of one object.
#[derive(Default)]
struct ObjectHistory<'a> {
    kind: Option<ObjectKind>,
    /// Writes with a known version, ordered by version.
    writes: Vec<VersionedWrite<'a>>,
    /// Updates with an unknown outcome whose version could not be determined.
    indeterminate: Vec<&'a ClientOp>,
    updates: Vec<&'a ClientOp>,
    removals: Vec<&'a ClientOp>,
    /// States of the object that reads and watches returned, ordered by arrival time.
    views: Vec<TimedView<'a>>,
}

#[derive(Clone, Copy)]
struct TimedView<'a> {
    /// Start time of the read, or `None` for a watch, which does not guarantee freshness.
    requested_at: Option<Micros>,
    at: Micros,
    state: &'a ObjectSnapshot,
}

pub fn check(history: &RunHistory) -> Vec<RuleViolation> {
    let mut violations = Vec::new();
    let writes_by_id = index_writes(history);
    let objects = group_by_object(history, &writes_by_id, &mut violations);
    for (id, object) in &objects {
        check_order(id, object, &mut violations);
        check_compare_and_set(id, object, &mut violations);
        check_views(id, object, &mut violations);
        check_removal(id, object, &mut violations);
        check_rejections(id, object, &mut violations);
    }
    check_indexes(history, &mut violations);
    check_names(history, &objects, &mut violations);
    violations
}

fn write_id_of(op: &ClientOp) -> Option<WriteId> {
    match op.request {
        OpRequest::Create { write_id: mark, .. } | OpRequest::Update { write_id: mark, .. } => {
            Some(mark)
        }
        _ => None,
    }
}

fn index_writes(history: &RunHistory) -> HashMap<WriteId, &ClientOp> {
    history.ops.iter().filter_map(|op| Some((write_id_of(op)?, op))).collect()
}

fn all_views(history: &RunHistory) -> impl Iterator<Item = TimedView<'_>> {
    let reads = history.ops.iter().filter_map(|op| match &op.outcome {
        OpOutcome::Found(state) => {
            Some(TimedView { requested_at: Some(op.invoked), at: op.returned, state })
        }
        _ => None,
    });
    let watched = history.watch_events.iter();
    reads.chain(watched.map(|WatchEvent { at, state: seen }| TimedView {
        requested_at: None,
        at: *at,
        state: seen,
    }))
}

fn group_by_object<'a>(
    history: &'a RunHistory,
    writes_by_id: &HashMap<WriteId, &'a ClientOp>,
    violations: &mut Vec<RuleViolation>,
) -> BTreeMap<&'a str, ObjectHistory<'a>> {
    let mut objects: BTreeMap<&str, ObjectHistory> = BTreeMap::new();
    // Earliest observed state for each write id. It reveals the version of a write whose response was lost.
    let mut first_observed: HashMap<WriteId, &ObjectSnapshot> = HashMap::new();
    for view in all_views(history) {
        objects.entry(&view.state.id).or_default().views.push(view);
        if view.state.write_id == 0 {
            continue;
        }
        match writes_by_id.get(&view.state.write_id) {
            None => violations
                .push(RuleViolation::new("ghost", format!("nobody wrote {:?}", view.state))),
            Some(op) => {
                check_ghost_write(op, view, violations);
                let first = first_observed.entry(view.state.write_id).or_insert(view.state);
                if view.state.version < first.version {
                    *first = view.state;
                }
            }
        }
    }
    for op in &history.ops {
        match &op.request {
            OpRequest::Create { write_id: mark, .. } => {
                let created = match &op.outcome {
                    OpOutcome::Created { id, version } => Some((id.as_str(), *version)),
                    OpOutcome::Unknown => {
                        first_observed.get(mark).map(|state| (state.id.as_str(), state.version))
                    }
                    _ => None,
                };
                if let Some((id, version)) = created {
                    let object = objects.entry(id).or_default();
                    object.kind = Some(ObjectKind::Service);
                    object.writes.push(VersionedWrite { version, op, read_version: None });
                }
            }
            OpRequest::Update { kind, id, read_version: read, write_id: mark } => {
                let object = objects.entry(id).or_default();
                object.kind = Some(*kind);
                object.updates.push(op);
                let read_version = Some(*read);
                match (&op.outcome, first_observed.get(mark)) {
                    (OpOutcome::Updated { version }, _) => {
                        object.writes.push(VersionedWrite { version: *version, op, read_version });
                    }
                    // For a node this is only an upper bound, because managers may have updated the node since.
                    (OpOutcome::Unknown, Some(state)) if *kind == ObjectKind::Service => {
                        object.writes.push(VersionedWrite {
                            version: state.version,
                            op,
                            read_version,
                        });
                    }
                    (OpOutcome::Unknown, _) => object.indeterminate.push(op),
                    _ => {}
                }
            }
            OpRequest::Remove { id, .. } => objects.entry(id).or_default().removals.push(op),
            OpRequest::Read { .. } => {}
        }
    }
    for object in objects.values_mut() {
        object.writes.sort_by_key(|write| write.version);
        object.views.sort_by_key(|view| view.at);
    }
    objects
}

/// Checks that an observed state is consistent with the write that produced it.
fn check_ghost_write(op: &ClientOp, view: TimedView<'_>, violations: &mut Vec<RuleViolation>) {
    let state = view.state;
    let problem = match (&op.request, &op.outcome) {
        (_, OpOutcome::Rejected(_)) => Some("shows a write that was refused"),
        _ if op.invoked > view.at => Some("was seen before it was asked for"),
        (OpRequest::Update { id, .. }, _) if *id != state.id => Some("is on another object"),
        (_, OpOutcome::Created { id, .. }) if *id != state.id => Some("is on another object"),
        (_, OpOutcome::Created { version, .. }) if *version != state.version => {
            Some("has another version than its writer was told")
        }
        (OpRequest::Update { kind: ObjectKind::Service, .. }, OpOutcome::Updated { version })
            if *version != state.version =>
        {
            Some("has another version than its writer was told")
        }
        (OpRequest::Update { kind: ObjectKind::Node, .. }, OpOutcome::Updated { version })
            if *version > state.version =>
        {
            Some("was seen at a version before it")
        }
        _ => None,
    };
    if let Some(problem) = problem {
        violations.push(RuleViolation::new("ghost", format!("{state:?} {problem}: {op:?}")));
    }
}

/// The highest version that was known at each point in time.
struct HighWaterMark {
    /// Pairs of time and highest version by then. Both values increase.
    steps: Vec<(Micros, u64)>,
}

impl HighWaterMark {
    fn new(mut events: Vec<(Micros, u64)>) -> Self {
        events.sort_unstable();
        let mut steps: Vec<(Micros, u64)> = Vec::with_capacity(events.len());
        for (at, version) in events {
            if steps.last().is_none_or(|(_, highest)| version > *highest) {
                steps.push((at, version));
            }
        }
        Self { steps }
    }

    /// Returns the highest version that was known strictly before `time`.
    fn before(&self, time: Micros) -> u64 {
        let position = self.steps.partition_point(|(at, _)| *at < time);
        position.checked_sub(1).map_or(0, |position| self.steps[position].1)
    }
}

fn acknowledged_versions<'a>(
    object: &'a ObjectHistory<'a>,
) -> impl Iterator<Item = (Micros, u64)> + 'a {
    let done = object.writes.iter().filter(|write| write.op.outcome.is_acknowledged());
    done.map(|write| (write.op.returned, write.version))
}

fn check_order(id: &str, object: &ObjectHistory<'_>, violations: &mut Vec<RuleViolation>) {
    let known = HighWaterMark::new(acknowledged_versions(object).collect());
    for write in &object.writes {
        let before = known.before(write.op.invoked);
        if before >= write.version {
            let detail = format!(
                "{id}: version {before} was acknowledged before the write of version {} began: {:?}",
                write.version, write.op
            );
            violations.push(RuleViolation::new("order", detail));
        }
    }
    for pair in object.writes.windows(2).filter(|pair| pair[0].version == pair[1].version) {
        let detail = format!("{id}: two writes of one version: {:?} {:?}", pair[0].op, pair[1].op);
        violations.push(RuleViolation::new("order", detail));
    }
}

fn check_compare_and_set(
    id: &str,
    object: &ObjectHistory<'_>,
    violations: &mut Vec<RuleViolation>,
) {
    for (position, write) in object.writes.iter().enumerate() {
        let Some(read_version) = write.read_version else { continue };
        let before = position.checked_sub(1).map(|position| object.writes[position]);
        if let Some(between) = before.filter(|before| before.version > read_version) {
            let detail = format!(
                "{id}: version {} came between the read version {read_version} and {}: {:?} {:?}",
                between.version, write.version, between.op, write.op
            );
            violations.push(RuleViolation::new("cas", detail));
        }
    }
}

fn check_views(id: &str, object: &ObjectHistory<'_>, violations: &mut Vec<RuleViolation>) {
    let observed = object.views.iter().map(|view| (view.at, view.state.version));
    let known = HighWaterMark::new(acknowledged_versions(object).chain(observed).collect());
    for view in &object.views {
        let ObjectSnapshot { version, index, write_id: mark, .. } = view.state;
        if let Some(before) =
            view.requested_at.map(|requested_at| known.before(requested_at)).filter(|b| b > version)
        {
            let detail =
                format!("{id}: version {before} was known before this was asked: {view:?}");
            violations.push(RuleViolation::new("lost", detail));
        }
        let position = object.writes.partition_point(|write| write.version <= *index);
        let newest = position.checked_sub(1).map(|position| object.writes[position]);
        if let Some(newest) = newest.filter(|newest| newest.version > *version) {
            let detail = format!(
                "{id}: a view at index {index} shows version {version} and not {}",
                newest.version
            );
            violations.push(RuleViolation::new("index", detail));
        }
        // Managers also bump versions, so expect the last client write at or below the observed version.
        let position = object.writes.partition_point(|write| write.version <= *version);
        let expected = position.checked_sub(1).map(|position| object.writes[position]);
        let is_indeterminate = object.indeterminate.iter().any(|op| write_id_of(op) == Some(*mark));
        if let Some(expected) =
            expected.filter(|expected| write_id_of(expected.op) != Some(*mark) && !is_indeterminate)
        {
            let detail =
                format!("{id}: {view:?} does not show the write before it: {:?}", expected.op);
            violations.push(RuleViolation::new("lost", detail));
        }
    }
}

fn check_removal(id: &str, object: &ObjectHistory<'_>, violations: &mut Vec<RuleViolation>) {
    let done = object.removals.iter().filter(|op| op.outcome.is_acknowledged());
    let Some(removed) = done.map(|op| op.returned).min() else { return };
    for view in object
        .views
        .iter()
        .filter(|view| view.requested_at.is_some_and(|requested_at| requested_at > removed))
    {
        violations.push(RuleViolation::new(
            "undead",
            format!("{id} is seen after its removal: {view:?}"),
        ));
    }
    let done =
        object.updates.iter().filter(|op| op.outcome.is_acknowledged() && op.invoked > removed);
    for op in done {
        violations.push(RuleViolation::new(
            "undead",
            format!("{id} is changed after its removal: {op:?}"),
        ));
    }
}

/// Returns whether a removal that started by the given time may have taken effect.
fn maybe_removed(object: &ObjectHistory<'_>, by: Micros) -> bool {
    object
        .removals
        .iter()
        .any(|op| op.invoked <= by && !matches!(op.outcome, OpOutcome::Rejected(_)))
}

fn check_rejections(id: &str, object: &ObjectHistory<'_>, violations: &mut Vec<RuleViolation>) {
    for op in object.updates.iter().chain(&object.removals) {
        let read_version = match &op.request {
            OpRequest::Update { kind: ObjectKind::Service, read_version: read, .. }
            | OpRequest::Remove { read_version: read, .. } => *read,
            _ => continue,
        };
        let problem = match op.outcome {
            OpOutcome::Rejected(RejectionReason::VersionConflict) => {
                let written = |write: &&VersionedWrite<'_>| {
                    write.version > read_version && write.op.invoked <= op.returned
                };
                let moved = object.writes.iter().find(written).is_some()
                    || object.indeterminate.iter().any(|other| other.invoked <= op.returned)
                    || maybe_removed(object, op.returned);
                (!moved).then_some("nobody moved the version")
            }
            OpOutcome::Rejected(RejectionReason::NotFound) => {
                (!maybe_removed(object, op.returned)).then_some("nobody removed it")
            }
            _ => None,
        };
        if let Some(problem) = problem {
            violations.push(RuleViolation::new("refusal", format!("{id}: {problem}: {op:?}")));
        }
    }
}

/// Checks that the log index, which all objects share, never decreases.
fn check_indexes(history: &RunHistory, violations: &mut Vec<RuleViolation>) {
    let known = history.ops.iter().filter_map(|op| match &op.outcome {
        OpOutcome::Found(state) => Some((op.returned, state.index)),
        OpOutcome::Created { version, .. } | OpOutcome::Updated { version } => {
            Some((op.returned, *version))
        }
        _ => None,
    });
    let known = HighWaterMark::new(known.collect());
    for op in &history.ops {
        if let OpOutcome::Found(state) = &op.outcome {
            let before = known.before(op.invoked);
            if before > state.index {
                let detail = format!("index {before} was known before this was asked: {op:?}");
                violations.push(RuleViolation::new("index", detail));
            }
        }
    }
}

fn check_names(
    history: &RunHistory,
    objects: &BTreeMap<&str, ObjectHistory<'_>>,
    violations: &mut Vec<RuleViolation>,
) {
    let mut by_name: BTreeMap<&str, Vec<(&str, &ClientOp, &ObjectHistory<'_>)>> = BTreeMap::new();
    for (id, object) in objects {
        let created = object.writes.iter().find(|write| write.read_version.is_none());
        if let Some(ClientOp { request: OpRequest::Create { name, .. }, .. }) =
            created.map(|write| write.op)
        {
            by_name.entry(name).or_default().extend(created.map(|write| (*id, write.op, object)));
        }
    }
    for op in &history.ops {
        let (OpRequest::Read { kind: ObjectKind::Service, name }, OpOutcome::Missing) =
            (&op.request, &op.outcome)
        else {
            continue;
        };
        for (id, created, object) in by_name.get(name.as_str()).into_iter().flatten() {
            let existed = created.outcome.is_acknowledged() && created.returned < op.invoked;
            if existed && !maybe_removed(object, op.returned) {
                violations
                    .push(RuleViolation::new("missing", format!("{id} is not found: {op:?}")));
            }
        }
    }
    for (name, namesakes) in &by_name {
        for (id, created, object) in namesakes {
            let still_exists = |other: &ClientOp| !maybe_removed(object, other.returned);
            let duplicate = namesakes.iter().find(|(other, second, _)| {
                other != id
                    && created.outcome.is_acknowledged()
                    && created.returned < second.invoked
                    && still_exists(second)
            });
            if let Some((other, ..)) = duplicate {
                violations
                    .push(RuleViolation::new("twins", format!("{name} is both {id} and {other}")));
            }
        }
    }
}

impl std::fmt::Debug for TimedView<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} asked {:?} at {}", self.state, self.requested_at, self.at)
    }
}

#[cfg(test)]
mod tests;
