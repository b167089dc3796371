//! Parses `x-follow`, and keeps the image that a deployed service has followed to.

use std::collections::BTreeMap;

use cluster_input::image_name;
use cluster_model::follow::{
    FAILURE_LABEL, FOLLOW_LABEL, FollowedTags, OWN_TAG, SCHEDULE_LABEL, SEEN_LABEL, followable_tag,
};
use cluster_model::registry::repository;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::update_policy::FailureAction;
use cluster_values::follow;

use super::extensions::{self, FOLLOW_KEY};
use super::field::{YamlField, unknown_key};
use super::{ResolvePolicy, StackNotice, StackService, deployed};
use crate::ComposeError;

const KEYS: [&str; 2] = ["tags", "schedule"];

/// Returns whether a text is a pattern of tags, a version, or close to one of our keywords.
fn resembles_tags(text: &str) -> bool {
    text.contains('*')
        || text.trim_start_matches('v').starts_with(|c: char| c.is_ascii_digit())
            && text.contains('.')
        || [OWN_TAG, follow::OFF].iter().any(|word| extensions::resembles(text, word))
}

/// Returns whether the value is meant for us, even if it has a mistake.
fn is_ours(section: &YamlField<'_>) -> bool {
    match section.node.map() {
        Some(map) => {
            map.iter().any(|(key, _)| KEYS.iter().any(|known| extensions::resembles(key, known)))
        }
        None => section
            .items()
            .unwrap_or_default()
            .iter()
            .any(|item| item.text().is_ok_and(resembles_tags)),
    }
}

pub fn read(
    service: &YamlField<'_>,
    member: &mut StackService,
    deployed: &[pb::Service],
    notices: &mut Vec<StackNotice>,
) -> Result<(), ComposeError> {
    let Some(section) = service.get(FOLLOW_KEY) else {
        return reject_downgrade(service, &member.spec, deployed);
    };
    // A typing error must not silently end the updates of a service that follows a tag.
    let deployed_spec =
        deployed::find(deployed, &member.spec.name).and_then(|service| service.spec.as_ref());
    let is_following = deployed_spec.is_some_and(|spec| spec.labels.contains_key(FOLLOW_LABEL));
    if !is_following && !is_ours(&section) {
        notices.push(section.notice(
            "ignored, because it is neither `tag` nor a pattern of tags, such as \"1.4.*\"",
        ));
        return Ok(());
    }
    let entries = if section.node.map().is_some() {
        section.entries()?
    } else {
        vec![("tags", section.clone())]
    };
    let mut tags = None;
    for (key, field) in entries {
        match key {
            "tags" => tags = Some(field.parse(follow::tags)?),
            "schedule" => drop(
                member
                    .spec
                    .labels
                    .insert(SCHEDULE_LABEL.to_owned(), field.parse(follow::schedule)?),
            ),
            _ => return Err(unknown_key(&field, &KEYS)),
        }
    }
    let tags = tags.ok_or_else(|| section.error("needs `tags`, such as \"1.4.*\""))?;
    let failure_action = member.spec.update.as_ref().map(pb::UpdatePolicy::failure_action);
    follow::set_tags(&mut member.spec, &tags);
    if tags == follow::OFF {
        return reject_downgrade(&section, &member.spec, deployed);
    }
    if member.build.is_some() {
        return Err(
            section.error("the image is built by the deploy, so no registry has newer ones")
        );
    }
    if let Some(action) = failure_action.filter(|action| *action != FailureAction::Unspecified) {
        member.spec.update.get_or_insert_default().set_failure_action(action);
    }
    // Resolving the tag again would deploy an image that has already failed.
    member.resolve_policy.get_or_insert(ResolvePolicy::Changed);
    if let Some(existing) = deployed::find(deployed, &member.spec.name) {
        keep_progress(&mut member.spec, existing);
    }
    Ok(())
}

/// Keeps the leader's labels, and the running tag unless the file names a higher or an unrelated one.
fn keep_progress(spec: &mut pb::ServiceSpec, existing: &pb::Service) -> Option<()> {
    let old_labels = &existing.spec.as_ref()?.labels;
    let progress =
        [SEEN_LABEL, FAILURE_LABEL].into_iter().filter_map(|key| old_labels.get_key_value(key));
    spec.labels.extend(progress.map(|(key, value)| (key.clone(), value.clone())));
    let running = followed_image(spec, existing, &spec.labels)?.clone();
    spec.task.as_mut()?.container.as_mut()?.image = running;
    Some(())
}

/// Returns the running image if the pattern in `labels` leads to it from the lower tag in `spec`.
fn followed_image<'a>(
    spec: &pb::ServiceSpec,
    existing: &'a pb::Service,
    labels: &BTreeMap<String, String>,
) -> Option<&'a String> {
    let (written, running) =
        (&spec.task.as_ref()?.container.as_ref()?.image, &deployed::container(existing)?.image);
    let (from, to) = (followable_tag(written).ok()?, followable_tag(running).ok()?);
    let has_followed = from != to
        && repository(running) == repository(written)
        && FollowedTags::from_labels(labels)?.leads_to(&from, &to);
    has_followed.then_some(running)
}

/// Rejects a file that stops following but still names the tag from which the service started. The older program might not
/// read the data of the newer one.
fn reject_downgrade(
    field: &YamlField<'_>,
    spec: &pb::ServiceSpec,
    deployed: &[pb::Service],
) -> Result<(), ComposeError> {
    let existing = deployed::find(deployed, &spec.name);
    match existing.and_then(|existing| followed_image(spec, existing, &existing.spec.as_ref()?.labels)) {
        None => Ok(()),
        Some(running) => Err(field.error(format!(
            "the service has followed its tag to {running}, and this file would downgrade it; write that image into the \
             file, or run `clusterctl service update --follow off {}` first",
            spec.name
        ))),
    }
}

/// Rejects a following service that depends on a job with its image. That job usually migrates a database, and it would
/// not run for a new image.
pub fn reject_job_dependencies(
    services: &YamlField<'_>,
    members: &[StackService],
) -> Result<(), ComposeError> {
    let repository_of = |member: &StackService| {
        let image = &member.spec.task.as_ref()?.container.as_ref()?.image;
        image_name::parse(image).ok().map(|name| (name.registry, name.repository))
    };
    for member in members.iter().filter(|member| member.spec.labels.contains_key(FOLLOW_LABEL)) {
        let is_migration = |other: &&StackService| {
            other.is_job()
                && repository_of(other) == repository_of(member)
                && member.dependencies.iter().any(|dependency| dependency.service == other.key)
        };
        let field = services.get(&member.key).and_then(|service| service.get(FOLLOW_KEY));
        if let Some((job, field)) = members.iter().find(is_migration).zip(field) {
            return Err(field.error(format!(
                "the job `{}` has the same image and would not run before an update; remove this key, and deploy new images with the file",
                job.key
            )));
        }
    }
    Ok(())
}
