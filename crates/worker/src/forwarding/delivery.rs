//! Handing a batch to a target. One that is refused is halved until the bad lines are found.
//!
//! A line is given up only if the target takes the notice of its loss. A target that refuses everything, as one behind
//! a wrong address does, therefore counts as failing and costs no line.
//!
//! Loki keeps the good lines of a batch that it refuses. It gets them again with the halves, and drops what it has.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::batch::{Batch, Entry};
use super::ledger::{Cause, Gap};
use super::link::Link;
use super::outcome::{Answer, Failure};
use super::source::Source;

/// Then what is settled is written down, and the rest read again.
const DELIVERY_MAX: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Delivery {
    /// So many entries from the first on are taken or given up.
    pub settled: usize,
    /// Lines that were given up, and of which the target is yet to be told.
    pub refused: Vec<(Arc<Source>, u64)>,
    /// One more was, and the target has its notice.
    pub has_told_of_one: bool,
    /// What the target said about the last of them.
    pub refusal: Option<String>,
    /// The size of the smallest part that was too much for the target, in entries.
    pub too_many: Option<usize>,
    pub failure: Option<Failure>,
}

impl Delivery {
    /// May be cancelled: `self` always says what is settled.
    pub async fn run(&mut self, link: &Link, batch: &Arc<Batch>) {
        let began = Instant::now();
        let mut parts = Vec::from_iter(Some(0..batch.entries.len()).filter(|all| !all.is_empty()));
        while let Some(part) = parts.pop() {
            let end = part.end;
            let settled = match link.send(batch, part.clone()).await {
                Ok(Answer::Taken) => Ok(()),
                Ok(Answer::Partly { dropped, why }) => {
                    self.note_dropped(&batch.entries[part], dropped, why);
                    Ok(())
                }
                Ok(Answer::Refused { is_too_large, .. }) if part.len() > 1 => {
                    self.too_many = is_too_large.then_some(part.len()).or(self.too_many);
                    parts.extend(halves(part));
                    continue;
                }
                Ok(Answer::Refused { why, .. }) => {
                    self.give_up(link, &batch.entries[part.start], why).await
                }
                Err(failure) => {
                    self.too_many = failure.may_be_size.then_some(part.len()).or(self.too_many);
                    Err(failure)
                }
            };
            if let Err(failure) = settled {
                self.failure = Some(failure);
                return;
            }
            self.settled = end;
            if began.elapsed() > DELIVERY_MAX {
                return;
            }
        }
    }

    async fn give_up(&mut self, link: &Link, entry: &Entry, why: String) -> Result<(), Failure> {
        if entry.behind.is_none() {
            return Err(Failure::new(why));
        }
        let source = entry.source.clone();
        if self.has_told_of_one {
            self.refused.push((source, 1));
        } else {
            let notice = Entry::notice(&Gap { source, cause: Cause::Refused, lines: Some(1) });
            let notice = Arc::new(Batch { entries: vec![notice], ..Batch::default() });
            match link.send(&notice, 0..1).await? {
                Answer::Taken => self.has_told_of_one = true,
                Answer::Partly { why, .. } | Answer::Refused { why, .. } => {
                    return Err(Failure::new(why));
                }
            }
        }
        self.refusal = Some(why);
        Ok(())
    }

    /// The target does not say which lines it dropped.
    fn note_dropped(&mut self, part: &[Entry], dropped: u64, why: String) {
        // Notices are not counted, or each would cause the next.
        let lines = &part[part.iter().take_while(|entry| entry.behind.is_none()).count()..];
        let (Some(first), Some(last)) = (lines.first(), lines.last()) else { return };
        let source = match first.source == last.source {
            true => first.source.clone(),
            false => Arc::new(Source::of_node(&first.source.node)),
        };
        self.refused.push((source, dropped.min(lines.len() as u64)));
        self.refusal = Some(why);
    }
}

/// The second one first, as a stack wants them.
fn halves(part: Range<usize>) -> [Range<usize>; 2] {
    let middle = part.start + part.len() / 2;
    [middle..part.end, part.start..middle]
}
