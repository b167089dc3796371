//! Converts loaded Compose files to a stack, with the state of the cluster that their meaning depends on.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use cluster_client::{Client, Error};
use cluster_compose::stack::branch::BranchTarget;
use cluster_compose::stack::{self, Stack, StackContext, StackNotice};
use cluster_compose::{
    ComposeError, KeyLocation, LoadedProject, YamlNode, retain_enabled_services,
};
use cluster_model::ClusterVersion;
use cluster_pb::control::v1::{GetIngressSettingsRequest, ListManagersRequest};
use cluster_pb::types::v1::{FileKind, Service, ServiceSpec};

use super::{lookup_variable, usage_error};
use crate::commands::service::safe_updates;
use crate::commands::stack::cluster_objects::ClusterObjects;
use crate::commands::stack::private_files;
use crate::compat::{CompatLevel, Release};
use crate::hosts::has_manager_before;
use crate::invocation::Invocation;

/// The loaded Compose files of a stack, with the context that is needed to interpret them.
pub struct ComposeProject {
    pub name: String,
    pub loaded: LoadedProject,
    /// The files of the command line, each with its path and its text.
    pub files: Vec<(PathBuf, String)>,
    pub dir: PathBuf,
    pub(super) variables: BTreeMap<String, String>,
    pub profiles: Vec<String>,
    /// Whether services with both `build` and `image` are built (`--build`).
    pub builds_images: bool,
    /// Whether services that the file no longer defines are removed (`--prune`).
    pub prunes_orphans: bool,
    /// False if a manager is known to run a release without writable secrets.
    pub(super) allows_writable_secrets: bool,
    pub(super) has_dns_hook: bool,
    /// Whether a service that gets its first route also gets safe updates. False until the cluster has been queried.
    pub(super) has_safe_updates_default: bool,
    pub(super) compat: CompatLevel,
    /// Names of the volumes in the cluster. Empty until the cluster has been queried.
    pub cluster_volumes: BTreeSet<String>,
    pub(super) cluster_services: Vec<Service>,
    /// Set if the project is deployed as a branch. `name` is then the name of the branch's stack.
    pub branch: Option<BranchTarget>,
}

impl ComposeProject {
    /// Returns the resolved Compose document. It has only the services that `stack` contains, and `environment` entries
    /// without a value are filled in from the variables.
    pub fn resolved_document(&self, stack: &Stack) -> YamlNode {
        let mut root = self.loaded.root.clone();
        retain_enabled_services(&mut root, |key| stack.has_service(key));
        let name = root.with_text(&self.name);
        if let Some(map) = root.map_mut() {
            map.insert_first("name", name);
        }
        let services = root.map_mut().and_then(|root| root.get_mut("services")?.map_mut());
        for (_, service) in services.into_iter().flat_map(|services| services.iter_mut()) {
            let env =
                service.map_mut().and_then(|service| service.get_mut("environment")?.map_mut());
            for (key, node) in env.into_iter().flat_map(|env| env.iter_mut()) {
                if let Some(value) =
                    lookup_variable(&self.variables, key).filter(|_| node.is_null())
                {
                    *node = node.with_text(value);
                }
            }
        }
        root
    }

    /// Converts the Compose files to the stack that they define.
    pub fn to_stack(&self) -> Result<Stack, Error> {
        let mut stack = self
            .with_context(|context| stack::read(&self.loaded.root, context))
            .map_err(usage_error)?;
        if let Some(branch) = &self.branch {
            branch.adapt(&mut stack).map_err(usage_error)?;
        }
        stack.decide_safe_updates(&self.cluster_services, self.has_safe_updates_default);
        Ok(stack)
    }

    /// Like [`Self::to_stack`], but for use before the cluster was queried. A writable bind-mounted directory becomes a
    /// volume, and is uploaded only if that volume does not exist yet. This function assumes that all such volumes
    /// exist, so that it does not reject a large directory that needs no upload.
    pub fn to_stack_without_cluster(&self) -> Result<Stack, Error> {
        let root = &self.loaded.root;
        let result = self.with_context(|context| {
            let volumes = &stack::writable_dir_volumes(root, context);
            stack::read(root, &StackContext { existing_volumes: volumes, ..*context })
        });
        result.map_err(usage_error)
    }

    pub fn with_context<T>(&self, read: impl FnOnce(&StackContext<'_>) -> T) -> T {
        let variables = |name: &str| lookup_variable(&self.variables, name);
        let context = StackContext {
            name: &self.name,
            dir: &self.dir,
            lookup_variable: &variables,
            profiles: &self.profiles,
            builds_images: self.builds_images,
            existing_volumes: &self.cluster_volumes,
            deployed_services: &self.cluster_services,
            prunes_services: self.prunes_orphans,
            allows_writable_secrets: self.allows_writable_secrets,
            has_dns_hook: self.has_dns_hook,
        };
        read(&context)
    }

    /// Records the cluster's volumes and services, which later conversions to a stack take into account.
    pub fn set_cluster_objects(&mut self, cluster: &ClusterObjects, compat: CompatLevel) {
        self.cluster_volumes = cluster.volumes.iter().map(|volume| volume.name.clone()).collect();
        self.cluster_services.clone_from(&cluster.services);
        self.compat = compat;
        private_files::forget_downgraded_uses(&mut self.cluster_services, cluster);
        // Only 0.3.0 always applied Traefik's labels and mounts of Docker's socket. 0.2.0 ignored them.
        if compat.expects(Release::V0_3) && !compat.expects(Release::V0_2) {
            self.cluster_services.iter_mut().for_each(stack::assume_rules_of_0_3);
        }
    }

    /// Asks for the features of the cluster that the stack's meaning depends on.
    pub async fn check_cluster_features(&mut self, client: &mut Client) -> Result<(), Error> {
        self.check_writable_secrets(client).await?;
        // Only a Traefik in the file can have settings for DNS challenges.
        let stack = self.to_stack()?;
        if stack.has_traefik() && client.knows_routes() {
            let settings =
                client.get_ingress_settings(GetIngressSettingsRequest::default()).await?;
            self.has_dns_hook = !settings.acme_dns_url.is_empty();
        }
        // A DNS hook may turn further labels into routes.
        let stack = if self.has_dns_hook { self.to_stack()? } else { stack };
        if stack
            .services
            .iter()
            .any(|member| member.depends_on_safe_updates_default(&self.cluster_services))
        {
            self.has_safe_updates_default = safe_updates::is_default(client, self.compat).await?;
        }
        Ok(())
    }

    /// If the stack has writable secrets, checks whether all managers support them. If one does not, these files are
    /// stored as configs instead, so that the stack can also be deployed during an upgrade.
    async fn check_writable_secrets(&mut self, client: &mut Client) -> Result<(), Error> {
        // If a deployed service already has a writable secret, the managers support them. Skip the check then, so that
        // the secret never becomes a config, which users can read.
        let is_in_use =
            self.cluster_services.iter().flat_map(|service| &service.spec).any(has_writable_secret);
        if !is_in_use
            && self.to_stack()?.services.iter().any(|service| has_writable_secret(&service.spec))
        {
            let response = client.list_managers(ListManagersRequest::default()).await?;
            self.allows_writable_secrets = !has_manager_before(&response, ClusterVersion::V0_4);
        }
        Ok(())
    }

    /// Like [`Self::to_stack`], but also prints a warning or notice for each deviation from the file.
    pub fn to_stack_with_notices(&self, invocation: &mut Invocation) -> Result<Stack, Error> {
        let unset: Vec<StackNotice> = self.loaded.unset_variables.iter().map(Into::into).collect();
        for notice in &unset {
            invocation.printer.message(&format!("warning: {notice}"));
        }
        let stack = self.to_stack()?;
        // A service's `env_file` may also be the env file of the Compose project, so skip notices that repeat a warning
        // above.
        let notices = stack.notices.iter().filter(|notice| !unset.contains(notice));
        for line in notice_lines(notices) {
            invocation.printer.message(&format!("notice: {line}"));
        }
        Ok(stack)
    }
}

fn has_writable_secret(spec: &ServiceSpec) -> bool {
    let containers = spec.task.iter().flat_map(|task| &task.container);
    let options = containers.flat_map(|container| &container.options);
    let mut files = options.flat_map(|options| &options.files);
    files.any(|file_use| file_use.writable && file_use.kind() == FileKind::Secret)
}

/// Fails if local inputs that a deploy needs are missing.
pub fn fail_if_missing(missing: &[ComposeError]) -> Result<(), Error> {
    let messages: Vec<String> = missing.iter().map(ToString::to_string).collect();
    if messages.is_empty() { Ok(()) } else { Err(Error::usage(messages.join("; "))) }
}

/// Warns about missing local inputs, for commands that do not need them.
pub fn warn_if_missing(missing: &[ComposeError], invocation: &mut Invocation) {
    for missing in missing {
        invocation.printer.message(&format!("warning: `stack deploy` refuses this: {missing}"));
    }
}

/// Maximum number of locations that a notice lists after the first one.
const MAX_EXTRA_LOCATIONS: usize = 12;

/// Returns one line for each distinct notice message, with the locations that cause it.
fn notice_lines<'a>(notices: impl Iterator<Item = &'a StackNotice>) -> Vec<String> {
    let mut by_message: Vec<(&str, Vec<&KeyLocation>)> = Vec::new();
    for StackNotice { location, message: effect } in notices {
        match by_message.iter_mut().find(|(other, _)| other == effect) {
            Some((_, locations)) => {
                locations.extend(location.as_ref().filter(|new| !locations.contains(new)));
            }
            None => by_message.push((effect, location.iter().collect())),
        }
    }
    let line = |(effect, locations): (&str, Vec<&KeyLocation>)| match locations.as_slice() {
        [] => effect.to_owned(),
        [first, others @ ..] => {
            // Only the first location keeps its file and line, which is enough to find the others.
            let keys =
                others.iter().take(MAX_EXTRA_LOCATIONS).map(|at| match at.key_path.as_str() {
                    "" => at.to_string(),
                    key_path => key_path.to_owned(),
                });
            let mut labels: Vec<String> = [first.to_string()].into_iter().chain(keys).collect();
            if let Some(more @ 1..) = others.len().checked_sub(MAX_EXTRA_LOCATIONS) {
                labels.push(format!("and {more} more"));
            }
            format!("{}: {effect}", labels.join(", "))
        }
    };
    by_message.into_iter().map(line).collect()
}
