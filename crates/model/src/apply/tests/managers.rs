use super::fixture::ApplyFixture;
use super::nodes::bootstrap_command;
use crate::command::{ApplyError, Command};
use crate::{MaintenanceSettings, ManagerMember, NodeId};

fn bootstrapped() -> (ApplyFixture, u64) {
    let mut fixture = ApplyFixture::default();
    fixture.apply(bootstrap_command()).unwrap();
    let version = fixture.state.cluster().unwrap().version;
    (fixture, version)
}

fn manager(name: &str) -> ManagerMember {
    ManagerMember { name: name.into(), address: "10.0.0.9:7100".into(), joined_at_ms: 1 }
}

#[test]
fn recovery_applies_once_and_leaves_one_manager() {
    let (mut fixture, version) = bootstrapped();
    let recover = Command::Recover { version, id: NodeId(9), manager: manager("m9") };
    fixture.apply(recover.clone()).unwrap();
    let cluster = fixture.state.cluster().unwrap();
    assert_eq!(cluster.managers.keys().copied().collect::<Vec<_>>(), [NodeId(9)]);
    assert_eq!(fixture.state.endpoints_version(), fixture.index);
    fixture.apply(Command::PutManager { id: NodeId(10), manager: manager("m10") }).unwrap();
    assert!(matches!(fixture.apply(recover), Err(ApplyError::VersionMoved { .. })));
    assert_eq!(fixture.state.cluster().unwrap().managers.len(), 2, "the new manager stays");
}

#[test]
fn lease_update_checks_bounds_and_version() {
    let (mut fixture, version) = bootstrapped();
    for lease_ms in [0, 1_999, u64::MAX] {
        let refused = fixture.apply(Command::SetLease { version, lease_ms });
        assert!(matches!(refused, Err(ApplyError::Invalid(_))), "{lease_ms}");
    }
    let command = Command::SetLease { version, lease_ms: 2_000 };
    fixture.apply(command.clone()).unwrap();
    assert_eq!(fixture.state.cluster().unwrap().lease_ms, 2_000);
    assert!(matches!(fixture.apply(command), Err(ApplyError::VersionMoved { .. })));
}

#[test]
fn maintenance_update_checks_bounds_and_version() {
    let (mut fixture, version) = bootstrapped();
    let settings = |replace_after_ms, snapshot_every_ms, keep| MaintenanceSettings {
        replace_dead_after_ms: replace_after_ms,
        snapshot_every_ms,
        snapshot_keep: keep,
    };
    let invalid = [
        settings(9_999, 0, 0),
        settings(u64::MAX, 0, 0),
        settings(0, 999, 1),
        settings(0, 1_000, 0),
        settings(0, 1_000, 1_001),
    ];
    for settings in invalid {
        let refused = fixture.apply(Command::UpdateUpkeep { version, upkeep: settings });
        assert!(matches!(refused, Err(ApplyError::Invalid(_))), "{settings:?}");
    }
    let valid = settings(10_000, 60_000, 3);
    fixture.apply(Command::UpdateUpkeep { version, upkeep: valid }).unwrap();
    assert_eq!(fixture.state.cluster().unwrap().maintenance, valid);
    let stale = fixture.apply(Command::UpdateUpkeep { version, upkeep: valid });
    assert!(matches!(stale, Err(ApplyError::VersionMoved { .. })));
}
