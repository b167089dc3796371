//! Admits the restore of a backup set, or of data that was set aside in one step.

use cluster_model::volume::change::{DataChange, Earlier};
use cluster_model::volume::protection::Form;
use cluster_model::{NodeId, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::restore_volume_request::Source;
use cluster_wire::Failure;

use super::backups::{beside_others, earlier};
use super::{btrfs, part_at};

/// Returns the name of the part that the request names first, and the change that restores it with its partners.
pub(super) fn restore(
    state: &State,
    request: &pb::RestoreVolumeRequest,
    node: Option<NodeId>,
    ticket: u64,
) -> Result<(String, DataChange), Failure> {
    let partners = request.partners.iter().map(|member| pb::RestoreVolumeRequest {
        volume: member.volume.clone(),
        part: member.part.clone(),
        source: Some(
            member.backup.clone().map_or(Source::SetAside(member.set_aside), Source::Backup),
        ),
        ..Default::default()
    });
    let (first, _) = part_at(state, &request.volume, &request.part)?;
    let new_home = beside_others(state, &first);
    let mut parts = Vec::new();
    for member in std::iter::once(request.clone()).chain(partners) {
        let from = earlier(state, &member)?;
        let is_files = matches!(&from, Earlier::Backup { command, .. } if command.is_empty());
        let is_aside = matches!(from, Earlier::Aside(_));
        if !(is_files || is_aside) || !member.as_volume.is_empty() {
            let problem = "only backups of files and set-aside data are restored as a set, and only \
                           into their own volumes; leave it out";
            return Err(Failure::invalid_field("partners", problem));
        }
        let (at, part) = part_at(state, &member.volume, &member.part)?;
        let form = state.volume(&at.volume).and_then(|volume| volume.next_form(part));
        if let Some(node) = node.filter(|_| form == Some(Form::Btrfs)) {
            btrfs::admit_on(state, &at.volume, node)?;
        }
        // Members whose home is away must all go to the same node.
        let elsewhere = || new_home.or_else(|| beside_others(state, &at));
        let node = if state.is_away(part) { node.or_else(elsewhere) } else { node };
        parts.push((at, from, node));
    }
    let home_is_off = request.home_is_off;
    Ok((first.to_string(), DataChange::RestoreSet { parts, home_is_off, ticket }))
}
