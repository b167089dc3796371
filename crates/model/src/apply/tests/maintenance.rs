use super::fixture::ApplyFixture;
use crate::NodeId;
use crate::command::{ApplyError, Command};
use crate::maintenance::{MaintenanceChange, MaintenanceStep, MaintenanceTarget, VALIDITY_MS};
use crate::node::NodeAvailability;

fn change(holder: u64, step: MaintenanceStep, at_ms: u64) -> Command {
    Command::ChangeMaintenance(Box::new(MaintenanceChange { holder, step, at_ms }))
}

fn hold(command: &str) -> MaintenanceStep {
    let extends_lease = command == "cluster upgrade";
    let (command, server) = (command.to_owned(), "node-1".to_owned());
    MaintenanceStep::Hold(MaintenanceTarget {
        command,
        server,
        worker: Some(NodeId(1)),
        manager: None,
        extends_lease,
    })
}

#[test]
fn second_command_waits_until_the_record_has_expired() {
    let mut fixture = ApplyFixture::bootstrapped();
    fixture.join_node(NodeId(1));
    fixture.apply(change(1, hold("node reboot"), 0)).unwrap();
    fixture.apply(change(1, MaintenanceStep::Renew, 5)).unwrap();
    for step in [hold("cluster upgrade"), hold("node reboot"), MaintenanceStep::End] {
        assert!(matches!(fixture.apply(change(2, step, VALIDITY_MS)), Err(ApplyError::NotNow(_))));
    }
    let expired_at_ms = VALIDITY_MS + 5;
    fixture.apply(change(2, hold("cluster upgrade"), expired_at_ms)).unwrap();
    assert_eq!(fixture.state.maintenance().unwrap().started_at_ms, expired_at_ms);
    // The first command was only paused.
    assert!(fixture.apply(change(1, MaintenanceStep::Renew, expired_at_ms)).is_err());
    fixture.apply(change(2, MaintenanceStep::End, expired_at_ms)).unwrap();
    assert_eq!(fixture.state.maintenance(), None);
}

#[test]
fn resumed_command_knows_the_availability_from_before_its_drain() {
    let mut fixture = ApplyFixture::bootstrapped();
    fixture.join_node(NodeId(1));
    fixture.apply(change(1, hold("node reboot"), 7)).unwrap();
    let mut node = fixture.state.node(NodeId(1)).unwrap().clone();
    node.spec.availability = NodeAvailability::Drain;
    fixture
        .apply(Command::UpdateNode {
            id: node.id,
            version: node.version,
            spec: node.spec,
            at_ms: 8,
        })
        .unwrap();
    fixture.apply(change(2, hold("node reboot"), 2 * VALIDITY_MS)).unwrap();
    let record = fixture.state.maintenance().unwrap();
    assert_eq!(
        (record.holder, record.started_at_ms, record.earlier_availability),
        (2, 7, NodeAvailability::Active)
    );
}

#[test]
fn worker_keeps_its_longer_lease_after_the_upgrade_was_killed() {
    let mut fixture = ApplyFixture::bootstrapped();
    fixture.join_node(NodeId(1));
    fixture.apply(change(1, hold("node reboot"), 0)).unwrap();
    assert!(!fixture.state.is_worker_being_upgraded(NodeId(1), 1));
    fixture.apply(change(1, hold("cluster upgrade"), 0)).unwrap();
    let is_extended = |node, now_ms| fixture.state.is_worker_being_upgraded(NodeId(node), now_ms);
    assert!(is_extended(1, 1) && is_extended(1, 10 * VALIDITY_MS));
    assert!(!is_extended(2, 1) && !is_extended(1, 3_600_000));
}
