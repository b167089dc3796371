//! Decides which stack an object belongs to, and which names a stack may take.

use std::collections::BTreeMap;

use crate::spec::stack_label;
use crate::state::State;

/// Whether an object belongs to `stack`. `labels` is `None` if the object does not exist yet. Its name then decides,
/// because no other deployer can take that name.
pub(crate) fn belongs_to(
    state: &State,
    stack: Option<&str>,
    name: &str,
    labels: Option<&BTreeMap<String, String>>,
) -> bool {
    stack.is_some_and(|stack| match labels {
        Some(labels) => stack_label(labels) == Some(stack),
        None => has_prefix(name, stack) && longer_stack(state, stack, name).is_none(),
    })
}

pub(crate) fn has_prefix(name: &str, stack: &str) -> bool {
    name.strip_prefix(stack).is_some_and(|rest| rest.starts_with('_'))
}

/// Returns another stack that has a claim to `name`: `shop_eu_db` fits both `shop` and `shop_eu`.
pub(super) fn longer_stack<'a>(state: &State, stack: &str, name: &'a str) -> Option<&'a str> {
    let prefixes = name.match_indices('_').map(|(end, _)| &name[..end]);
    prefixes
        .filter(|prefix| prefix.len() > stack.len())
        .find(|prefix| is_stack_taken(state, prefix))
}

/// Whether a stack has an object or a record, or is granted to a user.
pub(crate) fn is_stack_taken(state: &State, stack: &str) -> bool {
    let mut labels = (state.services().map(|service| &service.spec.labels))
        .chain(state.queue().map(|queued| &queued.change.spec().labels))
        .chain(state.networks().map(|network| &network.spec.labels))
        .chain(state.files().map(|(_, _, file)| &file.labels))
        .chain(state.volumes().map(|(_, volume)| &volume.spec.labels));
    let mut rights = state.users().map(|(_, user)| user.rights());
    rights.any(|rights| rights.stacks.contains(stack) || rights.branches_of.contains(stack))
        || state.branch(stack).is_some()
        || state.branch_policy(stack).is_some()
        || state.required_isolation(stack).is_some()
        || labels.any(|labels| stack_label(labels) == Some(stack))
}
