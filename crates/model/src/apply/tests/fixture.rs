//! A test state that is modified only through `apply`, with helpers for common commands.

use std::sync::Arc;

use crate::command::{ApplyError, ApplyReply, Command, NewTask, PlanStep, StatusReport};
use crate::id::{NodeId, ServiceId, TaskId};
use crate::node::NodeDescription;
use crate::spec::{PortSpec, Resources, ServiceSpec};
use crate::state::State;
use crate::task::{DesiredState, ObservedState, Task, TaskReason};
use crate::testing;

pub const WEB: ServiceId = ServiceId(1);

#[derive(Default)]
pub struct ApplyFixture {
    pub state: State,
    pub index: u64,
}

pub fn spec(name: &str, ports: &[(u16, u16)]) -> ServiceSpec {
    let mut spec = testing::service(name, 2);
    spec.task.reservations = Resources { cpu_nanos: 1_000_000_000, memory_bytes: 64 << 20 };
    spec.ports = ports.iter().map(|(published, target)| port(*published, *target)).collect();
    spec
}

fn port(published: u16, target: u16) -> PortSpec {
    PortSpec::new(published, target)
}

pub fn new_task(slot: u32, desired: DesiredState) -> NewTask {
    NewTask { desired, ..NewTask::new(slot, TaskReason::ScaleUp) }
}

impl ApplyFixture {
    pub fn bootstrapped() -> Self {
        let mut fixture = Self::default();
        fixture.apply(Command::Bootstrap(Box::new(testing::cluster(1)))).expect("founded");
        fixture
    }

    /// Returns a cluster of two nodes with capacity for two tasks each, and the service `web` on port 80.
    pub fn with_web_service() -> Self {
        let mut fixture = Self::default();
        fixture.join_node(NodeId(1));
        fixture.join_node(NodeId(2));
        fixture.create(WEB, spec("web", &[(80, 8080)])).expect("created");
        fixture
    }

    pub fn apply(&mut self, command: impl Into<crate::Envelope>) -> Result<ApplyReply, ApplyError> {
        let before = self.state.clone();
        self.index += 1;
        let reply = crate::apply_entry(&mut self.state, self.index, &command.into()).reply;
        if reply.is_err() {
            assert_eq!(self.state, before, "a refused command changed something");
        }
        reply
    }

    pub fn join_node(&mut self, id: NodeId) {
        let name = format!("node-{}", id.0);
        self.apply(Command::RegisterNode { id, name, at_ms: 1 }).expect("registered");
        self.report_node_ready(id, 1).expect("ready");
    }

    pub fn report_node_ready(&mut self, id: NodeId, boot: u64) -> Result<ApplyReply, ApplyError> {
        let description = Box::new(NodeDescription {
            address: format!("10.0.0.{}", id.0),
            mesh_port: 7101,
            boot,
            capacity: Resources { cpu_nanos: 2_000_000_000, memory_bytes: 1 << 30 },
            healthy: true,
            ..NodeDescription::default()
        });
        self.apply(Command::NodeReady { id, description, at_ms: 2 })
    }

    pub fn create(&mut self, id: ServiceId, spec: ServiceSpec) -> Result<ApplyReply, ApplyError> {
        self.apply(Command::create_service(id, Arc::new(spec), 3))
    }

    pub fn update(
        &mut self,
        id: ServiceId,
        edit: impl FnOnce(&mut ServiceSpec),
    ) -> Result<ApplyReply, ApplyError> {
        let service = self.state.service(id).expect("known");
        let mut spec = (*service.spec).clone();
        edit(&mut spec);
        let (version, spec) = (service.version, Arc::new(spec));
        self.apply(Command::update_service(id, version, spec, 4))
    }

    /// Applies one plan step and returns whether it was accepted.
    pub fn apply_step(&mut self, plan_step: PlanStep) -> bool {
        let before = self.state.clone();
        let reply = self.apply(Command::Plan { at_ms: 5, changes: vec![plan_step] });
        let is_accepted = match reply {
            Ok(ApplyReply::Counted { taken: 1, refused: 0 }) => true,
            Ok(ApplyReply::Counted { taken: 0, refused: 0 | 1 }) => false,
            other => panic!("unexpected {other:?}"),
        };
        assert!(is_accepted || self.state == before, "a refused step changed something");
        is_accepted
    }

    pub fn add_task(&mut self, task: u64, new: NewTask) -> bool {
        let (base, tasks) = (TaskId(task), vec![new]);
        self.apply_step(PlanStep::CreateTasks { service: WEB, revision: 1, base, tasks })
    }

    pub fn assign(&mut self, task: u64, node: u64) -> bool {
        self.apply_step(PlanStep::Assign { task: TaskId(task), node: NodeId(node) })
    }

    pub fn set_desired(&mut self, task: u64, desired: DesiredState) -> bool {
        let (task, reason) = (TaskId(task), TaskReason::ScaleDown);
        self.apply_step(PlanStep::SetDesired { task, desired, reason })
    }

    pub fn report_state(&mut self, node: u64, task: u64, state: ObservedState) -> bool {
        let report = StatusReport::new(TaskId(task), state, 100 + self.index);
        let reply = self.apply(Command::RecordStatus { reports: vec![(NodeId(node), report)] });
        reply == Ok(ApplyReply::Counted { taken: 1, refused: 0 })
    }

    /// Creates a task of `web`, assigns it to a node, and reports it as running.
    pub fn start_task(&mut self, task: u64, slot: u32, node: u64) {
        assert!(self.add_task(task, new_task(slot, DesiredState::Running)));
        assert!(self.assign(task, node));
        assert!(self.report_state(node, task, ObservedState::Running));
    }

    /// Marks a node as down and its tasks as lost. Returns `false` if the node was already down.
    pub fn fail_node(&mut self, node: u64) -> bool {
        let node = NodeId(node);
        let version = self.state.node(node).expect("known").version;
        let is_marked_down =
            self.apply_step(PlanStep::NodeDown { node, version, message: "silent".into() });
        let tasks: Vec<TaskId> = self.state.tasks_of_node(node).map(|task| task.id).collect();
        for task in tasks {
            self.apply_step(PlanStep::Lose { task });
        }
        is_marked_down
    }

    pub fn task(&self, task: u64) -> &Task {
        self.state.task(TaskId(task)).expect("known")
    }
}
