//! The spec to store for what a client sent.

use cluster_input::image_name;
use cluster_model::validate;
use cluster_pb::types::v1 as pb;
use cluster_wire::Failure;
use cluster_wire::error::strip_field;
use cluster_wire::spec::{service_spec_from_pb, service_spec_to_pb};

use super::types::Spec;
use super::{AS_SENT_LABEL, Known, PREVIOUS_LABEL, as_sent, complete, merge, previous, read, show};
use crate::error::Error;
use crate::networks;

pub struct Written {
    pub spec: pb::ServiceSpec,
    pub warnings: Vec<String>,
    /// The managers are to look the image's tag up, also if the image is the same.
    pub looks_up_tag: bool,
}

impl Written {
    pub fn image(&self) -> &str {
        container(&self.spec).map_or("", |container| &container.image)
    }

    /// Of `NAME:TAG@DIGEST`: the name with its tag, and the digest.
    pub fn pinned_tag(&self) -> Option<(&str, &str)> {
        let (name, digest) = self.image().split_once('@')?;
        image_name::parse(self.image()).ok()?.tag.map(|_| (name, digest))
    }

    /// Stores tag and digest apart, as `clusterctl` does. Docker's clients see the same.
    pub fn follow_tag(&mut self) {
        let container = self.spec.task.get_or_insert_default().container.get_or_insert_default();
        let Some((name, digest)) = container.image.split_once('@') else { return };
        container.options.get_or_insert_default().image_digest = Some(digest.to_owned());
        (container.image, self.looks_up_tag) = (name.to_owned(), true);
    }
}

pub fn create(mut sent: Spec, known: &Known<'_>) -> Result<Written, Error> {
    prepare(&mut sent, known)?;
    let (mut spec, warnings) = read::service(&sent, known)?;
    let derived = derive(&checked(&spec)?, known);
    as_sent::remember(&sent, &derived, &mut spec.labels);
    Ok(Written { spec, warnings, looks_up_tag: false })
}

/// `version` is the minor number of the client's API.
pub fn update(
    mut sent: Spec,
    service: &pb::Service,
    version: u32,
    known: &Known<'_>,
) -> Result<Written, Error> {
    let shown = super::present(service, known.networks);
    complete::with_newer_fields(&mut sent, &shown, version);
    // Without a number Docker means 1, which is no wish to end what requests have brought about.
    if let Some(replicated) =
        sent.mode.replicated.as_mut().filter(|_| super::follows_requests(service))
    {
        replicated.replicas.get_or_insert(service.desired);
    }
    change(sent, service, service, known)
}

/// Our rollback takes the task back; this is the update that does the rest. `was` is the service before both, and
/// `wanted` its previous spec. None if nothing is left to do.
pub fn finish_rollback(
    wanted: Spec,
    was: &pb::Service,
    service: &pb::Service,
    known: &Known<'_>,
) -> Result<Option<Written>, Error> {
    let shown = super::present(service, known.networks);
    let sent = previous::with_rest_of(shown.clone(), wanted);
    (sent != shown).then(|| change(sent, was, service, known)).transpose()
}

/// `was` becomes the previous spec.
fn change(
    mut sent: Spec,
    was: &pb::Service,
    service: &pb::Service,
    known: &Known<'_>,
) -> Result<Written, Error> {
    let mut spec = service.spec.clone().unwrap_or_default();
    if sent.name.is_empty() {
        sent.name.clone_from(&spec.name);
    }
    prepare(&mut sent, known)?;
    let (new, mut warnings) = read::service(&sent, known)?;
    // An earlier release may have stored what is refused now. Then all that the client says counts as a change.
    let (base, told) =
        read::service(&super::present(service, known.networks), known).unwrap_or_default();
    warnings.retain(|warning| !told.contains(warning));
    // The same image, sent without the digest that it has.
    let looks_up_tag = container(&spec).zip(container(&new)).is_some_and(|(own, new)| {
        show::image(own) != own.image && merge::is_same_image(&own.image, &new.image)
    });
    merge::service(&mut spec, base, new);
    let stored = checked(&spec)?;
    let derived = derive(&stored, known);
    as_sent::remember(&sent, &derived, &mut spec.labels);
    let is_same_task = was.spec.as_ref().is_some_and(|before| before.task == stored.task);
    let (before, after) =
        (super::present(was, known.networks), as_sent::restore(derived, &spec.labels));
    previous::remember(was.revision, is_same_task, &before, &after, &mut spec.labels);
    // Without options the managers would take us for a client that cannot see them, and keep the old ones.
    let task = spec.task.get_or_insert_default();
    task.container.get_or_insert_default().options.get_or_insert_default();
    Ok(Written { spec, warnings, looks_up_tag })
}

fn container(spec: &pb::ServiceSpec) -> Option<&pb::ContainerSpec> {
    spec.task.as_ref()?.container.as_ref()
}

/// As a swarm stores it: complete, and with the ids of its networks.
fn prepare(sent: &mut Spec, known: &Known<'_>) -> Result<(), Error> {
    complete::as_stored(sent);
    sent.labels.retain(|key, _| ![AS_SENT_LABEL, PREVIOUS_LABEL].contains(&key.as_str()));
    for attachment in sent.networks.iter_mut().chain(&mut sent.task_template.networks) {
        attachment.target = networks::find(known.networks, &attachment.target)?.id;
    }
    Ok(())
}

/// The spec as the managers will return it. What they would refuse anyway is refused before a login is stored for it.
fn checked(spec: &pb::ServiceSpec) -> Result<pb::ServiceSpec, Error> {
    let read = service_spec_from_pb(spec.clone()).map_err(|error| in_their_words(error.into()))?;
    validate::service(&read).map_err(|invalid| in_their_words(invalid.into()))?;
    Ok(service_spec_to_pb(&read))
}

fn derive(spec: &pb::ServiceSpec, known: &Known<'_>) -> Spec {
    spec.task.as_ref().map(|task| show::service(spec, task, known.networks)).unwrap_or_default()
}

/// Our fields, and Docker's that they come from.
const FIELDS: [(&str, &str); 31] = [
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
/// The same for those beside the `TaskTemplate`.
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

/// A refusal that names a field of ours names Docker's too.
pub fn in_their_words(mut failure: Failure) -> Error {
    if let Some((field, rest)) = strip_field(&failure.message) {
        let find = |table: &[(&str, &'static str)]| {
            table.iter().find(|(ours, _)| field.starts_with(ours)).map(|it| it.1)
        };
        let theirs = find(&FIELDS)
            .map(|it| format!("TaskTemplate.{it}"))
            .or(find(&SERVICE_FIELDS).map(str::to_owned));
        if let Some(theirs) = theirs {
            let ours =
                if field.contains(['.', '[']) { format!(" ({field})") } else { String::new() };
            failure.message = format!("field {theirs}{ours}{rest}");
        }
    }
    failure.into()
}
