//! Samples of queued changes (service writes that wait for other services) and of constraints on a host's role.

use std::sync::Arc;

use cluster_model::command::ServiceWrite;
use cluster_model::command::{Command, PlanStep, ServiceChange};
use cluster_model::constraint::{Constraint, ConstraintKey, ConstraintRule};
use cluster_model::queue::{DependencyCondition, ServiceDependency};
use cluster_model::{ServiceId, ServiceSpec, State, testing};

use super::AT_MS;

/// The log index at which the first of these commands is applied.
const FIRST_INDEX: u64 = 500;

fn spec_on_manager_hosts(name: &str) -> Arc<ServiceSpec> {
    let mut spec = testing::service(name, 1);
    let constraint = Constraint {
        key: ConstraintKey::MachineRole,
        rule: ConstraintRule::Equal("manager".into()),
    };
    spec.task.placement.constraints.push(constraint);
    Arc::new(spec)
}

fn queued_create(id: u64, name: &str) -> Command {
    let conditions = [
        DependencyCondition::Written,
        DependencyCondition::Started,
        DependencyCondition::Healthy,
        DependencyCondition::Completed,
    ];
    let dependency_on_first = |condition| ServiceDependency {
        service: "first".into(),
        condition,
        is_required: condition != DependencyCondition::Written,
        since: 0,
    };
    Command::from(ServiceWrite {
        after: Some(conditions.map(dependency_on_first).into()),
        ..ServiceWrite::new(
            ServiceChange::Create { id: ServiceId(id), spec: spec_on_manager_hosts(name) },
            AT_MS,
        )
    })
}

/// Returns the commands in an order in which each is accepted.
pub fn commands() -> Vec<(&'static str, Command)> {
    let plan = |change| Command::Plan { at_ms: AT_MS, changes: vec![change] };
    let (id, spec) = (ServiceId(600), spec_on_manager_hosts("first"));
    let apply_queued = PlanStep::ApplyQueued { service: "made".into(), version: FIRST_INDEX + 1 };
    let (service, why) = ("given-up".into(), "first failed".into());
    let give_up = PlanStep::FailQueued { service, version: FIRST_INDEX + 2, why };
    let changes = vec![("withdrawn".into(), FIRST_INDEX + 3)];
    vec![
        ("create-service-role", Command::create_service(id, spec, AT_MS)),
        ("queue-change", queued_create(601, "made")),
        ("queue-change-2", queued_create(602, "given-up")),
        ("queue-change-3", queued_create(603, "withdrawn")),
        ("queue-change-4", queued_create(604, "waiting")),
        ("plan-make-queued", plan(apply_queued)),
        ("plan-give-up-queued", plan(give_up)),
        ("withdraw-changes", Command::WithdrawChanges { changes }),
    ]
}

/// Extends the state of the user samples (snapshot format 5) with one waiting and one abandoned queued change.
pub fn state() -> State {
    let mut state = super::users::state();
    for (index, (name, command)) in (FIRST_INDEX..).zip(commands()) {
        let outcome = cluster_model::apply(&mut state, index, &command);
        outcome.reply.unwrap_or_else(|refusal| panic!("{name}: {refusal}"));
    }
    let queue: Vec<_> = state.queue().map(|queued| (queued.name(), queued.is_waiting())).collect();
    assert_eq!(queue, [("given-up", false), ("waiting", true)]);
    assert!(state.service_named("made").is_some());
    state
}
