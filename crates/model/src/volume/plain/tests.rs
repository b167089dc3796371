use crate::apply::tests::fixture::{ApplyFixture, WEB, new_task, spec};
use crate::command::PlanStep;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::spec::{Mount, MountKind, ServiceSpec};
use crate::task::{DesiredState, ObservedState};

fn with_volume(name: &str, volume: &str) -> ServiceSpec {
    let mut spec = spec(name, &[]);
    let kind = MountKind::Volume { name: volume.into() };
    spec.task.container.mounts = vec![Mount { kind, target: "/data".into(), read_only: false }];
    spec
}

/// Returns a cluster with two nodes and the service `web`, which has a volume.
fn fixture() -> ApplyFixture {
    let mut fixture = ApplyFixture::default();
    fixture.join_node(NodeId(1));
    fixture.join_node(NodeId(2));
    fixture.create(WEB, with_volume("web", "data")).expect("created");
    fixture
}

/// Records the task's node as the home of its plain volumes. Returns whether the step was applied.
fn bind_volumes(fixture: &mut ApplyFixture, task: u64) -> bool {
    fixture.apply_step(PlanStep::BindVolumes { task: TaskId(task) })
}

#[test]
fn slot_is_pinned_to_its_data() {
    let mut fixture = fixture();
    fixture.start_task(10, 1, 1);
    assert!(bind_volumes(&mut fixture, 10));
    assert!(!bind_volumes(&mut fixture, 10), "bound twice");
    fixture.report_state(1, 10, ObservedState::Failed);
    assert!(fixture.set_desired(10, DesiredState::Shutdown));
    assert!(fixture.add_task(11, new_task(1, DesiredState::Running)));
    assert!(!fixture.assign(11, 2), "node 2 has no data of the slot");
    assert!(fixture.assign(11, 1));
    // Another slot gets its own part.
    assert!(fixture.add_task(12, new_task(2, DesiredState::Running)));
    assert!(fixture.assign(12, 2));
}

#[test]
fn task_that_never_started_binds_no_volume() {
    let mut fixture = fixture();
    assert!(fixture.add_task(10, new_task(1, DesiredState::Running)));
    assert!(fixture.assign(10, 1));
    assert!(!bind_volumes(&mut fixture, 10));
    fixture.report_state(1, 10, ObservedState::Rejected);
    assert!(!bind_volumes(&mut fixture, 10));
}

#[test]
fn second_service_is_placed_with_the_data() {
    let mut fixture = fixture();
    fixture.start_task(10, 1, 2);
    assert!(bind_volumes(&mut fixture, 10));
    let backup = ServiceId(2);
    fixture.create(backup, with_volume("backup", "data")).expect("created");
    let create = |slot, base| PlanStep::CreateTasks {
        service: backup,
        revision: 1,
        base: TaskId(base),
        tasks: vec![new_task(slot, DesiredState::Running)],
    };
    for (slot, task) in [(1, 20), (2, 21)] {
        assert!(fixture.apply_step(create(slot, task)));
        assert!(!fixture.assign(task, 1), "slot {slot} has its data only on node 2");
    }
    assert!(fixture.assign(20, 2));
    fixture.report_state(2, 20, ObservedState::Running);
    assert!(
        !bind_volumes(&mut fixture, 20),
        "the task uses an existing home, so nothing is recorded"
    );
}

#[test]
fn removing_a_node_drops_its_volume_homes() {
    let mut fixture = fixture();
    fixture.start_task(10, 1, 1);
    assert!(bind_volumes(&mut fixture, 10));
    assert!(fixture.fail_node(1));
    assert!(fixture.add_task(11, new_task(1, DesiredState::Running)));
    assert!(!fixture.assign(11, 2));
    let remove = crate::Command::RemoveNode { id: NodeId(1), force: false, at_ms: 9 };
    fixture.apply(remove).expect("removed");
    assert!(fixture.state.tables.volume_homes.is_empty());
    assert!(fixture.assign(11, 2));
}
