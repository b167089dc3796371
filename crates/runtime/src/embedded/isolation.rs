//! Finds the node's resources for the isolation that a container requests: the program of its runtime, and the host's IDs
//! for its user namespace. A container that cannot have them is refused, and never runs with less isolation.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use crate::embedded::EmbeddedConfig;
use crate::embedded::entry::ContainerEntry;
use crate::error::{Result, RuntimeError};
use crate::shim::apparmor;
use crate::shim::files::IsolationRecord;
use crate::shim::userns::IDS_PER_CONTAINER;
use crate::spec::{ContainerSpec, InvalidSpec};

const TOOLBOX_TRACEABLE: &str = "the task has SYS_PTRACE and no AppArmor profile, so it could reach the node's files \
                         through a toolbox; use `exec` without `--toolbox`, or drop the capability";
const TOOLBOX_OUTSIDE_SANDBOX: &str = "the task runs in a runsc sandbox, and a toolbox would be outside it; use `exec` without `--toolbox`";

/// Returns the isolation of a new container. `existing` are the node's other containers.
pub fn resolve<'a>(
    config: &EmbeddedConfig,
    spec: &ContainerSpec,
    existing: impl Iterator<Item = &'a Arc<ContainerEntry>>,
) -> Result<IsolationRecord> {
    let refused = |reason| RuntimeError::Refused { id: spec.id.clone(), action: "create", reason };
    let find_runtime = |name: &String| {
        config
            .oci_runtime(name)
            .cloned()
            .ok_or_else(|| refused(format!("this node has no runtime {name}")))
    };
    let command = spec.options.runtime.as_ref().map(find_runtime).transpose()?;
    if !spec.options.user_namespace {
        return Ok(IsolationRecord { command, first_host_id: None });
    }
    // An exited container has no processes, and its files on disk do not have the host's IDs.
    let live = existing.filter(|entry| entry.exit_status().is_none());
    let used: BTreeSet<u32> = live.filter_map(|entry| entry.isolation.first_host_id).collect();
    let first = id_blocks(&config.userns_range).find(|first| !used.contains(first)).ok_or_else(|| {
        refused("all IDs for user namespaces are in use; start the worker with a larger --userns-range".to_owned())
    })?;
    Ok(IsolationRecord { command, first_host_id: Some(first) })
}

/// Returns the first ID of each aligned block that lies within `range`.
fn id_blocks(range: &Range<u32>) -> impl Iterator<Item = u32> {
    (range.start.div_ceil(IDS_PER_CONTAINER)..range.end / IDS_PER_CONTAINER)
        .map(|block| block * IDS_PER_CONTAINER)
}

/// Rejects a toolbox (a debug container that joins another container's namespaces) that would weaken the isolation of
/// its target.
pub fn check_toolbox<'a>(
    spec: &ContainerSpec,
    mut existing: impl Iterator<Item = &'a Arc<ContainerEntry>>,
) -> std::result::Result<(), InvalidSpec> {
    let Some(pid) = spec.options.join_namespaces_of else { return Ok(()) };
    let target = existing
        .find(|entry| entry.to_observed().is_some_and(|observed| observed.pid == Some(pid)));
    let Some(target) = target else { return Ok(()) };
    if target.isolation.is_sandbox() {
        return Err(InvalidSpec::new("options.beside", TOOLBOX_OUTSIDE_SANDBOX));
    }
    // While it starts, a toolbox still has the node's root directory, so tracing it would expose the node's files.
    if apparmor::can_trace_toolbox(
        &target.spec.options,
        apparmor::select_profile(&spec.options).as_deref(),
    ) {
        return Err(InvalidSpec::new("options.beside", TOOLBOX_TRACEABLE));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_aligned_and_stay_within_the_range() {
        let blocks = |range| id_blocks(&range).collect::<Vec<_>>();
        assert_eq!(blocks(100_000..300_000), [131_072, 196_608]);
        assert_eq!(blocks(65_536..131_072), [65_536]);
        assert_eq!(blocks(100_000..165_536), [0; 0]);
    }
}
