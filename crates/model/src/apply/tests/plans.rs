//! Tests that stale plan steps are refused.

use super::fixture::{ApplyFixture, WEB, new_task, spec};
use crate::command::{ApplyReply, Command, NewTask, PlanStep};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::node::{NodeAvailability, NodeSpec};
use crate::spec::{Resources, ServiceMode, ServiceSpec};
use crate::task::{DesiredState, ObservedState, TaskReason};

#[test]
fn slot_accepts_one_task_and_plan_counts_refusals() {
    let mut fixture = ApplyFixture::with_web_service();
    let tasks = vec![
        new_task(1, DesiredState::Running),
        new_task(1, DesiredState::Ready),
        new_task(2, DesiredState::Shutdown),
        new_task(2, DesiredState::Running),
    ];
    let create = PlanStep::CreateTasks { service: WEB, revision: 1, base: TaskId(10), tasks };
    let plan = Command::Plan { at_ms: 5, changes: vec![create] };
    assert_eq!(fixture.apply(plan.clone()), Ok(ApplyReply::Counted { taken: 2, refused: 2 }));
    assert_eq!((fixture.task(10).slot, fixture.task(13).slot), (1, 2));
    assert_eq!(fixture.apply(plan), Ok(ApplyReply::Counted { taken: 0, refused: 4 }));
}

#[test]
fn task_creation_requires_existing_service_and_revision() {
    let mut fixture = ApplyFixture::with_web_service();
    let create = |service, revision| PlanStep::CreateTasks {
        service,
        revision,
        base: TaskId(10),
        tasks: vec![new_task(1, DesiredState::Running)],
    };
    assert!(!fixture.apply_step(create(ServiceId(9), 1)));
    assert!(!fixture.apply_step(create(WEB, 2)));
    fixture.start_task(10, 1, 1);
    fixture.apply(Command::RemoveService { id: WEB, at_ms: 6, version: None }).expect("removed");
    let late = PlanStep::CreateTasks {
        service: WEB,
        revision: 1,
        base: TaskId(20),
        tasks: vec![new_task(2, DesiredState::Running)],
    };
    assert!(!fixture.apply_step(late));
}

/// Covers a plan for an earlier service that had the same id but another mode.
#[test]
fn tasks_are_pinned_to_nodes_only_in_global_modes() {
    let pinned =
        |slot| NewTask { target: Some(NodeId(1)), ..new_task(slot, DesiredState::Running) };
    let mut fixture = ApplyFixture::with_web_service();
    assert!(!fixture.add_task(10, pinned(1)), "a replica may run anywhere");
    assert!(fixture.add_task(11, new_task(1, DesiredState::Running)));
    let global = ServiceId(2);
    fixture
        .create(global, ServiceSpec { mode: ServiceMode::Global, ..spec("every", &[]) })
        .expect("created");
    let mut try_create = |base, task| {
        let (base, tasks) = (TaskId(base), vec![task]);
        fixture.apply_step(PlanStep::CreateTasks { service: global, revision: 1, base, tasks })
    };
    assert!(
        !try_create(20, new_task(1, DesiredState::Running)),
        "a global task needs a target node"
    );
    assert!(try_create(21, pinned(1)));
}

#[test]
fn task_starts_only_after_its_predecessor_stops() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    assert!(fixture.set_desired(10, DesiredState::Shutdown));
    assert!(
        !fixture.add_task(11, new_task(1, DesiredState::Running)),
        "the old task may still run"
    );
    assert!(fixture.add_task(11, new_task(1, DesiredState::Ready)));
    assert!(fixture.assign(11, 2));
    assert!(!fixture.set_desired(11, DesiredState::Running));
    assert!(fixture.report_state(1, 10, ObservedState::Shutdown));
    assert!(fixture.set_desired(11, DesiredState::Running));
    assert!(!fixture.set_desired(11, DesiredState::Running), "the desired state only advances");
    assert!(!fixture.set_desired(11, DesiredState::Ready));
}

#[test]
fn lost_task_does_not_block_its_successor() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    assert!(fixture.set_desired(10, DesiredState::Shutdown));
    assert!(fixture.add_task(11, new_task(1, DesiredState::Ready)));
    assert!(fixture.fail_node(1));
    assert!(fixture.set_desired(11, DesiredState::Running));
}

#[test]
fn assignments_are_revalidated() {
    let mut fixture = ApplyFixture::with_web_service();
    for (task, slot) in [(10, 1), (11, 2), (12, 3), (13, 4)] {
        assert!(fixture.add_task(task, new_task(slot, DesiredState::Running)));
    }
    assert!(!fixture.assign(10, 9), "no such node");
    assert!(fixture.assign(10, 1));
    assert!(!fixture.assign(10, 2), "a task never moves");
    assert!(fixture.assign(11, 1));
    assert!(!fixture.assign(12, 1), "two cores hold two tasks");
    assert!(fixture.report_state(1, 11, ObservedState::Failed));
    assert!(fixture.assign(12, 1), "a terminated task reserves no resources");
    let reserved = fixture.state.node_usage(NodeId(1)).reserved;
    assert_eq!(reserved, Resources { cpu_nanos: 2_000_000_000, memory_bytes: 128 << 20 });

    let version = fixture.state.node(NodeId(2)).expect("known").version;
    let spec = NodeSpec { availability: NodeAvailability::Pause, ..NodeSpec::default() };
    let pause = Command::UpdateNode { id: NodeId(2), version, spec, at_ms: 6 };
    fixture.apply(pause).expect("updated");
    assert!(!fixture.assign(13, 2), "a paused node accepts no new tasks");
    assert!(fixture.set_desired(13, DesiredState::Shutdown));
    assert!(!fixture.assign(13, 1), "the task was shut down");
}

#[test]
fn constraints_are_revalidated() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture
        .update(WEB, |spec| {
            spec.task.placement.constraints =
                vec!["node.hostname==node-2".parse().expect("parses")];
        })
        .expect("updated");
    let create = PlanStep::CreateTasks {
        service: WEB,
        revision: 2,
        base: TaskId(10),
        tasks: vec![new_task(1, DesiredState::Running)],
    };
    assert!(fixture.apply_step(create));
    assert!(!fixture.assign(10, 1));
    assert!(fixture.assign(10, 2));
}

#[test]
fn unassigned_task_is_shut_down_or_removed_immediately() {
    let mut fixture = ApplyFixture::with_web_service();
    assert!(fixture.add_task(10, new_task(1, DesiredState::Running)));
    assert!(fixture.add_task(11, new_task(2, DesiredState::Running)));
    assert!(fixture.set_desired(10, DesiredState::Shutdown));
    assert_eq!(fixture.task(10).status.state, ObservedState::Shutdown);
    assert_eq!(fixture.task(10).reason, TaskReason::ScaleDown);
    assert!(fixture.set_desired(11, DesiredState::Remove));
    assert!(fixture.state.task(TaskId(11)).is_none());
    assert_eq!(fixture.state.unassigned_tasks().count(), 0);
}

#[test]
fn only_terminated_tasks_are_deleted() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    let delete = PlanStep::Delete { task: TaskId(10) };
    assert!(!fixture.apply_step(delete.clone()));
    assert!(fixture.report_state(1, 10, ObservedState::Failed));
    assert!(fixture.set_desired(10, DesiredState::Shutdown));
    assert!(fixture.apply_step(delete.clone()));
    assert!(!fixture.apply_step(delete));
    assert_eq!(fixture.state.tasks_of_slot(WEB, 1).count(), 0);
    assert_eq!(fixture.state.tasks_of_node(NodeId(1)).count(), 0);
}

#[test]
fn pending_message_is_cleared_on_assignment() {
    let mut fixture = ApplyFixture::with_web_service();
    assert!(fixture.add_task(10, new_task(1, DesiredState::Running)));
    let explain = PlanStep::Explain {
        reason: Default::default(),
        task: TaskId(10),
        message: "no room".into(),
    };
    assert!(fixture.apply_step(explain.clone()));
    assert_eq!(fixture.task(10).status.details.message.as_deref(), Some("no room"));
    assert!(fixture.assign(10, 1));
    assert_eq!(fixture.task(10).status.details.message, None);
    assert!(!fixture.apply_step(explain));
}
