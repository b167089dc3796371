//! Beyond 20 messages an hour, a target gets one summary every 10 minutes. Lost nodes are still told at once.

use cluster_input::duration;
use cluster_model::alerts::{Kind, Message, Pace, Phase};

use super::{HOUR_MS, MINUTE_MS, words};
use crate::Now;

const HOURLY_MAX: usize = 20;
/// With lost nodes, which services that fail must not keep from being told.
const HOURLY_URGENT_MAX: usize = 25;
const SUMMARY_MS: u64 = 10 * MINUTE_MS;
const TITLES_MAX: usize = 10;

/// The messages that go out now. The pace changes only when there are any, or some are held back.
pub(super) fn admit(pace: &mut Pace, messages: Vec<Message>, now: Now) -> Vec<Message> {
    let mut admitted = Vec::new();
    if pace.held > 0 && now.until(pace.held_since_ms, SUMMARY_MS).is_none() {
        admitted.push(summary(pace, now));
    }
    for mut message in messages {
        pace.sent_ms.retain(|at_ms| now.until(*at_ms, HOUR_MS).is_some());
        let is_urgent = tells_of_lost_nodes(&message) && pace.sent_ms.len() < HOURLY_URGENT_MAX;
        // Nothing overtakes what is held: a trouble would end before it began.
        if is_urgent && pace.held > 0 {
            admitted.push(summary(pace, now));
        }
        if is_urgent || pace.held == 0 && pace.sent_ms.len() < HOURLY_MAX {
            pace.sent_ms.push(now.ms);
            if pace.sent_ms.len() == HOURLY_MAX {
                // Otherwise the silence that follows would read as calm.
                message.details.push(format!(
                    "This is message {HOURLY_MAX} within an hour; more come as a summary every {}.",
                    duration::rounded(SUMMARY_MS)
                ));
            }
            admitted.push(message);
            continue;
        }
        if pace.held == 0 {
            pace.held_since_ms = now.ms;
        }
        pace.held = pace.held.saturating_add(1);
        pace.held_titles.push(message.title);
        pace.held_titles.drain(..pace.held_titles.len().saturating_sub(TITLES_MAX));
    }
    admitted
}

fn tells_of_lost_nodes(message: &Message) -> bool {
    message.phase == Phase::Began
        && matches!(message.trouble, Some((_, Kind::NodeDown | Kind::Storm)))
}

fn summary(pace: &mut Pace, now: Now) -> Message {
    let held = std::mem::take(&mut pace.held) as usize;
    let mut details = std::mem::take(&mut pace.held_titles);
    if held > details.len() {
        details.push(format!("and {} before these", held - details.len()));
    }
    let since = words::clock(now.since(std::mem::take(&mut pace.held_since_ms)));
    Message {
        id: 0,
        phase: Phase::Summary,
        trouble: None,
        objects: Vec::new(),
        at_ms: now.ms,
        title: format!(
            "{} since {since}, beyond {HOURLY_MAX} an hour",
            words::counted(held, "more alert")
        ),
        details,
        more: "clusterctl alert ls".to_owned(),
        task: None,
    }
}
