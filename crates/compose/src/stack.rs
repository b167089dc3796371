//! Converts a loaded Compose file to a stack: the specs of its services, networks, secrets and configs.
//!
//! *Flow.* [`crate::load`] merges the files into one tree, and [`read`] processes its keys. No key is dropped silently:
//! each is applied, reported in `notices`, or rejected with its line number. `local_files` reads the files that the
//! Compose file refers to. `clusterctl` then compares the stack with the cluster's state.

mod addresses;
pub mod branch;
mod build;
mod container;
mod data_dirs;
mod deploy;
mod deployed;
mod environment;
mod expose;
mod extensions;
mod field;
mod follow;
mod gpus;
mod health;
mod jobs;
mod keys;
mod local_files;
mod mounts;
mod networks;
mod objects;
mod order;
mod relations;
mod routes;
mod safe_updates;
mod secrets;
mod service;
mod shared_volumes;
mod templates;
mod traefik;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{CreateNetworkRequest, DeployBranchRequest};
use cluster_pb::types::v1 as pb;
use cluster_values::protection::ProtectionChange;
pub use cluster_values::stack::{EXPOSE_LABEL, STACK_LABEL};

pub use self::build::{BuildConfig, BuildSecret};
pub use self::deployed::{
    COMPOSE_RULES_LABEL, IGNORED_ISOLATION_LABEL, IGNORED_SCHEDULE_LABEL, assume_rules_of_0_3,
    may_have_ignored_isolation,
};
use self::field::{YamlField, unknown_key};
use self::objects::StackObjects;
pub use self::order::{DEPENDS_ON_LABEL, group_by_stop_order};
pub use self::routes::{
    WebPortUsage, is_web_port, routes_conflict, validation_error as routing_problem,
};
pub use self::service::is_node_local;
pub use self::traefik::rule as traefik_rule;
use crate::{ComposeError, KeyLocation, SourceLocation, UnsetVariable, YamlNode};

const TOP_LEVEL_KEYS: [&str; 8] =
    ["services", "networks", "volumes", "secrets", "configs", "models", "name", "version"];

/// Selects workers that were started with `--allow-privileged`. Other workers reject privileged tasks.
const PRIVILEGED_CONSTRAINT: &str = "engine.labels.privileged exists";

#[derive(Debug)]
pub struct Stack {
    pub name: String,
    /// The labels of the stack's secrets and configs.
    pub labels: BTreeMap<String, String>,
    /// For a branch: the request that creates it with its data.
    pub branch: Option<DeployBranchRequest>,
    /// The services, in dependency order. In this crate, a variable named `member` is one of these services, as opposed
    /// to a service that is already deployed.
    pub services: Vec<StackService>,
    pub networks: Vec<CreateNetworkRequest>,
    pub files: Vec<StoredFile>,
    pub externals: Vec<ExternalObject>,
    /// The data protection settings (replication, snapshots and backups) from `driver_opts`, by volume name. The mount
    /// specs of volumes that do not exist yet carry the same settings.
    pub volume_protection: BTreeMap<String, ProtectionChange>,
    /// The names of services whose profiles are not active.
    pub disabled_services: Vec<String>,
    /// The keys of the file's Traefik services that are replaced by routes.
    pub replaced_proxies: Vec<String>,
    pub notices: Vec<StackNotice>,
    /// Errors for prerequisites that are missing on this host, such as a file.
    pub missing_prerequisites: Vec<ComposeError>,
}

impl Stack {
    /// Returns whether the file has a Traefik service, which may be deployed or replaced by routes.
    pub fn has_traefik(&self) -> bool {
        !self.replaced_proxies.is_empty()
            || self.services.iter().any(|member| traefik::is_traefik(&member.spec))
    }

    /// Returns whether the file's service with this key is deployed or replaced by routes.
    pub fn has_service(&self, key: &str) -> bool {
        self.services
            .iter()
            .map(|member| &member.key)
            .chain(&self.replaced_proxies)
            .any(|other| other == key)
    }
}

/// A warning that the deployment differs from the Compose file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StackNotice {
    /// `None` if the notice applies to the whole file.
    pub location: Option<KeyLocation>,
    pub message: String,
}

impl From<&UnsetVariable> for StackNotice {
    fn from(unset: &UnsetVariable) -> Self {
        Self { location: Some(unset.location.clone().into()), message: unset.message() }
    }
}

impl fmt::Display for StackNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.location {
            Some(location) => write!(f, "{location}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

/// A service of the stack.
#[derive(Clone, Debug)]
pub struct StackService {
    /// The service's key in the file.
    pub key: String,
    pub location: SourceLocation,
    /// The location of each key in the service's definition.
    pub key_locations: Vec<(String, SourceLocation)>,
    pub spec: pb::ServiceSpec,
    /// Routes and scaling, from `x-routes` and `x-scaling` or from Traefik labels.
    pub routing: pb::Routing,
    /// Whether the file sets the number of replicas. If not, an existing service keeps its current number.
    pub has_replicas: bool,
    /// Whether `userns_mode` is a synonym of `auto`, which releases before 0.5.0 ignored.
    pub has_userns_synonym: bool,
    /// The dependencies that must be met before the service starts.
    pub dependencies: Vec<ServiceDependency>,
    /// Placement by role: `true` for nodes that also run a manager, `false` for all other nodes, `None` for any node.
    pub on_manager_nodes: Option<bool>,
    /// The build settings, if the image must be built first.
    pub build: Option<BuildConfig>,
    /// The policy from `pull_policy`. If `None`, the command line decides.
    pub resolve_policy: Option<ResolvePolicy>,
    /// The input of [`Stack::decide_safe_updates`].
    pub safe_updates: safe_updates::SafeUpdateKeys,
}

/// The policy for resolving an image tag to a digest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResolvePolicy {
    Always,
    Changed,
    Never,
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

    /// Returns whether the service is not a job, but is still not restarted after a successful exit.
    pub fn may_exit(&self) -> bool {
        use pb::restart_policy::Condition;
        let restart = self.spec.task.as_ref().and_then(|task| task.restart).unwrap_or_default();
        !self.is_job() && matches!(restart.condition(), Condition::OnFailure | Condition::None)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceDependency {
    /// The key of the service that is depended on.
    pub service: String,
    pub condition: DependencyCondition,
    /// If false, the dependent service starts even without this dependency.
    pub is_required: bool,
}

impl ServiceDependency {
    /// Creates a required dependency on the start of a service.
    pub fn on_start_of(key: &str) -> Self {
        Self { service: key.to_owned(), condition: DependencyCondition::Started, is_required: true }
    }
}

/// The `condition` of a `depends_on` entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DependencyCondition {
    /// The service's process has started, even if it fails afterwards.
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
    pub is_template: bool,
    pub location: SourceLocation,
}

/// An object that must already exist in the cluster.
#[derive(Clone, Debug)]
pub struct ExternalObject {
    pub kind: ExternalKind,
    pub name: String,
    pub location: SourceLocation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExternalKind {
    Network,
    Volume,
    File(FileKind),
}

/// The inputs of [`read`] other than the tree: command-line options and the cluster's state.
pub struct StackContext<'a> {
    /// The stack's name.
    pub name: &'a str,
    /// The base directory for relative paths.
    pub dir: &'a Path,
    pub lookup_variable: &'a dyn Fn(&str) -> Option<String>,
    pub profiles: &'a [String],
    /// Whether images with a `build` key will be built.
    pub builds_images: bool,
    /// The cluster's volumes. Empty if the cluster was not queried.
    pub existing_volumes: &'a BTreeSet<String>,
    /// The cluster's services, which must be sorted by name. Empty if the cluster was not queried.
    pub deployed_services: &'a [pb::Service],
    /// Whether the stack's services that are no longer in the file will be removed.
    pub prunes_services: bool,
    /// False if a manager is known to run a release without writable secrets.
    pub allows_writable_secrets: bool,
    /// Whether the cluster is known to have a DNS hook for certificates.
    pub has_dns_hook: bool,
}

/// Converts the merged tree of the Compose files to a stack.
pub fn read(root: &YamlNode, context: &StackContext<'_>) -> Result<Stack, ComposeError> {
    let top_level = YamlField::root(root);
    let mut stack = read_without_services(root, context, &[])?;
    let mut translation = traefik::translate(&top_level, &stack, context);
    // Convert the tree again without the Traefik services, so that the objects that only they use are omitted too.
    if !translation.replaced_proxies.is_empty() {
        match read_without_services(root, context, &translation.replaced_proxies) {
            Ok(without_traefik) => stack = without_traefik,
            Err(ComposeError { location, .. }) => {
                let message =
                    "needs the file's own Traefik, so that stays, and its labels make no routes";
                translation = traefik::no_routes(StackNotice {
                    location: Some(location.into()),
                    message: message.into(),
                });
            }
        }
    }
    stack.notices.extend(translation.notices);
    for member in &mut stack.services {
        let matching = translation.routes.iter().filter(|(key, _)| *key == member.key);
        member.routing.routes.extend(matching.map(|(_, route)| route.clone()));
        if let Some(field) =
            top_level.get("services").and_then(|services| services.get(&member.key))
        {
            routes::check(&field, member)?;
        }
    }
    Ok(stack)
}

/// Returns the names of the volumes that would replace the existing local directories that services mount writable.
///
/// Callers add these names to the existing volumes of the context if the directories will be imported, or if the
/// cluster was not queried yet. [`read`] then treats the directories as already imported, and does not reject them as
/// too large to upload.
pub fn writable_dir_volumes(root: &YamlNode, context: &StackContext<'_>) -> BTreeSet<String> {
    let top_level = YamlField::root(root);
    let objects = StackObjects::new(&top_level, context);
    top_level
        .get("services")
        .map(|services| data_dirs::writable_dir_volume_names(&services, &objects))
        .unwrap_or_default()
}

/// Converts the tree without the services in `replaced`, and drops the dependencies on them.
fn read_without_services(
    root: &YamlNode,
    context: &StackContext<'_>,
    replaced: &[String],
) -> Result<Stack, ComposeError> {
    let top_level = YamlField::root(root);
    let mut notices = extensions::top_level_notices(&top_level);
    for (key, field) in top_level.entries()? {
        if TOP_LEVEL_KEYS.contains(&key) {
            continue;
        }
        let is_service = field.get("image").or(field.get("build")).is_some();
        if key == "jobs" {
            return Err(field.error("write each as a service with `restart: \"no\"`"));
        }
        return Err(match top_level.get("services") {
            None if is_service => field.error(
                "is a service in the version 1 Compose format; put all services below a line `services:`",
            ),
            _ => unknown_key(&field, &TOP_LEVEL_KEYS),
        });
    }
    let Some(services) = top_level.get("services") else {
        return Err(root.error("has no `services:`, so there is nothing to run"));
    };
    let mut selected = select_by_profile(&services, context.profiles, &mut notices)?;
    let is_replaced = |key: &str| replaced.iter().any(|other| other == key);
    selected.retain(|(key, _)| !is_replaced(key));
    let mut objects = StackObjects::new(&top_level, context);
    let mut members = Vec::new();
    let address_owners = addresses::static_addresses(&services);
    for (key, field) in &selected {
        let mut member = service::read(key, field, &mut objects, &mut notices)?;
        member.dependencies.retain(|dependency| !is_replaced(&dependency.service));
        notices.extend(extensions::service_notices(field));
        routes::read(field, &mut member)?;
        jobs::read_schedule(field, &mut member, context.deployed_services, &mut notices)?;
        follow::read(field, &mut member, context.deployed_services, &mut notices)?;
        let task = member.spec.task.get_or_insert_default();
        let container = task.container.get_or_insert_default();
        addresses::replace_static_addresses(&address_owners, field, container, &mut notices);
        let devices = gpus::read(field, &mut notices)?;
        task.constraints.extend(gpus::constraints(&devices));
        let options = container.options.get_or_insert_default();
        options.devices.extend(devices);
        if options.privileged {
            task.constraints.push(PRIVILEGED_CONSTRAINT.to_owned());
        }
        members.push(member);
    }
    relations::resolve_references(&services, &selected, &mut members)?;
    routes::resolve_auth_services(&mut members, |key| {
        services.get(key).map(|_| objects.scoped_name(key))
    });
    notices.extend(mounts::shared_bind_notices(&selected));
    jobs::apply_exit_policies(
        &selected,
        &mut members,
        &objects.locally_bound_services,
        &mut notices,
    );
    follow::reject_job_dependencies(&services, &members)?;
    notices.extend(routes::sleeping_dependency_notices(&services, &members));
    notices.extend(shared_volumes::configure_sharing(
        &selected,
        &mut members,
        context.existing_volumes,
    ));
    for member in &mut members {
        let mounts_socket = objects.docker_socket_users.contains(&member.key);
        deployed::add_rules_label(member, context.deployed_services, mounts_socket);
        if let Some(service) = services.get(&member.key) {
            expose::add_label(&service, member);
        }
    }
    let missing_prerequisites = objects.take_missing_prerequisites();
    let selected: BTreeSet<&str> = selected.iter().map(|(key, _)| *key).collect();
    let is_disabled = |key: &&str| !is_replaced(key) && !selected.contains(key);
    let keys = services.service_entries()?.into_iter().map(|(key, _)| key);
    let disabled_services = keys.filter(is_disabled).map(|key| objects.scoped_name(key)).collect();
    let volume_protection = std::mem::take(&mut objects.volume_protection);
    let (networks, mut files, externals) = objects.into_used_objects(&mut notices)?;
    templates::resolve_references(&mut files, &members)?;
    let mut services = order::sort_by_dependency(members)?;
    order::label_dependencies(&mut services);
    Ok(Stack {
        name: context.name.to_owned(),
        labels: [(STACK_LABEL.to_owned(), context.name.to_owned())].into(),
        branch: None,
        services,
        networks,
        files,
        externals,
        volume_protection,
        disabled_services,
        replaced_proxies: replaced.to_vec(),
        notices,
        missing_prerequisites,
    })
}

/// Returns the services that have no profile or an active profile.
fn select_by_profile<'a>(
    services: &YamlField<'a>,
    profiles: &[String],
    notices: &mut Vec<StackNotice>,
) -> Result<Vec<(&'a str, YamlField<'a>)>, ComposeError> {
    let (mut selected, mut disabled, mut inactive_profiles) = (Vec::new(), Vec::new(), Vec::new());
    for (key, field) in services.service_entries()? {
        let service_profiles = match field.get("profiles") {
            Some(service_profiles) => service_profiles.string_items()?,
            None => Vec::new(),
        };
        let is_active =
            |profile: &String| profiles.iter().any(|active| active == profile || active == "*");
        if service_profiles.is_empty() || service_profiles.iter().any(is_active) {
            selected.push((key, field));
        } else {
            disabled.push(key);
            inactive_profiles.extend(service_profiles);
        }
    }
    if !disabled.is_empty() {
        inactive_profiles.sort();
        inactive_profiles.dedup();
        let disabled = disabled.join(", ");
        let hint = match inactive_profiles.as_slice() {
            [profile] => format!("--profile {profile} adds them"),
            several => format!("--profile NAME adds the services of {}", several.join(", ")),
        };
        let message = format!("left out for their profiles: {disabled}; {hint}");
        notices.push(StackNotice { location: None, message });
    }
    Ok(selected)
}

#[cfg(test)]
mod tests;
