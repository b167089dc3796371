//! Rate limit for notifications. Beyond 20 messages an hour, a target receives one summary every 10 minutes. Node
//! outages are still reported at once.

use cluster_input::duration;
use cluster_model::alerts::{AlertKind, AlertMessage, AlertPhase, RateLimitState};

use super::{HOUR_MS, MINUTE_MS, messages};
use crate::PlanTime;

const MAX_PER_HOUR: usize = 20;
/// A higher limit for node outages, so that messages about failing services cannot suppress them.
const MAX_URGENT_PER_HOUR: usize = 25;
const SUMMARY_INTERVAL_MS: u64 = 10 * MINUTE_MS;
const MAX_SUMMARY_TITLES: usize = 10;

/// Returns the messages to send now. `limiter` changes only if a message is sent or held back.
pub(super) fn admit(
    limiter: &mut RateLimitState,
    messages: Vec<AlertMessage>,
    now: PlanTime,
) -> Vec<AlertMessage> {
    let mut admitted = Vec::new();
    if limiter.held > 0
        && now.pending_deadline(limiter.held_since_ms, SUMMARY_INTERVAL_MS).is_none()
    {
        admitted.push(take_summary(limiter, now));
    }
    for mut message in messages {
        limiter.sent_ms.retain(|at_ms| now.pending_deadline(*at_ms, HOUR_MS).is_some());
        let is_urgent =
            reports_node_outage(&message) && limiter.sent_ms.len() < MAX_URGENT_PER_HOUR;
        // No message may overtake the held ones: otherwise an alert could be reported as resolved before it was
        // reported as open.
        if is_urgent && limiter.held > 0 {
            admitted.push(take_summary(limiter, now));
        }
        if is_urgent || limiter.held == 0 && limiter.sent_ms.len() < MAX_PER_HOUR {
            limiter.sent_ms.push(now.ms);
            if limiter.sent_ms.len() == MAX_PER_HOUR {
                // Without this note, the reader would take the following silence for a sign that nothing is wrong.
                message.details.push(format!(
                    "This is message {MAX_PER_HOUR} within an hour; more come as a summary every {}.",
                    duration::format_rounded(SUMMARY_INTERVAL_MS)
                ));
            }
            admitted.push(message);
            continue;
        }
        if limiter.held == 0 {
            limiter.held_since_ms = now.ms;
        }
        limiter.held = limiter.held.saturating_add(1);
        limiter.held_titles.push(message.title);
        limiter.held_titles.drain(..limiter.held_titles.len().saturating_sub(MAX_SUMMARY_TITLES));
    }
    admitted
}

fn reports_node_outage(message: &AlertMessage) -> bool {
    message.phase == AlertPhase::Began
        && matches!(message.trouble, Some((_, AlertKind::NodeDown | AlertKind::Storm)))
}

fn take_summary(limiter: &mut RateLimitState, now: PlanTime) -> AlertMessage {
    let held = std::mem::take(&mut limiter.held) as usize;
    let mut details = std::mem::take(&mut limiter.held_titles);
    if held > details.len() {
        details.push(format!("and {} before these", held - details.len()));
    }
    let since =
        messages::format_time_of_day(now.corrected_ms(std::mem::take(&mut limiter.held_since_ms)));
    AlertMessage {
        id: 0,
        phase: AlertPhase::Summary,
        trouble: None,
        objects: Vec::new(),
        at_ms: now.ms,
        title: format!(
            "{} since {since}, beyond {MAX_PER_HOUR} an hour",
            messages::pluralize(held, "more alert")
        ),
        details,
        details_command: "clusterctl alert ls".to_owned(),
        task: None,
    }
}
