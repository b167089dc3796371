//! Reassembles long lines, which the runtime stores as several partial records.

use cluster_runtime::{LogLine, OutputStream};

/// Buffers partial records until their line is complete, separately for stdout and stderr.
pub struct LineAssembler {
    pending: [Option<LogLine>; 2],
    /// A line is emitted incomplete once it reaches this length.
    max_bytes: usize,
}

impl LineAssembler {
    pub fn new(max_bytes: usize) -> Self {
        Self { pending: [None, None], max_bytes }
    }

    /// Adds a record. Returns the line if the record completes it.
    pub fn push(&mut self, record: LogLine) -> Option<LogLine> {
        let pending = &mut self.pending[usize::from(record.stream == OutputStream::Stderr)];
        let is_partial = record.partial;
        let line = match pending.take() {
            Some(mut line) => {
                line.text.extend_from_slice(&record.text);
                // Use the time of the last record, so that lines are emitted in timestamp order.
                line.unix_nanos = record.unix_nanos;
                line
            }
            None => record,
        };
        if is_partial && line.text.len() < self.max_bytes {
            *pending = Some(line);
            return None;
        }
        Some(line)
    }

    pub fn flush(&mut self) -> Vec<LogLine> {
        self.pending.iter_mut().filter_map(Option::take).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_records_are_joined_per_stream() {
        use OutputStream::{Stderr, Stdout};
        let mut assembler = LineAssembler::new(100);
        let mut push = |stream, text: &str, partial| {
            let line =
                assembler.push(LogLine { unix_nanos: 1, stream, text: text.into(), partial });
            line.map(|line| String::from_utf8(line.text).unwrap())
        };
        assert_eq!(push(Stdout, "a", true), None);
        assert_eq!(push(Stderr, "whole", false).as_deref(), Some("whole"));
        assert_eq!(push(Stdout, "b", true), None);
        assert_eq!(push(Stdout, "c", false).as_deref(), Some("abc"));
        assert_eq!(push(Stdout, "no end", true), None);
        assert_eq!(assembler.flush().len(), 1);
    }
}
