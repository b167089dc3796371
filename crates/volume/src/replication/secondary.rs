//! This node as the one that holds second copies, and that parts on btrfs move to.
//!
//! *Flow*: [`receive`] takes rounds in, into the [`store`] of each copy. The home's questions are answered here, and
//! each copy is looked after by [`reconcile`], which also takes over.
//!
//! *Guarantee.* An answer is a promise. It is given only while the newest list of work of this process names the copy,
//! the ticket and the sender, and no takeover; and a takeover waits for a whole lease after the last one. A process
//! that does not know what an earlier one promised counts from when it first heard of the copy.

mod receive;
mod reconcile;
mod store;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::{chain, lock};
use cluster_model::mutants::{Mutant, is};
use cluster_model::volume::PartCopy;
use cluster_pb::dispatcher::v1 as pb;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};

use super::protocol::messages::{self, Answer, Call, Lines, Question, Reply};
use super::protocol::{AsOf, Differences, Writer};
use crate::orders::named;
use crate::volumes::Volumes;

/// Snapshots that are taken in at once. Whole ones leave one of the places to differences.
const TAKEN_MAX: usize = 4;
/// A home that asks nothing for so long has gone.
const QUIET: Duration = Duration::from_secs(60);

pub(crate) struct Holder {
    pub volumes: Arc<Volumes>,
    differences: Arc<dyn Differences>,
    held: Mutex<BTreeMap<PathBuf, Arc<Held>>>,
    places: Semaphore,
    places_for_whole: Semaphore,
}

/// A copy that rounds come to.
struct Held {
    folder: PathBuf,
    /// Whoever changes its rounds has this.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Counts the rounds that were offered. Each ends the one before, whose sender may be gone for long.
    offers: watch::Sender<u64>,
    known: Mutex<Known>,
    /// Something of `known` should be written down.
    changed: Notify,
}

struct Known {
    /// No later promise was made.
    answered_at: Instant,
    /// The home's last word. None: this process has neither heard nor read one.
    is_late: Option<bool>,
    as_of: Option<AsOf>,
    /// As in [`Answer`].
    round: Option<u64>,
    trouble: String,
}

impl Holder {
    pub fn new(volumes: Arc<Volumes>, differences: Arc<dyn Differences>) -> Self {
        Self {
            volumes,
            differences,
            held: Mutex::default(),
            places: Semaphore::new(TAKEN_MAX),
            places_for_whole: Semaphore::new(TAKEN_MAX - 1),
        }
    }

    /// Does not end.
    pub async fn run(self: &Arc<Self>) {
        let mut wanted = self.volumes.wanted.subscribe();
        let mut running = JoinSet::new();
        let mut keepers: Vec<(pb::HoldPart, Arc<Held>, AbortHandle)> = Vec::new();
        loop {
            let items = wanted.borrow_and_update().hold.clone();
            let earlier = std::mem::take(&mut keepers);
            for item in items {
                let Ok(copy) = named(&item.copy) else { continue };
                let held = self.held(&self.volumes.node.data.part(&copy));
                let keeper = match earlier.iter().find(|(before, ..)| *before == item) {
                    Some((.., keeper)) => keeper.clone(),
                    None => running.spawn(self.clone().keep(item.clone(), held.clone())),
                };
                keepers.push((item, held, keeper));
            }
            for (item, _, keeper) in earlier {
                if !keepers.iter().any(|(now, ..)| *now == item) {
                    keeper.abort();
                }
            }
            let findings = &self.volumes.findings;
            lock(&findings.ready).retain(|ticket, ready| {
                keepers.iter().any(|(it, ..)| (it.ticket, it.takeover) == (*ticket, ready.takeover))
            });
            lock(&findings.as_of).retain(|copy, _| keepers.iter().any(|it| it.1.folder == *copy));
            lock(&self.held)
                .retain(|_, held| Arc::strong_count(held) > 1 || Arc::strong_count(&held.turn) > 1);
            tokio::select! {
                biased;
                _ = wanted.changed() => {}
                Some(_) = running.join_next() => {}
            }
        }
    }

    fn held(&self, folder: &Path) -> Arc<Held> {
        let new = || {
            let (answered_at, trouble) = (Instant::now(), String::new());
            let known = Known { answered_at, is_late: None, as_of: None, round: None, trouble };
            Arc::new(Held {
                folder: folder.to_owned(),
                turn: Arc::default(),
                offers: watch::Sender::new(0),
                known: Mutex::new(known),
                changed: Notify::new(),
            })
        };
        lock(&self.held).entry(folder.to_owned()).or_insert_with(new).clone()
    }

    /// `sender`: as the mesh names it, unless its process is of an earlier release.
    pub async fn serve(
        &self,
        sender: Option<&str>,
        call: Call,
        heard: &mut Lines<'_>,
        said: &mut Writer<'_>,
    ) -> io::Result<()> {
        let served = match call {
            Call::Questions {} => self.answer_all(sender, heard, said).await,
            Call::Images { ticket, to } => self.fetch_images(sender, ticket, &to, said).await,
            Call::Round(offer) => self.take_round(sender, &offer, heard, said).await,
        };
        // The sender tells the managers.
        if let Err(error) = served {
            tracing::debug!(%error, "a call about a copy failed");
            let refusal: Reply<()> = Err(self.here(&error));
            let _ = timeout(messages::PULSE, async {
                messages::write(said, &refusal).await?;
                // A connection that is closed with unread bytes is reset, and the reason lost.
                tokio::io::copy_buf(heard, &mut tokio::io::sink()).await
            })
            .await;
        }
        Ok(())
    }

    async fn answer_all(
        &self,
        sender: Option<&str>,
        heard: &mut Lines<'_>,
        said: &mut Writer<'_>,
    ) -> io::Result<()> {
        while let Some(question) = timeout(QUIET, messages::read(heard)).await?? {
            let answer: Reply<Answer> = Ok(self.answer(sender, &question)?);
            timeout(QUIET, messages::write(said, &answer)).await??;
        }
        Ok(())
    }

    fn answer(&self, sender: Option<&str>, question: &Question) -> io::Result<Answer> {
        // Until the promise is noted, no order to take over can come.
        let work = self.volumes.wanted.borrow();
        told_to_hold(&work, sender, question.ticket, &question.to)?;
        let held = self.held(&self.volumes.node.data.part(&question.to));
        let mut known = lock(&held.known);
        known.answered_at = Instant::now();
        if question.late.is_some() && question.late != known.is_late {
            known.is_late = question.late;
            held.changed.notify_one();
        }
        if let Some(age_ms) = question.age_ms
            && question.round.is_some()
            && question.round == known.round
        {
            self.note_age(&held, &mut known, Some(AsOf::ago(age_ms)));
        }
        let age_ms = known.as_of.map(AsOf::age_ms);
        Ok(Answer { round: known.round, age_ms, trouble: known.trouble.clone() })
    }

    fn note_age(&self, held: &Held, known: &mut Known, as_of: Option<AsOf>) {
        known.as_of = as_of;
        let mut all = lock(&self.volumes.findings.as_of);
        match as_of {
            Some(as_of) => all.insert(held.folder.clone(), as_of),
            None => all.remove(&held.folder),
        };
    }

    fn here(&self, error: &io::Error) -> String {
        format!("on {}: {}", self.volumes.node.name, chain(error))
    }
}

fn told_to_hold<'a>(
    work: &'a pb::VolumeWork,
    sender: Option<&str>,
    ticket: u64,
    to: &PartCopy,
) -> io::Result<&'a pb::HoldPart> {
    let item = work.hold.iter().find(|item| item.ticket == ticket && is_named(&item.copy, to));
    let item = item.filter(|item| sender.is_none_or(|sender| sender == item.from_node_id));
    match item {
        None => Err(io::Error::other("the managers have not told it to hold this copy")),
        Some(item) if item.takeover != 0 && !is(Mutant::AnswerAfterOrder) => {
            Err(io::Error::other("the second copy takes over"))
        }
        Some(item) => Ok(item),
    }
}

fn is_named(name: &Option<pb::PartCopy>, copy: &PartCopy) -> bool {
    named(name).is_ok_and(|named| named == *copy)
}
