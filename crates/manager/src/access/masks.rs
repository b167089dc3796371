//! Masks the values that often contain passwords, for roles below deployer, and restores them in updates.

use std::collections::BTreeMap;

use cluster_model::Service;
use cluster_model::rights::Rights;
use cluster_model::spec::DOCKER_AS_SENT_LABEL;
use cluster_pb::control::v1::ImageConfig;
use cluster_pb::control::v1::UpdateServiceRequest;
use cluster_pb::types::v1 as types;
use cluster_wire::ApiError;
use cluster_wire::rights::MASK;

pub fn mask_service(rights: &Rights, mut service: types::Service) -> types::Service {
    if rights.sees_values() {
        return service;
    }
    if let Some(spec) = &mut service.spec {
        spec.task.iter_mut().for_each(|task| mask_task(rights, task));
        // This label can have the options of volumes and log drivers.
        spec.labels.get_mut(DOCKER_AS_SENT_LABEL).into_iter().for_each(mask);
    }
    service
        .routing
        .iter_mut()
        .flat_map(|routing| &mut routing.routes)
        .for_each(|route| mask_route(rights, route));
    service
}

pub fn mask_task(rights: &Rights, task: &mut types::TaskSpec) {
    if let Some(container) = task.container.as_mut().filter(|_| !rights.sees_values()) {
        container.env.iter_mut().for_each(|variable| mask_after('=', variable));
    }
}

/// Masks a list of revisions, newest first, and notes which of their values are equal.
pub fn mask_revisions(rights: &Rights, revisions: &mut [types::Revision]) {
    if rights.sees_values() {
        return;
    }
    let mut first_revisions = BTreeMap::new();
    for revision in revisions.iter_mut().rev() {
        let Some(task) = &mut revision.task else { continue };
        for variable in task.container.iter().flat_map(|container| &container.env) {
            let first = *first_revisions.entry(variable.clone()).or_insert(revision.number);
            let name = variable.split('=').next().unwrap_or_default();
            revision.value_revisions.insert(name.to_owned(), first);
        }
        mask_task(rights, task);
    }
}

pub fn mask_route(rights: &Rights, route: &mut types::Route) {
    if !rights.sees_values() {
        route.auth.iter_mut().for_each(|login| mask_after(':', login));
        route
            .request_headers
            .values_mut()
            .chain(route.response_headers.values_mut())
            .for_each(mask);
    }
}

/// A deployer sees the mount options only of the volumes of their own stacks.
pub fn mask_volume(rights: &Rights, volume: &mut types::VolumeSpec) {
    if !rights.sees_values() || !rights.covers_labels(&volume.labels) {
        volume.options.values_mut().for_each(mask);
    }
}

pub fn mask_image(rights: &Rights, mut config: ImageConfig) -> ImageConfig {
    if !rights.sees_values() {
        config.env.iter_mut().for_each(|variable| mask_after('=', variable));
    }
    config
}

fn mask(value: &mut String) {
    MASK.clone_into(value);
}

fn mask_after(separator: char, pair: &mut String) {
    *pair = format!("{}{separator}{MASK}", pair.split(separator).next().unwrap_or_default());
}

/// Replaces each mask in an update with the stored value of the same field.
pub fn restore_masked_values(
    request: &mut UpdateServiceRequest,
    stored: &Service,
) -> Result<(), ApiError> {
    if let Some(spec) = &mut request.spec {
        if let Some(value) = spec.labels.get_mut(DOCKER_AS_SENT_LABEL) {
            restore(value, stored.spec.labels.get(DOCKER_AS_SENT_LABEL), "labels")?;
        }
        // A name can occur twice, so each stored variable is used once.
        let mut stored_env: Vec<String> = stored
            .spec
            .task
            .container
            .env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        for variable in spec
            .task
            .iter_mut()
            .flat_map(|task| &mut task.container)
            .flat_map(|container| &mut container.env)
        {
            restore_pair('=', variable, &mut stored_env, "env")?;
        }
    }
    for route in request.routing.iter_mut().flat_map(|routing| &mut routing.routes) {
        let is_same = |old: &&cluster_model::ingress::Route| {
            old.host == route.host
                && old.path.trim_end_matches('/') == route.path.trim_end_matches('/')
        };
        let mut old = stored.routes().iter().find(is_same).cloned().unwrap_or_default();
        route
            .auth
            .iter_mut()
            .try_for_each(|login| restore_pair(':', login, &mut old.auth, "routes.auth"))?;
        for (headers, stored) in [
            (&mut route.request_headers, &old.request_headers),
            (&mut route.response_headers, &old.response_headers),
        ] {
            headers
                .iter_mut()
                .try_for_each(|(name, value)| restore(value, stored.get(name), "routes.headers"))?;
        }
    }
    Ok(())
}

fn restore(value: &mut String, stored: Option<&String>, field: &str) -> Result<(), ApiError> {
    if value == MASK {
        value.clone_from(stored.ok_or_else(|| no_stored_value(field))?);
    }
    Ok(())
}

fn restore_pair(
    separator: char,
    pair: &mut String,
    stored: &mut Vec<String>,
    field: &str,
) -> Result<(), ApiError> {
    if let Some((name, MASK)) = pair.split_once(separator) {
        let position = stored.iter().position(|old| old.split(separator).next() == Some(name));
        *pair = stored.remove(position.ok_or_else(|| no_stored_value(field))?);
    }
    Ok(())
}

fn no_stored_value(field: &str) -> ApiError {
    ApiError::invalid_field(
        field,
        format!("`{MASK}` keeps a stored value, and there is none; write the value"),
    )
}
