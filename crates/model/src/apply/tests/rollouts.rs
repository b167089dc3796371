//! Tests of starting, controlling and updating rollouts, and of slots in which an old task and its replacement overlap.
//! These two tasks are *partners*.

use super::fixture::{ApplyFixture, WEB, new_task};
use crate::command::{
    ApplyError, ApplyReply, Command, NewTask, PlanStep, RolloutAction, WRITTEN_BY_THIS_PLAN,
};
use crate::id::{NodeId, TaskId};
use crate::node::NodeSpec;
use crate::service::{Rollout, RolloutKind, RolloutState, Service};
use crate::task::{DesiredState, ObservedState, TaskReason};

fn service(fixture: &ApplyFixture) -> &Service {
    fixture.state.service(WEB).expect("known")
}

fn rollout(fixture: &ApplyFixture) -> Rollout {
    service(fixture).rollout.clone().expect("begun")
}

fn update_image(fixture: &mut ApplyFixture, image: &str) {
    fixture.update(WEB, |spec| spec.task.container.image = image.into()).expect("updated");
}

fn apply_action(
    fixture: &mut ApplyFixture,
    action: RolloutAction,
) -> Result<ApplyReply, ApplyError> {
    fixture.apply(Command::SteerRollout { id: WEB, steer: action, at_ms: 50 })
}

fn overlapping_task(slot: u32, desired: DesiredState, old: u64) -> NewTask {
    NewTask { beside: Some(TaskId(old)), ..new_task(slot, desired) }
}

#[test]
fn update_starts_a_rollout_of_the_filled_slots() {
    let mut fixture = ApplyFixture::with_web_service();
    assert_eq!(service(&fixture).rollout, None);
    fixture.start_task(10, 1, 1);
    fixture.start_task(11, 2, 2);
    // The planner has not handled this failure yet, so the slot still counts as outdated.
    fixture.report_state(2, 11, ObservedState::Failed);
    update_image(&mut fixture, "web:2");
    let first = rollout(&fixture);
    assert_eq!((first.kind, first.state), (RolloutKind::Update, RolloutState::Running));
    assert_eq!((first.from, first.to, first.total), (1, 2, 2));
    // A newer update replaces the rollout, and keeps its source revision as the rollback target.
    update_image(&mut fixture, "web:3");
    assert_eq!((rollout(&fixture).from, rollout(&fixture).to), (1, 3));
    assert_eq!(service(&fixture).previous, Some(1));
}

#[test]
fn rollout_without_tasks_completes_immediately() {
    let mut fixture = ApplyFixture::with_web_service();
    update_image(&mut fixture, "web:2");
    assert_eq!(rollout(&fixture).state, RolloutState::Completed);
    assert_eq!(&*rollout(&fixture).message, "no task had to move");
    assert!(apply_action(&mut fixture, RolloutAction::Pause).is_err());
}

#[test]
fn placement_change_replaces_only_tasks_on_unsuitable_nodes() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    fixture.start_task(11, 2, 2);
    let version = fixture.state.node(NodeId(1)).expect("known").version;
    let labels = [("rack".to_owned(), "a".to_owned())].into();
    let spec = NodeSpec { labels, ..NodeSpec::default() };
    fixture.apply(Command::UpdateNode { id: NodeId(1), version, spec, at_ms: 5 }).expect("set");
    let constraint = "node.labels.rack==a".parse().expect("parses");
    fixture.update(WEB, |spec| spec.task.placement.constraints = vec![constraint]).expect("set");
    assert_eq!(rollout(&fixture).total, 1);
    let outdated = |task| fixture.state.is_outdated(service(&fixture), fixture.task(task));
    assert!(!outdated(10) && outdated(11));
    // The node still meets the old revision's constraints, so the task is not evicted. The rollout replaces it instead.
    let node = fixture.state.node(NodeId(2)).expect("known");
    assert!(
        service(&fixture).task_may_stay_on(1, node) && !service(&fixture).task_may_stay_on(2, node)
    );
}

#[test]
fn pause_resume_and_promote_require_a_matching_state() {
    let mut fixture = ApplyFixture::with_web_service();
    assert!(apply_action(&mut fixture, RolloutAction::Pause).is_err(), "no rollout is in progress");
    fixture.start_task(10, 1, 1);
    update_image(&mut fixture, "web:2");
    assert!(apply_action(&mut fixture, RolloutAction::Resume).is_err());
    assert!(
        apply_action(&mut fixture, RolloutAction::Promote).is_err(),
        "the spec has no canaries"
    );
    apply_action(&mut fixture, RolloutAction::Pause).expect("paused");
    assert!(apply_action(&mut fixture, RolloutAction::Pause).is_err());
    assert_eq!(rollout(&fixture).state, RolloutState::PausedByUser);
    apply_action(&mut fixture, RolloutAction::Resume).expect("resumed");
    let resumed = rollout(&fixture);
    assert_eq!((resumed.state, resumed.started_at_ms), (RolloutState::Running, 50));
    fixture.update(WEB, |spec| spec.update.canary = 1).expect("updated");
    assert_eq!(service(&fixture).canary_count(), 1);
    apply_action(&mut fixture, RolloutAction::Promote).expect("promoted");
    assert!(rollout(&fixture).promoted);
    assert_eq!(service(&fixture).canary_count(), 0);
    assert!(apply_action(&mut fixture, RolloutAction::Promote).is_err());
}

#[test]
fn rollout_write_requires_current_or_same_plan_version() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    update_image(&mut fixture, "web:2");
    let read_rollout = rollout(&fixture);
    let set_rollout = |version, failures| PlanStep::SetRollout {
        service: WEB,
        version,
        rollout: Box::new(Rollout { failures, ..read_rollout.clone() }),
    };
    assert!(
        !fixture.apply_step(set_rollout(read_rollout.version + 1, 1)),
        "the version never existed"
    );
    assert!(
        !fixture.apply_step(set_rollout(WRITTEN_BY_THIS_PLAN, 1)),
        "this plan wrote nothing before"
    );
    let changes = vec![set_rollout(read_rollout.version, 1), set_rollout(WRITTEN_BY_THIS_PLAN, 2)];
    let reply = fixture.apply(Command::Plan { at_ms: 6, changes });
    assert_eq!(reply, Ok(ApplyReply::Counted { taken: 2, refused: 0 }));
    assert_eq!(rollout(&fixture).failures, 2);
    assert!(!fixture.apply_step(set_rollout(read_rollout.version, 3)), "the version is stale");
    // A user's action in between makes all steps of the plan stale.
    apply_action(&mut fixture, RolloutAction::Pause).expect("paused");
    let changes = vec![set_rollout(read_rollout.version, 4), set_rollout(WRITTEN_BY_THIS_PLAN, 5)];
    let reply = fixture.apply(Command::Plan { at_ms: 7, changes });
    assert_eq!(reply, Ok(ApplyReply::Counted { taken: 0, refused: 2 }));
}

#[test]
fn automatic_rollback_applies_only_to_updates() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    update_image(&mut fixture, "web:2");
    let (base, tasks) = (TaskId(11), vec![new_task(2, DesiredState::Running)]);
    assert!(fixture.apply_step(PlanStep::CreateTasks { service: WEB, revision: 2, base, tasks }));
    let rollback = |fixture: &ApplyFixture| {
        let version = rollout(fixture).version;
        PlanStep::RollBack { service: WEB, version, message: "too much failed".into() }
    };
    let change = rollback(&fixture);
    assert!(fixture.apply_step(change));
    let current = rollout(&fixture);
    assert_eq!((current.kind, current.from, current.to), (RolloutKind::Rollback, 2, 1));
    assert_eq!((current.state, current.total), (RolloutState::Running, 1), "slot 1 never moved");
    assert_eq!(service(&fixture).spec.task.container.image, "web:1");
    assert_eq!(service(&fixture).previous, None, "a failed revision is no rollback target");
    let again = rollback(&fixture);
    assert!(!fixture.apply_step(again), "a rollback is not rolled back");
}

#[test]
fn older_task_decides_whether_slot_is_outdated_unless_terminated() {
    for old_task_failed in [false, true] {
        let mut fixture = ApplyFixture::with_web_service();
        fixture.start_task(10, 1, 1);
        update_image(&mut fixture, "web:2");
        let (base, tasks) = (TaskId(11), vec![overlapping_task(1, DesiredState::Running, 10)]);
        assert!(fixture.apply_step(PlanStep::CreateTasks {
            service: WEB,
            revision: 2,
            base,
            tasks
        }));
        if old_task_failed {
            fixture.report_state(1, 10, ObservedState::Failed);
        }
        let version = service(&fixture).version;
        let rollback = Command::RollBackService { id: WEB, version, to: None, at_ms: 9 };
        fixture.apply(rollback).expect("rolled back");
        assert_eq!(rollout(&fixture).total, u32::from(old_task_failed));
    }
}

#[test]
fn slot_holds_two_tasks_only_as_a_pair() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    assert!(!fixture.add_task(11, overlapping_task(1, DesiredState::Running, 99)), "no such task");
    assert!(
        !fixture.add_task(11, overlapping_task(2, DesiredState::Running, 10)),
        "the partner is in another slot"
    );
    assert!(fixture.add_task(11, overlapping_task(1, DesiredState::Running, 10)));
    assert!(
        !fixture.add_task(12, overlapping_task(1, DesiredState::Running, 10)),
        "the task already has a partner"
    );
    assert!(fixture.assign(11, 2));
    assert!(fixture.set_desired(10, DesiredState::Shutdown));
    assert!(!fixture.add_task(12, new_task(1, DesiredState::Ready)), "the new task fills the slot");
    // While the first task is still stopping, a third task may be prepared but not started.
    assert!(!fixture.add_task(12, overlapping_task(1, DesiredState::Running, 11)));
    assert!(fixture.add_task(12, overlapping_task(1, DesiredState::Ready, 11)));
    assert!(!fixture.set_desired(12, DesiredState::Running));
    fixture.report_state(1, 10, ObservedState::Shutdown);
    assert!(fixture.set_desired(12, DesiredState::Running));
}

#[test]
fn older_task_may_start_while_its_partner_runs() {
    let mut fixture = ApplyFixture::with_web_service();
    assert!(fixture.add_task(10, new_task(1, DesiredState::Ready)));
    assert!(fixture.add_task(11, overlapping_task(1, DesiredState::Running, 10)));
    assert!(fixture.assign(11, 1) && fixture.report_state(1, 11, ObservedState::Running));
    let (task, reason) = (TaskId(10), TaskReason::Restart);
    assert!(fixture.apply_step(PlanStep::SetDesired {
        task,
        desired: DesiredState::Running,
        reason
    }));
}
