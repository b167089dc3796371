//! Collects the secrets and configs that the tasks of a node use.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::secrets::template::{self, TemplateContext};
use cluster_model::secrets::{FileContent, FileReference};
use cluster_model::{Node, NodeId, State, Task, TaskId};

/// A file id, its version and, for a template, the task that it was rendered for.
pub type FileKey = (u64, u32, Option<TaskId>);

/// Returns the files that the assigned tasks need, with `None` as the content of files that the worker already has.
/// Tasks that were not sent to the worker yet are left out, because it discards files that no assignment refers to.
pub fn files_for_tasks(
    state: &State,
    node: NodeId,
    assigned: impl Iterator<Item = TaskId>,
    already_sent: &BTreeSet<FileKey>,
) -> BTreeMap<FileKey, Option<FileContent>> {
    // Return early if there are no files, because this runs on every change of a node's tasks.
    let (true, Some(node)) = (state.files().next().is_some(), state.node(node)) else {
        return BTreeMap::new();
    };
    let tasks = assigned.filter_map(|id| state.task(id));
    tasks.flat_map(|task| files_for_task(state, node, task, already_sent)).collect()
}

fn files_for_task<'a>(
    state: &'a State,
    node: &'a Node,
    task: &'a Task,
    already_sent: &'a BTreeSet<FileKey>,
) -> impl Iterator<Item = (FileKey, Option<FileContent>)> + 'a {
    let service = state.service(task.service);
    let spec = service.and_then(|service| service.task_spec(task.revision));
    let references = spec.map_or(&[][..], |spec| &spec.container.options.files);
    references.iter().filter_map(move |reference: &FileReference| {
        let file =
            state.file(reference.kind, &reference.name).filter(|file| file.id == reference.file)?;
        let key = (reference.file, reference.version, file.template.then_some(task.id));
        if already_sent.contains(&key) {
            return Some((key, None));
        }
        let content = file.contents.get(&reference.version)?;
        if !file.template {
            return Some((key, Some(content.clone())));
        }
        let context = TemplateContext { state, service: service?, task, node };
        Some((key, Some(FileContent::new(template::render(content.expose(), context)?))))
    })
}
