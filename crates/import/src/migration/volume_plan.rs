//! Selects the host directory that each volume of the stack is copied from.
//!
//! A volume is copied from the directory that a service's Docker containers have at the path where the service mounts
//! the volume. If there are several such directories, or the directory is inaccessible, the user must choose: the
//! planner never guesses.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cluster_client::Error;
use cluster_compose::stack::{Stack, StackService};
use cluster_pb::types::v1 as pb;
use serde::{Deserialize, Serialize};

use super::instances::{ClusterWorker, ContainerInstance, DockerHost, MountSource};
use super::overrides::container_spec;
use crate::Application;

/// The `--data-from` value that copies no data, used in place of a node name.
pub const NO_SOURCE: &str = "none";

/// A directory on a Docker host that is copied into a volume, and copied back by `--back`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataDir {
    pub volume: String,
    /// The name of the worker on the directory's host.
    pub node: String,
    pub path: String,
    /// Set if the directory belongs to an anonymous volume, which the Swarm would remove together with its task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anonymous: Option<AnonymousVolume>,
}

/// An anonymous volume of a Swarm service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnonymousVolume {
    /// The ID of the service.
    pub service: String,
    /// The volume name that Docker generated.
    pub name: String,
    pub target: String,
}

impl DataDir {
    /// Returns the location as `NODE:PATH`.
    pub fn location(&self) -> String {
        format!("{}:{}", self.node, self.path)
    }
}

/// A volume that the stack mounts, and that the cluster stores.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannedVolume {
    pub name: String,
    pub spec: pb::VolumeSpec,
    /// The directory to copy from; `None` if the volume starts empty.
    pub source: Option<DataDir>,
}

/// The Docker and cluster state that volumes are planned from.
pub struct VolumePlanInput<'a> {
    pub application: &'a Application,
    pub instances: &'a [ContainerInstance],
    pub stack: &'a Stack,
    pub workers: &'a [ClusterWorker],
    /// The user's data source choices by volume name: a node name, or [`NO_SOURCE`].
    pub choices: &'a BTreeMap<String, String>,
}

/// A location at which Docker has data for a volume.
struct DataCandidate {
    host: DockerHost,
    /// The directory with the data; `None` if it is inaccessible.
    path: Option<String>,
    anonymous: Option<AnonymousVolume>,
    is_running: bool,
}

type VolumeUse<'a> = (&'a StackService, &'a pb::Mount);

pub fn plan_volumes(input: &VolumePlanInput<'_>) -> Result<Vec<PlannedVolume>, Error> {
    let mut uses: BTreeMap<&str, Vec<VolumeUse<'_>>> = BTreeMap::new();
    for service in &input.stack.services {
        for mount in container_spec(service).into_iter().flat_map(|container| &container.mounts) {
            let is_cluster_managed =
                mount.volume.as_ref().is_none_or(|spec| spec.options.is_empty());
            // A mount with `file_mode` is a single file that is created empty, so it has no data to copy.
            if mount.kind() == pb::mount::Kind::Volume && is_cluster_managed && mount.file_mode == 0
            {
                uses.entry(&mount.source).or_default().push((service, mount));
            }
        }
    }
    if let Some(unknown) = input.choices.keys().find(|name| !uses.contains_key(name.as_str())) {
        let names: Vec<&str> = uses.into_keys().collect();
        let hint = if names.is_empty() {
            "it has none".to_owned()
        } else {
            format!("its volumes are {}", names.join(", "))
        };
        let message = format!("{} has no volume `{unknown}`", input.stack.name);
        return Err(Error::usage(message).hint(hint));
    }
    uses.into_iter().map(|(name, uses)| plan_volume(name, &uses, input)).collect()
}

fn plan_volume(
    name: &str,
    uses: &[VolumeUse<'_>],
    input: &VolumePlanInput<'_>,
) -> Result<PlannedVolume, Error> {
    let mut spec = uses.iter().find_map(|(_, mount)| mount.volume.clone()).unwrap_or_default();
    if uses.iter().any(|(service, _)| service.is_global()) {
        "node".clone_into(&mut spec.per);
    }
    let candidates = select_candidates(name, find_candidates(name, uses, input), input)?;
    let Some(first) = candidates.first() else {
        return Ok(PlannedVolume { name: name.to_owned(), spec, source: None });
    };
    let hostname = &first.host.hostname;
    let Some(path) = first.path.clone().filter(|_| !name.contains("{{")) else {
        let message =
            format!("the data of volume {name} on {hostname} cannot be reached from here");
        return Err(Error::refused(message).hint(format!(
            "it is in a volume of a plugin, or in one that only Docker on that machine can name: run this there, or \
             copy it with `clusterctl volume create --from` and add `--use-existing {name}`; `--data-from \
             {name}={NO_SOURCE}` gives it up"
        )));
    };
    let reason = format!("volume {name} has its data");
    let node = first.host.require_worker(input.workers, &reason)?.to_owned();
    // A part is one node-local instance of a volume. `per` sets how many parts exist: `node` gives one for each node,
    // and `all` gives one for all tasks.
    if spec.per.is_empty() && candidates.len() > 1 {
        // Several containers shared one directory on Docker, so all tasks share one part.
        "all".clone_into(&mut spec.per);
    }
    let source =
        DataDir { volume: name.to_owned(), node, path, anonymous: first.anonymous.clone() };
    Ok(PlannedVolume { name: name.to_owned(), spec, source: Some(source) })
}

fn find_candidates(
    name: &str,
    uses: &[VolumeUse<'_>],
    input: &VolumePlanInput<'_>,
) -> Vec<DataCandidate> {
    let mut candidates = Vec::new();
    let mut seen = BTreeSet::new();
    for (service, mount) in uses {
        let service_instances =
            input.instances.iter().enumerate().filter(|(_, instance)| instance.key == service.key);
        for (index, instance) in service_instances {
            let Some(docker_mount) =
                instance.mounts.iter().find(|docker_mount| docker_mount.target == mount.target)
            else {
                continue;
            };
            let (path, anonymous) = match &docker_mount.source {
                MountSource::Volume { name, dir, is_anonymous } => {
                    let is_removed_with_task = *is_anonymous && input.application.kind.is_swarm();
                    let anonymous = is_removed_with_task.then(|| AnonymousVolume {
                        service: instance.member_id.clone(),
                        name: name.clone(),
                        target: docker_mount.target.clone(),
                    });
                    (Some(dir.clone()), anonymous)
                }
                MountSource::Bind(path) => (strip_subpath(path, &mount.subpath), None),
                MountSource::External | MountSource::Unresolved => (None, None),
            };
            if seen.insert((index, path.clone())) {
                let (host, is_running) = (instance.host.clone(), instance.is_running);
                candidates.push(DataCandidate { host, path, anonymous, is_running });
            }
        }
    }
    let volume = input.application.volumes.iter().find(|volume| volume.name == name);
    for location in volume.into_iter().flat_map(|volume| &volume.locations) {
        let (hostname, address) = (location.hostname.clone(), location.address.clone());
        // No container on this host mounts the volume now. This candidate is used if no running container has the data,
        // or if the user selects it.
        if candidates.iter().all(|known| known.host.hostname != hostname) {
            let host = DockerHost { hostname, address, is_local: location.is_local };
            let path = location.folder.to_str().map(str::to_owned);
            candidates.push(DataCandidate { host, path, anonymous: None, is_running: false });
        }
    }
    candidates
}

/// Returns the directory that gives `path` when it is joined with `subpath`.
fn strip_subpath(path: &str, subpath: &str) -> Option<String> {
    let (path, subpath) = (Path::new(path), Path::new(subpath));
    let base = path.ancestors().nth(subpath.components().count())?;
    base.to_str().filter(|_| base.join(subpath) == path).map(str::to_owned)
}

/// Filters the candidates by the user's choice, and prefers running containers. Fails unless all remaining candidates
/// are the same directory.
fn select_candidates(
    name: &str,
    mut candidates: Vec<DataCandidate>,
    input: &VolumePlanInput<'_>,
) -> Result<Vec<DataCandidate>, Error> {
    let list_locations = |candidates: &[DataCandidate]| {
        let location = |candidate: &DataCandidate| {
            format!("{}:{}", candidate.host.hostname, candidate.path.as_deref().unwrap_or("?"))
        };
        candidates
            .iter()
            .map(location)
            .collect::<BTreeSet<String>>()
            .into_iter()
            .collect::<Vec<_>>()
    };
    match input.choices.get(name).map(String::as_str) {
        Some(NO_SOURCE) => return Ok(Vec::new()),
        Some(node) => {
            let known_locations = list_locations(&candidates).join(", ");
            candidates.retain(|candidate| {
                candidate.host.hostname == node
                    || candidate.host.find_worker(input.workers) == Some(node)
            });
            if candidates.is_empty() {
                let message = format!("--data-from: volume {name} has no data on {node}");
                return Err(
                    Error::usage(message).hint(format!("known locations: {known_locations}"))
                );
            }
        }
        None => {}
    }
    if candidates.iter().any(|candidate| candidate.is_running) {
        candidates.retain(|candidate| candidate.is_running);
    }
    match list_locations(&candidates).as_slice() {
        [] | [_] => Ok(candidates),
        conflicting => Err(Error::refused(format!(
            "volume {name} has data in several places, and only one can be copied: {}",
            conflicting.join(", ")
        ))
        .hint(format!(
            "choose a machine with `--data-from {name}=NODE`, or begin empty with `--data-from {name}={NO_SOURCE}`"
        ))),
    }
}
