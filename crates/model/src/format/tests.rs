use std::sync::Arc;

use super::*;
use crate::apply::{apply, apply_entry};
use crate::command::NewTask;
use crate::id::{ServiceId, TaskId};
use crate::task::{ObservedState, PendingReason, StatusReason, TaskReason};
use crate::testing::{self, round_trip};

fn encoded(state: &State) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_state(state, &mut bytes).unwrap();
    bytes
}

/// Returns a state with one service and a plan that creates pending tasks for it.
fn service_and_plan(task_count: u32, reason: PendingReason, message: &str) -> (State, Command) {
    let mut state = State::default();
    let create =
        Command::create_service(ServiceId(1), Arc::new(testing::service("web", task_count)), 1);
    apply(&mut state, 1, &create).reply.unwrap();
    let tasks = (1..=task_count).map(|slot| NewTask::new(slot, TaskReason::ScaleUp)).collect();
    let changes = vec![
        PlanStep::CreateTasks { service: ServiceId(1), revision: 1, base: TaskId(1), tasks },
        PlanStep::Explain { task: TaskId(1), reason, message: message.into() },
    ];
    (state, Command::Plan { at_ms: 2, changes })
}

/// Encodes, decodes and applies a command, as a manager does. Returns the version byte of the encoded command.
fn replicate(state: &mut State, index: u64, body: Command) -> u8 {
    let bytes = encode_command(&Envelope { version: state.version(), ..body.into() }).unwrap();
    apply_entry(state, index, &decode_command(&bytes).unwrap()).reply.unwrap();
    bytes[0]
}

#[test]
fn version_of_the_previous_release_is_written_until_it_is_raised() {
    let (mut state, plan) = service_and_plan(1, PendingReason::Nodes, "the cluster has no workers");
    assert_eq!(encoded(&state)[0], 4);
    assert_eq!((replicate(&mut state, 2, plan), encoded(&state)[0]), (13, 13));
    assert_eq!(decode_state(&mut encoded(&state).as_slice()).unwrap(), state);

    let raise = encode_command(&Command::RaiseVersion.into()).unwrap();
    apply_entry(&mut state, 3, &decode_command(&raise).unwrap()).reply.unwrap();
    let register = Command::RegisterNode { id: NodeId(1), name: "w1".into(), at_ms: 4 };
    let current = ClusterVersion::CURRENT.0;
    assert_eq!((replicate(&mut state, 4, register), encoded(&state)[0]), (current, current));
    assert_eq!(decode_state(&mut encoded(&state).as_slice()).unwrap(), state);
}

#[test]
fn conditions_are_stored_independently_of_the_message() {
    let (mut state, plan) = service_and_plan(20_000, PendingReason::Volume, "any text");
    replicate(&mut state, 2, Command::RaiseVersion);
    replicate(&mut state, 3, plan);
    assert!(encoded(&state).len() > TASK_BLOCK_BYTES);
    let decoded = round_trip(&state);
    assert_eq!(decoded.task(TaskId(1)).unwrap().pending_reason(), PendingReason::Volume);
    assert!(decoded == state);

    let conditions = StatusReason::Unhealthy.into();
    let report =
        StatusReport { conditions, ..StatusReport::new(TaskId(1), ObservedState::Running, 4) };
    let body = Command::RecordStatus { reports: vec![(NodeId(1), report)] };
    let envelope =
        Envelope { version: ClusterVersion::CURRENT, user: "anna".into(), at_ms: Some(4), body };
    assert_eq!(decode_command(&encode_command(&envelope).unwrap()).unwrap(), envelope);
}

#[test]
fn newer_versions_and_unknown_names_are_refused() {
    let (mut state, _) = service_and_plan(1, PendingReason::Other, "");
    replicate(&mut state, 2, Command::RaiseVersion);
    let text = String::from_utf8(encoded(&state)).unwrap();
    for (known, with_unknown) in
        [("\"nodes\":", "\"new\":[],\"nodes\":"), ("\"image\":", "\"new\":1,\"image\":")]
    {
        let error = decode_state(&mut text.replace(known, with_unknown).as_bytes()).unwrap_err();
        assert!(matches!(error, FormatError::Json(_)), "{with_unknown}: {error}");
    }
    let newer = [ClusterVersion::CURRENT.0 + 1];
    assert!(matches!(decode_state(&mut newer.as_slice()), Err(FormatError::Newer(_))));
    assert!(matches!(decode_command(&newer), Err(FormatError::Newer(_))));
}

#[test]
fn truncated_state_is_refused() {
    let (mut state, plan) = service_and_plan(3, PendingReason::Other, "any text");
    replicate(&mut state, 2, Command::RaiseVersion);
    replicate(&mut state, 3, plan);
    let bytes = encoded(&state);
    for length in 0..bytes.len() {
        assert!(decode_state(&mut &bytes[..length]).is_err(), "{length} of {} bytes", bytes.len());
    }
}

#[test]
fn spec_of_a_later_release_raises_the_version_of_its_command() {
    let mut spec = testing::service("web", 1);
    let later = ClusterVersion(ClusterVersion::CURRENT.0 + 1);
    spec.task.min_version = Some(later);
    let create = Command::create_service(ServiceId(1), Arc::new(spec), 1);
    assert_eq!(version_of(&encode_command(&create.into()).unwrap()), later);
}
