//! Admission rules for the labels with which a service follows a tag.

use super::{ValidationError, excerpt, invalid};
use crate::follow::{
    FOLLOW_LABEL, FollowSchedule, FollowedTags, MIN_INTERVAL_MS, SCHEDULE_LABEL, followable_tag,
};
use crate::spec::ServiceSpec;

/// Checks the labels if they or the image have changed. A rollback or a deploy hook can leave a tag that does not match,
/// and that must not block unrelated updates.
pub(super) fn check(
    before: Option<&ServiceSpec>,
    spec: &ServiceSpec,
) -> Result<(), ValidationError> {
    let image = &spec.task.container.image;
    let is_unchanged = before.is_some_and(|before| {
        before.task.container.image == *image
            && [FOLLOW_LABEL, SCHEDULE_LABEL]
                .iter()
                .all(|key| before.labels.get(*key) == spec.labels.get(*key))
    });
    let Some(text) = spec.labels.get(FOLLOW_LABEL).filter(|_| !is_unchanged) else { return Ok(()) };
    let tags = FollowedTags::parse(text).or_else(|problem| invalid("follow", problem))?;
    if spec.mode.is_job() || spec.job.schedule.is_some() {
        return invalid(
            "follow",
            "a job cannot follow a tag, because each new image would run it again",
        );
    }
    let tag = followable_tag(image).or_else(|problem| invalid("follow", problem))?;
    if !tags.leads_to(&tag, &tag) {
        let problem = format!(
            "the image's tag `{tag}` does not match `{}`; change one of them",
            excerpt(text)
        );
        return invalid("follow", problem);
    }
    match FollowSchedule::from_labels(&spec.labels) {
        FollowSchedule::Interval { ms } if ms < MIN_INTERVAL_MS => {
            invalid("follow_schedule", format!("must be at least {}s", MIN_INTERVAL_MS / 1000))
        }
        _ => Ok(()),
    }
}
