//! Records every write to every part, and checks the data that a container finds when it starts.
//!
//! The writes of a part form a tree: a takeover or a rollback continues from an earlier write and abandons the previous
//! branch.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use cluster_model::volume::copies::SecondCopy;
use cluster_model::volume::{Part, PartName};
use cluster_model::{NodeId, State};

use super::{DATA_FILE, files_dir, last_write};
use crate::invariants::InvariantViolation;
use crate::net::MILLI;
use crate::trace::seconds;
use crate::volumes::VolumeLabel;
use crate::worker::WorkerHost;

const EPOCH_INVARIANT: &str = "epochs only grow";
const PREFIX_INVARIANT: &str = "each start finds a prefix of the part's history";
const MAX_LOSS_INVARIANT: &str =
    "only what is younger than max-loss is missing, and only after a takeover";
const REDUNDANCY_INVARIANT: &str = "no planned operation lowers the number of complete copies";
/// Writers are idle in one of every three such periods, because workers handle unchanged parts differently.
const WRITER_PERIOD: u64 = 7_000 * MILLI;

/// Identifies a part by its volume name and its part name.
pub(super) type PartKey = (String, PartName);

/// The write histories of all parts.
#[derive(Default)]
pub struct WriteHistory {
    pub(super) parts: BTreeMap<PartKey, PartHistory>,
    /// For each node, the time up to which the managers have certainly received its replication status.
    reported_until: BTreeMap<NodeId, u64>,
    /// Counts notable events, such as takeovers, by name.
    pub counts: BTreeMap<&'static str, u64>,
}

#[derive(Default)]
pub(super) struct PartHistory {
    /// All writes. Write number N is at index N - 1.
    writes: Vec<WriteRecord>,
    /// Number of the last write on the current branch, or 0 before the first write.
    pub head: usize,
    /// Number of the last write on each abandoned branch.
    pub abandoned_heads: Vec<usize>,
    /// The last writes before a disk was rolled back, which may exist nowhere.
    pub destroyed_heads: BTreeSet<usize>,
    /// Numbers of the writes that containers found when they started.
    writes_found_at_start: BTreeSet<usize>,
    /// ID of the last container that opened the part, and the epoch of the copy that it opened.
    last_opener: (String, u64),
    /// The part in the most recently observed cluster state.
    part: Option<Part>,
    /// After a takeover, the next container may miss the writes from this time on.
    loss_allowed_since: Option<u64>,
    /// After a restore, the next container may find the data that an earlier container started with.
    rollback_allowed: bool,
}

struct WriteRecord {
    parent: usize,
    written_at: u64,
}

impl WriteHistory {
    pub fn record_contact(&mut self, node: NodeId, until: u64) {
        self.reported_until.insert(node, until);
    }

    /// Records that a disk has lost its newest data. The other checks still limit the loss to `max-loss`.
    pub fn record_disk_rollback(&mut self) {
        for history in self.parts.values_mut() {
            history.destroyed_heads.insert(history.head);
        }
    }

    /// Checks a new cluster state against the previous one, and records takeovers and restores.
    pub fn observe_state(&mut self, state: &State) -> Result<(), InvariantViolation> {
        for (volume_name, volume) in state.volumes() {
            for (name, part) in &volume.parts {
                let history = self.parts.entry((volume_name.to_owned(), *name)).or_default();
                history.rollback_allowed |= part.restore.is_some();
                let Some(before) = history.part.replace(part.clone()) else { continue };
                if let Some(second) = part.second.as_ref().filter(|copy| copy.epoch <= part.epoch) {
                    let text = format!(
                        "{volume_name}/{name}: the second copy's epoch {} is not greater than {}",
                        second.epoch, part.epoch
                    );
                    return Err(InvariantViolation { invariant: EPOCH_INVARIANT, text });
                }
                if part.epoch < before.epoch {
                    let text =
                        format!("{volume_name}/{name}: {} after {}", part.epoch, before.epoch);
                    return Err(InvariantViolation { invariant: EPOCH_INVARIANT, text });
                }
                if !history.rollback_allowed && dropped_complete_copy(state, &before, part) {
                    let text = format!("{volume_name}/{name}: {part:?} after {before:?}");
                    return Err(InvariantViolation { invariant: REDUNDANCY_INVARIANT, text });
                }
                let event = match before.takeover().filter(|_| part.home != before.home) {
                    Some(takeover) => {
                        let reported_until =
                            self.reported_until.get(&before.home).copied().unwrap_or(0);
                        let max_loss = volume.spec.protection.max_loss_ms() * MILLI;
                        let from = if takeover.accepts_loss {
                            0
                        } else {
                            reported_until.saturating_sub(max_loss)
                        };
                        history.loss_allowed_since =
                            history.loss_allowed_since.into_iter().chain([from]).min();
                        if takeover.accepts_loss { "takeovers-of-late-copies" } else { "takeovers" }
                    }
                    None if part.home != before.home => "moves-of-data",
                    None if part.is_btrfs() != before.is_btrfs() => "conversions",
                    None if part.last_restore != before.last_restore => "rollbacks-of-data",
                    None if before.takeover().is_some() && part.takeover().is_none() => {
                        "takeovers-called-off"
                    }
                    None if is_replacement_promoted(&before, part) => "replacements-of-copies",
                    None => continue,
                };
                *self.counts.entry(event).or_default() += 1;
            }
        }
        Ok(())
    }

    /// Verifies the data of each running container, and makes one more write on its behalf.
    pub fn write_for_containers(
        &mut self,
        workers: &[WorkerHost],
        now: u64,
    ) -> Result<(), InvariantViolation> {
        for worker in workers {
            for container in worker.containers() {
                let Some(volumes) = VolumeLabel::from_container(&container) else { continue };
                if worker.runtime.is_frozen(&container.id) {
                    continue;
                }
                for copy in &volumes.copies {
                    let Some((key, epoch)) = parse_copy_path(copy) else { continue };
                    let history = self.parts.entry(key).or_default();
                    let is_idle =
                        history.head > 0 && (now / WRITER_PERIOD + epoch).is_multiple_of(3);
                    let opener = (container.id.to_string(), epoch);
                    let result = history
                        .verify_data(copy, opener)
                        .and_then(|()| if is_idle { Ok(()) } else { history.write(copy, now) });
                    result.map_err(|(invariant, text)| {
                        let text = format!("{} on {}: {text}", container.id, copy.display());
                        InvariantViolation { invariant, text }
                    })?;
                }
            }
        }
        Ok(())
    }
}

/// The name of a violated invariant, and a description of the violation.
type InvariantFailure = (&'static str, String);

impl PartHistory {
    fn verify_data(&mut self, copy: &Path, opener: (String, u64)) -> Result<(), InvariantFailure> {
        if opener.1 < self.last_opener.1 {
            return Err((
                EPOCH_INVARIANT,
                format!("epoch {} was opened before", self.last_opener.1),
            ));
        }
        let found = last_write(&files_dir(copy))
            .ok_or((PREFIX_INVARIANT, "the data file is torn".to_owned()))?;
        let (mut loss_allowed_since, mut rollback_allowed) = (None, false);
        if self.last_opener != opener {
            self.last_opener = opener;
            loss_allowed_since = self.loss_allowed_since.take();
            rollback_allowed = std::mem::take(&mut self.rollback_allowed)
                && self.writes_found_at_start.contains(&found);
            self.writes_found_at_start.insert(found);
        }
        if found == self.head {
            return Ok(());
        }
        let head = self.head;
        if !rollback_allowed {
            let missing = self.next_write_after(found).ok_or_else(|| {
                (
                    PREFIX_INVARIANT,
                    format!("found write {found}, which is not an ancestor of {head}"),
                )
            })?;
            if loss_allowed_since.is_none_or(|from| missing.written_at < from) {
                let (at, allowed) = (seconds(missing.written_at), loss_allowed_since.map(seconds));
                let text = format!(
                    "found write {found} of {head}: writes since {at} s are lost; loss allowed since {allowed:?}"
                );
                return Err((MAX_LOSS_INVARIANT, text));
            }
        }
        self.abandoned_heads.push(head);
        self.head = found;
        Ok(())
    }

    /// Returns the write that directly follows write number `earlier` on the current branch.
    fn next_write_after(&self, earlier: usize) -> Option<&WriteRecord> {
        let write_by_number = |number: usize| self.writes.get(number.checked_sub(1)?);
        let mut ancestors = std::iter::successors(write_by_number(self.head), |write| {
            write_by_number(write.parent)
        });
        ancestors.find(|write| write.parent == earlier)
    }

    fn write(&mut self, copy: &Path, now: u64) -> Result<(), InvariantFailure> {
        self.writes.push(WriteRecord { parent: self.head, written_at: now });
        self.head = self.writes.len();
        let result = fs::write(files_dir(copy).join(DATA_FILE), self.head.to_string());
        result
            .map_err(|error| (PREFIX_INVARIANT, format!("failed to write the data file: {error}")))
    }
}

/// Parses the part and the epoch of a copy from the path of its directory.
pub(super) fn parse_copy_path(copy: &Path) -> Option<(PartKey, u64)> {
    let (volume, _) = copy.parent()?.file_name()?.to_str()?.rsplit_once('-')?;
    let (part, epoch) = copy.file_name()?.to_str()?.rsplit_once('-')?;
    Some(((volume.to_owned(), part.parse().ok()?), epoch.parse().ok()?))
}

/// Returns whether a complete second copy was removed or replaced by an empty one, although the home is up and the
/// copy's node is still a member. No run disables second copies, so this is always a violation.
fn dropped_complete_copy(state: &State, before: &Part, part: &Part) -> bool {
    let Some(old) = &before.second else { return false };
    let is_home_up = state.node(before.home).is_some() && !state.is_node_down(before.home);
    let is_planned = is_home_up && state.node(old.node).is_some() && old.takeover.is_none();
    let has_copy = part.second.as_ref().is_some_and(SecondCopy::has_complete_data);
    is_planned && old.has_complete_data() && !has_copy
}

fn is_replacement_promoted(before: &Part, part: &Part) -> bool {
    let copies = before.replacement.as_ref().zip(part.second.as_ref());
    copies.is_some_and(|(replacement, second)| replacement.epoch == second.epoch)
}
