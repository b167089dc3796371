//! Cancels a restore, if the part (a node-local instance of a volume) can keep its previous data.
//!
//! *Set-aside* data was replaced earlier, and is kept for a limited time.

use super::part_precondition_error;
use crate::apply::ApplyContext;
use crate::command::ApplyError;
use crate::volume::Part;
use crate::volume::change::PartAtEpoch;
use crate::volume::restore::PartRestore;

impl ApplyContext<'_> {
    pub(super) fn cancel_restore(
        &mut self,
        at: &PartAtEpoch,
        operation_id: u64,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let (_, part) = self.current_part(at)?;
        let restore = part.restore.as_ref().filter(|restore| restore.operation_id == operation_id);
        let restore = restore
            .ok_or_else(|| part_precondition_error(at, "has changed meanwhile; try again"))?;
        if let Some(reason) = cancel_blocker(at, part, restore) {
            return Err(part_precondition_error(at, &reason));
        }
        self.abort_restore(at, "it was cancelled", at_ms);
        self.record_volume_note(&at.volume, &format!("the restore of {at} was cancelled"), at_ms);
        Ok(())
    }
}

/// Returns the reason why the restore cannot be cancelled, phrased to follow the part's name.
fn cancel_blocker(at: &PartAtEpoch, part: &Part, restore: &PartRestore) -> Option<String> {
    // A lost part (one whose node was removed) blocks its tasks even without a restore, so cancelling the restore
    // cannot start the tasks on empty data.
    if part.lost {
        return None;
    }
    if part.epoch == 0 {
        let volume = &at.volume;
        return Some(format!("has no data yet; `clusterctl volume rm {volume}` ends its restore"));
    }
    if restore.has_no_other_data && restore.dump.failed_loads == 0 {
        // `volume reset` would also delete the set-aside data, so it is suggested only if there is none.
        let remedy = match part.set_aside.last() {
            Some(aside) => format!(
                "`clusterctl volume restore {at}~{}` restores the newest set-aside data",
                aside.number
            ),
            None => format!(
                "restore another backup, or stop its tasks and run `clusterctl volume reset {at}`"
            ),
        };
        return Some(format!("would be empty without its restore; {remedy}"));
    }
    // The worker may be swapping the data right now, so no task may start until the worker has reported.
    (part.is_restored_in_place() && !restore.is_dump()).then(|| {
        "is being replaced in one step, which cannot be cancelled; afterwards, restore the set-aside data"
            .to_owned()
    })
}
