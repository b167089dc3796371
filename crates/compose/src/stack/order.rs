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
    let mut dependents: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (position, member) in members.iter().enumerate() {
        for dependency in &member.after {
            dependents.entry(dependency.on.clone()).or_default().push(position);
        }
    }
    let mut unmet: Vec<usize> = members.iter().map(|member| member.after.len()).collect();
    let mut ready: BTreeSet<usize> = (0..unmet.len()).filter(|at| unmet[*at] == 0).collect();
    let mut waiting: Vec<Option<StackService>> = members.into_iter().map(Some).collect();
    let mut ordered = Vec::with_capacity(waiting.len());
    while let Some(member) = ready.pop_first().and_then(|position| waiting[position].take()) {
        for dependent in dependents.remove(&member.key).unwrap_or_default() {
            unmet[dependent] -= 1;
            ready.extend((unmet[dependent] == 0).then_some(dependent));
        }
        ordered.push(member);
    }
    let Some(first) = waiting.iter().flatten().next() else { return Ok(ordered) };
    let circle: Vec<&str> = waiting.iter().flatten().map(|member| member.key.as_str()).collect();
    let problem = format!("services depend on each other in a circle: {}", circle.join(", "));
    Err(Problem::new(first.place.clone(), problem))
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
pub fn stop_groups<'a: 'b, 'b, T>(
    mut remaining: Vec<&'a T>,
    name: impl Fn(&'b T) -> &'b str,
    dependencies: impl Fn(&'b T) -> Vec<&'b str>,
) -> Vec<Vec<&'a T>> {
    let mut groups = Vec::new();
    while !remaining.is_empty() {
        let names: BTreeSet<&str> = remaining.iter().flat_map(|&item| dependencies(item)).collect();
        let (needed, free): (Vec<&T>, Vec<&T>) =
            remaining.into_iter().partition(|&item| names.contains(name(item)));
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
