//! Formats events as text, with a heading for each day and with effects indented below their cause.

use cluster_input::quote::{one_line, truncate_with_ellipsis};
use cluster_pb::control::v1::ClusterEvent;

use crate::local_time::UserTimeZone;

/// Maximum number of characters of a log line that are shown.
const MAX_LOG_LINE_CHARS: usize = 200;

pub struct EventFormatter {
    zone: UserTimeZone,
    /// The last day heading: a date with its time zone.
    last_day_heading: String,
    /// The cursor of the last event that was not indented. Events that it caused are indented below it.
    cause_cursor: String,
}

impl EventFormatter {
    pub fn new(zone: UserTimeZone) -> Self {
        Self { zone, last_day_heading: String::new(), cause_cursor: String::new() }
    }

    /// Returns whether no event has been formatted yet.
    pub fn is_empty(&self) -> bool {
        self.last_day_heading.is_empty()
    }

    pub fn format_event(&mut self, event: &ClusterEvent, log: Option<&Vec<String>>) -> Vec<String> {
        let mut lines = Vec::new();
        let (day, time) = self.zone.day_and_time(event.at_ms);
        if day != self.last_day_heading {
            lines.push(day.clone());
            self.last_day_heading = day;
        }
        // `follows` is the cursor of the event that caused this event.
        let is_effect = !event.follows.is_empty() && event.follows == self.cause_cursor;
        if !is_effect {
            self.cause_cursor.clone_from(&event.cursor);
        }
        lines.push(format!(
            "{time}  {}{}",
            if is_effect { "  " } else { "" },
            one_line(&event.text)
        ));
        let log = log
            .into_iter()
            .flatten()
            .map(|line| one_line(&truncate_with_ellipsis(line, MAX_LOG_LINE_CHARS)));
        lines.extend(log.map(|line| format!("            | {line}")));
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_get_headings_and_direct_effects_are_indented() {
        let mut formatter = EventFormatter::new(UserTimeZone::from_name("Europe/Berlin").unwrap());
        let log = vec!["Error: \x1b[2Jrefused".to_owned()];
        let events = [
            (0, "5.0", "", "w2 is down", None),
            (1, "6.0", "5.0", "web: 2 tasks lost with w2", None),
            (2, "7.0", "", "api.2 failed", Some(&log)),
            (86_400, "8.0", "5.0", "db: 1 task moved", None),
        ];
        let lines = events.map(|(second, cursor, follows, text, log)| {
            let (cursor, follows, text) = (cursor.into(), follows.into(), text.into());
            let at_ms = (1_796_130_000 + second) * 1000;
            formatter.format_event(
                &ClusterEvent { at_ms, cursor, follows, text, ..Default::default() },
                log,
            )
        });
        let lines = lines.concat();
        assert_eq!(
            lines[..4],
            [
                "2026-12-01 CET",
                "14:00:00  w2 is down",
                "14:00:01    web: 2 tasks lost with w2",
                "14:00:02  api.2 failed"
            ]
        );
        assert!(
            lines[4].starts_with("            | Error: ") && !lines[4].contains('\x1b'),
            "{lines:?}"
        );
        assert_eq!(lines[5..], ["2026-12-02 CET", "14:00:00  db: 1 task moved"]);
    }
}
