//! Which lines of one task a search shows: by time first, then by pattern with context as grep has it, then the last
//! so many matches. No I/O.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::{Arc, LazyLock};

use cluster_runtime::LogLine;
use cluster_runtime::logs::records;
use regex::bytes::Regex;

use super::joining::Joining;

/// A longer line is searched piece by piece.
const LINE_BYTES_MAX: usize = 4 << 20;
/// Of lines that wait to be the context of a match.
const CONTEXT_BYTES_MAX: usize = 4 << 20;
/// Of lines that wait to be the last ones.
pub const TAIL_BYTES_MAX: usize = 16 << 20;
const ESCAPE: u8 = 0x1b;

/// What a reader does not see of a line: a terminal's control sequences, and the return before the line end.
static UNSEEN: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r"(?-u)\x1b\[[0-?]*[ -/]*[@-~]|\r$").ok());

/// What one request looks for.
#[derive(Debug, Default)]
pub struct Query {
    pub pattern: Option<Regex>,
    pub lines_before: usize,
    pub lines_after: usize,
    pub since_unix_nanos: u64,
    /// The first moment that is too late.
    pub end_unix_nanos: Option<u64>,
    pub tail: Option<usize>,
}

impl Query {
    fn matches(&self, text: &[u8]) -> bool {
        let Some(pattern) = &self.pattern else { return true };
        let has_unseen = || text.ends_with(b"\r") || text.contains(&ESCAPE);
        let seen = || UNSEEN.as_ref().map_or(Cow::from(text), |it| it.replace_all(text, b""));
        pattern.is_match(text) || (has_unseen() && pattern.is_match(&seen()))
    }
}

/// A line to show.
pub struct Found {
    pub line: LogLine,
    /// Context was asked for, and lines are left out between the last one shown and this.
    pub after_gap: bool,
    is_match: bool,
}

pub struct Selection {
    query: Arc<Query>,
    joining: Joining,
    /// The newest lines that are not shown.
    before: Queue,
    /// Lines that are still the context of the last match.
    after: usize,
    /// `None` before the first match; then, whether a line was left out since the last one shown.
    gap: Option<bool>,
    found: Queue,
    /// Lines are held back until it is known which matches are the last so many.
    tail: Option<usize>,
    /// Some of these did not fit.
    pub is_cut: bool,
    /// A line was too late, so all that follow are.
    pub is_over: bool,
}

impl Selection {
    pub fn new(query: &Arc<Query>) -> Self {
        Self {
            query: query.clone(),
            joining: Joining::new(LINE_BYTES_MAX),
            before: Queue::default(),
            after: 0,
            gap: None,
            found: Queue::default(),
            tail: query.tail,
            is_cut: false,
            is_over: false,
        }
    }

    /// Takes whole records of a log file.
    pub fn take(&mut self, bytes: &[u8]) {
        for record in records(bytes) {
            self.is_over |= self.query.end_unix_nanos.is_some_and(|end| record.unix_nanos >= end);
            if self.is_over {
                return;
            }
            if record.unix_nanos >= self.query.since_unix_nanos
                && let Some(line) = self.joining.take(record.into())
            {
                self.judge(line);
            }
        }
    }

    /// No more records come: a line without an end counts, too.
    pub fn finish(&mut self) {
        self.joining.rest().into_iter().for_each(|line| self.judge(line));
        self.end_tail();
    }

    /// All that was written before the request has been taken. Every later match is shown.
    pub fn end_tail(&mut self) {
        self.tail = None;
    }

    /// Whether [`Self::found`] would return lines.
    pub fn has_found(&self) -> bool {
        self.tail.is_none() && !self.found.lines.is_empty()
    }

    /// The memory that waiting lines take.
    pub fn buffered_bytes(&self) -> usize {
        self.found.bytes + self.before.bytes
    }

    /// What can be shown by now.
    pub fn found(&mut self) -> VecDeque<Found> {
        match self.tail {
            Some(_) => VecDeque::new(),
            None => std::mem::take(&mut self.found).lines,
        }
    }

    fn judge(&mut self, line: LogLine) {
        let is_match = self.tail != Some(0) && self.query.matches(&line.text);
        let line = Found { line, after_gap: false, is_match };
        if is_match {
            while let Some(context) = self.before.pop() {
                self.show(context);
            }
            self.show(line);
            self.after = self.query.lines_after;
        } else if self.after > 0 {
            self.after -= 1;
            self.show(line);
        } else {
            self.before.push(line);
            while self.before.lines.len() > self.query.lines_before
                || self.before.bytes > CONTEXT_BYTES_MAX
            {
                self.before.pop();
                self.gap = self.gap.map(|_| true);
            }
        }
    }

    fn show(&mut self, mut line: Found) {
        let has_context = self.query.lines_before + self.query.lines_after > 0;
        line.after_gap = self.gap.replace(false) == Some(true) && has_context;
        self.found.push(line);
        let Some(tail) = self.tail else { return };
        if self.found.matches > tail {
            self.found.drop_first_match(self.query.lines_before);
        }
        while self.found.bytes > TAIL_BYTES_MAX {
            self.found.pop();
            self.is_cut = true;
        }
    }
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Found>,
    bytes: usize,
    matches: usize,
}

impl Queue {
    fn push(&mut self, found: Found) {
        self.bytes += size_of::<Found>() + found.line.text.len();
        self.matches += usize::from(found.is_match);
        self.lines.push_back(found);
    }

    fn pop(&mut self) -> Option<Found> {
        let found = self.lines.pop_front()?;
        self.bytes -= size_of::<Found>() + found.line.text.len();
        self.matches -= usize::from(found.is_match);
        Some(found)
    }

    /// It stays, like the lines around it, as far as it is the context of the next.
    fn drop_first_match(&mut self, lines_before: usize) {
        if let Some(first) = self.lines.iter_mut().find(|found| found.is_match) {
            first.is_match = false;
            self.matches -= 1;
        }
        let next = self.lines.iter().position(|found| found.is_match).unwrap_or(0);
        for _ in lines_before..next {
            self.pop();
        }
        if let Some(first) = self.lines.front_mut() {
            first.after_gap = false;
        }
    }
}

#[cfg(test)]
mod tests;
