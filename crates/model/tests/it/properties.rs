//! Invariants that hold for any log, even from faulty proposers: states only move forward, slots are filled once,
//! capacities are respected, indexes match their tables, and the same log produces the same state.

use std::sync::Arc;

use cluster_model::command::ServiceChange;
use cluster_model::command::ServiceWrite;
use cluster_model::node::NodeDescription;
use cluster_model::spec::{PortSpec, Resources, ServiceMode, ServiceSpec};
use cluster_model::task::RescheduleCause;
use cluster_model::testing::round_trip;
use cluster_model::{
    Command, DesiredState, NewTask, NodeAvailability, NodeId, NodeSpec, ObservedState, PlanStep,
    ServiceId, State, StatusReport, Task, TaskId, TaskReason, endpoint,
};
use proptest::prelude::*;

/// Builds a service spec. `memory` is in units of 4 MiB, and port 9 stands for no published port.
fn spec(name: u64, memory: u64, port: u16, force_update: u64) -> Arc<ServiceSpec> {
    let mut spec = ServiceSpec {
        name: format!("s{name}"),
        mode: ServiceMode::Replicated { replicas: 2 },
        ports: if port == 9 { vec![] } else { vec![PortSpec::new(port, 80)] },
        ..ServiceSpec::default()
    };
    spec.task.container.image = "web:1".into();
    spec.task.reservations.memory_bytes = memory << 22;
    spec.task.force_update = force_update;
    Arc::new(spec)
}

fn observed_state() -> impl Strategy<Value = ObservedState> {
    prop::sample::select(vec![
        ObservedState::New,
        ObservedState::Assigned,
        ObservedState::Preparing,
        ObservedState::Ready,
        ObservedState::Running,
        ObservedState::Running,
        ObservedState::Complete,
        ObservedState::Shutdown,
        ObservedState::Failed,
        ObservedState::Rejected,
        ObservedState::Lost,
    ])
}

fn desired_state() -> impl Strategy<Value = DesiredState> {
    prop::sample::select(vec![
        DesiredState::Ready,
        DesiredState::Running,
        DesiredState::Running,
        DesiredState::Complete,
        DesiredState::Shutdown,
        DesiredState::Remove,
    ])
}

fn plan_step() -> impl Strategy<Value = PlanStep> {
    let task = || (0u64..12).prop_map(TaskId);
    let node = || (0u64..4).prop_map(NodeId);
    let reason = || {
        prop::sample::select(vec![
            TaskReason::ScaleUp,
            TaskReason::Restart,
            TaskReason::Reschedule(RescheduleCause::NodeDown),
            TaskReason::Exhausted,
        ])
    };
    let beside = prop::option::weighted(0.3, task());
    let new =
        (1u32..4, desired_state(), reason(), beside).prop_map(|(slot, desired, reason, beside)| {
            NewTask { desired, beside, ..NewTask::new(slot, reason) }
        });
    prop_oneof![
        4 => (0u64..3, 1u32..4, task(), prop::collection::vec(new, 1..4)).prop_map(
            |(service, revision, base, tasks)| PlanStep::CreateTasks {
                service: ServiceId(service),
                revision,
                base,
                tasks,
            }
        ),
        6 => (task(), node()).prop_map(|(task, node)| PlanStep::Assign { task, node }),
        4 => (task(), desired_state(), reason())
            .prop_map(|(task, desired, reason)| PlanStep::SetDesired { task, desired, reason }),
        1 => task().prop_map(|task| PlanStep::Explain { reason: Default::default(), task, message: "no room".into() }),
        1 => task().prop_map(|task| PlanStep::Delete { task }),
        1 => task().prop_map(|task| PlanStep::Lose { task }),
        1 => (node(), 0u64..80).prop_map(|(node, version)| PlanStep::NodeDown {
            node,
            version,
            message: "silent".into(),
        }),
    ]
}

fn command() -> impl Strategy<Value = Command> {
    let node = || (0u64..4).prop_map(NodeId);
    let service = || (0u64..3).prop_map(ServiceId);
    let availability = prop::sample::select(vec![
        NodeAvailability::Active,
        NodeAvailability::Pause,
        NodeAvailability::Drain,
    ]);
    let report = (node(), 0u64..12, observed_state()).prop_map(|(node, task, state)| {
        let task = TaskId(task);
        let report = StatusReport::new(task, state, 7);
        (node, report)
    });
    prop_oneof![
        3 => (service(), 0u64..3, 0u64..3, 8u16..11).prop_map(|(id, name, memory, port)| {
            Command::create_service(id, spec(name, memory, port, 0), 1)
        }),
        3 => (service(), 0u64..80, 0u64..3, 0u64..3, 8u16..11, 0u64..3).prop_map(
            |(id, version, name, memory, port, force)| Command::update_service(id, version, spec(name, memory, port, force), 1)
        ),
        1 => service().prop_map(|id| Command::RemoveService { id, at_ms: 1, version: None }),
        3 => (node(), 0u64..4).prop_map(|(id, name)| Command::RegisterNode {
            id,
            name: format!("n{name}"),
            at_ms: 1,
        }),
        4 => (node(), 0u64..3).prop_map(|(id, boot)| Command::NodeReady {
            id,
            description: Box::new(NodeDescription {
                address: format!("10.0.0.{boot}"),
                healthy: true,
                boot,
                capacity: Resources { cpu_nanos: 0, memory_bytes: 5 << 22 },
                ..NodeDescription::default()
            }),
            at_ms: 1,
        }),
        1 => (node(), 0u64..80, availability).prop_map(|(id, version, availability)| {
            let spec = NodeSpec { availability, ..NodeSpec::default() };
            Command::UpdateNode { id, version, spec, at_ms: 1 }
        }),
        1 => (node(), any::<bool>())
            .prop_map(|(id, force)| Command::RemoveNode { id, force, at_ms: 1 }),
        12 => prop::collection::vec(plan_step(), 1..5)
            .prop_map(|changes| Command::Plan { at_ms: 2, changes }),
        8 => prop::collection::vec(report, 1..4)
            .prop_map(|reports| Command::RecordStatus { reports }),
    ]
}

/// If `use_current` is set, replaces the object versions in a command with the current versions. With random versions
/// alone, nearly all updates would be rejected as conflicts.
fn with_current_versions(state: &State, command: Command, use_current: bool) -> Command {
    match command {
        Command::WriteService(write) if use_current => {
            let ServiceWrite {
                change: ServiceChange::Update { id, version, spec, remove_first: give_up },
                at_ms,
                ..
            } = *write
            else {
                return Command::WriteService(write);
            };
            let service = state.service(id);
            let version = service.map_or(version, |service| service.version);
            let mut spec = (*spec).clone();
            if let Some(service) = service {
                spec.name = service.spec.name.clone();
            }
            Command::from(ServiceWrite::new(
                ServiceChange::Update { id, version, spec: Arc::new(spec), remove_first: give_up },
                at_ms,
            ))
        }
        Command::UpdateNode { id, version, spec, at_ms } if use_current => {
            let version = state.node(id).map_or(version, |node| node.version);
            Command::UpdateNode { id, version, spec, at_ms }
        }
        Command::Plan { at_ms, mut changes } if use_current => {
            for change in &mut changes {
                if let PlanStep::NodeDown { node, version, .. } = change {
                    *version = state.node(*node).map_or(*version, |node| node.version);
                }
            }
            Command::Plan { at_ms, changes }
        }
        other => other,
    }
}

fn check_invariants(before: &State, after: &State, index: u64) {
    for task in after.tasks() {
        if let Some(old) = before.task(task.id).filter(|old| old.created_at_ms != 0) {
            // This command may have deleted the task and reused its id for a new one.
            if old.service == task.service && old.slot == task.slot && old.version != index {
                let (from, to) = (old.status.state, task.status.state);
                let is_reused = task.node.is_none() && to == ObservedState::Pending;
                assert!(is_reused || task.desired >= old.desired);
                assert!(is_reused || from == to || from.can_advance_to(to), "{old:?} {task:?}");
            }
        }
        assert!(after.service(task.service).is_some(), "a task without a service: {task:?}");
        let spec = after.service(task.service).and_then(|s| s.task_spec(task.revision));
        assert!(spec.is_some(), "a revision in use was dropped: {task:?}");
        let slot: Vec<&Task> = after.tasks_of_slot(task.service, task.slot).collect();
        let active: Vec<&&Task> = slot.iter().filter(|task| task.fills_slot()).collect();
        let may_overlap = matches!(active[..], [one, other] if one.may_overlap(other));
        assert!(active.len() <= 1 || may_overlap, "{slot:#?}");
        if task.desired == DesiredState::Running && task.fills_slot() {
            let conflicts = |other: &&&Task| other.id != task.id && !task.may_overlap(other);
            let other = slot.iter().filter(conflicts).find(|other| other.holds_resources());
            assert!(other.is_none(), "may run twice: {slot:#?}");
        }
    }
    for node in after.nodes() {
        let reserved = after.node_usage(node.id).reserved.memory_bytes;
        assert!(reserved <= node.description.capacity.memory_bytes, "overcommitted: {node:?}");
    }
    for service in after.services() {
        let endpoints_unchanged = |id| {
            endpoint::for_service(before, id).map(|e| (e.ports, e.backends))
                == endpoint::for_service(after, id).map(|e| (e.ports, e.backends))
        };
        if !endpoints_unchanged(service.id) {
            assert_eq!(after.endpoints_version(), index, "endpoints changed silently");
        }
        if service.removed {
            assert!(
                after.tasks_of_service(service.id).next().is_some(),
                "a removed service without tasks was kept"
            );
        }
    }
}

proptest! {
    #[test]
    fn any_log_preserves_state_invariants(
        log in prop::collection::vec((command(), prop::bool::weighted(0.8)), 1..150)
    ) {
        let mut state = State::default();
        let mut taken = Vec::new();
        let mut snapshot = None;
        for (index, (command, honest)) in (1u64..).zip(log) {
            let command = with_current_versions(&state, command, honest);
            let before = state.clone();
            let outcome = cluster_model::apply(&mut state, index, &command);
            if outcome.reply.is_err() {
                prop_assert_eq!(&state, &before, "a rejected command changed the state");
            }
            check_invariants(&before, &state, index);
            taken.push(command);
            if index == 40 {
                snapshot = Some(round_trip(&state));
            }
        }
        let replay = |mut state: State, from: usize| {
            for (index, command) in (1u64..).zip(&taken).skip(from) {
                cluster_model::apply(&mut state, index, command);
            }
            state
        };
        prop_assert_eq!(&replay(State::default(), 0), &state, "replaying the log produced a different state");
        if let Some(read) = snapshot {
            prop_assert_eq!(&replay(read, 40), &state, "replaying from a snapshot produced a different state");
        }
        let read = round_trip(&state);
        prop_assert_eq!(&read, &state, "indexes drifted from the tables");
    }
}
