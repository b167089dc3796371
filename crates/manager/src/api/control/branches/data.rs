//! Chooses the backups, the sizes and the node for the data of a new branch.

use std::sync::Arc;

use cluster_model::branch::{
    self, BranchPolicy, BranchRestore, DataCopy, DataRule, EMPTY_VOLUME_BYTES, NewBranchVolume,
};
use cluster_model::constraint::Constraint;
use cluster_model::rights::Rights;
use cluster_model::spec::stack_label;
use cluster_model::volume::backups::{BackupMethod, BackupRecord};
use cluster_model::volume::{PartName, PartScope, Volume, VolumeSpec};
use cluster_model::{ClusterVersion, Node, NodeId, State, fit};
use cluster_pb::control::v1 as pb;
use cluster_wire::{ApiError, Code};

use crate::api::control::changes::Purpose;
use crate::api::control::volumes::backups::list_backups;
use crate::context::ManagerContext;
use crate::ids::random_id;

/// Free space in addition to twice the backup's size, because a mask rewrites rows.
const HEADROOM_BYTES: u64 = 256 << 20;
/// The assumed ratio of a database's files to its dump, which has no indexes and may be compressed.
const DUMP_EXPANSION: u64 = 10;

/// A volume of the branch that gets a copy of data.
struct PlannedCopy<'a> {
    name: String,
    requested_bytes: u64,
    rule: &'a DataRule,
    source: &'a Volume,
    part: PartName,
    backup: BackupRecord,
}

/// Returns the volumes of the request that do not exist yet, and warnings for the caller.
pub async fn new_volumes(
    context: &ManagerContext,
    state: &State,
    policy: &BranchPolicy,
    request: &pb::DeployBranchRequest,
    purpose: Purpose,
) -> Result<(Vec<NewBranchVolume>, Vec<String>), ApiError> {
    let stack = branch::stack_name(&request.origin, &request.name);
    let spec = |part: PartName, size_bytes: u64| VolumeSpec {
        labels: branch::labels(&request.origin, &request.name),
        per: (part == PartName::All).then_some(PartScope::All),
        size_bytes,
        ..VolumeSpec::default()
    };
    let (mut volumes, mut copies, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
    for (key, &requested_bytes) in &request.volumes {
        let rule = policy.data.get(key);
        let rule = rule.ok_or_else(|| {
            ApiError::invalid_field("volumes", "names a key that the policy's `data` lacks")
        })?;
        let name = format!("{stack}_{key}");
        if let Some((_, recorded)) = state.branch_of_volume(&name) {
            let mut parts = state.volume(&name).into_iter().flat_map(|own| own.parts.values());
            if parts.any(|part| state.is_home_down(part)) {
                warnings.push(format!(
                    "the node of volume {name} is down; --reset-data copies the data to another one"
                ));
            } else if recorded.copy.is_none() && context.rights.may_copy(state, &rule.volume) {
                warnings.push(format!(
                    "volume {name} has no data of {}; --reset-data copies it",
                    rule.volume
                ));
            }
            continue;
        }
        let source = state.volume(&rule.volume);
        let is_shared = source.is_some_and(|source| source.spec.per == Some(PartScope::All));
        let part = if is_shared { PartName::All } else { PartName::Slot(1) };
        if !context.rights.may_copy(state, &rule.volume) {
            warnings.push(format!(
                "volume {name} starts empty, because the user lacks `--allow copy={}`",
                rule.volume
            ));
            let size_bytes =
                if requested_bytes == 0 { EMPTY_VOLUME_BYTES } else { requested_bytes };
            volumes.push(NewBranchVolume { name, spec: spec(part, size_bytes), restore: None });
            continue;
        }
        let backup = source.and_then(|source| source.parts.get(&part)?.backups.last.clone());
        let (source, backup) = source.zip(backup).ok_or_else(|| no_backup_error(&rule.volume))?;
        copies.push(PlannedCopy { name, requested_bytes, rule, source, part, backup });
    }
    if purpose == Purpose::Proposal {
        Box::pin(choose_complete_sets(context, &mut copies)).await?;
    }
    if copies.is_empty() {
        return Ok((volumes, warnings));
    }
    let size = |copy: &PlannedCopy<'_>| {
        if copy.requested_bytes == 0 { copy.default_bytes() } else { copy.requested_bytes }
    };
    let node = choose_node(state, request, copies.iter().map(|copy| u128::from(size(copy))).sum())?;
    for copy in copies {
        let restore = BranchRestore {
            restore_command: copy.restore_command()?,
            copy: DataCopy {
                rule: copy.rule.clone(),
                granted_bytes: copy.default_bytes(),
                backup: copy.backup.clone(),
            },
            part: copy.part,
            node,
            operation_id: random_id(),
        };
        volumes.push(NewBranchVolume {
            spec: spec(copy.part, size(&copy)),
            name: copy.name,
            restore: Some(restore),
        });
    }
    Ok((volumes, warnings))
}

fn no_backup_error(volume: &str) -> ApiError {
    let message = format!(
        "volume {volume} has no backup to copy; `clusterctl volume backup {volume}` makes one"
    );
    ApiError::new(Code::NotNow, message)
}

impl PlannedCopy<'_> {
    fn default_bytes(&self) -> u64 {
        let (bytes, original) = (self.backup.bytes, self.source.spec.size_bytes);
        let is_size_known = self.backup.method != BackupMethod::Dump && bytes > 0;
        let estimate = match is_size_known {
            true => bytes.saturating_mul(2).saturating_add(HEADROOM_BYTES),
            false if original > 0 => original,
            false => bytes.saturating_mul(DUMP_EXPANSION).saturating_add(EMPTY_VOLUME_BYTES),
        };
        let estimate = estimate.next_multiple_of(1 << 20);
        if original > 0 { estimate.min(original) } else { estimate }
    }

    fn restore_command(&self) -> Result<String, ApiError> {
        let command = &self.source.spec.protection.restore_command;
        match self.backup.method {
            BackupMethod::Dump if command.is_empty() => {
                let message = format!(
                    "the backups of {} are dumps, but it has no `restore-command`",
                    self.rule.volume
                );
                Err(ApiError::new(Code::NotNow, message))
            }
            BackupMethod::Dump => Ok(command.clone()),
            _ => Ok(String::new()),
        }
    }
}

/// Replaces each backup by the newest one whose set has all its members among the copied volumes. Reading the repositories
/// takes seconds, so it is skipped if the newest backups have the same time.
async fn choose_complete_sets(
    context: &ManagerContext,
    copies: &mut [PlannedCopy<'_>],
) -> Result<(), ApiError> {
    if copies.windows(2).all(|pair| pair[0].backup.at_ms == pair[1].backup.at_ms) {
        return Ok(());
    }
    // The caller may copy these backups without a right to the volumes.
    let context = context.for_user(&context.user, Arc::new(Rights::ADMIN));
    let lists = copies.iter().map(|copy| {
        list_backups(
            &context,
            pb::ListBackupsRequest {
                volume: copy.rule.volume.clone(),
                part: copy.part.to_string(),
            },
        )
    });
    let lists = futures::future::try_join_all(lists).await?;
    for (copy, list) in copies.iter_mut().zip(&lists) {
        copy.backup =
            newest_complete(list, &lists).ok_or_else(|| no_backup_error(&copy.rule.volume))?;
    }
    Ok(())
}

fn newest_complete(
    own: &pb::ListBackupsResponse,
    all: &[pb::ListBackupsResponse],
) -> Option<BackupRecord> {
    own.backups.iter().rev().filter(|backup| !own.foreign_ids.contains(&backup.id)).find_map(
        |backup| {
            let mut members = all.iter().filter(|list| backup.set.contains(&list.part));
            let is_complete = members.all(|list| {
                list.backups
                    .iter()
                    .any(|other| (other.at_ms, &other.set) == (backup.at_ms, &backup.set))
            });
            let method = backup.method.parse().ok().filter(|_| is_complete)?;
            Some(BackupRecord {
                id: backup.id.clone(),
                at_ms: backup.at_ms,
                bytes: backup.bytes,
                method,
            })
        },
    )
}

/// Chooses one node for all copies, because a task may mount several. It prefers a node without data of the origin.
fn choose_node(
    state: &State,
    request: &pb::DeployBranchRequest,
    bytes: u128,
) -> Result<NodeId, ApiError> {
    let constraints = request.constraints.iter().map(|text| text.parse::<Constraint>());
    let constraints: Vec<_> = constraints
        .collect::<Result<_, _>>()
        .map_err(|error| ApiError::invalid_field("constraints", error))?;
    let nodes = state.nodes().filter(|node| {
        fit::node_state_obstacle(node).is_none()
            && node.supports(ClusterVersion::V0_5)
            && constraints.iter().all(|constraint| constraint.matches_node(node))
    });
    let origin_volumes = state
        .volumes()
        .filter(|(_, volume)| stack_label(&volume.spec.labels) == Some(&request.origin));
    let origin_parts = Vec::from_iter(origin_volumes.flat_map(|(_, volume)| volume.parts.values()));
    let free = |node: &Node| state.free_volume_bytes(node).unwrap_or(u128::MAX);
    let best = nodes.max_by_key(|node| {
        let is_home = origin_parts.iter().any(|part| part.home == node.id);
        let has_copy =
            origin_parts.iter().any(|part| part.replicas().any(|copy| copy.node == node.id));
        (
            free(node) >= bytes,
            free(node) >= bytes && !is_home,
            free(node) >= bytes && !has_copy,
            free(node),
        )
    });
    let message = match best {
        Some(node) if free(node) >= bytes => return Ok(node.id),
        Some(node) => format!(
            "the branch's data needs {} MiB, but no node has more than {} MiB for volumes",
            bytes >> 20,
            free(node) >> 20
        ),
        None => "no ready worker of this release meets the constraints of the services with data"
            .to_owned(),
    };
    Err(ApiError::new(Code::NotNow, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_sets_are_skipped() {
        let list = |part: &str, times: &[u64]| pb::ListBackupsResponse {
            part: part.to_owned(),
            backups: Vec::from_iter(times.iter().map(|&at_ms| pb::Backup {
                id: format!("{part}@{at_ms}"),
                at_ms,
                method: "snapshot".to_owned(),
                set: vec!["db/1".to_owned(), "wal/1".to_owned()],
                ..Default::default()
            })),
            ..Default::default()
        };
        let lists = [list("db/1", &[1, 2, 3]), list("wal/1", &[1, 2])];
        assert_eq!(newest_complete(&lists[0], &lists).unwrap().id, "db/1@2");
        assert_eq!(newest_complete(&lists[1], &lists).unwrap().id, "wal/1@2");
        assert_eq!(newest_complete(&lists[0], &lists[..1]).unwrap().id, "db/1@3");
    }
}
