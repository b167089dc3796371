//! Removes set-aside data before it expires, to free its space.

use super::not_now;
use crate::ClusterVersion;
use crate::apply::Step;
use crate::command::Refusal;
use crate::volume::change::PartAt;
use crate::volume::restoring::{Origin, Restore};

/// Removals that a part remembers. A worker that missed an older one deletes that data when it is 7 days old.
const REMOVED_MAX: usize = 32;

impl Step<'_> {
    pub(super) fn remove_aside(
        &mut self,
        at: &PartAt,
        number: u64,
        at_ms: u64,
    ) -> Result<(), Refusal> {
        let (_, part) = self.part_at(at)?;
        let name = format!("{at}~{number}");
        let Some(aside) = part.asides.iter().find(|aside| aside.number == number) else {
            return Err(Refusal::NotFound { kind: "set-aside data".to_owned(), id: name });
        };
        // With `--as`, the restore belongs to another volume.
        let parts = self.state.volumes().flat_map(|(_, volume)| volume.parts.values());
        if parts.filter_map(|part| part.restore.as_ref()).any(|it| reads(it, at, number)) {
            return Err(not_now(at, &format!("needs {name} for a restore; wait for its end")));
        }
        let node = self.state.node(aside.node);
        if let Some(node) = node.filter(|node| !node.supports(ClusterVersion::V0_4)) {
            return Err(Refusal::NotNow(format!("upgrade the worker of {} first", node.name)));
        }
        self.change_part(&at.volume, at.part, at_ms, |_, part| {
            part.asides.retain(|aside| aside.number != number);
            part.removed_asides.push(number);
            if part.removed_asides.len() > REMOVED_MAX {
                part.removed_asides.remove(0);
            }
        });
        self.tell_owner(&at.volume, &format!("{name} was removed"), at_ms);
        Ok(())
    }
}

fn reads(restore: &Restore, at: &PartAt, aside: u64) -> bool {
    let Origin::Aside { copies, number } = &restore.origin else { return false };
    *number == aside && copies.iter().any(|copy| copy.volume == at.volume)
}
