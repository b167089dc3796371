//! Queued changes, and roles of machines.

use std::sync::Arc;

use cluster_model::command::ServiceWrite;
use cluster_model::command::{Change, Command, ServiceChange};
use cluster_model::constraint::{Constraint, Key, Rule};
use cluster_model::queue::{Condition, Dependency};
use cluster_model::{ServiceId, ServiceSpec, State, testing};

use super::AT_MS;

const FIRST_INDEX: u64 = 500;

fn beside_managers(name: &str) -> Arc<ServiceSpec> {
    let mut spec = testing::service(name, 1);
    let constraint = Constraint { key: Key::MachineRole, rule: Rule::Equal("manager".into()) };
    spec.task.placement.constraints.push(constraint);
    Arc::new(spec)
}

fn queue(id: u64, name: &str) -> Command {
    let all = [Condition::Written, Condition::Started, Condition::Healthy, Condition::Completed];
    let on_first = |condition| Dependency {
        service: "first".into(),
        condition,
        is_required: condition != Condition::Written,
        since: 0,
    };
    Command::from(ServiceWrite {
        after: Some(all.map(on_first).into()),
        ..ServiceWrite::new(
            ServiceChange::Create { id: ServiceId(id), spec: beside_managers(name) },
            AT_MS,
        )
    })
}

/// In an order in which each is accepted.
pub fn commands() -> Vec<(&'static str, Command)> {
    let plan = |change| Command::Plan { at_ms: AT_MS, changes: vec![change] };
    let (id, spec) = (ServiceId(600), beside_managers("first"));
    let make = Change::MakeQueued { service: "made".into(), version: FIRST_INDEX + 1 };
    let (service, why) = ("given-up".into(), "first failed".into());
    let give_up = Change::GiveUpQueued { service, version: FIRST_INDEX + 2, why };
    let changes = vec![("withdrawn".into(), FIRST_INDEX + 3)];
    vec![
        ("create-service-role", Command::create_service(id, spec, AT_MS)),
        ("queue-change", queue(601, "made")),
        ("queue-change-2", queue(602, "given-up")),
        ("queue-change-3", queue(603, "withdrawn")),
        ("queue-change-4", queue(604, "waiting")),
        ("plan-make-queued", plan(make)),
        ("plan-give-up-queued", plan(give_up)),
        ("withdraw-changes", Command::WithdrawChanges { changes }),
    ]
}

/// The state of the fifth format, with one change that waits and one that was given up.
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
