//! Parses and describes the settings of `--follow` and `x-follow`.

use std::collections::BTreeMap;

use cluster_input::duration::format_exact;
use cluster_model::follow::{
    FAILURE_LABEL, FOLLOW_LABEL, FollowSchedule, FollowedTags, MIN_INTERVAL_MS, OWN_TAG,
    SCHEDULE_LABEL, SEEN_LABEL,
};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::update_policy::FailureAction;

use super::duration::milliseconds;

/// The value that ends following.
pub const OFF: &str = "off";

pub fn tags(text: &str) -> Result<String, String> {
    if text != OFF {
        FollowedTags::parse(text)?;
    }
    Ok(text.to_owned())
}

/// Parses an interval or a cron expression, and returns the value of its label.
pub fn schedule(text: &str) -> Result<String, String> {
    if text.trim().contains([' ', '@', '*']) {
        return super::schedule::schedule(text);
    }
    let alternative = "or a cron expression, such as \"0 4 * * *\"";
    let interval_ms = milliseconds(text)
        .map_err(|problem| format!("{problem}; use an interval {alternative}"))?;
    if interval_ms < MIN_INTERVAL_MS {
        let min_s = MIN_INTERVAL_MS / 1000;
        return Err(format!("write an interval of at least {min_s}s, such as 1h, {alternative}"));
    }
    Ok(format!("{}s", u32::try_from(interval_ms / 1000).map_err(|_| "is too long")?))
}

/// Makes the service follow these tags. Its updates then run unattended, so a failed one is rolled back instead of
/// paused. A failure action that the user names must be applied afterwards.
pub fn set_tags(spec: &mut pb::ServiceSpec, tags: &str) {
    if tags == OFF {
        for key in [FOLLOW_LABEL, SCHEDULE_LABEL, SEEN_LABEL, FAILURE_LABEL] {
            spec.labels.remove(key);
        }
    } else if spec.labels.insert(FOLLOW_LABEL.to_owned(), tags.to_owned()).is_none() {
        spec.update.get_or_insert_default().set_failure_action(FailureAction::Rollback);
    }
}

/// Describes the settings in a service's labels, or returns `None` if it follows no tag.
pub fn describe(labels: &BTreeMap<String, String>) -> Option<String> {
    let tags = match labels.get(FOLLOW_LABEL)?.as_str() {
        OWN_TAG => "its own tag",
        pattern => pattern,
    };
    let schedule = match FollowSchedule::from_labels(labels) {
        FollowSchedule::Interval { ms } => format!("every {}", format_exact(ms)),
        FollowSchedule::Cron(cron) => format!("at `{cron}` UTC"),
    };
    Some(format!("{tags}, checked {schedule}"))
}
