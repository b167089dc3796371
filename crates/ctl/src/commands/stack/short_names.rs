//! Detects short names such as `db.shop` that refer to services of other stacks. A worker that does not know the other
//! stack forwards the name to public DNS, where it may belong to a third party.

use std::collections::BTreeSet;

use cluster_compose::stack::Stack;

use super::cluster_objects::{ClusterObjects, name_of, stack_of};

/// Suggests the fully qualified name for each short name in an environment variable or command. Only deployed services
/// are recognized, because any other name may be a real domain.
pub fn notices(stack: &Stack, cluster: &ClusterObjects) -> Vec<String> {
    let foreign_names = cluster.services.iter().filter_map(|service| {
        let other_stack = stack_of(service).filter(|other_stack| *other_stack != stack.name)?;
        Some((name_of(service).strip_prefix(other_stack)?.strip_prefix('_')?, other_stack))
    });
    let foreign_names: BTreeSet<(&str, &str)> = foreign_names.collect();
    let is_short_name = |word: &&str| {
        word.trim_start_matches("tasks.")
            .split_once('.')
            .is_some_and(|name| foreign_names.contains(&name))
    };
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c);
    let containers =
        stack.services.iter().flat_map(|member| &member.spec.task).flat_map(|task| &task.container);
    let texts = containers.flat_map(|container| {
        container.env.iter().chain(&container.entrypoint).chain(&container.args)
    });
    let names: BTreeSet<&str> =
        texts.flat_map(|text| text.split(is_separator)).filter(is_short_name).collect();
    let notice = |name| {
        format!(
            "notice: {name} is a service of another stack, and may be looked up in public DNS while that stack is \
             absent; write {name}.cluster.internal"
        )
    };
    names.into_iter().map(notice).collect()
}
