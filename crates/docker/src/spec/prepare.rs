//! Prepares the spec to store for a client's create, update or rollback request.

use std::collections::BTreeSet;

use cluster_input::image_name;
use cluster_model::rights::{Reach, spec_reaches};
use cluster_model::validate;
use cluster_pb::types::v1 as pb;
use cluster_wire::ApiError;
use cluster_wire::error::text_after_field;
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};

use super::types::Spec;
use super::{
    AS_SENT_LABEL, PREVIOUS_LABEL, ReferencedObjects, as_sent, defaults, from_docker, merge,
    previous, to_docker,
};
use crate::error::DockerError;
use crate::networks;

pub struct PreparedSpec {
    pub spec: pb::ServiceSpec,
    pub warnings: Vec<String>,
    /// Whether the managers must resolve the image's tag again, even if the image is unchanged.
    pub resolve_tag: bool,
}

impl PreparedSpec {
    pub fn image(&self) -> &str {
        container(&self.spec).map_or("", |container| &container.image)
    }

    /// Splits an image of the form `NAME:TAG@DIGEST` into `NAME:TAG` and the digest.
    pub fn name_and_digest(&self) -> Option<(&str, &str)> {
        let (name, digest) = self.image().split_once('@')?;
        image_name::parse(self.image()).ok()?.tag.map(|_| (name, digest))
    }

    /// Stores the tag and the digest separately, as `clusterctl` does. Docker's clients see no difference.
    pub fn split_off_digest(&mut self) {
        let container = self.spec.task.get_or_insert_default().container.get_or_insert_default();
        let Some((name, digest)) = container.image.split_once('@') else { return };
        container.options.get_or_insert_default().image_digest = Some(digest.to_owned());
        (container.image, self.resolve_tag) = (name.to_owned(), true);
    }
}

pub fn create(mut sent: Spec, refs: &ReferencedObjects<'_>) -> Result<PreparedSpec, DockerError> {
    normalize(&mut sent, refs)?;
    let (mut spec, warnings) = from_docker::convert_service(&sent, refs)?;
    let derived = derive_docker_spec(&validate_and_normalize(&spec)?, refs);
    as_sent::write_label(&sent, &derived, &mut spec.labels);
    Ok(PreparedSpec { spec, warnings, resolve_tag: false })
}

/// Prepares an update of `service`. `api_version` is the client's minor API version.
pub fn update(
    mut sent: Spec,
    service: &pb::Service,
    api_version: u32,
    refs: &ReferencedObjects<'_>,
) -> Result<PreparedSpec, DockerError> {
    let current = super::to_docker_spec(service, refs.networks);
    defaults::preserve_newer_fields(&mut sent, &current, api_version);
    // Docker defaults a missing replica count to 1, but omitting the count must not undo autoscaling.
    if let Some(replicated) =
        sent.mode.replicated.as_mut().filter(|_| super::is_autoscaled(service))
    {
        replicated.replicas.get_or_insert(service.desired);
    }
    merge_update(sent, service, service, refs)
}

/// Prepares the update that completes a rollback, because our rollback restores only the task spec. `original` is the
/// service before the rollback, `target` is its previous spec, and `service` is the service with its task spec already
/// rolled back. Returns `None` if no update is needed.
pub fn finish_rollback(
    target: Spec,
    original: &pb::Service,
    service: &pb::Service,
    refs: &ReferencedObjects<'_>,
) -> Result<Option<PreparedSpec>, DockerError> {
    let current = super::to_docker_spec(service, refs.networks);
    let sent = previous::with_service_fields_of(current.clone(), target);
    (sent != current).then(|| merge_update(sent, original, service, refs)).transpose()
}

/// Merges `sent` into `service`, and records `original` as the previous spec.
fn merge_update(
    mut sent: Spec,
    original: &pb::Service,
    service: &pb::Service,
    refs: &ReferencedObjects<'_>,
) -> Result<PreparedSpec, DockerError> {
    let mut spec = service.spec.clone().unwrap_or_default();
    if sent.name.is_empty() {
        sent.name.clone_from(&spec.name);
    }
    normalize(&mut sent, refs)?;
    let (new, mut warnings) = from_docker::convert_service(&sent, refs)?;
    // `base` is the stored spec after a round trip through Docker's format. That conversion can fail for a spec that an
    // earlier release stored. In that case, every field that the client sent counts as changed.
    let (base, old_warnings) =
        from_docker::convert_service(&super::to_docker_spec(service, refs.networks), refs)
            .unwrap_or_default();
    reject_forged_label(&spec, &base, refs)?;
    warnings.retain(|warning| !old_warnings.contains(warning));
    // The tag is resolved again if the client sent the same image without its stored digest.
    let resolve_tag = container(&spec).zip(container(&new)).is_some_and(|(existing, new)| {
        to_docker::image(existing) != existing.image
            && merge::is_same_image(&existing.image, &new.image)
    });
    merge::merge_service(&mut spec, base, new);
    let normalized = validate_and_normalize(&spec)?;
    let derived = derive_docker_spec(&normalized, refs);
    as_sent::write_label(&sent, &derived, &mut spec.labels);
    let is_same_task = original.spec.as_ref().is_some_and(|before| before.task == normalized.task);
    let (before, after) =
        (super::to_docker_spec(original, refs.networks), as_sent::restore(derived, &spec.labels));
    previous::write_label(original.revision, is_same_task, &before, &after, &mut spec.labels);
    // Always send options. Without them, the managers assume a client that does not support options, and keep the old
    // values.
    let task = spec.task.get_or_insert_default();
    task.container.get_or_insert_default().options.get_or_insert_default();
    Ok(PreparedSpec { spec, warnings, resolve_tag })
}

/// Users with limited rights can write [`AS_SENT_LABEL`]. With a forged patch, an admin's client would read a capability
/// or a mount that the service does not have, and would store it with its next change of that list.
fn reject_forged_label(
    stored: &pb::ServiceSpec,
    base: &pb::ServiceSpec,
    refs: &ReferencedObjects<'_>,
) -> Result<(), DockerError> {
    let reaches =
        |spec: pb::ServiceSpec| service_spec_from_pb(spec).map(|spec| spec_reaches(&spec));
    if !stored.labels.contains_key(AS_SENT_LABEL) || *base == pb::ServiceSpec::default() {
        return Ok(());
    }
    let unpatched =
        from_docker::convert_service(&derive_docker_spec(stored, refs), refs).unwrap_or_default().0;
    let genuine: BTreeSet<Reach> =
        [stored.clone(), unpatched].into_iter().flat_map(reaches).flatten().collect();
    let shown = reaches(base.clone()).map_err(|error| to_docker_error(error.into()))?;
    let Some(forged) = shown.difference(&genuine).next() else { return Ok(()) };
    let problem = format!(
        "{AS_SENT_LABEL} adds {forged}, which the service does not have; remove the label with \
         `clusterctl service update --label-rm {AS_SENT_LABEL} {}`",
        stored.name
    );
    Err(ApiError::invalid_field("labels", problem).into())
}

fn container(spec: &pb::ServiceSpec) -> Option<&pb::ContainerSpec> {
    spec.task.as_ref()?.container.as_ref()
}

/// Normalizes the spec as Swarm does before storing it: fills in defaults and replaces network names with IDs.
fn normalize(sent: &mut Spec, refs: &ReferencedObjects<'_>) -> Result<(), DockerError> {
    defaults::apply_stored_defaults(sent);
    sent.labels.retain(|key, _| ![AS_SENT_LABEL, PREVIOUS_LABEL].contains(&key.as_str()));
    for attachment in sent.networks.iter_mut().chain(&mut sent.task_template.networks) {
        attachment.target = networks::find(refs.networks, &attachment.target)?.id;
    }
    Ok(())
}

/// Validates the spec and returns it in the managers' normalized form. This rejects an invalid spec before a registry
/// login is stored for it.
fn validate_and_normalize(spec: &pb::ServiceSpec) -> Result<pb::ServiceSpec, DockerError> {
    let model_spec =
        service_spec_from_pb(spec.clone()).map_err(|error| to_docker_error(error.into()))?;
    validate::service(&model_spec).map_err(|invalid| to_docker_error(invalid.into()))?;
    Ok(service_spec_to_pb(&model_spec))
}

fn derive_docker_spec(spec: &pb::ServiceSpec, refs: &ReferencedObjects<'_>) -> Spec {
    spec.task.as_ref().map(|task| to_docker::service(spec, task, refs.networks)).unwrap_or_default()
}

/// Maps our task fields to the corresponding Docker fields below `TaskTemplate`.
const TASK_FIELDS: [(&str, &str); 31] = [
    ("args", "ContainerSpec.Args"),
    ("container_labels", "ContainerSpec.Labels"),
    ("env", "ContainerSpec.Env"),
    ("generic", "Resources.Reservations.GenericResources"),
    ("health", "ContainerSpec.Healthcheck"),
    ("hostname", "ContainerSpec.Hostname"),
    ("image", "ContainerSpec.Image"),
    ("limits", "Resources.Limits"),
    ("mounts", "ContainerSpec.Mounts"),
    ("options.cap_add", "ContainerSpec.CapabilityAdd"),
    ("options.cap_drop", "ContainerSpec.CapabilityDrop"),
    ("options.dns", "ContainerSpec.DNSConfig"),
    ("options.docker_socket", "ContainerSpec.Mounts"),
    ("options.files", "ContainerSpec.Secrets or Configs"),
    ("options.groups", "ContainerSpec.Groups"),
    ("options.hosts", "ContainerSpec.Hosts"),
    ("options.image_check", "ContainerSpec.Healthcheck"),
    ("options.log", "LogDriver"),
    ("options.networks", "Networks"),
    ("options.oom_score_adj", "ContainerSpec.OomScoreAdj"),
    ("options.sysctls", "ContainerSpec.Sysctls"),
    ("options.tmpfs", "ContainerSpec.Mounts"),
    ("options.ulimits", "ContainerSpec.Ulimits"),
    ("reservations", "Resources.Reservations"),
    ("restart", "RestartPolicy"),
    ("spread_over", "Placement.Preferences"),
    ("stop_grace_period", "ContainerSpec.StopGracePeriod"),
    ("stop_signal", "ContainerSpec.StopSignal"),
    ("subpath", "ContainerSpec.Mounts"),
    ("user", "ContainerSpec.User"),
    ("workdir", "ContainerSpec.Dir"),
];
/// Maps our service-level fields to the corresponding Docker fields.
const SERVICE_FIELDS: [(&str, &str); 8] = [
    ("host_ports", "EndpointSpec.Ports"),
    ("labels", "Labels"),
    ("mode", "Mode"),
    ("name", "Name"),
    ("ports", "EndpointSpec.Ports"),
    ("replicas", "Mode"),
    ("rollback", "RollbackConfig"),
    ("update", "UpdateConfig"),
];

/// Converts a failure to a Docker error. If it refers to one of our fields, the message is rewritten to name Docker's
/// field.
pub fn to_docker_error(mut failure: ApiError) -> DockerError {
    if let Some(field) = failure.field() {
        let find = |table: &[(&str, &'static str)]| {
            table.iter().find(|(our_field, _)| field.starts_with(our_field)).map(|entry| entry.1)
        };
        let docker_field = find(&TASK_FIELDS)
            .map(|path| format!("TaskTemplate.{path}"))
            .or(find(&SERVICE_FIELDS).map(str::to_owned));
        if let Some(docker_field) = docker_field {
            let suffix =
                if field.contains(['.', '[']) { format!(" ({field})") } else { String::new() };
            let rest = text_after_field(&failure.message, field);
            failure.message = format!("field {docker_field}{suffix}{rest}");
        }
    }
    failure.into()
}
