//! Orders services by dependency: a service starts after its dependencies, and stops before them.

use std::collections::{BTreeMap, BTreeSet};

use super::StackService;
use crate::ComposeError;

/// The service label that lists the names of the service's dependencies, separated by commas.
pub const DEPENDS_ON_LABEL: &str = "cluster.depends-on";
/// Maximum size of a label value that managers accept.
const MAX_LABEL_BYTES: usize = 4096;

/// Sorts the services topologically. Independent services keep the order of the file.
pub fn sort_by_dependency(members: Vec<StackService>) -> Result<Vec<StackService>, ComposeError> {
    let mut dependents: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for (position, member) in members.iter().enumerate() {
        for dependency in &member.dependencies {
            dependents.entry(dependency.service.clone()).or_default().push(position);
        }
    }
    let mut unmet_counts: Vec<usize> =
        members.iter().map(|member| member.dependencies.len()).collect();
    let mut ready: BTreeSet<usize> =
        (0..unmet_counts.len()).filter(|index| unmet_counts[*index] == 0).collect();
    let mut waiting: Vec<Option<StackService>> = members.into_iter().map(Some).collect();
    let mut ordered = Vec::with_capacity(waiting.len());
    while let Some(member) = ready.pop_first().and_then(|position| waiting[position].take()) {
        for dependent in dependents.remove(&member.key).unwrap_or_default() {
            unmet_counts[dependent] -= 1;
            ready.extend((unmet_counts[dependent] == 0).then_some(dependent));
        }
        ordered.push(member);
    }
    let Some(first) = waiting.iter().flatten().next() else { return Ok(ordered) };
    let cycle: Vec<&str> = waiting.iter().flatten().map(|member| member.key.as_str()).collect();
    let message = format!("services depend on each other in a circle: {}", cycle.join(", "));
    Err(ComposeError::new(first.location.clone(), message))
}

/// Records each service's dependencies in a label. `stack rm` needs them to stop the services in order, but has no
/// Compose file. `ordered` is the result of [`sort_by_dependency`].
///
/// A job gets no label, because any change of its spec may run it again. A service that depends on a job lists the
/// job's dependencies instead.
pub fn label_dependencies(ordered: &mut [StackService]) {
    // Maps each service key to the names that its dependents list: its own name or, for a job, its dependencies.
    let mut names_by_key: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for member in ordered {
        let direct = member
            .dependencies
            .iter()
            .filter_map(|dependency| names_by_key.get(&dependency.service));
        let names: BTreeSet<String> = direct.flatten().cloned().collect();
        if member.is_job() {
            names_by_key.insert(member.key.clone(), names);
            continue;
        }
        names_by_key.insert(member.key.clone(), BTreeSet::from([member.spec.name.clone()]));
        let value = Vec::from_iter(names).join(",");
        if !value.is_empty() && value.len() <= MAX_LABEL_BYTES {
            member.spec.labels.insert(DEPENDS_ON_LABEL.to_owned(), value);
        }
    }
}

/// Divides items into groups that stop one after another, dependents first. The items of one group can stop
/// concurrently.
pub fn group_by_stop_order<'a: 'b, 'b, T>(
    mut remaining: Vec<&'a T>,
    name: impl Fn(&'b T) -> &'b str,
    dependencies: impl Fn(&'b T) -> Vec<&'b str>,
) -> Vec<Vec<&'a T>> {
    let mut groups = Vec::new();
    while !remaining.is_empty() {
        let depended_on: BTreeSet<&str> =
            remaining.iter().flat_map(|&item| dependencies(item)).collect();
        let (still_needed, stoppable): (Vec<&T>, Vec<&T>) =
            remaining.into_iter().partition(|&item| depended_on.contains(name(item)));
        if stoppable.is_empty() {
            // The dependencies form a cycle, so the remaining items stop together.
            groups.push(still_needed);
            break;
        }
        groups.push(stoppable);
        remaining = still_needed;
    }
    groups
}
