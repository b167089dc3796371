//! How far each task's lines were printed, so that another manager goes on exactly there.
//!
//! Lines have no numbers, and many have the same time. A task's lines always come in the same order, so
//! those of the last moment are counted.

use std::collections::HashMap;

use cluster_pb::control::v1::{LogLine, LogPosition};

/// Tasks that are remembered; when twice as many have spoken, those that were silent for longest, which have
/// ended long ago, are forgotten.
const TASKS_MAX: usize = 10_000;

#[derive(Default)]
pub struct Printed(HashMap<String, Last>);

#[derive(Default)]
struct Last {
    unix_nanos: u64,
    /// Lines of that moment that were printed.
    lines: u64,
    /// Of these, those that the present stream has yet to repeat; none: it is past them.
    repeats: Option<u64>,
}

impl Printed {
    /// Whether a line is to be printed now.
    pub fn is_new(&mut self, line: &LogLine) -> bool {
        if self.0.len() >= 2 * TASKS_MAX && !self.0.contains_key(&line.task_id) {
            self.forget_oldest();
        }
        let last = self.0.entry(line.task_id.clone()).or_default();
        if let Some(left) = last.repeats {
            if line.unix_nanos < last.unix_nanos {
                return false;
            }
            let is_repeat = line.unix_nanos == last.unix_nanos && left > 0;
            last.repeats = if is_repeat && left > 1 { Some(left - 1) } else { None };
            if is_repeat {
                return false;
            }
        }
        if line.unix_nanos != last.unix_nanos {
            *last = Last { unix_nanos: line.unix_nanos, ..Last::default() };
        }
        last.lines += 1;
        true
    }

    /// For the request of a new stream, which may repeat lines.
    pub fn positions(&mut self) -> Vec<LogPosition> {
        let position = |(task_id, last): (&String, &mut Last)| {
            last.repeats = Some(last.lines);
            LogPosition { task_id: task_id.clone(), unix_nanos: last.unix_nanos }
        };
        self.0.iter_mut().map(position).collect()
    }

    fn forget_oldest(&mut self) {
        let mut times: Vec<u64> = self.0.values().map(|last| last.unix_nanos).collect();
        let (_, median, _) = times.select_nth_unstable(TASKS_MAX);
        let median = *median;
        self.0.retain(|_, last| last.unix_nanos >= median);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(task: usize, unix_nanos: u64, text: &str) -> LogLine {
        let text = text.as_bytes().to_vec();
        LogLine { task_id: task.to_string(), unix_nanos, text, ..Default::default() }
    }

    fn printed(printed: &mut Printed, lines: &[LogLine]) -> String {
        let new = lines.iter().filter(|line| printed.is_new(line));
        new.map(|line| String::from_utf8_lossy(&line.text).into_owned()).collect()
    }

    #[test]
    fn a_new_stream_goes_on_within_a_moment() {
        // The last one was written after the clock was set back.
        let all =
            [line(1, 5, "a"), line(1, 7, "b"), line(1, 7, "c"), line(1, 7, "d"), line(1, 2, "e")];
        for cut in 0..=all.len() {
            for from in 0..=cut.min(1) {
                let mut memory = Printed::default();
                let before = printed(&mut memory, &all[..cut]);
                memory.positions();
                let after = printed(&mut memory, &all[from..]);
                if cut < all.len() {
                    assert_eq!(before + &after, "abcde", "{cut} {from}");
                }
            }
        }
    }

    #[test]
    fn tasks_do_not_hide_each_others_lines() {
        let mut memory = Printed::default();
        assert_eq!(printed(&mut memory, &[line(1, 9, "a")]), "a");
        let positions = memory.positions();
        assert_eq!((positions.len(), positions[0].unix_nanos), (1, 9));
        assert_eq!(
            printed(&mut memory, &[line(2, 3, "b"), line(1, 9, "a"), line(1, 9, "c")]),
            "bc"
        );
    }

    #[test]
    fn memory_is_bounded() {
        let mut memory = Printed::default();
        for task in 0..3 * TASKS_MAX {
            memory.is_new(&line(task, 1 + task as u64, "x"));
        }
        assert!(memory.0.len() <= 2 * TASKS_MAX);
        assert!(memory.0.contains_key(&(3 * TASKS_MAX - 1).to_string()));
    }
}
