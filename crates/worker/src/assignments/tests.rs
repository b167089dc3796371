use cluster_pb::types::v1 as types;
use proptest::prelude::*;

use super::*;

fn spec(image: &str) -> types::TaskSpec {
    types::TaskSpec {
        container: Some(types::ContainerSpec { image: image.into(), ..Default::default() }),
        ..Default::default()
    }
}

fn task(id: u64, desired: &str, spec: Option<types::TaskSpec>) -> pb::Assignment {
    pb::Assignment {
        task_id: TaskId(id).to_string(),
        service_id: ServiceId(1).to_string(),
        service_name: "web".into(),
        slot: 1,
        revision: 1,
        desired_state: desired.into(),
        spec,
        target_ports: vec![80],
        ..Default::default()
    }
}

fn message(sequence: u64, version: u64, full: bool, tasks: Vec<pb::Assignment>) -> pb::Assignments {
    pb::Assignments { term: 1, version, sequence, full, tasks, ..Default::default() }
}

#[test]
fn deltas_apply_on_top_of_a_full_set() {
    let mut receiver = AssignmentReceiver::default();
    let first = message(1, 5, true, vec![task(1, "running", Some(spec("web:1")))]);
    let table = receiver.accept(&AssignmentTable::default(), first).unwrap().unwrap();
    assert_eq!(table.tasks[&TaskId(1)].desired, DesiredState::Running);

    // A delta may omit the spec, both for a known task and for other tasks of the same revision.
    let mut second = message(2, 6, false, vec![task(1, "shutdown", None), task(2, "ready", None)]);
    second.removed = vec![TaskId(9).to_string()];
    let table = receiver.accept(&table, second).unwrap().unwrap();
    assert_eq!(table.tasks[&TaskId(1)].desired, DesiredState::Shutdown);
    assert!(Arc::ptr_eq(&table.tasks[&TaskId(1)].spec, &table.tasks[&TaskId(2)].spec));

    let mut third = message(3, 7, false, vec![]);
    third.removed = vec![TaskId(1).to_string()];
    let table = receiver.accept(&table, third).unwrap().unwrap();
    assert_eq!(table.tasks.keys().copied().collect::<Vec<_>>(), [TaskId(2)]);
}

#[test]
fn older_stamp_is_rejected_across_sessions() {
    let current =
        AssignmentTable { stamp: AssignmentStamp { term: 2, version: 10 }, ..Default::default() };
    for (term, version) in [(2, 9), (1, 50)] {
        let offered =
            pb::Assignments { term, version, sequence: 1, full: true, ..Default::default() };
        let error = AssignmentReceiver::default().accept(&current, offered).unwrap_err();
        assert!(matches!(error, AssignmentError::Stale { .. }), "{error}");
    }
    let same =
        pb::Assignments { term: 2, version: 10, sequence: 1, full: true, ..Default::default() };
    assert!(AssignmentReceiver::default().accept(&current, same).unwrap().is_some());
}

#[test]
fn sequence_gap_and_early_delta_are_rejected() {
    let mut receiver = AssignmentReceiver::default();
    let early =
        receiver.accept(&AssignmentTable::default(), message(1, 1, false, vec![])).unwrap_err();
    assert!(matches!(early, AssignmentError::DeltaBeforeFullSet));
    let mut receiver = AssignmentReceiver::default();
    receiver.accept(&AssignmentTable::default(), message(1, 1, true, vec![])).unwrap();
    let gap =
        receiver.accept(&AssignmentTable::default(), message(3, 2, false, vec![])).unwrap_err();
    assert!(matches!(gap, AssignmentError::SequenceGap { expected: 2, got: 3 }));
}

#[test]
fn chunked_full_set_applies_atomically() {
    let current = AssignmentTable {
        tasks: [(TaskId(7), Arc::new(sample_assignment(7)))].into(),
        ..Default::default()
    };
    let mut receiver = AssignmentReceiver::default();
    let mut first = message(1, 5, true, vec![task(1, "running", Some(spec("web:1")))]);
    first.more = true;
    assert!(receiver.accept(&current, first).unwrap().is_none());
    let last = message(2, 5, true, vec![task(2, "running", None)]);
    let table = receiver.accept(&current, last).unwrap().unwrap();
    assert_eq!(table.tasks.keys().copied().collect::<Vec<_>>(), [TaskId(1), TaskId(2)]);
}

/// Newer managers might send a spec that this worker cannot decode.
#[test]
fn unreadable_spec_does_not_block_other_tasks() {
    let mut unreadable_spec = spec("web:1");
    let mount = types::Mount { kind: 99, target: "/data".into(), ..Default::default() };
    unreadable_spec.container.as_mut().unwrap().mounts.push(mount);
    let revision_2_task = |id, spec| pb::Assignment { revision: 2, ..task(id, "running", spec) };
    let full_set =
        vec![task(1, "running", Some(spec("web:1"))), revision_2_task(2, Some(unreadable_spec))];
    let mut receiver = AssignmentReceiver::default();
    let table = receiver
        .accept(&AssignmentTable::default(), message(1, 5, true, full_set))
        .unwrap()
        .unwrap();
    assert_eq!(table.tasks.keys().copied().collect::<Vec<_>>(), [TaskId(1)]);
    let unreadable = receiver.take_unreadable();
    assert_eq!((unreadable.len(), unreadable[0].0), (1, TaskId(2)));
    assert!(
        unreadable[0].1.contains("mounts[0]") && unreadable[0].1.contains("upgrade"),
        "{}",
        unreadable[0].1
    );

    // The managers assume that this node has the spec, and omit it.
    let table = receiver
        .accept(&table, message(2, 6, false, vec![revision_2_task(3, None)]))
        .unwrap()
        .unwrap();
    assert_eq!(table.tasks.len(), 1);
    assert_eq!(receiver.take_unreadable()[0].0, TaskId(3));
}

#[test]
fn malformed_assignment_is_rejected_with_field_name() {
    let mut malformed = task(1, "running", Some(spec("web:1")));
    malformed.task_id = "x".into();
    let error = AssignmentReceiver::default()
        .accept(&AssignmentTable::default(), message(1, 1, true, vec![malformed]))
        .unwrap_err();
    assert!(error.to_string().contains("task_id"), "{error}");
    let without_spec = message(1, 1, true, vec![task(1, "running", None)]);
    let error = AssignmentReceiver::default()
        .accept(&AssignmentTable::default(), without_spec)
        .unwrap_err();
    assert!(matches!(error, AssignmentError::MissingSpec { .. }));
}

fn sample_assignment(id: u64) -> Assignment {
    let mut receiver = AssignmentReceiver::default();
    let full_set = message(1, 1, true, vec![task(id, "running", Some(spec("web:1")))]);
    let table = receiver.accept(&AssignmentTable::default(), full_set).unwrap().unwrap();
    (*table.tasks[&TaskId(id)]).clone()
}

#[test]
fn store_round_trips_and_detects_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("assignments");
    assert_eq!(store::load(&path).unwrap(), AssignmentTable::default());
    let (a, mut b) = (sample_assignment(1), sample_assignment(2));
    b.spec = a.spec.clone();
    let table = AssignmentTable {
        stamp: AssignmentStamp { term: 3, version: 9 },
        tasks: [(TaskId(1), Arc::new(a)), (TaskId(2), Arc::new(b))].into(),
    };
    store::save(&path, &table).unwrap();
    let loaded = store::load(&path).unwrap();
    assert_eq!(loaded, table);
    assert!(Arc::ptr_eq(&loaded.tasks[&TaskId(1)].spec, &loaded.tasks[&TaskId(2)].spec));

    let good = std::fs::read(&path).unwrap();
    let mut flipped = good.clone();
    flipped[30] ^= 1;
    for bad in [&good[..good.len() / 2], &flipped, &good[..4], b""] {
        std::fs::write(&path, bad).unwrap();
        assert!(matches!(store::load(&path), Err(store::AssignmentStoreError::Damaged { .. })));
    }
}

proptest! {
    /// The stamp and the desired states in the table never decrease, for any messages in any order.
    #[test]
    fn stamp_and_desired_state_are_monotonic(
        messages in prop::collection::vec(
            (1u64..3, 1u64..8, any::<bool>(), prop::collection::vec((1u64..4, 0usize..5), 0..3)),
            1..12,
        )
    ) {
        const STATES: [&str; 5] = ["ready", "running", "complete", "shutdown", "remove"];
        let mut receiver = AssignmentReceiver::default();
        let mut current = AssignmentTable::default();
        let mut sequence = 0;
        for (term, version, full, tasks) in messages {
            let tasks = tasks.into_iter().map(|(id, state)| task(id, STATES[state], Some(spec("a"))));
            let mut offer = message(sequence + 1, version, full, tasks.collect());
            offer.term = term;
            match receiver.accept(&current, offer) {
                Ok(Some(next)) => {
                    sequence += 1;
                    prop_assert!(next.stamp >= current.stamp);
                    for (id, task) in &next.tasks {
                        if let Some(before) = current.tasks.get(id) {
                            prop_assert!(task.desired >= before.desired);
                        }
                    }
                    current = next;
                }
                Ok(None) => unreachable!("no message is chunked"),
                Err(_) => {
                    receiver = AssignmentReceiver::default();
                    sequence = 0;
                }
            }
        }
    }
}

#[test]
fn recovery_is_detected_by_the_term_gap() {
    let current = AssignmentStamp { term: 1_800_000_000_007, version: 9 };
    let after = |terms| AssignmentStamp { term: current.term + terms, version: 1 };
    assert!(!after(0).follows_recovery(current) && !after(30).follows_recovery(current));
    // The cluster is recovered from the same snapshot again, ten seconds later.
    assert!(after(9_990).follows_recovery(current));
}
