//! A service starts after its dependencies, and stops before them.

use std::collections::{BTreeMap, BTreeSet};

use super::StackService;
use crate::Problem;

/// The label of a service that lists the services it depends on, by their names and separated by commas.
pub const DEPENDS_ON_LABEL: &str = "cluster.depends-on";
/// The longest value of a label that managers accept.
const LABEL_BYTES_MAX: usize = 4096;

/// Keeps the file's order otherwise.
pub fn by_dependency(members: Vec<StackService>) -> Result<Vec<StackService>, Problem> {
    let mut waiting = members;
    let mut ordered: Vec<StackService> = Vec::with_capacity(waiting.len());
    while !waiting.is_empty() {
        let is_ready = |member: &StackService| {
            member
                .after
                .iter()
                .all(|dependency| ordered.iter().any(|done| done.key == dependency.on))
        };
        let Some(next) = waiting.iter().position(is_ready) else {
            let circle: Vec<&str> = waiting.iter().map(|member| member.key.as_str()).collect();
            let problem =
                format!("services depend on each other in a circle: {}", circle.join(", "));
            return Err(Problem::new(waiting[0].place.clone(), problem));
        };
        ordered.push(waiting.remove(next));
    }
    Ok(ordered)
}

/// Records the dependencies in labels, because `stack rm` has no file. `ordered` is the result of [`by_dependency`].
///
/// A job gets no label, because any change of its spec may run it again. Its dependencies count for its dependents.
pub fn label_dependencies(ordered: &mut [StackService]) {
    // The names that a dependency on each key stands for.
    let mut resolved: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for member in ordered {
        let direct = member.after.iter().filter_map(|dependency| resolved.get(&dependency.on));
        let names: BTreeSet<String> = direct.flatten().cloned().collect();
        if member.is_job() {
            resolved.insert(member.key.clone(), names);
            continue;
        }
        resolved.insert(member.key.clone(), BTreeSet::from([member.spec.name.clone()]));
        let value = Vec::from_iter(names).join(",");
        if !value.is_empty() && value.len() <= LABEL_BYTES_MAX {
            member.spec.labels.insert(DEPENDS_ON_LABEL.to_owned(), value);
        }
    }
}

/// Divides items into groups that stop one after another, dependents first. The items of one group can stop concurrently.
pub fn stop_groups<T>(mut remaining: Vec<&T>, depends_on: impl Fn(&T, &T) -> bool) -> Vec<Vec<&T>> {
    let mut groups = Vec::new();
    while !remaining.is_empty() {
        let (needed, free): (Vec<&T>, Vec<&T>) = remaining
            .iter()
            .copied()
            .partition(|item| remaining.iter().any(|other| depends_on(other, item)));
        if free.is_empty() {
            // The dependencies form a cycle, so the rest has no order.
            groups.push(needed);
            break;
        }
        groups.push(free);
        remaining = needed;
    }
    groups
}
