//! Tracks which of the latest responses of tasks were server errors (5xx), to find failing routes and bad releases.
//!
//! A task that is added during a verified update is *on trial* for a minute. It fails its trial if it answers mostly with
//! errors, although the service's other tasks did not. It then gets requests only if no other task is left.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde::{Deserialize, Serialize};

/// Fewer errors prove nothing, whatever their share.
const MIN_ERRORS: u32 = 5;
/// The number of responses from which the other tasks count as known.
const MIN_REFERENCE_RESPONSES: u32 = 3;
/// The other tasks count as working if at most one in this many of their responses was an error.
const WORKING_ERROR_DIVISOR: u32 = 10;

/// The outcomes of the last 32 responses. The lower half has a bit for each error, and the upper half one for each
/// response. The lowest bit of each half is the latest.
#[derive(Default)]
pub struct RecentResponses(AtomicU64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorCount {
    pub errors: u32,
    pub responses: u32,
}

/// The routes and tasks that currently answer mostly with server errors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResponseFailures {
    /// Each route is named by its host and path.
    pub routes: Vec<(String, ErrorCount)>,
    /// The tasks that have failed their trial, by ID.
    pub tasks: Vec<(String, ErrorCount)>,
    /// Whether any task is on trial, so that a prompt reaction needs frequent requests.
    pub has_trials: bool,
}

impl ErrorCount {
    pub(crate) fn is_failing(self) -> bool {
        self.errors >= MIN_ERRORS && self.errors * 2 > self.responses
    }

    fn is_working(self) -> bool {
        self.responses >= MIN_REFERENCE_RESPONSES
            && self.errors * WORKING_ERROR_DIVISOR <= self.responses
    }
}

impl RecentResponses {
    pub fn record(&self, is_error: bool) {
        // A healthy service changes nothing, so its threads do not compete for this value.
        let _ = self.0.try_update(Relaxed, Relaxed, |old| {
            let (responses, errors) =
                (((old >> 32) as u32) << 1 | 1, (old as u32) << 1 | u32::from(is_error));
            Some(u64::from(responses) << 32 | u64::from(errors)).filter(|new| *new != old)
        });
    }

    /// Replaces these responses with the other's, which are cleared.
    pub fn take_from(&self, other: &Self) {
        self.0.store(other.0.swap(0, Relaxed), Relaxed);
    }

    pub fn count(&self) -> ErrorCount {
        self.count_latest(u32::BITS)
    }

    fn count_latest(&self, limit: u32) -> ErrorCount {
        let (bits, mask) = (self.0.load(Relaxed), (1 << limit) - 1);
        ErrorCount {
            errors: (bits & mask).count_ones(),
            responses: (bits >> 32 & mask).count_ones(),
        }
    }

    /// Returns the count if these responses fail, and the `reference` does not. Its latest responses are also examined
    /// alone, because a database that has just gone down affects all tasks.
    pub fn failure_against(&self, reference: &Self) -> Option<ErrorCount> {
        Some(self.count()).filter(|own| {
            own.is_failing()
                && reference.count().is_working()
                && reference.count_latest(own.responses).is_working()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `x` is an error, and the latest response comes last.
    fn history(outcomes: &str) -> RecentResponses {
        let responses = RecentResponses::default();
        outcomes.chars().for_each(|outcome| responses.record(outcome == 'x'));
        responses
    }

    #[test]
    fn only_the_latest_responses_count() {
        assert_eq!(history("x.x").count(), ErrorCount { errors: 2, responses: 3 });
        let recovered = history(&("x".repeat(100) + &".".repeat(31)));
        assert_eq!(recovered.count(), ErrorCount { errors: 1, responses: 32 });
    }

    #[test]
    fn task_fails_only_if_the_others_are_known_to_work() {
        for (own, reference, fails) in [
            ("xxxxx", "...", true),
            ("x.x.x.x.x", "x...................", true),
            ("xxxx", "....", false),
            ("x.x.x.x.x.", "....", false),
            ("xxxxx", "", false),
            ("xxxxx", "xxxxx", false),
            ("xxxxx", "..............................xx", false),
            ("xxxxx", "x.x.x.x.x.x......", false),
        ] {
            let failure = history(own).failure_against(&history(reference));
            assert_eq!(failure.is_some(), fails, "{own} against {reference}");
        }
    }
}
