//! Applies node changes: registration, hello messages from workers, updates by users, and removal.

use super::ApplyContext;
use crate::command::{ApplyError, ApplyReply};
use crate::event::{EventDetail, EventKind};
use crate::id::{NodeId, TaskId};
use crate::mutants::{Mutant, is};
use crate::node::{HostReport, Node, NodeDescription, NodeSpec, NodeState};
use crate::pause_allowance::NodePause;
use crate::validate;
use crate::version::ClusterVersion;

impl ApplyContext<'_> {
    pub(super) fn register_node(
        &mut self,
        id: NodeId,
        name: &str,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        validate::name("name", name).map_err(ApplyError::Invalid)?;
        if self.state.node(id).is_some() {
            return Err(ApplyError::IdTaken(id.to_string()));
        }
        if self.state.node_named(name).is_some() {
            return Err(ApplyError::NameTaken { kind: "node".into(), name: name.to_owned() });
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
            spec_version: 0,
            pause_allowance: Default::default(),
            host: Default::default(),
            instance: Default::default(),
            is_manager_host: false,
        });
        Ok(ApplyReply::Node { id, version: self.index })
    }

    pub(super) fn mark_node_ready(
        &mut self,
        id: NodeId,
        description: &NodeDescription,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let mut node = self.existing_node(id)?.clone();
        // Ignore a delayed hello from an earlier start of the worker.
        if description.boot < node.description.boot {
            return Ok(ApplyReply::Node { id, version: node.version });
        }
        // Only tasks on a ready node are endpoints, so becoming ready changes the endpoints. So does a new address or
        // encryption key of the node.
        let affects_endpoints = node.state != NodeState::Ready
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
        if affects_endpoints && (self.has_backends(id) || self.state.owns_address_block(id)) {
            self.state.tables.endpoints_version = self.index;
        }
        Ok(ApplyReply::Node { id, version: self.index })
    }

    pub(super) fn record_pause(&mut self, pause: NodePause) -> Result<ApplyReply, ApplyError> {
        let node =
            Node { pause_allowance: pause.allowance, ..self.existing_node(pause.node)?.clone() };
        self.write_node(node);
        Ok(ApplyReply::Done)
    }

    pub(super) fn record_host(
        &mut self,
        id: NodeId,
        host: &HostReport,
    ) -> Result<ApplyReply, ApplyError> {
        let node = Node { host: host.clone(), ..self.existing_node(id)?.clone() };
        self.write_node(node);
        Ok(ApplyReply::Done)
    }

    pub(super) fn update_node(
        &mut self,
        id: NodeId,
        version: u64,
        spec: &NodeSpec,
    ) -> Result<ApplyReply, ApplyError> {
        let mut node = self.existing_node(id)?.clone();
        let oldest_version = if node.spec_version == 0 { node.version } else { node.spec_version };
        if !(oldest_version..=node.version).contains(&version) {
            return Err(ApplyError::VersionMoved {
                kind: "node".into(),
                read: version,
                current: node.version,
            });
        }
        validate::labels("labels", spec.labels.iter()).map_err(ApplyError::Invalid)?;
        node.spec = spec.clone();
        (node.version, node.spec_version) = (0, 0);
        self.write_node(node);
        Ok(ApplyReply::Node { id, version: self.index })
    }

    pub(super) fn remove_node(
        &mut self,
        id: NodeId,
        force: bool,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let node = self.existing_node(id)?;
        if node.state == NodeState::Ready && !force {
            return Err(ApplyError::NodeReady { name: node.name.clone() });
        }
        let sole_copies = self.sole_copies_on(id);
        if !sole_copies.is_empty() && !force {
            return Err(ApplyError::HasData {
                name: node.name.clone(),
                parts: sole_copies.join(", "),
            });
        }
        let name = node.name.clone();
        self.record_object_event(EventKind::Node, &name, EventDetail::Removed);
        let tasks: Vec<TaskId> = self.state.tasks_of_node(id).map(|task| task.id).collect();
        for task in tasks {
            self.mark_task_lost(task, at_ms, "node removed");
        }
        self.state.remove_node(id);
        self.set_ingress_error(id, None);
        self.release_node_addresses(id);
        self.state.remove_plain_parts_on(id);
        self.detach_node_from_parts(id, at_ms);
        self.revoke_node(id);
        Ok(ApplyReply::Done)
    }

    pub(super) fn existing_node(&self, id: NodeId) -> Result<&Node, ApplyError> {
        let missing = || ApplyError::NotFound { kind: "node".into(), id: id.to_string() };
        self.state.node(id).ok_or_else(missing)
    }

    pub(super) fn write_node(&mut self, mut node: Node) {
        // Older managers would decide differently.
        if node.spec_version == 0 && self.state.version() >= ClusterVersion::V0_5 {
            node.spec_version = node.version;
        }
        node.version = self.index;
        self.record_node_events(&node);
        self.state.put_node(node);
    }
}
