//! Which folder of which machine becomes which volume.
//!
//! A volume of the stack gets what the old containers of its services have at the same target. Nothing is guessed: if
//! that is several folders, or one that cannot be reached, the user has to choose.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cluster_client::Error;
use cluster_compose::stack::{Stack, StackService};
use cluster_pb::types::v1 as pb;
use serde::{Deserialize, Serialize};

use super::additions::container;
use super::instances::{Instance, Machine, Source, Worker};
use crate::Application;

/// What `--data-from` says instead of a node.
pub const NONE: &str = "none";

/// A folder that is copied into a volume, and back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Folder {
    pub volume: String,
    /// The name of the worker on its machine.
    pub node: String,
    pub path: String,
    /// The Swarm would remove it with its task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anonymous: Option<Anonymous>,
}

/// A volume without a name in the spec of a Swarm's service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anonymous {
    /// The id of the service.
    pub service: String,
    /// The one that Docker made up.
    pub name: String,
    pub target: String,
}

impl Folder {
    /// `NODE:PATH`
    pub fn place(&self) -> String {
        format!("{}:{}", self.node, self.path)
    }
}

/// A volume that the stack mounts, and that the cluster stores.
#[derive(Clone, Debug, PartialEq)]
pub struct Wanted {
    pub name: String,
    pub spec: pb::VolumeSpec,
    /// None: it begins empty.
    pub from: Option<Folder>,
}

/// What is compared.
pub struct Sides<'a> {
    pub application: &'a Application,
    pub instances: &'a [Instance],
    pub stack: &'a Stack,
    pub workers: &'a [Worker],
    /// By the volumes' names: a node, or [`NONE`].
    pub choices: &'a BTreeMap<String, String>,
}

/// One place where an old container had the volume's data.
struct Found {
    machine: Machine,
    /// None: it cannot be reached.
    path: Option<String>,
    anonymous: Option<Anonymous>,
    is_running: bool,
}

type Use<'a> = (&'a StackService, &'a pb::Mount);

pub fn volumes(sides: &Sides<'_>) -> Result<Vec<Wanted>, Error> {
    let mut uses: BTreeMap<&str, Vec<Use<'_>>> = BTreeMap::new();
    for member in &sides.stack.services {
        for mount in container(member).into_iter().flat_map(|container| &container.mounts) {
            let is_stored = mount.volume.as_ref().is_none_or(|spec| spec.options.is_empty());
            // A file of a volume stands for an empty one.
            if mount.kind() == pb::mount::Kind::Volume && is_stored && mount.file_mode == 0 {
                uses.entry(&mount.source).or_default().push((member, mount));
            }
        }
    }
    if let Some(unknown) = sides.choices.keys().find(|name| !uses.contains_key(name.as_str())) {
        let names: Vec<&str> = uses.into_keys().collect();
        let hint = match names.is_empty() {
            true => "it has none".to_owned(),
            false => format!("its volumes are {}", names.join(", ")),
        };
        let message = format!("{} has no volume `{unknown}`", sides.stack.name);
        return Err(Error::usage(message).hint(hint));
    }
    uses.into_iter().map(|(name, uses)| volume(name, &uses, sides)).collect()
}

fn volume(name: &str, uses: &[Use<'_>], sides: &Sides<'_>) -> Result<Wanted, Error> {
    let mut spec = uses.iter().find_map(|(_, mount)| mount.volume.clone()).unwrap_or_default();
    if uses.iter().any(|(member, _)| member.is_global()) {
        "node".clone_into(&mut spec.per);
    }
    let found = chosen(name, found(name, uses, sides), sides)?;
    let Some(first) = found.first() else {
        return Ok(Wanted { name: name.to_owned(), spec, from: None });
    };
    let hostname = &first.machine.hostname;
    let Some(path) = first.path.clone().filter(|_| !name.contains("{{")) else {
        let message =
            format!("the data of volume {name} on {hostname} cannot be reached from here");
        return Err(Error::refused(message).hint(format!(
            "it is in a volume of a plugin, or in one that only Docker on that machine can name: run this there, or \
             copy it with `clusterctl volume create --from` and add `--use-existing {name}`; `--data-from \
             {name}={NONE}` gives it up"
        )));
    };
    let why = format!("volume {name} has its data");
    let node = first.machine.needed_worker(sides.workers, &why)?.to_owned();
    if spec.per.is_empty() && found.len() > 1 {
        // They shared one folder.
        "all".clone_into(&mut spec.per);
    }
    let from = Folder { volume: name.to_owned(), node, path, anonymous: first.anonymous.clone() };
    Ok(Wanted { name: name.to_owned(), spec, from: Some(from) })
}

fn found(name: &str, uses: &[Use<'_>], sides: &Sides<'_>) -> Vec<Found> {
    let mut all = Vec::new();
    let mut seen = BTreeSet::new();
    for (member, mount) in uses {
        let own = sides.instances.iter().enumerate().filter(|(_, it)| it.key == member.key);
        for (number, instance) in own {
            let Some(old) = instance.mounts.iter().find(|old| old.target == mount.target) else {
                continue;
            };
            let (path, anonymous) = match &old.source {
                Source::Volume { name, folder, is_anonymous } => {
                    let is_doomed = *is_anonymous && sides.application.kind.is_of_swarm();
                    let anonymous = is_doomed.then(|| Anonymous {
                        service: instance.member.clone(),
                        name: name.clone(),
                        target: old.target.clone(),
                    });
                    (Some(folder.clone()), anonymous)
                }
                Source::Bind(path) => (around(path, &mount.subpath), None),
                Source::Foreign | Source::Unseen => (None, None),
            };
            if seen.insert((number, path.clone())) {
                let (machine, is_running) = (instance.machine.clone(), instance.is_running);
                all.push(Found { machine, path, anonymous, is_running });
            }
        }
    }
    let volume = sides.application.volumes.iter().find(|volume| volume.name == name);
    for holder in volume.into_iter().flat_map(|volume| &volume.holders) {
        let (hostname, address) = (holder.hostname.clone(), holder.address.clone());
        // No container mounts it there now. It is used if no running container has the data, or if the user selects it.
        if all.iter().all(|known| known.machine.hostname != hostname) {
            let machine = Machine { hostname, address, is_local: holder.is_local };
            let path = holder.folder.to_str().map(str::to_owned);
            all.push(Found { machine, path, anonymous: None, is_running: false });
        }
    }
    all
}

/// The folder that has `path` at `subpath`.
fn around(path: &str, subpath: &str) -> Option<String> {
    let (path, subpath) = (Path::new(path), Path::new(subpath));
    let outer = path.ancestors().nth(subpath.components().count())?;
    outer.to_str().filter(|_| outer.join(subpath) == path).map(str::to_owned)
}

/// Those that count, which are all the same folder.
fn chosen(name: &str, mut found: Vec<Found>, sides: &Sides<'_>) -> Result<Vec<Found>, Error> {
    let places = |found: &[Found]| {
        let place =
            |it: &Found| format!("{}:{}", it.machine.hostname, it.path.as_deref().unwrap_or("?"));
        found.iter().map(place).collect::<BTreeSet<String>>().into_iter().collect::<Vec<_>>()
    };
    match sides.choices.get(name).map(String::as_str) {
        Some(NONE) => return Ok(Vec::new()),
        Some(node) => {
            let all = places(&found).join(", ");
            found.retain(|it| {
                it.machine.hostname == node || it.machine.worker(sides.workers) == Some(node)
            });
            if found.is_empty() {
                let message = format!("--data-from: volume {name} has no data on {node}");
                return Err(Error::usage(message).hint(format!("it is known of: {all}")));
            }
        }
        None => {}
    }
    if found.iter().any(|it| it.is_running) {
        found.retain(|it| it.is_running);
    }
    match places(&found).as_slice() {
        [] | [_] => Ok(found),
        several => Err(Error::refused(format!(
            "volume {name} has data in several places, and one can move: {}",
            several.join(", ")
        ))
        .hint(format!(
            "choose a machine with `--data-from {name}=NODE`, or begin empty with `--data-from {name}={NONE}`"
        ))),
    }
}
