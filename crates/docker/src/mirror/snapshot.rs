//! A snapshot of the cluster. Clones are cheap and share unchanged data.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_pb::control::v1::{ImageConfig, WatchResponse};
use cluster_pb::types::v1::{Node, Service, Task, TaskSpec};
use imbl::{OrdMap, OrdSet};

use crate::access::CallerRights;
use crate::error::DockerError;
use crate::find::find;

/// The mirrored objects, keyed by our IDs rather than by Docker's.
#[derive(Clone, Debug, Default)]
pub struct ClusterSnapshot {
    /// Raft log index of this snapshot.
    pub index: u64,
    pub services: OrdMap<String, Arc<Service>>,
    /// All tasks, including the tasks of removed services that are still stopping.
    pub tasks: OrdMap<String, Arc<Task>>,
    pub workers: OrdMap<String, Arc<Node>>,
    /// Image configurations by cache key. The map is empty in the mirror's own snapshots, and is filled in a request's
    /// copy by [`crate::context::RequestContext::with_image_configs`].
    pub image_configs: OrdMap<String, Arc<ImageConfig>>,
    /// The task spec of each revision, by service ID and revision number.
    revisions: OrdMap<String, Arc<BTreeMap<u32, TaskSpec>>>,
    tasks_by_service: OrdMap<String, OrdSet<String>>,
    tasks_by_node: OrdMap<String, OrdSet<String>>,
}

impl ClusterSnapshot {
    pub fn apply(&mut self, changes: WatchResponse) {
        self.index = changes.index;
        self.services.extend(
            changes.services.into_iter().map(|service| (service.id.clone(), Arc::new(service))),
        );
        self.workers
            .extend(changes.nodes.into_iter().map(|node| (node.id.clone(), Arc::new(node))));
        let revisions = changes.revisions.into_iter();
        self.revisions.extend(revisions.map(|entry| (entry.service_id, Arc::new(entry.tasks))));
        for task in changes.tasks {
            let service_tasks = self.tasks_by_service.entry(task.service_id.clone()).or_default();
            service_tasks.insert(task.id.clone());
            let task = Arc::new(task);
            let before = self.tasks.insert(task.id.clone(), task.clone());
            if before.as_ref().is_none_or(|before| before.node_id != task.node_id) {
                before.iter().for_each(|before| self.remove_from_node_index(before));
                self.tasks_by_node.entry(task.node_id.clone()).or_default().insert(task.id.clone());
            }
        }
        for id in &changes.nodes_gone {
            self.workers.remove(id);
        }
        for id in &changes.services_gone {
            self.services.remove(id);
            self.prune_removed_service(id);
        }
        for id in &changes.tasks_gone {
            let Some(task) = self.tasks.remove(id) else { continue };
            self.tasks_by_service.entry(task.service_id.clone()).or_default().remove(id);
            self.prune_removed_service(&task.service_id);
            self.remove_from_node_index(&task);
        }
    }

    fn remove_from_node_index(&mut self, task: &Task) {
        let Some(ids) = self.tasks_by_node.get_mut(&task.node_id) else { return };
        ids.remove(&task.id);
        if ids.is_empty() {
            self.tasks_by_node.remove(&task.node_id);
        }
    }

    /// Drops a removed service's revisions once its last task is gone. Until then, its tasks need them.
    fn prune_removed_service(&mut self, service_id: &str) {
        if !self.services.contains_key(service_id)
            && self.tasks_of_service(service_id).next().is_none()
        {
            self.revisions.remove(service_id);
            self.tasks_by_service.remove(service_id);
        }
    }

    pub fn find_service(&self, query: &str) -> Result<&Service, DockerError> {
        if let Some(service) = self.services.get(query) {
            return Ok(service);
        }
        let services = self.services.values().map(|service| {
            let name = service.spec.as_ref().map_or("", |spec| spec.name.as_str());
            (&service.id, name, &**service)
        });
        find("service", query, services)
    }

    pub fn tasks_of_service<'a>(
        &'a self,
        service_id: &str,
    ) -> impl Iterator<Item = &'a Task> + use<'a> {
        let ids = self.tasks_by_service.get(service_id).into_iter().flatten();
        ids.filter_map(|id| self.tasks.get(id).map(|task| &**task))
    }

    pub fn tasks_on_node<'a>(&'a self, node_id: &str) -> impl Iterator<Item = &'a Task> + use<'a> {
        let ids = self.tasks_by_node.get(node_id).into_iter().flatten();
        ids.filter_map(|id| self.tasks.get(id).map(|task| &**task))
    }

    /// Returns the tasks whose containers the caller may see. For a caller that sees only its own node, the index by
    /// node avoids a scan of all tasks. Such scans would add up, because the monitoring agents on all nodes poll at the
    /// same time.
    pub fn visible_tasks<'a>(
        &'a self,
        rights: &CallerRights,
    ) -> impl Iterator<Item = &'a Task> + use<'a> {
        let on_node = rights.scoped_node().map(|id| self.tasks_on_node(id));
        let all = (!rights.is_node_scoped).then(|| self.tasks.values().map(|task| &**task));
        on_node.into_iter().flatten().chain(all.into_iter().flatten())
    }

    pub fn task_spec_at(&self, service_id: &str, revision: u32) -> Option<&TaskSpec> {
        self.revisions.get(service_id)?.get(&revision)
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::ServiceRevisions;

    use super::*;

    #[test]
    fn removed_service_keeps_revisions_until_last_task_is_gone() {
        let mut objects = ClusterSnapshot::default();
        let tasks = [(1, TaskSpec::default())].into();
        objects.apply(WatchResponse {
            services: vec![Service { id: "s".into(), ..Default::default() }],
            revisions: vec![ServiceRevisions { service_id: "s".into(), tasks }],
            tasks: vec![Task { id: "t".into(), service_id: "s".into(), ..Default::default() }],
            ..Default::default()
        });
        objects.apply(WatchResponse { services_gone: vec!["s".into()], ..Default::default() });
        assert_eq!(objects.tasks_of_service("s").count(), 1);
        assert!(objects.task_spec_at("s", 1).is_some());
        objects.apply(WatchResponse { tasks_gone: vec!["t".into()], ..Default::default() });
        assert!(objects.revisions.is_empty() && objects.tasks_by_service.is_empty());
    }

    #[test]
    fn node_index_tracks_task_from_assignment_to_removal() {
        let mut objects = ClusterSnapshot::default();
        let node_scoped = CallerRights {
            is_node_scoped: true,
            node_id: Some("n".into()),
            ..CallerRights::UNRESTRICTED
        };
        for (node_id, expected_count) in [("", 0), ("n", 1), ("n", 1)] {
            let task = Task { id: "t".into(), node_id: node_id.into(), ..Default::default() };
            objects.apply(WatchResponse { tasks: vec![task], ..Default::default() });
            assert_eq!(objects.visible_tasks(&node_scoped).count(), expected_count);
            assert_eq!(objects.visible_tasks(&CallerRights::UNRESTRICTED).count(), 1);
        }
        objects.apply(WatchResponse { tasks_gone: vec!["t".into()], ..Default::default() });
        assert!(objects.tasks_by_node.is_empty());
    }
}
