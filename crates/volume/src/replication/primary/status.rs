//! How a second copy stands, as its home knows it: filling, current or late.

use cluster_model::volume::protection::MAX_LOSS_MS;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::shipped_part::State;
use tokio::time::Instant;

use super::round::Confirmed;
use crate::replication::protocol::AsOf;
use crate::replication::protocol::messages::Answer;

/// Either node may get its list of work first, or be restarted: people hear only of what fails again and again.
const FAILURES_TOLD: u32 = 3;

pub struct Standing {
    pub max_loss_ms: u64,
    /// What the other worker has said to be durable, under this ticket and to this process.
    pub confirmed: Option<Confirmed>,
    /// It was current under this ticket, so it has the part as it was at some moment.
    pub is_whole: bool,
    /// It has all that was written until then.
    as_of: Option<AsOf>,
    /// After a restart, until the other worker has told the copy's age or failed to.
    is_unknown: bool,
    rounds: Failures,
    questions: Failures,
    is_lost: bool,
    /// The final round failed, so the copy is late however recent it is.
    is_outdated: bool,
    /// Nothing was written since, so the copy gets no older.
    read_only_since: Option<Instant>,
}

#[derive(Default)]
struct Failures {
    in_a_row: u32,
    last: String,
}

impl Failures {
    fn add(&mut self, error: String) {
        *self = Self { in_a_row: self.in_a_row.saturating_add(1), last: error };
    }

    fn told(&self) -> Option<&str> {
        (self.in_a_row >= FAILURES_TOLD).then_some(&self.last)
    }
}

impl Standing {
    pub fn new(item: &pb::ShipPart) -> Self {
        let is_whole = item.known.as_ref().is_some_and(|known| known.state() != State::Filling);
        Self {
            max_loss_ms: MAX_LOSS_MS,
            confirmed: None,
            is_whole,
            as_of: None,
            is_unknown: is_whole,
            rounds: Failures::default(),
            questions: Failures::default(),
            is_lost: false,
            is_outdated: false,
            read_only_since: None,
        }
    }

    pub fn follow(&mut self, item: &pb::ShipPart) {
        self.max_loss_ms = if item.max_loss_ms == 0 { MAX_LOSS_MS } else { item.max_loss_ms };
    }

    /// Without `as_of` the round does not fit those of the copy's partners.
    pub fn confirm(&mut self, confirmed: Confirmed, as_of: Option<AsOf>) {
        (self.confirmed, self.as_of) = (Some(confirmed), as_of);
        (self.rounds, self.is_unknown, self.is_lost) = (Failures::default(), false, false);
    }

    /// `is_lost`: the home's own data is missing or cannot be read.
    pub fn fail(&mut self, error: String, is_lost: bool) {
        self.rounds.add(error);
        self.is_lost = is_lost;
        self.is_unknown &= self.rounds.told().is_none();
    }

    pub fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    pub fn note_disk(&mut self, is_read_only: bool) {
        let since = self.read_only_since.unwrap_or_else(Instant::now);
        self.read_only_since = is_read_only.then_some(since);
    }

    pub fn round(&self) -> Option<u64> {
        self.confirmed.as_ref().map(|confirmed| confirmed.round)
    }

    /// The answer to a question that named the round `asked`. Returns whether the copy has lost that round.
    pub fn hear(&mut self, asked: Option<u64>, answer: Answer) -> bool {
        match answer.trouble.is_empty() {
            true => self.questions = Failures::default(),
            false => self.miss(answer.trouble),
        }
        // What was confirmed meanwhile is newer than the answer.
        let Some(has) = answer.round.filter(|_| asked == self.round()) else { return false };
        if self.is_unknown {
            (self.as_of, self.is_unknown) = (answer.age_ms.map(AsOf::ago), false);
        }
        let has_lost = asked.is_some_and(|asked| has < asked);
        if has_lost || has == 0 {
            (self.confirmed, self.as_of, self.is_whole) = (None, None, false);
        }
        has_lost
    }

    pub fn miss(&mut self, error: String) {
        self.questions.add(error);
        self.is_unknown &= self.questions.told().is_none();
    }

    /// A loop of this copy panicked. That is reported at once, until the other worker next answers.
    pub fn crash(&mut self, error: String) {
        self.questions = Failures { in_a_row: FAILURES_TOLD, last: error };
    }

    pub fn age_ms(&self) -> Option<u64> {
        Some(self.as_of?.age_ms_at(self.read_only_since.unwrap_or_else(Instant::now)))
    }

    /// It may lack more than `max-loss`. None: that is not known yet.
    pub fn is_late(&self) -> Option<bool> {
        if self.is_outdated {
            return Some(true);
        }
        (!self.is_unknown).then(|| self.age_ms().is_none_or(|age_ms| age_ms > self.max_loss_ms))
    }

    /// None: nothing is known that the managers do not know. `is_enforced`: the lease is armed, or none is wanted.
    pub fn report(&mut self, ticket: u64, is_enforced: bool) -> Option<pb::ShippedPart> {
        let state = match (self.is_late()?, is_enforced, self.is_whole) {
            (false, true, _) => State::Current,
            (_, _, false) => State::Filling,
            (true, _, true) => State::Late,
            (false, false, true) => return None,
        };
        self.is_whole |= state == State::Current;
        let trouble = match self.read_only_since {
            Some(_) => Some("the file system of its home has I/O errors, and takes no more writes"),
            None => self.rounds.told().or(self.questions.told()),
        };
        Some(pb::ShippedPart {
            ticket,
            state: state.into(),
            age_ms: self.age_ms().filter(|_| state == State::Late).unwrap_or(0),
            trouble: trouble.unwrap_or_default().to_owned(),
            home_failed: self.read_only_since.is_some() || self.is_lost && self.is_whole,
        })
    }
}
