//! Decides when the registry of a service that follows a tag is checked, and what its answer changes.
//!
//! The service is updated only if the answer differs from the last one, which the same update records. A broken image is
//! therefore tried once, and a user's rollback holds until the next release.

use std::collections::{BTreeMap, BTreeSet};

use cluster_input::image_name;
use cluster_model::alerts::{ClusterWarning, WarningKind};
use cluster_model::follow::{
    FAILURE_LABEL, FOLLOW_LABEL, FollowFailure, FollowSchedule, SEEN_LABEL,
};
use cluster_model::{RolloutState, Service, ServiceSpec, State, TaskSpec, registry};

use crate::cron::CronCalendar;
use crate::ids::mix64;

/// Checks that have failed for this long raise a warning.
const FAILURE_WARNING_MS: u64 = 24 * 3_600_000;

/// The newest image that a registry has for a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    pub tag: String,
    pub digest: String,
}

/// The digests of an image's manifests, by architecture. It is empty if the image has no index.
pub type Platforms = BTreeMap<String, String>;

impl Release {
    fn label(&self) -> String {
        format!("{}@{}", self.tag, self.digest)
    }

    /// Whether the service has neither seen this release nor runs it.
    pub fn is_new_for(&self, spec: &ServiceSpec) -> bool {
        !self.is_image_of(&spec.task) && spec.labels.get(SEEN_LABEL) != Some(&self.label())
    }

    /// Whether a revision that the service still keeps has this image. A stale mirror may offer it again.
    pub fn was_deployed_by(&self, service: &Service) -> bool {
        service.revisions.values().any(|revision| self.is_image_of(&revision.task))
    }

    fn is_image_of(&self, task: &TaskSpec) -> bool {
        let container = &task.container;
        container.options.image_digest.as_ref() == Some(&self.digest)
            && image_name::parse(&container.image)
                .is_ok_and(|name| name.tag.as_ref() == Some(&self.tag))
    }

    /// Returns the spec with this release recorded as seen and, with `deploys`, as its image.
    pub fn apply_to(&self, spec: &ServiceSpec, deploys: bool) -> Result<ServiceSpec, &'static str> {
        let mut spec = spec.clone();
        spec.labels.remove(FAILURE_LABEL);
        spec.labels.insert(SEEN_LABEL.to_owned(), self.label());
        if deploys {
            let container = &mut spec.task.container;
            container.image = image_name::with_tag(&container.image, &self.tag)?;
            container.options.image_digest = Some(self.digest.clone());
        }
        Ok(spec)
    }
}

pub fn following_services(state: &State) -> impl Iterator<Item = &Service> {
    state
        .services()
        .filter(|service| !service.removed && service.spec.labels.contains_key(FOLLOW_LABEL))
}

/// Whether the service must not be changed now. A rollout that has paused after failures does not count, because a newer
/// image may be the fix.
pub fn is_busy(state: &State, service: &Service) -> bool {
    let is_in_progress = |state| !matches!(state, RolloutState::Completed | RolloutState::Paused);
    service.rollout.as_ref().is_some_and(|rollout| is_in_progress(rollout.state))
        || state.queued_change(&service.spec.name).is_some_and(|queued| queued.is_waiting())
}

/// Returns the time of the first check after `after_ms`. The phase of an interval depends on the repository, so that its
/// services share one check, and different repositories are not all checked at once.
pub fn next_check_ms(spec: &ServiceSpec, after_ms: u64) -> Option<u64> {
    match FollowSchedule::from_labels(&spec.labels) {
        FollowSchedule::Cron(cron) => CronCalendar::new(cron, "").ok()?.next_after(after_ms),
        FollowSchedule::Interval { ms } => {
            let repository = registry::repository(&spec.task.container.image);
            let hash = repository.bytes().fold(0, |hash, byte| mix64(hash ^ u64::from(byte)));
            Some(after_ms + ms - (after_ms + hash.checked_rem(ms)?) % ms)
        }
    }
}

/// Returns the architectures of the nodes that run the service.
pub fn architectures<'a>(state: &'a State, service: &Service) -> BTreeSet<&'a str> {
    let tasks = state.tasks_of_service(service.id).filter(|task| task.should_run());
    let nodes = tasks.filter_map(|task| state.node(task.node?));
    nodes.map(|node| node.description.arch.as_str()).filter(|arch| !arch.is_empty()).collect()
}

/// Returns an architecture that the image lacks. Publishers often add the architectures of a tag one by one.
pub fn missing_architecture<'a>(
    architectures: &BTreeSet<&'a str>,
    image: &Platforms,
) -> Option<&'a str> {
    architectures.iter().copied().find(|arch| !image.is_empty() && !image.contains_key(*arch))
}

/// Whether two images are known to be identical on these architectures.
pub fn has_same_content(architectures: &BTreeSet<&str>, old: &Platforms, new: &Platforms) -> bool {
    !architectures.is_empty()
        && architectures
            .iter()
            .all(|arch| new.contains_key(*arch) && old.get(*arch) == new.get(*arch))
}

pub fn warnings(state: &State, now_ms: u64) -> impl Iterator<Item = ClusterWarning> {
    following_services(state).filter_map(move |service| {
        let failure = FollowFailure::from_labels(&service.spec.labels)
            .filter(|failure| now_ms.saturating_sub(failure.since_ms) >= FAILURE_WARNING_MS)?;
        let name = &service.spec.name;
        let text = format!(
            "service {name} could not check for new images for over a day: {}",
            failure.reason
        );
        Some(ClusterWarning {
            services: vec![name.clone()],
            ..ClusterWarning::new(WarningKind::FollowFailed, name, text)
        })
    })
}

#[cfg(test)]
mod tests {
    use cluster_model::follow::SCHEDULE_LABEL;

    use super::*;

    fn spec(image: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.task.container.image = image.to_owned();
        spec
    }

    fn platforms(entries: &[(&str, &str)]) -> Platforms {
        entries.iter().map(|(arch, digest)| ((*arch).to_owned(), (*digest).to_owned())).collect()
    }

    #[test]
    fn a_release_is_new_only_once_even_after_a_rollback() {
        let (old, release) =
            (spec("app:1.0"), Release { tag: "1.1".into(), digest: "sha256:b".into() });
        assert!(release.is_new_for(&old));
        let updated = release.apply_to(&old, true).unwrap();
        assert_eq!(updated.task.container.image, "app:1.1");
        let rolled_back = ServiceSpec { task: old.task, ..updated };
        assert!(!release.is_new_for(&rolled_back));
        assert!(Release { digest: "sha256:c".into(), ..release }.is_new_for(&rolled_back));
    }

    #[test]
    fn services_of_one_repository_are_checked_at_the_same_times() {
        let first = next_check_ms(&spec("app:1.0"), 1_000_000).unwrap();
        assert!((1_000_001..=1_300_000).contains(&first));
        assert_eq!(next_check_ms(&spec("docker.io/library/app:2"), first - 1), Some(first));
        assert_eq!(next_check_ms(&spec("app:1.0"), first), Some(first + 300_000));
        assert_ne!(next_check_ms(&spec("other:1.0"), 1_000_000), Some(first));
        let mut nightly = spec("app:1.0");
        nightly.labels.insert(SCHEDULE_LABEL.into(), "0 4 * * *".into());
        assert_eq!(next_check_ms(&nightly, 0), Some(4 * 3_600_000));
    }

    #[test]
    fn only_the_architectures_in_use_are_compared() {
        let (amd, both) = (BTreeSet::from(["amd64"]), BTreeSet::from(["amd64", "arm64"]));
        let old = platforms(&[("amd64", "a"), ("arm64", "b")]);
        let new = platforms(&[("amd64", "a")]);
        assert_eq!(missing_architecture(&both, &new), Some("arm64"));
        assert_eq!(missing_architecture(&both, &Platforms::new()), None);
        assert!(has_same_content(&amd, &old, &new));
        assert!(!has_same_content(&both, &old, &new));
        assert!(!has_same_content(&amd, &Platforms::new(), &Platforms::new()));
    }
}
