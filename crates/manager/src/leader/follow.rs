//! Checks the registries of the services that follow a tag, and deploys new releases as ordinary updates.
//!
//! The times of the checks are only in the leader's memory. The services of one repository are checked together, so that
//! they share the registry's answers.

mod registry;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster_model::follow::{
    DEFAULT_INTERVAL_MS, FOLLOW_LABEL, FollowCheck, FollowSchedule, FollowedTags, ImageRelease,
    PinnedImage, SCHEDULE_LABEL, followable_tag,
};
use cluster_model::{Service, ServiceId, ServiceSpec, State};
use cluster_planner::follow::{self, FAILURES_BEFORE_RECORDING, Platforms};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::registry::RegistryQueries;
use crate::api::control::images;
use crate::context::ManagerContext;

const MAX_CONCURRENT_REPOSITORIES: usize = 4;
/// Minimum time between two passes, each of which reads all services.
const MIN_PASS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time between two passes while a service follows a tag, because the wall clock can be changed.
const MAX_PASS_INTERVAL_MS: u64 = 60_000;
const HANDOVER_WINDOW_MS: u64 = 20_000;
/// Minimum interval between checks that a registry may count as pulls.
const COUNTED_CHECK_INTERVAL_MS: u64 = 3_600_000;

/// The leader's memory of one service.
#[derive(Clone, Default)]
struct FollowerState {
    /// The labels with the tags and the schedule for which `due_ms` was computed.
    settings: [Option<String>; 2],
    due_ms: u64,
    failures: u32,
    /// The digest and platforms of the last new release. One that lacks a platform is then not downloaded at each check.
    last_index: Option<(String, Platforms)>,
}

/// The services of one repository whose check is due.
type DueServices = Vec<(ServiceId, FollowerState)>;

pub async fn run(context: ManagerContext) -> anyhow::Result<()> {
    let mut applied_states = context.raft.subscribe_applied();
    let mut followers: BTreeMap<ServiceId, FollowerState> = BTreeMap::new();
    // Dropping the set with this loop aborts the checks.
    let (mut checks, mut busy_repositories) = (JoinSet::new(), BTreeSet::new());
    loop {
        applied_states.mark_unchanged();
        let now_ms = context.clock.wall_clock_ms();
        let due = find_due(&context.raft.view().state, &mut followers, now_ms);
        for (repository, services) in most_overdue_first(due) {
            if checks.len() < MAX_CONCURRENT_REPOSITORIES
                && busy_repositories.insert(repository.clone())
            {
                let context = context.clone();
                checks
                    .spawn(async move { (check_repository(&context, services).await, repository) });
            }
        }
        let next_due_ms = followers
            .values()
            .map(|follower| follower.due_ms)
            .filter(|due_ms| *due_ms > now_ms)
            .min();
        let wait_ms =
            next_due_ms.map_or(u64::MAX, |due_ms| due_ms - now_ms).min(MAX_PASS_INTERVAL_MS);
        tokio::select! {
            Some(finished) = checks.join_next() => {
                let (checked, repository) = finished?;
                busy_repositories.remove(&repository);
                followers.extend(checked);
            }
            () = sleep(Duration::from_millis(wait_ms)), if !followers.is_empty() => {}
            changed = applied_states.changed() => {
                changed?;
                sleep(MIN_PASS_INTERVAL).await;
            }
        }
    }
}

/// Updates `followers` from the state, and returns the services whose check is due, by repository.
fn find_due(
    state: &State,
    followers: &mut BTreeMap<ServiceId, FollowerState>,
    now_ms: u64,
) -> BTreeMap<String, DueServices> {
    let (mut previous, mut due) = (std::mem::take(followers), BTreeMap::<_, Vec<_>>::new());
    for service in follow::following_services(state) {
        let (spec, labels) = (&service.spec, &service.spec.labels);
        let settings = [FOLLOW_LABEL, SCHEDULE_LABEL].map(|key| labels.get(key).cloned());
        let follower = match previous.remove(&service.id) {
            Some(known) if known.settings == settings => known,
            known => {
                // A user who has just changed the settings expects a result, unless a cron schedule confines the updates.
                let is_new = known.is_some() || service.follow_status().seen.is_none();
                let has_interval =
                    matches!(FollowSchedule::from_labels(labels), FollowSchedule::Interval { .. });
                // The previous leader may not have finished a check that was due a moment ago.
                let after_ms =
                    if is_new { now_ms } else { now_ms.saturating_sub(HANDOVER_WINDOW_MS) };
                let due_ms =
                    if is_new && has_interval { now_ms } else { next_check_ms(spec, after_ms) };
                let failures = if is_new { FAILURES_BEFORE_RECORDING - 1 } else { 0 };
                FollowerState { settings, due_ms, failures, last_index: None }
            }
        };
        if follower.due_ms <= now_ms && !follow::is_busy(state, service) {
            let repository = cluster_model::registry::repository(&spec.task.container.image);
            due.entry(repository).or_default().push((service.id, follower.clone()));
        }
        followers.insert(service.id, follower);
    }
    due
}

/// Orders the repositories. In the order of their names, slow registries could take all concurrent checks for ever.
fn most_overdue_first(due: BTreeMap<String, DueServices>) -> Vec<(String, DueServices)> {
    let mut due = Vec::from_iter(due);
    due.sort_by_cached_key(|(_, services)| {
        services.iter().map(|(_, follower)| follower.due_ms).min()
    });
    due
}

fn next_check_ms(spec: &ServiceSpec, after_ms: u64) -> u64 {
    follow::next_check_ms(spec, after_ms).unwrap_or(u64::MAX)
}

async fn check_repository(
    context: &ManagerContext,
    mut services: Vec<(ServiceId, FollowerState)>,
) -> Vec<(ServiceId, FollowerState)> {
    let mut queries = RegistryQueries::new(context);
    for (id, follower) in &mut services {
        let state = context.raft.view().state;
        let Some(service) = state.service(*id) else { continue };
        let outcome = find_update(context, &state, service, follower, &mut queries).await;
        let now_ms = context.clock.wall_clock_ms();
        let pause_ms = if queries.used_get { COUNTED_CHECK_INTERVAL_MS } else { 0 };
        follower.due_ms = next_check_ms(&service.spec, now_ms + pause_ms);
        follower.failures = if outcome.is_ok() { 0 } else { follower.failures.saturating_add(1) };
        // A daily schedule should not lose a day to a short outage.
        let retry_ms = follower.due_ms.min(now_ms + DEFAULT_INTERVAL_MS.max(pause_ms));
        if (1..=FAILURES_BEFORE_RECORDING).contains(&follower.failures) {
            follower.due_ms = retry_ms;
        }
        let (status, new_image) = match outcome {
            Ok((release, image)) => (follow::status_after_success(service, release, now_ms), image),
            Err(reason) => {
                tracing::debug!(service_id = %id, reason, "failed to check for a new image");
                let status = service.follow_status().into_owned();
                (follow::status_after_failure(status, &reason, follower.failures, now_ms), None)
            }
        };
        let (version, at_ms) = (service.version, context.clock.now_ms());
        let check = FollowCheck { service: *id, version, status, new_image, at_ms };
        if let Err(failure) = record_check(context, service, check).await {
            tracing::info!(service_id = %id, reason = %failure, "failed to update a service that follows a tag");
            follower.due_ms = retry_ms;
        }
    }
    services
}

/// Returns the registry's newest release, and the image to deploy, if any.
async fn find_update(
    context: &ManagerContext,
    state: &State,
    service: &Service,
    follower: &mut FollowerState,
    queries: &mut RegistryQueries<'_>,
) -> Result<(ImageRelease, Option<PinnedImage>), String> {
    let (spec, container) = (&service.spec, &service.spec.task.container);
    let (image, running_tag) = (&container.image, followable_tag(&container.image)?);
    let tag = match FollowedTags::from_labels(&spec.labels).ok_or("the pattern is not valid")? {
        FollowedTags::Own => running_tag.clone(),
        FollowedTags::Matching(pattern) => {
            pattern.numbers(&running_tag).ok_or_else(|| {
                format!("the service's tag {running_tag} does not match the pattern")
            })?;
            let tags = queries.list_tags(image, pattern).await?;
            pattern
                .highest(&running_tag, tags.iter().map(String::as_str))
                .unwrap_or(&running_tag)
                .to_owned()
        }
    };
    let new_image = cluster_input::image_name::with_tag(image, &tag)?;
    let release = ImageRelease { tag, digest: queries.poll_digest(&new_image).await? };
    if !follow::is_new_release(service, &release) {
        return Ok((release, None));
    }
    // A registry may have an unrelated image under the name of a loaded one.
    if images::is_loaded(context, image).await {
        return Err(format!("{image} was loaded from an archive"));
    }
    let platforms = match follower.last_index.take().filter(|(digest, _)| *digest == release.digest)
    {
        Some((_, platforms)) => platforms,
        None => queries.list_platforms(&new_image, &release.digest).await?,
    };
    let (_, platforms) = follower.last_index.insert((release.digest.clone(), platforms));
    let architectures = follow::architectures(state, service);
    if let Some(arch) = follow::missing_architecture(&architectures, platforms) {
        return Err(format!("{new_image} has no image for {arch}"));
    }
    for old_digest in
        follow::digests_to_compare(service, &release).into_iter().filter(|_| !platforms.is_empty())
    {
        let mut old_platforms =
            queries.list_platforms(&new_image, &old_digest).await.unwrap_or_default();
        if old_platforms.is_empty() {
            // The tag may have named a manifest that is now in an index.
            old_platforms =
                platforms.keys().map(|arch| (arch.clone(), old_digest.clone())).collect();
        }
        if follow::has_same_content(&architectures, &old_platforms, platforms) {
            return Ok((release, None));
        }
    }
    let image = PinnedImage { name: new_image, digest: release.digest.clone() };
    Ok((release, Some(image)))
}

/// Proposes the check's outcome unless it changes nothing. The proposal fails if a user has changed the service during the check.
async fn record_check(
    context: &ManagerContext,
    service: &Service,
    check: FollowCheck,
) -> anyhow::Result<()> {
    let state = context.raft.view().state;
    let new_image = check.new_image.as_ref().map(|image| image.name.clone());
    let Some(command) = follow::record_check(&state, service, check) else { return Ok(()) };
    let is_busy = state.service(service.id).is_some_and(|current| follow::is_busy(&state, current));
    anyhow::ensure!(!is_busy, "another update has begun");
    context.propose(command).await?;
    if let Some(image) = new_image {
        tracing::info!(service_id = %service.id, image, "service updated to a new release of its image");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_with_the_most_overdue_service_is_checked_first() {
        let service = |due_ms| (ServiceId(due_ms), FollowerState { due_ms, ..Default::default() });
        let due = [("a", [30, 40]), ("b", [50, 10]), ("c", [20, 21])]
            .map(|(name, times)| (name.to_owned(), times.map(service).to_vec()));
        let order = most_overdue_first(due.into()).into_iter().map(|(name, _)| name);
        assert_eq!(Vec::from_iter(order), ["b", "c", "a"]);
    }
}
