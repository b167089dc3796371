//! Removes set-aside data (data that a restore or takeover replaced) before it expires, to free its space.

use super::part_not_now;
use crate::ClusterVersion;
use crate::apply::ApplyContext;
use crate::command::ApplyError;
use crate::volume::change::PartAt;
use crate::volume::restore::{PartRestore, RestoreOrigin};

/// Maximum number of removals that a part (a node-local instance of a volume) records. A worker that missed an older
/// removal deletes that data when it is 7 days old.
const MAX_REMOVED_ASIDES: usize = 32;

impl ApplyContext<'_> {
    pub(super) fn remove_aside(
        &mut self,
        at: &PartAt,
        number: u64,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let (_, part) = self.part_at_epoch(at)?;
        let name = format!("{at}~{number}");
        let Some(aside) = part.asides.iter().find(|aside| aside.number == number) else {
            return Err(ApplyError::NotFound { kind: "set-aside data".to_owned(), id: name });
        };
        // With `--as`, the restore belongs to another volume.
        let parts = self.state.volumes().flat_map(|(_, volume)| volume.parts.values());
        if parts
            .filter_map(|part| part.restore.as_ref())
            .any(|restore| reads_aside(restore, at, number))
        {
            return Err(part_not_now(at, &format!("needs {name} for a restore; wait for its end")));
        }
        let node = self.state.node(aside.node);
        if let Some(node) = node.filter(|node| !node.supports(ClusterVersion::V0_4)) {
            return Err(ApplyError::NotNow(format!("upgrade the worker of {} first", node.name)));
        }
        self.change_part(&at.volume, at.part, at_ms, |_, part| {
            part.asides.retain(|aside| aside.number != number);
            part.removed_asides.push(number);
            if part.removed_asides.len() > MAX_REMOVED_ASIDES {
                part.removed_asides.remove(0);
            }
        });
        self.record_volume_note(&at.volume, &format!("{name} was removed"), at_ms);
        Ok(())
    }
}

fn reads_aside(restore: &PartRestore, at: &PartAt, aside: u64) -> bool {
    let RestoreOrigin::Aside { copies, number } = &restore.origin else { return false };
    *number == aside && copies.iter().any(|copy| copy.volume == at.volume)
}
