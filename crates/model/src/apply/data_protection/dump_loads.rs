//! Keeps a part closed after a dump was partly loaded into it. Such a part has neither its old data nor that of the backup, so
//! clients must not reach it, and it must not be backed up.

use super::part_precondition_error;
use super::restores::record_in_place_restore;
use crate::apply::ApplyContext;
use crate::command::ApplyError;
use crate::volume::change::PartAtEpoch;
use crate::volume::restore::PartRestore;

impl ApplyContext<'_> {
    pub(super) fn begin_dump_load(
        &mut self,
        at: &PartAtEpoch,
        operation_id: u64,
    ) -> Result<(), ApplyError> {
        self.require_dump_restore(at, operation_id)?;
        self.edit_part(&at.volume, at.part, |part| {
            part.restore.iter_mut().for_each(|restore| restore.dump.may_have_begun = true);
        });
        Ok(())
    }

    /// Ends the attempt, and makes the restore one that is retried.
    pub(super) fn fail_dump_load(
        &mut self,
        at: &PartAtEpoch,
        operation_id: u64,
        error: &str,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        self.require_dump_restore(at, operation_id)?;
        self.edit_part(&at.volume, at.part, |part| {
            let Some(mut restore) = part.restore.take() else { return };
            // A part that was empty before has nothing else to offer, so its restore is retried without a limit.
            if !restore.has_no_other_data || restore.dump.failed_loads > 0 {
                restore.dump.failed_loads = restore.dump.failed_loads.saturating_add(1);
            }
            record_in_place_restore(part, &restore, at_ms);
            part.restore =
                Some(PartRestore { set_aside_number: 0, has_no_other_data: true, ..restore });
        });
        self.finish_restore(at, Some(error.to_owned()), at_ms);
        Ok(())
    }

    fn require_dump_restore(&self, at: &PartAtEpoch, operation_id: u64) -> Result<(), ApplyError> {
        let (_, part) = self.current_part(at)?;
        let is_running = part.restore.as_ref().is_some_and(|restore| {
            restore.operation_id == operation_id && restore.is_dump() && restore.node.is_some()
        });
        if is_running && part.is_restored_in_place() {
            Ok(())
        } else {
            Err(part_precondition_error(at, "is not loading that dump"))
        }
    }
}
