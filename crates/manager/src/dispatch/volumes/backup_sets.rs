//! Adds the other members of a backup set to a worker's assignments. A *backup set* consists of the parts (node-local
//! instances of volumes) that are backed up at the same point in time.

use std::cell::LazyCell;

use cluster_model::State;
use cluster_model::volume::backups::BackupRun;
use cluster_model::volume::{Part, PartName};
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::restore_part::Source;
use cluster_planner::data::backup_sets::candidates;
use cluster_planner::data::group::PartGroups;

use super::repository;

/// Returns the parts whose tasks are stopped for this backup run, or for another run of the same backup set.
pub(super) fn quiesced_parts<'a>(
    state: &'a State,
    part: &'a Part,
    run: &BackupRun,
) -> Vec<&'a Part> {
    let members =
        run.set.iter().filter_map(|member| state.volume(&member.volume)?.parts.get(&member.part));
    let is_quiesced = |part: &&Part| {
        part.backups.run.iter().any(|other| other.set == run.set && other.closes_part())
    };
    members.chain([part]).filter(is_quiesced).collect()
}

/// Adds the repositories of a task's other volumes (*partners*) to restores of the newest backup. Such restores follow
/// the loss of all hosts, which may have left the newest backup set incomplete. The worker therefore checks the
/// partners' repositories before it chooses a backup.
pub(super) fn add_partners(state: &State, restores: &mut [pb::RestorePart]) {
    let groups = LazyCell::new(|| PartGroups::from_state(state));
    for restore in restores {
        let Some(Source::Backup(backup)) = &mut restore.source else { continue };
        let Some(copy) = restore.to.as_ref().and_then(|to| to.copy.as_ref()) else { continue };
        let Ok(part) = copy.part.parse::<PartName>() else { continue };
        if !backup.id.is_empty() || !backup.command.is_empty() {
            continue;
        }
        let Some(group) = groups.group_of(&copy.volume, part) else { continue };
        for member in candidates(group, &copy.volume, part) {
            backup
                .partners
                .insert(member.to_string(), repository(state, &member.volume, member.part));
        }
    }
}
