//! Tests of the write checker: valid histories, and one invalid history for each rule.

use super::*;

/// Builds a history of sequential requests, each of which takes one unit of time by default.
#[derive(Default)]
struct HistoryBuilder {
    history: RunHistory,
    now: Micros,
}

impl HistoryBuilder {
    fn op(&mut self, call: OpRequest, outcome: OpOutcome) -> &mut Self {
        let invoked = self.now + 10;
        self.now = invoked + 10;
        self.history.ops.push(ClientOp {
            client: 1,
            invoked,
            returned: self.now,
            request: call,
            outcome,
        });
        self
    }

    fn create(&mut self, name: &str, write_id: WriteId, id: &str, version: u64) -> &mut Self {
        let outcome = OpOutcome::Created { id: id.to_owned(), version };
        self.op(OpRequest::Create { name: name.to_owned(), write_id }, outcome)
    }

    fn update(
        &mut self,
        id: &str,
        read_version: u64,
        write_id: WriteId,
        outcome: OpOutcome,
    ) -> &mut Self {
        self.op(
            OpRequest::Update {
                kind: ObjectKind::Service,
                id: id.to_owned(),
                read_version,
                write_id,
            },
            outcome,
        )
    }

    fn remove(&mut self, id: &str, read_version: u64, outcome: OpOutcome) -> &mut Self {
        self.op(OpRequest::Remove { id: id.to_owned(), read_version }, outcome)
    }

    fn read(&mut self, name: &str, outcome: OpOutcome) -> &mut Self {
        self.op(OpRequest::Read { kind: ObjectKind::Service, name: name.to_owned() }, outcome)
    }

    /// Makes the last request start before the previous one returned.
    fn overlapping(&mut self) -> &mut Self {
        let count = self.history.ops.len();
        self.history.ops[count - 1].invoked = self.history.ops[count - 2].invoked + 1;
        self
    }

    fn violated_rules(&self) -> Vec<&'static str> {
        let mut rules: Vec<_> =
            check(&self.history).into_iter().map(|violation| violation.rule).collect();
        rules.dedup();
        rules
    }
}

fn found(id: &str, version: u64, write_id: WriteId, index: u64) -> OpOutcome {
    OpOutcome::Found(ObjectSnapshot { id: id.to_owned(), version, write_id, index })
}

fn updated(version: u64) -> OpOutcome {
    OpOutcome::Updated { version }
}

const VERSION_CONFLICT: OpOutcome = OpOutcome::Rejected(RejectionReason::VersionConflict);

#[test]
fn sequential_lifecycle_is_valid() {
    let mut builder = HistoryBuilder::default();
    builder
        .read("web", OpOutcome::Missing)
        .create("web", 1, "a", 10)
        .read("web", found("a", 10, 1, 11))
        .update("a", 10, 2, updated(12))
        .update("a", 10, 3, VERSION_CONFLICT)
        .read("web", found("a", 12, 2, 14))
        .remove("a", 12, OpOutcome::Removed)
        .read("web", OpOutcome::Missing)
        .update("a", 12, 4, OpOutcome::Rejected(RejectionReason::NotFound))
        .create("web", 5, "b", 20)
        .read("web", found("b", 20, 5, 20));
    assert_eq!(check(&builder.history), []);
}

#[test]
fn write_with_unknown_outcome_may_or_may_not_apply() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).update("a", 10, 2, OpOutcome::Unknown);
    let mut applied = HistoryBuilder { history: builder.history.clone(), now: builder.now };
    applied.read("web", found("a", 13, 2, 13)).update("a", 13, 3, updated(15));
    assert_eq!(check(&applied.history), []);
    // The write may take effect after a read that did not show it.
    builder.read("web", found("a", 10, 1, 12)).read("web", found("a", 14, 2, 15));
    assert_eq!(check(&builder.history), []);
    // The write may be the cause of a later version conflict.
    let mut conflict = HistoryBuilder::default();
    conflict.create("web", 1, "a", 10).update("a", 10, 2, OpOutcome::Unknown).update(
        "a",
        10,
        3,
        VERSION_CONFLICT,
    );
    assert_eq!(check(&conflict.history), []);
}

#[test]
fn lost_write_is_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).update("a", 10, 2, updated(12));
    builder.read("web", found("a", 10, 1, 11));
    assert!(builder.violated_rules().contains(&"lost"), "{:?}", builder.violated_rules());
    // A read that is concurrent with the write may return the old value.
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).update("a", 10, 2, updated(12));
    builder.read("web", found("a", 10, 1, 11)).overlapping();
    assert_eq!(check(&builder.history), []);
}

#[test]
fn non_monotonic_reads_are_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).update("a", 10, 2, OpOutcome::Unknown);
    builder.read("web", found("a", 12, 2, 12)).read("web", found("a", 10, 1, 12));
    assert!(builder.violated_rules().contains(&"lost"), "{:?}", builder.violated_rules());
}

#[test]
fn read_older_than_earlier_watch_is_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).update("a", 10, 2, OpOutcome::Unknown);
    let state = ObjectSnapshot { id: "a".to_owned(), version: 12, write_id: 2, index: 12 };
    builder.history.watch_events.push(WatchEvent { at: builder.now + 1, state });
    builder.read("web", found("a", 10, 1, 11));
    assert!(builder.violated_rules().contains(&"lost"), "{:?}", builder.violated_rules());
}

#[test]
fn two_updates_of_one_version_violate_cas() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).update("a", 10, 2, updated(12));
    builder.update("a", 10, 3, updated(14)).overlapping();
    assert_eq!(builder.violated_rules(), ["cas"]);
}

#[test]
fn version_order_must_match_real_time() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).update("a", 10, 2, updated(15));
    builder.update("a", 9, 3, updated(12));
    assert!(builder.violated_rules().contains(&"order"), "{:?}", builder.violated_rules());
}

#[test]
fn visible_rejected_write_is_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10);
    builder.update("a", 10, 2, OpOutcome::Rejected(RejectionReason::Unavailable));
    builder.read("web", found("a", 12, 2, 12));
    assert!(builder.violated_rules().contains(&"ghost"), "{:?}", builder.violated_rules());
}

#[test]
fn write_observed_at_another_version_is_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).update("a", 10, 2, updated(12));
    builder.read("web", found("a", 13, 2, 14));
    assert!(builder.violated_rules().contains(&"ghost"), "{:?}", builder.violated_rules());
}

#[test]
fn view_older_than_its_index_is_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).update("a", 10, 2, updated(12));
    builder.read("web", found("a", 10, 1, 12)).overlapping();
    assert_eq!(builder.violated_rules(), ["index"]);
}

#[test]
fn decreasing_log_index_is_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).create("db", 2, "b", 20);
    builder.read("web", found("a", 10, 1, 15));
    assert_eq!(builder.violated_rules(), ["index"]);
}

#[test]
fn access_after_removal_is_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).remove("a", 10, OpOutcome::Removed);
    builder.read("web", found("a", 10, 1, 14));
    assert_eq!(builder.violated_rules(), ["undead"]);
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).remove("a", 10, OpOutcome::Removed);
    builder.update("a", 10, 2, updated(14));
    assert_eq!(builder.violated_rules(), ["undead"]);
}

#[test]
fn not_found_for_existing_object_is_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).read("web", OpOutcome::Missing);
    assert_eq!(builder.violated_rules(), ["missing"]);
    // A removal with an unknown outcome explains the missing object.
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).remove("a", 10, OpOutcome::Unknown);
    builder.read("web", OpOutcome::Missing);
    assert_eq!(check(&builder.history), []);
}

#[test]
fn duplicate_name_is_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).create("web", 2, "b", 12);
    assert_eq!(builder.violated_rules(), ["twins"]);
}

#[test]
fn unjustified_rejection_is_detected() {
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10).update("a", 10, 2, VERSION_CONFLICT);
    assert_eq!(builder.violated_rules(), ["refusal"]);
    let mut builder = HistoryBuilder::default();
    builder.create("web", 1, "a", 10);
    builder.update("a", 10, 2, OpOutcome::Rejected(RejectionReason::NotFound));
    assert_eq!(builder.violated_rules(), ["refusal"]);
}

#[test]
fn node_version_may_advance_but_not_lose_writes() {
    let update = |id: &str, read_version, write_id| OpRequest::Update {
        kind: ObjectKind::Node,
        id: id.to_owned(),
        read_version,
        write_id,
    };
    let read = || OpRequest::Read { kind: ObjectKind::Node, name: "n".to_owned() };
    let mut builder = HistoryBuilder::default();
    builder.op(read(), found("n", 5, 0, 9)).op(update("n", 5, 1), updated(10));
    builder.op(read(), found("n", 14, 1, 15)).op(update("n", 10, 2), VERSION_CONFLICT);
    builder.op(update("n", 14, 3), updated(16)).op(read(), found("n", 16, 3, 16));
    assert_eq!(check(&builder.history), []);
    builder.op(read(), found("n", 18, 1, 19));
    assert_eq!(builder.violated_rules(), ["lost"]);
}
