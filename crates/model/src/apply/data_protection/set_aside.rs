//! Removes set-aside data (data that a restore or takeover replaced) before it expires, to free its space.

use super::part_precondition_error;
use crate::ClusterVersion;
use crate::apply::ApplyContext;
use crate::command::ApplyError;
use crate::volume::change::PartAtEpoch;
use crate::volume::restore::{PartRestore, RestoreOrigin};

/// Maximum number of removals of set-aside data that are recorded in a part (a node-local instance of a volume). If a
/// removal drops off this list before the worker has seen it, the worker still deletes the data when it is 7 days old.
const MAX_REMOVED_ASIDES: usize = 32;

impl ApplyContext<'_> {
    pub(super) fn remove_aside(
        &mut self,
        at: &PartAtEpoch,
        number: u64,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let (_, part) = self.current_part(at)?;
        let name = format!("{at}~{number}");
        let Some(aside) = part.set_aside.iter().find(|aside| aside.number == number) else {
            return Err(ApplyError::NotFound { kind: "set-aside data".to_owned(), id: name });
        };
        // All volumes are searched, because `volume restore --as` restores this data into another volume.
        let parts = self.state.volumes().flat_map(|(_, volume)| volume.parts.values());
        if parts
            .filter_map(|part| part.restore.as_ref())
            .any(|restore| reads_aside(restore, at, number))
        {
            return Err(part_precondition_error(
                at,
                &format!("needs {name} for a restore; wait for its end"),
            ));
        }
        let node = self.state.node(aside.node);
        if let Some(node) = node.filter(|node| !node.supports(ClusterVersion::V0_4)) {
            return Err(ApplyError::NotNow(format!("upgrade the worker of {} first", node.name)));
        }
        self.edit_part_and_prune(&at.volume, at.part, at_ms, |_, part| {
            part.set_aside.retain(|aside| aside.number != number);
            part.removed_set_aside.push(number);
            if part.removed_set_aside.len() > MAX_REMOVED_ASIDES {
                part.removed_set_aside.remove(0);
            }
        });
        self.record_volume_note(&at.volume, &format!("{name} was removed"), at_ms);
        Ok(())
    }
}

fn reads_aside(restore: &PartRestore, at: &PartAtEpoch, aside_number: u64) -> bool {
    let RestoreOrigin::Aside { copies, number } = &restore.origin else { return false };
    *number == aside_number && copies.iter().any(|copy| copy.volume == at.volume)
}
