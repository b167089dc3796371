//! Finds names such as `db.shop` for services of other stacks. Workers that do not know such a stack send the name to
//! public DNS, where it may belong to a stranger.

use std::collections::BTreeSet;

use cluster_compose::stack::Stack;

use super::present::{Present, name_of, stack_of};

/// Suggests the full name for each short one in a variable or a command. Only deployed services are recognized, because
/// any other name may be a real domain.
pub fn notices(stack: &Stack, present: &Present) -> Vec<String> {
    let others = present.services.iter().filter_map(|service| {
        let other = stack_of(service).filter(|other| *other != stack.name)?;
        Some((name_of(service).strip_prefix(other)?.strip_prefix('_')?, other))
    });
    let others: BTreeSet<(&str, &str)> = others.collect();
    let is_short_name = |word: &&str| {
        word.trim_start_matches("tasks.").split_once('.').is_some_and(|name| others.contains(&name))
    };
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c);
    let containers =
        stack.services.iter().flat_map(|it| &it.spec.task).flat_map(|it| &it.container);
    let texts = containers.flat_map(|it| it.env.iter().chain(&it.entrypoint).chain(&it.args));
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
