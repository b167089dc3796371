//! Selects the lines of one task that a search returns. Filters by time, then by pattern with grep-style context, and
//! then keeps only the last N matches. Does no I/O.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::{Arc, LazyLock};

use cluster_runtime::LogLine;
use cluster_runtime::logs::parse_records;
use regex::bytes::Regex;

use super::reassembly::LineAssembler;

/// Lines longer than this are searched in pieces.
const MAX_SEARCH_LINE_BYTES: usize = 4 << 20;
/// Maximum size of the lines buffered as leading context for a future match.
const MAX_CONTEXT_BYTES: usize = 4 << 20;
/// Maximum size of the lines buffered for a tail query.
pub const MAX_TAIL_BYTES: usize = 16 << 20;
const ESCAPE: u8 = 0x1b;

/// Matches the invisible parts of a line: terminal control sequences and a trailing carriage return.
static INVISIBLE: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(r"(?-u)\x1b\[[0-?]*[ -/]*[@-~]|\r$").ok());

/// The parameters of one search request.
#[derive(Debug, Default)]
pub struct SearchQuery {
    pub pattern: Option<Regex>,
    pub lines_before: usize,
    pub lines_after: usize,
    pub since_unix_nanos: u64,
    /// Exclusive end of the time range.
    pub end_unix_nanos: Option<u64>,
    pub tail: Option<usize>,
}

impl SearchQuery {
    fn matches(&self, text: &[u8]) -> bool {
        let Some(pattern) = &self.pattern else { return true };
        let has_invisible = || text.ends_with(b"\r") || text.contains(&ESCAPE);
        let visible = || INVISIBLE.as_ref().map_or(Cow::from(text), |re| re.replace_all(text, b""));
        pattern.is_match(text) || (has_invisible() && pattern.is_match(&visible()))
    }
}

/// A line in the search result: a match or context.
pub struct SelectedLine {
    pub line: LogLine,
    /// Set if context was requested and lines were omitted between the previous selected line and this line.
    pub after_gap: bool,
    is_match: bool,
}

pub struct LineSelector {
    query: Arc<SearchQuery>,
    assembler: LineAssembler,
    /// The most recent unselected lines, which become leading context if a match follows.
    leading_context: LineQueue,
    /// Number of upcoming lines that are trailing context of the last match.
    trailing_context_left: usize,
    /// Whether a line was omitted since the last selected line; `None` before the first match.
    omitted_since_selected: Option<bool>,
    selected: LineQueue,
    /// The number of final matches to return. While this is set, selected lines are buffered and not returned.
    tail_limit: Option<usize>,
    /// Whether the tail exceeded its size limit and lost lines.
    pub is_truncated: bool,
    /// Whether a record after the end of the time range was seen, so that all later records are out of range too.
    pub is_past_end: bool,
}

impl LineSelector {
    pub fn new(query: &Arc<SearchQuery>) -> Self {
        Self {
            query: query.clone(),
            assembler: LineAssembler::new(MAX_SEARCH_LINE_BYTES),
            leading_context: LineQueue::default(),
            trailing_context_left: 0,
            omitted_since_selected: None,
            selected: LineQueue::default(),
            tail_limit: query.tail,
            is_truncated: false,
            is_past_end: false,
        }
    }

    /// Processes complete records in the log file format.
    pub fn feed(&mut self, bytes: &[u8]) {
        for record in parse_records(bytes) {
            self.is_past_end |=
                self.query.end_unix_nanos.is_some_and(|end| record.unix_nanos >= end);
            if self.is_past_end {
                return;
            }
            if record.unix_nanos >= self.query.since_unix_nanos
                && let Some(line) = self.assembler.push(record.into())
            {
                self.process_line(line);
            }
        }
    }

    /// Ends the input, and processes any line that has no terminating newline.
    pub fn finish(&mut self) {
        self.assembler.flush().into_iter().for_each(|line| self.process_line(line));
        self.end_backlog();
    }

    /// Marks the end of the lines that existed before the request. The buffered tail becomes available, and every later
    /// match is selected.
    pub fn end_backlog(&mut self) {
        self.tail_limit = None;
    }

    /// Returns whether [`Self::take_selected`] would return lines.
    pub fn has_selected(&self) -> bool {
        self.tail_limit.is_none() && !self.selected.lines.is_empty()
    }

    /// Returns the memory used by buffered lines.
    pub fn buffered_bytes(&self) -> usize {
        self.selected.bytes + self.leading_context.bytes
    }

    /// Removes and returns the lines that are ready to be sent.
    pub fn take_selected(&mut self) -> VecDeque<SelectedLine> {
        match self.tail_limit {
            Some(_) => VecDeque::new(),
            None => std::mem::take(&mut self.selected).lines,
        }
    }

    fn process_line(&mut self, line: LogLine) {
        let is_match = self.tail_limit != Some(0) && self.query.matches(&line.text);
        let line = SelectedLine { line, after_gap: false, is_match };
        if is_match {
            while let Some(context) = self.leading_context.pop() {
                self.select(context);
            }
            self.select(line);
            self.trailing_context_left = self.query.lines_after;
        } else if self.trailing_context_left > 0 {
            self.trailing_context_left -= 1;
            self.select(line);
        } else {
            self.leading_context.push(line);
            while self.leading_context.lines.len() > self.query.lines_before
                || self.leading_context.bytes > MAX_CONTEXT_BYTES
            {
                self.leading_context.pop();
                self.omitted_since_selected = self.omitted_since_selected.map(|_| true);
            }
        }
    }

    fn select(&mut self, mut line: SelectedLine) {
        let has_context = self.query.lines_before + self.query.lines_after > 0;
        line.after_gap = self.omitted_since_selected.replace(false) == Some(true) && has_context;
        self.selected.push(line);
        let Some(tail) = self.tail_limit else { return };
        if self.selected.match_count > tail {
            self.selected.drop_first_match(self.query.lines_before);
        }
        while self.selected.bytes > MAX_TAIL_BYTES {
            self.selected.pop();
            self.is_truncated = true;
        }
    }
}

#[derive(Default)]
struct LineQueue {
    lines: VecDeque<SelectedLine>,
    bytes: usize,
    match_count: usize,
}

impl LineQueue {
    fn push(&mut self, entry: SelectedLine) {
        self.bytes += size_of::<SelectedLine>() + entry.line.text.len();
        self.match_count += usize::from(entry.is_match);
        self.lines.push_back(entry);
    }

    fn pop(&mut self) -> Option<SelectedLine> {
        let entry = self.lines.pop_front()?;
        self.bytes -= size_of::<SelectedLine>() + entry.line.text.len();
        self.match_count -= usize::from(entry.is_match);
        Some(entry)
    }

    /// Drops the oldest match and its surrounding lines, except lines that are leading context of the next match.
    fn drop_first_match(&mut self, lines_before: usize) {
        if let Some(first) = self.lines.iter_mut().find(|entry| entry.is_match) {
            first.is_match = false;
            self.match_count -= 1;
        }
        let next = self.lines.iter().position(|entry| entry.is_match).unwrap_or(0);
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
