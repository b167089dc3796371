//! Tests of the cluster object and of nodes.

use super::fixture::{ApplyFixture, WEB, new_task, spec};
use crate::cluster::{Cluster, Secret};
use crate::command::{ApplyError, ApplyReply, Command, PlanStep};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::node::{NodeAvailability, NodeSpec, NodeState};
use crate::state::State;
use crate::task::{DesiredState, ObservedState};

pub(super) fn bootstrap_command() -> Command {
    Command::Bootstrap(Box::new(Cluster {
        name: "demo".into(),
        created_at_ms: 1,
        ca_key: Secret::new("key".into()),
        worker_token: Secret::new("worker".into()),
        manager_token: Secret::new("manager".into()),
        ..crate::testing::cluster(1)
    }))
}

#[test]
fn cluster_is_bootstrapped_once_before_edits() {
    let mut fixture = ApplyFixture::default();
    let set_token = Command::SetWorkerToken(Secret::new("new".into()));
    assert_eq!(fixture.apply(set_token.clone()), Err(ApplyError::NotBootstrapped));
    assert_eq!(fixture.apply(bootstrap_command()), Ok(ApplyReply::Done));
    assert_eq!(fixture.apply(bootstrap_command()), Err(ApplyError::AlreadyBootstrapped));
    assert_eq!(fixture.apply(set_token), Ok(ApplyReply::Done));
    let cluster = fixture.state.cluster().expect("bootstrapped");
    assert_eq!((cluster.worker_token.expose(), cluster.version), ("new", fixture.index));
    assert!(!format!("{cluster:?}").contains("manager\""), "secrets are not printed");
}

#[test]
fn node_ids_and_names_are_unique() {
    let mut fixture = ApplyFixture::with_web_service();
    let register =
        |id, name: &str| Command::RegisterNode { id: NodeId(id), name: name.into(), at_ms: 1 };
    let taken = ApplyError::NameTaken { kind: "node".into(), name: "node-1".into() };
    assert_eq!(fixture.apply(register(3, "node-1")), Err(taken));
    let taken = ApplyError::IdTaken(NodeId(1).to_string());
    assert_eq!(fixture.apply(register(1, "node-3")), Err(taken));
    assert!(matches!(fixture.apply(register(3, "node 3")), Err(ApplyError::Invalid(_))));
}

#[test]
fn hello_from_an_earlier_boot_is_ignored() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.report_node_ready(NodeId(1), 5).expect("ready");
    assert!(fixture.fail_node(1));
    let before = fixture.state.clone();
    fixture.report_node_ready(NodeId(1), 4).expect("accepted");
    assert_eq!(fixture.state, before);
    fixture.report_node_ready(NodeId(1), 5).expect("ready");
    assert_eq!(fixture.state.node(NodeId(1)).expect("known").state, NodeState::Ready);
}

#[test]
fn node_down_is_refused_after_a_newer_hello() {
    let mut fixture = ApplyFixture::with_web_service();
    let version = fixture.state.node(NodeId(1)).expect("known").version;
    fixture.report_node_ready(NodeId(1), 2).expect("ready");
    let stale = PlanStep::NodeDown { node: NodeId(1), version, message: "silent".into() };
    assert!(!fixture.apply_step(stale));
    assert!(fixture.fail_node(1));
    assert!(!fixture.fail_node(1), "the node is already down");
}

#[test]
fn tasks_of_a_down_node_are_lost_and_release_resources() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    fixture.start_task(11, 2, 2);
    assert!(fixture.fail_node(1));
    assert_eq!(fixture.task(10).status.state, ObservedState::Lost);
    assert!(fixture.task(10).status.started_at_ms > 0);
    assert_eq!(fixture.task(11).status.state, ObservedState::Running);
    assert_eq!(fixture.state.node_usage(NodeId(1)).tasks, 0);
    assert_eq!(fixture.state.endpoints_version(), fixture.index);
    // The node returns and reports the task's actual final state.
    assert!(fixture.report_state(1, 10, ObservedState::Failed));
    assert!(!fixture.report_state(1, 10, ObservedState::Complete));
}

#[test]
fn removing_a_ready_node_requires_force() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(10, 1, 1);
    let remove = |force| Command::RemoveNode { id: NodeId(1), force, at_ms: 7 };
    let refusal = ApplyError::NodeReady { name: "node-1".into() };
    assert_eq!(fixture.apply(remove(false)), Err(refusal));
    assert_eq!(fixture.apply(remove(true)), Ok(ApplyReply::Done));
    assert_eq!(fixture.task(10).status.state, ObservedState::Lost);
    assert_eq!(fixture.state.node_named("node-1"), None);
    assert!(matches!(fixture.apply(remove(true)), Err(ApplyError::NotFound { .. })));
    assert!(
        !fixture.report_state(2, 10, ObservedState::Failed),
        "reports from other nodes are ignored"
    );
    assert_eq!(fixture.state.service(WEB).map(|service| service.removed), Some(false));
}

#[test]
fn node_update_requires_the_current_version() {
    let mut fixture = ApplyFixture::with_web_service();
    let read = fixture.state.node(NodeId(1)).expect("known").version;
    let spec = NodeSpec { availability: NodeAvailability::Drain, ..NodeSpec::default() };
    let update =
        |version| Command::UpdateNode { id: NodeId(1), version, spec: spec.clone(), at_ms: 7 };
    fixture.apply(update(read)).expect("updated");
    let current = fixture.index;
    let conflict = ApplyError::VersionMoved { kind: "node".into(), read, current };
    assert_eq!(fixture.apply(update(read)), Err(conflict));
    assert!(!fixture.state.node(NodeId(1)).expect("known").accepts_tasks());
}

#[test]
fn report_of_a_worker_does_not_outdate_a_node_update() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.apply(Command::RaiseVersion).expect("raised");
    let node = fixture.state.node(NodeId(1)).expect("known").clone();
    let description = crate::NodeDescription { arch: "other".into(), ..node.description };
    fixture
        .apply(Command::NodeReady { id: node.id, description: description.into(), at_ms: 6 })
        .expect("reported");
    assert_ne!(fixture.state.node(node.id).expect("known").version, node.version);
    let update =
        Command::UpdateNode { id: node.id, version: node.version, spec: node.spec, at_ms: 7 };
    fixture.apply(update.clone()).expect("updated");
    assert!(matches!(fixture.apply(update), Err(ApplyError::VersionMoved { .. })));
}

/// Every session examines every endpoint change, so only backends (serving tasks) and published ports may bump the
/// endpoints version.
#[test]
fn objects_without_backends_keep_the_endpoints_version() {
    let mut fixture = ApplyFixture::with_web_service();
    let initial_version = fixture.state.endpoints_version();
    fixture.join_node(NodeId(3));
    assert!(fixture.fail_node(3));
    fixture.report_node_ready(NodeId(3), 2).expect("ready again");
    fixture.create(ServiceId(2), spec("plain", &[])).expect("created");
    let remove = Command::RemoveService { id: ServiceId(2), version: None, at_ms: 1 };
    fixture.apply(remove).expect("removed");
    assert_eq!(fixture.state.endpoints_version(), initial_version);

    // The node of a backend goes down and returns.
    fixture.start_task(1, 1, 1);
    let serving_version = fixture.state.endpoints_version();
    assert!(serving_version > initial_version);
    let version = fixture.state.node(NodeId(1)).expect("known").version;
    let node_down = PlanStep::NodeDown { node: NodeId(1), version, message: "silent".into() };
    assert!(fixture.apply_step(node_down));
    let down_version = fixture.state.endpoints_version();
    assert!(down_version > serving_version);
    fixture.report_node_ready(NodeId(1), 2).expect("ready again");
    assert!(fixture.state.endpoints_version() > down_version);
}

#[test]
fn node_index_lists_the_services_of_its_tasks() {
    let mut fixture = ApplyFixture::with_web_service();
    fixture.start_task(11, 1, 1);
    let (base, tasks) = (TaskId(12), vec![new_task(1, DesiredState::Running)]);
    let other = ServiceId(2);
    fixture.create(other, spec("other", &[])).expect("created");
    assert!(fixture.apply_step(PlanStep::CreateTasks { service: other, revision: 1, base, tasks }));
    assert!(fixture.assign(12, 1));
    let services_on =
        |state: &State, node| state.services_of_node(NodeId(node)).into_iter().collect();
    let none: Vec<ServiceId> = Vec::new();
    assert_eq!(
        (services_on(&fixture.state, 1), services_on(&fixture.state, 2)),
        (vec![WEB, other], none.clone())
    );
    let is_web = |service| service == WEB;
    let tasks: Vec<TaskId> =
        fixture.state.tasks_of_node_filtered(NodeId(1), is_web).map(|task| task.id).collect();
    assert_eq!(tasks, [TaskId(11)]);
    // Terminated tasks that are marked for removal also leave the index.
    for task in [11, 12] {
        assert!(fixture.set_desired(task, DesiredState::Remove));
    }
    assert!(
        fixture.report_state(1, 11, ObservedState::Shutdown)
            && fixture.report_state(1, 12, ObservedState::Rejected)
    );
    assert_eq!(services_on(&fixture.state, 1), none);
}
