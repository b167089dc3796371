//! Secrets and configs that the tasks of a node use.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::secrets::template::{self, TemplateReader};
use cluster_model::secrets::{Content, FileUse};
use cluster_model::{Node, NodeId, State, Task, TaskId};

/// A file, its version, and the task that it was made for, if it is a template.
pub type FileKey = (u64, u32, Option<TaskId>);

/// What a worker needs for the tasks that were sent to it, without the contents that it has already. Not for other
/// tasks in the state: the worker forgets what no assignment names.
pub fn of_tasks(
    state: &State,
    node: NodeId,
    assigned: impl Iterator<Item = TaskId>,
    known: &BTreeSet<FileKey>,
) -> BTreeMap<FileKey, Option<Content>> {
    // Asked at every change of a node's tasks.
    let (true, Some(node)) = (state.files().next().is_some(), state.node(node)) else {
        return BTreeMap::new();
    };
    let tasks = assigned.filter_map(|id| state.task(id));
    tasks.flat_map(|task| of_task(state, node, task, known)).collect()
}

fn of_task<'a>(
    state: &'a State,
    node: &'a Node,
    task: &'a Task,
    known: &'a BTreeSet<FileKey>,
) -> impl Iterator<Item = (FileKey, Option<Content>)> + 'a {
    let service = state.service(task.service);
    let spec = service.and_then(|service| service.task_spec(task.revision));
    let used = spec.map_or(&[][..], |spec| &spec.container.options.files);
    used.iter().filter_map(move |using: &FileUse| {
        let file = state.file(using.kind, &using.name).filter(|file| file.id == using.file)?;
        let key = (using.file, using.version, file.template.then_some(task.id));
        if known.contains(&key) {
            return Some((key, None));
        }
        let content = file.contents.get(&using.version)?;
        if !file.template {
            return Some((key, Some(content.clone())));
        }
        let reader = TemplateReader { state, service: service?, task, node };
        Some((key, Some(Content::new(template::fill(content.expose(), reader)?))))
    })
}
