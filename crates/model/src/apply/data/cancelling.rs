//! Cancels a restore, if the part can keep its previous data.

use super::not_now;
use crate::apply::Step;
use crate::command::Refusal;
use crate::volume::Part;
use crate::volume::change::PartAt;
use crate::volume::restoring::Restore;

impl Step<'_> {
    pub(super) fn cancel_restore(
        &mut self,
        at: &PartAt,
        ticket: u64,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (_, part) = self.part_at(at)?;
        let restore = part.restore.as_ref().filter(|restore| restore.ticket == ticket);
        let restore = restore.ok_or_else(|| not_now(at, "has changed meanwhile; try again"))?;
        if let Some(why) = objection(at, part, restore) {
            return Err(not_now(at, &why));
        }
        self.give_up_restore(at, "it was cancelled", at_ms);
        self.tell_owner(&at.volume, &format!("the restore of {at} was cancelled"), at_ms);
        Ok(())
    }
}

/// Why the restore must go on, as the rest of a sentence about the part.
fn objection(at: &PartAt, part: &Part, restore: &Restore) -> Option<String> {
    // The tasks of a lost part keep waiting, so they cannot start without data.
    if part.lost {
        return None;
    }
    if part.epoch == 0 {
        let volume = &at.volume;
        return Some(format!("has no data yet; `clusterctl volume rm {volume}` ends its restore"));
    }
    if restore.is_needed {
        // A reset would also delete the set-aside data.
        let remedy = match part.asides.last() {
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
    // Its worker may be exchanging the data at this moment, so no task may start until it has reported.
    (part.is_restored_in_place() && !restore.is_dump()).then(|| {
        "is being replaced in one step, which cannot be cancelled; afterwards, restore the set-aside data"
            .to_owned()
    })
}
