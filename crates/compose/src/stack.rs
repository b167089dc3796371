//! What a Compose file asks of a cluster, as values: services, networks, secrets and configs.
//!
//! *Flow.* [`crate::load`] has read the files into one tree, and [`read`] goes through its keys. No key is dropped
//! silently: it is honoured, reported in `notices`, or refused with its line. `beside` reads the files that lie beside
//! the Compose file. `clusterctl` compares the result with what the cluster has.

mod addresses;
mod beside;
mod container;
mod deploy;
mod deployed;
mod ends;
mod environment;
mod expose;
mod folders;
mod gpus;
mod health;
mod keys;
mod link;
mod mounts;
mod networks;
mod objects;
mod order;
mod part;
mod routes;
mod secrets;
mod service;
mod shared;
mod templates;
mod traefik;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::CreateNetworkRequest;
use cluster_pb::types::v1 as pb;
use cluster_values::protection::ProtectionChange;
pub use cluster_values::stack::{EXPOSE_LABEL, LABEL};

pub use self::deployed::COMPOSE_RULES_LABEL;
use self::objects::Objects;
pub use self::order::{DEPENDS_ON_LABEL, stop_groups};
use self::part::{Part, unknown};
pub use self::routes::{Share, excludes, is_web_port, problem as routing_problem};
pub use self::service::is_node_local;
pub use self::traefik::rule as traefik_rule;
use crate::{Node, Problem, SourcePlace};

const KEYS: [&str; 8] =
    ["services", "networks", "volumes", "secrets", "configs", "models", "name", "version"];

/// Workers that were started with `--allow-privileged` report this label; others refuse such tasks.
const PRIVILEGED: &str = "engine.labels.privileged exists";

#[derive(Debug)]
pub struct Stack {
    pub name: String,
    /// In the order of their dependencies.
    pub services: Vec<StackService>,
    pub networks: Vec<CreateNetworkRequest>,
    pub files: Vec<StoredFile>,
    pub externals: Vec<External>,
    /// The keys of `driver_opts` that protect volumes, by the volumes' names. Mounts have them for new volumes.
    pub protection: BTreeMap<String, ProtectionChange>,
    /// Names of services that the file has, and that their profiles leave out.
    pub left_out: Vec<String>,
    /// Keys of the file's own Traefiks, whose place routes take.
    pub replaced: Vec<String>,
    pub notices: Vec<Notice>,
    /// What the stack needs but this machine lacks, such as a file.
    pub missing: Vec<Problem>,
}

impl Stack {
    /// Whether a service of the file is deployed, or routes do its work.
    pub fn has(&self, key: &str) -> bool {
        self.services.iter().map(|member| &member.key).chain(&self.replaced).any(|it| it == key)
    }
}

/// A deviation from what the file says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// Line and key; empty for the whole file.
    pub at: String,
    pub effect: String,
}

/// A service of the stack.
#[derive(Clone, Debug)]
pub struct StackService {
    /// Its key in the file.
    pub key: String,
    pub place: SourcePlace,
    /// Where its keys are.
    pub keys: Vec<(String, SourcePlace)>,
    pub spec: pb::ServiceSpec,
    /// From `x-routes` and `x-scaling`, or from Traefik's labels.
    pub routing: pb::Routing,
    /// Whether the file sets the number of replicas; if not, an existing service keeps its number.
    pub has_replicas: bool,
    /// The conditions that must hold before it starts.
    pub after: Vec<Dependency>,
    /// Whether it wants nodes that managers run on, or others.
    pub beside_managers: Option<bool>,
    /// Its image is built first.
    pub build: Option<Build>,
    /// From `pull_policy`; none: the command line decides.
    pub resolve: Option<Resolve>,
}

/// When an image's tag is resolved to a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolve {
    Always,
    Changed,
    Never,
}

/// How an image is built.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Build {
    /// A folder of this machine, or an address that the builder understands.
    pub context: String,
    pub dockerfile: Option<String>,
    /// The text of the Dockerfile, in place of a file.
    pub inline: Option<String>,
    /// NAME=PATH of further folders that it copies from.
    pub contexts: Vec<String>,
    pub target: Option<String>,
    /// KEY=VALUE
    pub args: Vec<String>,
}

impl StackService {
    pub fn is_job(&self) -> bool {
        use pb::service_spec::Mode;
        matches!(self.spec.mode(), Mode::ReplicatedJob | Mode::GlobalJob)
    }

    pub fn is_global(&self) -> bool {
        use pb::service_spec::Mode;
        matches!(self.spec.mode(), Mode::Global | Mode::GlobalJob)
    }

    /// Whether it is not known to be a job, but is not restarted after a successful exit.
    pub fn may_end(&self) -> bool {
        use pb::restart_policy::Condition;
        let restart = self.spec.task.as_ref().and_then(|task| task.restart).unwrap_or_default();
        !self.is_job() && matches!(restart.condition(), Condition::OnFailure | Condition::None)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependency {
    /// A key in the file.
    pub on: String,
    pub until: Until,
    /// If false, the service also starts without it.
    pub is_required: bool,
}

impl Dependency {
    /// A dependency on the start of a service.
    pub fn on_start_of(key: &str) -> Self {
        Self { on: key.to_owned(), until: Until::Started, is_required: true }
    }
}

/// What a service waits for, as Compose's conditions have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Until {
    /// Its program has started, even if it fails afterwards.
    Started,
    Healthy,
    Completed,
}

/// A secret or config whose content comes from the Compose file.
#[derive(Clone, Debug)]
pub struct StoredFile {
    pub kind: FileKind,
    pub name: String,
    pub content: Vec<u8>,
    pub template: bool,
    pub place: SourcePlace,
}

/// An object that must already exist in the cluster.
#[derive(Clone, Debug)]
pub struct External {
    pub kind: ExternalKind,
    pub name: String,
    pub place: SourcePlace,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExternalKind {
    Network,
    Volume,
    File(FileKind),
}

/// What [`read`] needs beside the tree.
pub struct Surroundings<'a> {
    /// The stack's name.
    pub name: &'a str,
    /// The folder that relative paths start from.
    pub folder: &'a Path,
    pub variables: &'a dyn Fn(&str) -> Option<String>,
    pub profiles: &'a [String],
    /// Whether images with a `build` key will be built.
    pub builds: bool,
    /// The volumes that the cluster has; empty if it was not asked.
    pub volumes: &'a BTreeSet<String>,
    /// Its services; empty if it was not asked.
    /// They must be sorted by name.
    pub services: &'a [pb::Service],
    /// Whether the stack's services that the file no longer has will be removed.
    pub prunes: bool,
    /// False if a manager is known to be of a release without writable secrets.
    pub allows_writable_secrets: bool,
}

/// Returns the objects that the tree describes.
pub fn read(root: &Node, around: &Surroundings<'_>) -> Result<Stack, Problem> {
    let whole = Part::whole(root);
    let mut stack = read_without(root, around, &[])?;
    let mut translation = traefik::translate(&whole, &stack, around);
    // Once more, so that what only Traefik needs is left out with it.
    if !translation.replaced.is_empty() {
        match read_without(root, around, &translation.replaced) {
            Ok(without) => stack = without,
            Err(Problem { place, .. }) => {
                let effect =
                    "needs the file's own Traefik, so that stays, and its labels make no routes";
                translation =
                    traefik::untouched(Notice { at: place.to_string(), effect: effect.into() });
            }
        }
    }
    stack.notices.extend(translation.notices);
    for member in &mut stack.services {
        let own = translation.routes.iter().filter(|(key, _)| *key == member.key);
        member.routing.routes.extend(own.map(|(_, route)| route.clone()));
        if let Some(part) = whole.get("services").and_then(|services| services.get(&member.key)) {
            routes::check(&part, member)?;
        }
    }
    Ok(stack)
}

/// The volumes that stand for existing folders beside the file which services write. With these among
/// [`Surroundings::volumes`], the file is read as it is once those folders were imported, whatever their size.
pub fn written_folders(root: &Node, around: &Surroundings<'_>) -> BTreeSet<String> {
    let whole = Part::whole(root);
    let objects = Objects::new(&whole, around);
    whole.get("services").map(|services| folders::written(&services, &objects)).unwrap_or_default()
}

/// `replaced`: keys of services that are left out, and that nothing waits for.
fn read_without(
    root: &Node,
    around: &Surroundings<'_>,
    replaced: &[String],
) -> Result<Stack, Problem> {
    let whole = Part::whole(root);
    let mut notices = Vec::new();
    for (key, part) in whole.entries()? {
        if KEYS.contains(&key) {
            continue;
        }
        let is_service = part.get("image").or(part.get("build")).is_some();
        if key == "jobs" {
            return Err(part.refuse("write each as a service with `restart: \"no\"`"));
        }
        return Err(match whole.get("services") {
            None if is_service => part.refuse(
                "is a service as the first Compose files had them; put all services below a line `services:`",
            ),
            _ => unknown(&part, &KEYS),
        });
    }
    let Some(services) = whole.get("services") else {
        return Err(root.problem("has no `services:`, so there is nothing to run"));
    };
    let mut chosen = chosen(&services, around.profiles, &mut notices)?;
    let is_replaced = |key: &str| replaced.iter().any(|known| known == key);
    chosen.retain(|(key, _)| !is_replaced(key));
    let mut objects = Objects::new(&whole, around);
    let mut members = Vec::new();
    let owners = addresses::owners(&services);
    for (key, part) in &chosen {
        let mut member = service::read(key, part, &mut objects, &mut notices)?;
        member.after.retain(|dependency| !is_replaced(&dependency.on));
        routes::read(part, &mut member, &mut notices)?;
        let task = member.spec.task.get_or_insert_default();
        let container = task.container.get_or_insert_default();
        addresses::replace(&owners, part, container, &mut notices);
        let devices = gpus::read(part, &mut notices)?;
        task.constraints.extend(gpus::constraints(&devices));
        let options = container.options.get_or_insert_default();
        options.devices.extend(devices);
        if options.privileged {
            task.constraints.push(PRIVILEGED.to_owned());
        }
        members.push(member);
    }
    link::link(&services, &chosen, &mut members)?;
    notices.extend(mounts::of_several(&chosen));
    ends::decide(&chosen, &mut members, &mut notices);
    notices.extend(shared::decide(&chosen, &mut members, around.volumes));
    for member in &mut members {
        let mounts_socket = objects.socket_users.contains(&member.key);
        deployed::label_rules(member, around.services, mounts_socket);
        if let Some(service) = services.get(&member.key) {
            expose::add_label(&service, member);
        }
    }
    let missing = objects.missing();
    let chosen: BTreeSet<&str> = chosen.iter().map(|(key, _)| *key).collect();
    let is_out = |key: &&str| !is_replaced(key) && !chosen.contains(key);
    let keys = services.services()?.into_iter().map(|(key, _)| key);
    let left_out = keys.filter(is_out).map(|key| objects.own_name(key)).collect();
    let protection = std::mem::take(&mut objects.protection);
    let (networks, mut files, externals) = objects.used(&mut notices)?;
    templates::name_files(&mut files, &members)?;
    let mut services = order::by_dependency(members)?;
    order::label_dependencies(&mut services);
    Ok(Stack {
        name: around.name.to_owned(),
        services,
        networks,
        files,
        externals,
        protection,
        left_out,
        replaced: replaced.to_vec(),
        notices,
        missing,
    })
}

/// The services without a profile, and those of the chosen profiles.
fn chosen<'a>(
    services: &Part<'a>,
    profiles: &[String],
    notices: &mut Vec<Notice>,
) -> Result<Vec<(&'a str, Part<'a>)>, Problem> {
    let (mut chosen, mut out, mut of) = (Vec::new(), Vec::new(), Vec::new());
    for (key, part) in services.services()? {
        let own = match part.get("profiles") {
            Some(own) => own.texts()?,
            None => Vec::new(),
        };
        let is_wanted = |own: &String| profiles.iter().any(|wanted| wanted == own || wanted == "*");
        if own.is_empty() || own.iter().any(is_wanted) {
            chosen.push((key, part));
        } else {
            out.push(key);
            of.extend(own);
        }
    }
    if !out.is_empty() {
        of.sort();
        of.dedup();
        let out = out.join(", ");
        let way_in = match of.as_slice() {
            [one] => format!("--profile {one} adds them"),
            several => format!("--profile NAME adds those of {}", several.join(", ")),
        };
        let effect = format!("left out for their profiles: {out}; {way_in}");
        notices.push(Notice { at: String::new(), effect });
    }
    Ok(chosen)
}

#[cfg(test)]
mod tests;
