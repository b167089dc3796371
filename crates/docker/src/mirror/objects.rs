//! The cluster at one moment. A clone is cheap, and shares what has not changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_pb::control::v1::{ImageConfig, WatchResponse};
use cluster_pb::types::v1::{Node, Service, Task, TaskSpec};
use imbl::{OrdMap, OrdSet};

use crate::access::Rights;
use crate::error::Error;
use crate::find::find;

/// All by our ids.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    /// Of the log.
    pub index: u64,
    pub services: OrdMap<String, Arc<Service>>,
    /// Also those of removed services, while they stop.
    pub tasks: OrdMap<String, Arc<Task>>,
    pub workers: OrdMap<String, Arc<Node>>,
    /// This is empty in the mirror itself; see [`crate::call::Call::with_images`].
    pub image_configs: OrdMap<String, Arc<ImageConfig>>,
    revisions: OrdMap<String, Arc<BTreeMap<u32, TaskSpec>>>,
    tasks_by_service: OrdMap<String, OrdSet<String>>,
    tasks_by_node: OrdMap<String, OrdSet<String>>,
}

impl Objects {
    pub fn apply(&mut self, changes: WatchResponse) {
        self.index = changes.index;
        self.services.extend(changes.services.into_iter().map(|it| (it.id.clone(), Arc::new(it))));
        self.workers.extend(changes.nodes.into_iter().map(|it| (it.id.clone(), Arc::new(it))));
        let revisions = changes.revisions.into_iter();
        self.revisions.extend(revisions.map(|it| (it.service_id, Arc::new(it.tasks))));
        for task in changes.tasks {
            let siblings = self.tasks_by_service.entry(task.service_id.clone()).or_default();
            siblings.insert(task.id.clone());
            let task = Arc::new(task);
            let before = self.tasks.insert(task.id.clone(), task.clone());
            if before.as_ref().is_none_or(|before| before.node_id != task.node_id) {
                before.iter().for_each(|before| self.leave_node(before));
                self.tasks_by_node.entry(task.node_id.clone()).or_default().insert(task.id.clone());
            }
        }
        for id in &changes.nodes_gone {
            self.workers.remove(id);
        }
        for id in &changes.services_gone {
            self.services.remove(id);
            self.forget_if_gone(id);
        }
        for id in &changes.tasks_gone {
            let Some(task) = self.tasks.remove(id) else { continue };
            self.tasks_by_service.entry(task.service_id.clone()).or_default().remove(id);
            self.forget_if_gone(&task.service_id);
            self.leave_node(&task);
        }
    }

    fn leave_node(&mut self, task: &Task) {
        let Some(ids) = self.tasks_by_node.get_mut(&task.node_id) else { return };
        ids.remove(&task.id);
        if ids.is_empty() {
            self.tasks_by_node.remove(&task.node_id);
        }
    }

    /// The tasks of a removed service need its revisions until the last has stopped.
    fn forget_if_gone(&mut self, service_id: &str) {
        if !self.services.contains_key(service_id) && self.tasks_of(service_id).next().is_none() {
            self.revisions.remove(service_id);
            self.tasks_by_service.remove(service_id);
        }
    }

    pub fn find_service(&self, wanted: &str) -> Result<&Service, Error> {
        if let Some(service) = self.services.get(wanted) {
            return Ok(service);
        }
        let services = self.services.values().map(|service| {
            let name = service.spec.as_ref().map_or("", |spec| spec.name.as_str());
            (&service.id, name, &**service)
        });
        find("service", wanted, services)
    }

    pub fn tasks_of<'a>(&'a self, service_id: &str) -> impl Iterator<Item = &'a Task> + use<'a> {
        let ids = self.tasks_by_service.get(service_id).into_iter().flatten();
        ids.filter_map(|id| self.tasks.get(id).map(|task| &**task))
    }

    pub fn tasks_on<'a>(&'a self, node_id: &str) -> impl Iterator<Item = &'a Task> + use<'a> {
        let ids = self.tasks_by_node.get(node_id).into_iter().flatten();
        ids.filter_map(|id| self.tasks.get(id).map(|task| &**task))
    }

    /// Those whose containers the caller sees. The agents of all nodes ask at once, so none goes through all tasks.
    pub fn tasks_seen<'a>(&'a self, rights: &Rights) -> impl Iterator<Item = &'a Task> + use<'a> {
        let of_node = rights.only_node().map(|id| self.tasks_on(id));
        let all = (!rights.is_local).then(|| self.tasks.values().map(|task| &**task));
        of_node.into_iter().flatten().chain(all.into_iter().flatten())
    }

    pub fn revision(&self, service_id: &str, number: u32) -> Option<&TaskSpec> {
        self.revisions.get(service_id)?.get(&number)
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::ServiceRevisions;

    use super::*;

    #[test]
    fn revisions_stay_until_the_last_task_of_a_removed_service_is_gone() {
        let mut objects = Objects::default();
        let tasks = [(1, TaskSpec::default())].into();
        objects.apply(WatchResponse {
            services: vec![Service { id: "s".into(), ..Default::default() }],
            revisions: vec![ServiceRevisions { service_id: "s".into(), tasks }],
            tasks: vec![Task { id: "t".into(), service_id: "s".into(), ..Default::default() }],
            ..Default::default()
        });
        objects.apply(WatchResponse { services_gone: vec!["s".into()], ..Default::default() });
        assert_eq!(objects.tasks_of("s").count(), 1);
        assert!(objects.revision("s", 1).is_some());
        objects.apply(WatchResponse { tasks_gone: vec!["t".into()], ..Default::default() });
        assert!(objects.revisions.is_empty() && objects.tasks_by_service.is_empty());
    }

    #[test]
    fn a_task_is_found_on_its_node_from_its_assignment_until_it_is_gone() {
        let mut objects = Objects::default();
        let of_node = Rights { is_local: true, node_id: Some("n".into()), ..Rights::OF_USERS };
        for (node_id, seen) in [("", 0), ("n", 1), ("n", 1)] {
            let task = Task { id: "t".into(), node_id: node_id.into(), ..Default::default() };
            objects.apply(WatchResponse { tasks: vec![task], ..Default::default() });
            assert_eq!(objects.tasks_seen(&of_node).count(), seen);
            assert_eq!(objects.tasks_seen(&Rights::OF_USERS).count(), 1);
        }
        objects.apply(WatchResponse { tasks_gone: vec!["t".into()], ..Default::default() });
        assert!(objects.tasks_by_node.is_empty());
    }
}
