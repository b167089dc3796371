//! Nodes: joining, hellos, changes by users, removal.

use super::Step;
use crate::command::{Refusal, Reply};
use crate::event::{Happened, Kind};
use crate::id::{NodeId, TaskId};
use crate::mutants::{Mutant, is};
use crate::node::{Node, NodeDescription, NodeSpec, NodeState};
use crate::validate;

impl Step<'_> {
    pub(super) fn register_node(
        &mut self,
        id: NodeId,
        name: &str,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        validate::name("name", name).map_err(Refusal::Invalid)?;
        if self.state.node(id).is_some() {
            return Err(Refusal::IdTaken(id.to_string()));
        }
        if self.state.node_named(name).is_some() {
            return Err(Refusal::NameTaken { kind: "node".into(), name: name.to_owned() });
        }
        self.write_node(Node {
            id,
            version: 0,
            created_at_ms: at_ms,
            name: name.to_owned(),
            spec: NodeSpec::default(),
            description: NodeDescription::default(),
            state: NodeState::Unknown,
            message: "joined, not yet heard from".into(),
            state_since_ms: at_ms,
            last_down_ms: 0,
            down_index: 0,
            is_beside_manager: false,
        });
        Ok(Reply::Node { id, version: self.index })
    }

    pub(super) fn node_ready(
        &mut self,
        id: NodeId,
        description: &NodeDescription,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        let mut node = self.existing_node(id)?.clone();
        // A hello of an earlier start of the worker came late.
        if description.boot < node.description.boot {
            return Ok(Reply::Node { id, version: node.version });
        }
        // Tasks of a node that is not ready are no endpoints.
        let moved = node.state != NodeState::Ready
            || (&node.description.address, node.description.mesh_port)
                != (&description.address, description.mesh_port)
            || node.description.worker.encryption.as_ref()
                != description.worker.encryption.as_ref();
        let stays_down = node.state == NodeState::Down && is(Mutant::NodeStaysDown);
        if node.state != NodeState::Ready && !stays_down {
            node.state = NodeState::Ready;
            node.state_since_ms = at_ms;
            node.message = "".into();
        }
        node.description = description.clone();
        self.write_node(node);
        if moved && (self.is_backend(id) || self.state.holds_addresses(id)) {
            self.state.tables.endpoints_version = self.index;
        }
        Ok(Reply::Node { id, version: self.index })
    }

    pub(super) fn update_node(
        &mut self,
        id: NodeId,
        version: u64,
        spec: &NodeSpec,
    ) -> Result<Reply, Refusal> {
        let mut node = self.existing_node(id)?.clone();
        if node.version != version {
            return Err(Refusal::VersionMoved {
                kind: "node".into(),
                read: version,
                current: node.version,
            });
        }
        validate::labels("labels", spec.labels.iter()).map_err(Refusal::Invalid)?;
        node.spec = spec.clone();
        self.write_node(node);
        Ok(Reply::Node { id, version: self.index })
    }

    pub(super) fn remove_node(
        &mut self,
        id: NodeId,
        force: bool,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        let node = self.existing_node(id)?;
        if node.state == NodeState::Ready && !force {
            return Err(Refusal::NodeReady { name: node.name.clone() });
        }
        let only = self.only_copies(id);
        if !only.is_empty() && !force {
            return Err(Refusal::HasData { name: node.name.clone(), parts: only.join(", ") });
        }
        let name = node.name.clone();
        self.record_of(Kind::Node, &name, Happened::Removed);
        let tasks: Vec<TaskId> = self.state.tasks_of_node(id).map(|task| task.id).collect();
        for task in tasks {
            self.lose_task(task, at_ms, "node removed");
        }
        self.state.remove_node(id);
        self.set_trouble(id, None);
        self.take_back_addresses(id);
        self.state.forget_volumes_of(id);
        self.forget_parts_of(id, at_ms);
        self.revoke(id);
        Ok(Reply::Done)
    }

    pub(super) fn existing_node(&self, id: NodeId) -> Result<&Node, Refusal> {
        let missing = || Refusal::NotFound { kind: "node".into(), id: id.to_string() };
        self.state.node(id).ok_or_else(missing)
    }

    pub(super) fn write_node(&mut self, mut node: Node) {
        node.version = self.index;
        self.record_node(&node);
        self.state.put_node(node);
    }
}
