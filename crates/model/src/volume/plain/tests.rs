use crate::apply::tests::fixture::{Fixture, WEB, new_task, spec};
use crate::command::Change;
use crate::id::{NodeId, ServiceId, TaskId};
use crate::spec::{Mount, MountKind, ServiceSpec};
use crate::task::{Desired, Observed};

fn with_volume(name: &str, volume: &str) -> ServiceSpec {
    let mut spec = spec(name, &[]);
    let kind = MountKind::Volume { name: volume.into() };
    spec.task.container.mounts = vec![Mount { kind, target: "/data".into(), read_only: false }];
    spec
}

/// Two nodes, and the service `web` with a volume.
fn fixture() -> Fixture {
    let mut fixture = Fixture::default();
    fixture.join(NodeId(1));
    fixture.join(NodeId(2));
    fixture.create(WEB, with_volume("web", "data")).expect("created");
    fixture
}

fn bind(fixture: &mut Fixture, task: u64) -> bool {
    fixture.change(Change::BindVolumes { task: TaskId(task) })
}

#[test]
fn a_slot_stays_with_its_data() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    assert!(bind(&mut fixture, 10));
    assert!(!bind(&mut fixture, 10), "bound twice");
    fixture.report(1, 10, Observed::Failed);
    assert!(fixture.desire(10, Desired::Shutdown));
    assert!(fixture.add(11, new_task(1, Desired::Running)));
    assert!(!fixture.assign(11, 2), "node 2 has no data of the slot");
    assert!(fixture.assign(11, 1));
    // Another slot begins its own part.
    assert!(fixture.add(12, new_task(2, Desired::Running)));
    assert!(fixture.assign(12, 2));
}

#[test]
fn only_what_started_has_data() {
    let mut fixture = fixture();
    assert!(fixture.add(10, new_task(1, Desired::Running)));
    assert!(fixture.assign(10, 1));
    assert!(!bind(&mut fixture, 10));
    fixture.report(1, 10, Observed::Rejected);
    assert!(!bind(&mut fixture, 10));
}

#[test]
fn another_service_follows_the_data() {
    let mut fixture = fixture();
    fixture.running(10, 1, 2);
    assert!(bind(&mut fixture, 10));
    let backup = ServiceId(2);
    fixture.create(backup, with_volume("backup", "data")).expect("created");
    let create = |slot, base| Change::CreateTasks {
        service: backup,
        revision: 1,
        base: TaskId(base),
        tasks: vec![new_task(slot, Desired::Running)],
    };
    for (slot, task) in [(1, 20), (2, 21)] {
        assert!(fixture.change(create(slot, task)));
        assert!(!fixture.assign(task, 1), "slot {slot} finds the data on node 2 alone");
    }
    assert!(fixture.assign(20, 2));
    fixture.report(2, 20, Observed::Running);
    assert!(!bind(&mut fixture, 20), "it follows, so there is nothing to write down");
}

#[test]
fn a_removed_node_takes_its_data_along() {
    let mut fixture = fixture();
    fixture.running(10, 1, 1);
    assert!(bind(&mut fixture, 10));
    assert!(fixture.node_down(1));
    assert!(fixture.add(11, new_task(1, Desired::Running)));
    assert!(!fixture.assign(11, 2));
    let gone = crate::Command::RemoveNode { id: NodeId(1), force: false, at_ms: 9 };
    fixture.apply(gone).expect("removed");
    assert!(fixture.state.tables.volume_homes.is_empty());
    assert!(fixture.assign(11, 2));
}
