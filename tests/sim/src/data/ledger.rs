//! Every write to every part, and what a container must find when it starts.
//!
//! The writes of a part form a tree: a takeover or a rollback goes on from an earlier write, and leaves a branch behind.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use cluster_model::volume::copies::SecondCopy;
use cluster_model::volume::{Part, PartName};
use cluster_model::{NodeId, State};

use super::{LOG, files_of, last_write};
use crate::invariants::Violation;
use crate::net::MILLI;
use crate::trace::seconds;
use crate::volumes::Held;
use crate::worker::WorkerHost;

const EPOCHS: &str = "epochs only grow";
const PREFIX: &str = "each start finds a prefix of the part's history";
const LOSS: &str = "only what is younger than max-loss is missing, and only after a takeover";
const REDUNDANCY: &str = "no planned operation lowers the number of complete copies";
/// Writers rest for one of three such periods: parts that do not change are treated otherwise.
const SHIFT: u64 = 7_000 * MILLI;

/// Name of the volume, and the part.
pub(super) type Key = (String, PartName);

#[derive(Default)]
pub struct Ledger {
    pub(super) parts: BTreeMap<Key, History>,
    /// Of each node: until when its managers surely heard what it had to say of its copies.
    heard: BTreeMap<NodeId, u64>,
    /// Interesting things that happened.
    pub counts: BTreeMap<&'static str, u64>,
}

#[derive(Default)]
pub(super) struct History {
    /// Write number N is at N - 1.
    writes: Vec<Write>,
    /// The last one of the branch that counts; 0: none yet.
    pub head: usize,
    /// The last ones of branches that were left.
    pub left: Vec<usize>,
    /// What containers found when they started.
    starts: BTreeSet<usize>,
    /// The container that had it last, and the epoch of its copy.
    opened: (String, u64),
    /// As the managers last had it.
    part: Option<Part>,
    /// The next container may lack what was written from then on.
    may_lack_from: Option<u64>,
    /// The next container may find what an earlier one found.
    may_go_back: bool,
}

struct Write {
    follows: usize,
    at: u64,
}

impl Ledger {
    pub fn heard(&mut self, node: NodeId, until: u64) {
        self.heard.insert(node, until);
    }

    /// The managers have a newer state.
    pub fn follow(&mut self, state: &State) -> Result<(), Violation> {
        for (volume_name, volume) in state.volumes() {
            for (name, part) in &volume.parts {
                let history = self.parts.entry((volume_name.to_owned(), *name)).or_default();
                history.may_go_back |= part.restore.is_some();
                let Some(before) = history.part.replace(part.clone()) else { continue };
                if let Some(second) = part.second.as_ref().filter(|it| it.epoch <= part.epoch) {
                    let text = format!(
                        "{volume_name}/{name}: {} is to follow {}",
                        second.epoch, part.epoch
                    );
                    return Err(Violation { invariant: EPOCHS, text });
                }
                if part.epoch < before.epoch {
                    let text =
                        format!("{volume_name}/{name}: {} after {}", part.epoch, before.epoch);
                    return Err(Violation { invariant: EPOCHS, text });
                }
                if !history.may_go_back && has_given_up_copy(state, &before, part) {
                    let text = format!("{volume_name}/{name}: {part:?} after {before:?}");
                    return Err(Violation { invariant: REDUNDANCY, text });
                }
                let happened = match before.takeover().filter(|_| part.home != before.home) {
                    Some(takeover) => {
                        let heard = self.heard.get(&before.home).copied().unwrap_or(0);
                        let max_loss = volume.spec.protection.max_loss_ms() * MILLI;
                        let from =
                            if takeover.accepts_loss { 0 } else { heard.saturating_sub(max_loss) };
                        history.may_lack_from =
                            history.may_lack_from.into_iter().chain([from]).min();
                        if takeover.accepts_loss { "takeovers-of-late-copies" } else { "takeovers" }
                    }
                    None if part.home != before.home => "moves-of-data",
                    None if part.is_btrfs() != before.is_btrfs() => "conversions",
                    None if part.restored != before.restored => "rollbacks-of-data",
                    None if before.takeover().is_some() && part.takeover().is_none() => {
                        "takeovers-called-off"
                    }
                    None if is_promoted(&before, part) => "replacements-of-copies",
                    None => continue,
                };
                *self.counts.entry(happened).or_default() += 1;
            }
        }
        Ok(())
    }

    /// Each container that runs reads its data, and writes once more.
    pub fn write(&mut self, workers: &[WorkerHost], now: u64) -> Result<(), Violation> {
        for worker in workers {
            for container in worker.containers() {
                let Some(held) = Held::of(&container) else { continue };
                if worker.runtime.is_frozen(&container.id) {
                    continue;
                }
                for copy in &held.copies {
                    let Some((key, epoch)) = name_of(copy) else { continue };
                    let history = self.parts.entry(key).or_default();
                    let rests = history.head > 0 && (now / SHIFT + epoch).is_multiple_of(3);
                    let opened = (container.id.to_string(), epoch);
                    let used = history.read(copy, opened).and_then(|()| match rests {
                        true => Ok(()),
                        false => history.write(copy, now),
                    });
                    used.map_err(|(invariant, text)| {
                        let text = format!("{} on {}: {text}", container.id, copy.display());
                        Violation { invariant, text }
                    })?;
                }
            }
        }
        Ok(())
    }
}

/// An invariant, and how it is broken.
type Broken = (&'static str, String);

impl History {
    fn read(&mut self, copy: &Path, opened: (String, u64)) -> Result<(), Broken> {
        if opened.1 < self.opened.1 {
            return Err((EPOCHS, format!("epoch {} was opened before", self.opened.1)));
        }
        let found = last_write(&files_of(copy)).ok_or((PREFIX, "its file is torn".to_owned()))?;
        let (mut may_lack_from, mut may_go_back) = (None, false);
        if self.opened != opened {
            self.opened = opened;
            may_lack_from = self.may_lack_from.take();
            may_go_back = std::mem::take(&mut self.may_go_back) && self.starts.contains(&found);
            self.starts.insert(found);
        }
        if found == self.head {
            return Ok(());
        }
        let head = self.head;
        if !may_go_back {
            let missing = self.first_after(found).ok_or_else(|| {
                (PREFIX, format!("it finds write {found}, which does not lead to {head}"))
            })?;
            if may_lack_from.is_none_or(|from| missing.at < from) {
                let (at, allowed) = (seconds(missing.at), may_lack_from.map(seconds));
                let text = format!(
                    "it finds write {found} of {head}: all since {at} s is missing, allowed since {allowed:?}"
                );
                return Err((LOSS, text));
            }
        }
        self.left.push(head);
        self.head = found;
        Ok(())
    }

    /// The write that followed this one on the branch that counts.
    fn first_after(&self, earlier: usize) -> Option<&Write> {
        let numbered = |number: usize| self.writes.get(number.checked_sub(1)?);
        let mut back = std::iter::successors(numbered(self.head), |write| numbered(write.follows));
        back.find(|write| write.follows == earlier)
    }

    fn write(&mut self, copy: &Path, now: u64) -> Result<(), Broken> {
        self.writes.push(Write { follows: self.head, at: now });
        self.head = self.writes.len();
        let written = fs::write(files_of(copy).join(LOG), self.head.to_string());
        written.map_err(|error| (PREFIX, format!("it cannot write: {error}")))
    }
}

/// The part and the epoch of a copy, by its folder.
pub(super) fn name_of(copy: &Path) -> Option<(Key, u64)> {
    let (volume, _) = copy.parent()?.file_name()?.to_str()?.rsplit_once('-')?;
    let (part, epoch) = copy.file_name()?.to_str()?.rsplit_once('-')?;
    Some(((volume.to_owned(), part.parse().ok()?), epoch.parse().ok()?))
}

/// Whether a complete second copy is gone or was replaced by an empty one, although the home is up and the copy's node
/// is still a member. No run turns second copies off.
fn has_given_up_copy(state: &State, before: &Part, part: &Part) -> bool {
    let Some(old) = &before.second else { return false };
    let is_home_up = state.node(before.home).is_some() && !state.is_down(before.home);
    let is_planned = is_home_up && state.node(old.node).is_some() && old.takeover.is_none();
    let has_copy = part.second.as_ref().is_some_and(SecondCopy::has_complete_data);
    is_planned && old.has_complete_data() && !has_copy
}

fn is_promoted(before: &Part, part: &Part) -> bool {
    let copies = before.replacement.as_ref().zip(part.second.as_ref());
    copies.is_some_and(|(replacement, second)| replacement.epoch == second.epoch)
}
