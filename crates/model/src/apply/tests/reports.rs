//! Tests of workers' status reports and their effect on load balancing. A task's *withdrawal index* is the log index at
//! which it left load balancing.

use super::fixture::{ApplyFixture, WEB, new_task};
use crate::ClusterVersion;
use crate::command::{ApplyReply, Command, StatusReport};
use crate::endpoint::has_dns_name;
use crate::id::{NodeId, TaskId};
use crate::spec::{Mount, MountKind};
use crate::task::{DesiredState, ObservedState, Task};

#[test]
fn late_and_duplicate_reports_are_ignored() {
    let mut fixture = ApplyFixture::with_web_service();
    assert!(fixture.add_task(10, new_task(1, DesiredState::Running)));
    assert!(!fixture.report_state(1, 10, ObservedState::Running), "the task has no node");
    assert!(fixture.assign(10, 1));
    assert!(!fixture.report_state(2, 10, ObservedState::Running), "the task is on another node");
    assert!(fixture.report_state(1, 10, ObservedState::Running));
    let started_at_ms = fixture.task(10).status.started_at_ms;
    assert!(!fixture.report_state(1, 10, ObservedState::Running));
    assert!(!fixture.report_state(1, 10, ObservedState::Preparing));
    assert!(fixture.report_state(1, 10, ObservedState::Failed));
    assert!(!fixture.report_state(1, 10, ObservedState::Running));
    assert!(!fixture.report_state(1, 10, ObservedState::Lost));
    assert_eq!(fixture.task(10).status.started_at_ms, started_at_ms);
    assert!(!fixture.report_state(1, 99, ObservedState::Running), "unknown tasks are ignored");
}

#[test]
fn stopping_task_records_its_withdrawal_index() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    assert_eq!(fixture.task(10).withdrawn_index, 0);
    assert!(fixture.set_desired(10, DesiredState::Shutdown));
    assert_eq!(fixture.task(10).withdrawn_index, fixture.index);
    assert_eq!(fixture.state.endpoints_version(), fixture.index);
    let withdrawn_at = fixture.index;
    assert!(fixture.set_desired(10, DesiredState::Remove));
    assert_eq!(fixture.task(10).withdrawn_index, withdrawn_at);
    assert!(fixture.report_state(1, 10, ObservedState::Shutdown));
    assert!(fixture.state.task(TaskId(10)).is_none(), "the stopped task is deleted");
}

#[test]
fn task_that_received_no_traffic_has_no_withdrawal_index() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.update(WEB, |spec| spec.ports.clear()).expect("updated");
    let version = fixture.state.endpoints_version();
    fixture.start_task(10, 1, 1);
    assert!(fixture.set_desired(10, DesiredState::Shutdown));
    assert_eq!((fixture.task(10).withdrawn_index, fixture.state.endpoints_version()), (0, version));

    let mut fixture = ApplyFixture::with_web_service();
    assert!(fixture.add_task(10, new_task(1, DesiredState::Running)));
    assert!(fixture.assign(10, 1));
    assert!(fixture.set_desired(10, DesiredState::Shutdown));
    assert_eq!(fixture.task(10).withdrawn_index, 0);
}

#[test]
fn failed_task_leaves_endpoints_without_withdrawal_index() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    assert!(fixture.report_state(1, 10, ObservedState::Failed));
    assert_eq!(fixture.task(10).withdrawn_index, 0);
    assert_eq!(fixture.state.endpoints_version(), fixture.index);
}

#[test]
fn message_updates_within_a_state_are_monotonic() {
    let mut fixture = ApplyFixture::with_web_service();
    assert!(fixture.add_task(10, new_task(1, DesiredState::Running)));
    assert!(fixture.assign(10, 1));
    assert!(fixture.report_state(1, 10, ObservedState::Starting));
    let mut send_message = |sequence: u64, text: &str| {
        let report = StatusReport {
            message: Some(text.into()),
            readiness_seq: sequence,
            ..StatusReport::new(TaskId(10), ObservedState::Starting, 100)
        };
        let reports = vec![(NodeId(1), report)];
        let reply = fixture.apply(Command::RecordStatus { reports });
        let status = fixture.task(10).status.clone();
        assert!(!status.ready);
        (
            reply == Ok(ApplyReply::Counted { taken: 1, refused: 0 }),
            status.details.message.as_deref().unwrap().to_owned(),
        )
    };
    assert_eq!(send_message(1, "a"), (true, "a".into()));
    assert_eq!(send_message(3, "c"), (true, "c".into()));
    assert_eq!(send_message(2, "b"), (false, "c".into()));
    assert_eq!(send_message(3, "c"), (false, "c".into()), "a duplicate is ignored");
}

/// Managers of 0.4.0 must compute the same state during a rolling upgrade.
#[test]
fn starting_task_has_a_name_only_with_a_volume_and_from_0_5_on() {
    for (version, has_volume, expected) in [
        (ClusterVersion::V0_4, true, false),
        (ClusterVersion::V0_5, false, false),
        (ClusterVersion::V0_5, true, true),
    ] {
        let mut fixture = ApplyFixture::with_web_service();
        assert!(fixture.add_task(10, new_task(1, DesiredState::Running)));
        let kind = MountKind::Volume { name: "data".into() };
        let mount = has_volume.then_some(Mount { kind, target: "/data".into(), read_only: false });
        fixture.update(WEB, |spec| spec.task.container.mounts.extend(mount)).expect("updated");
        let revision = fixture.state.service(WEB).expect("exists").revision;
        let mut task = Task { revision, ..fixture.task(10).clone() };
        task.status.state = ObservedState::Starting;
        fixture.state.tables.version = version;
        assert_eq!(has_dns_name(&fixture.state, &task), expected, "{version:?} {has_volume}");
    }
}
