//! Converts a Compose file to a branch, so that it follows the policy of its origin. The managers enforce that policy, and
//! refuse the parts of a file that have no equivalent in a branch.
//!
//! *Flow.* [`BranchTarget::prepare`] renames the objects in the tree, [`super::read`] converts the tree as usual, and
//! [`BranchTarget::adapt`] restricts the result.

mod policy;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use cluster_model::branch::rules::{PIDS_MAX, is_traefik_label};
use cluster_model::branch::{
    self, BRANCH_OOM_SCORE, BRANCH_PRIORITY, BranchPolicy, EMPTY_VOLUME_BYTES,
    OUTGOING_NETWORK_KEY, STOP_DELAY_MAX_MS,
};
use cluster_model::follow::FOLLOW_LABEL;
use cluster_model::network::is_reserved;
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{CreateNetworkRequest, DeployBranchRequest};
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_wire::ingress::{route_from_pb, route_to_pb};

pub use self::policy::read_policy;
use super::extensions::SCALING_KEY;
use super::field::YamlField;
use super::{ExternalKind, Stack, StackNotice, StackService};
use crate::{ComposeError, YamlMap, YamlNode, YamlValue};

/// This file is merged last into a branch.
pub const BRANCH_FILE_NAME: &str = "compose.branch.yaml";
/// The variable that has the name of the branch during interpolation.
pub const BRANCH_VARIABLE: &str = "CLUSTER_BRANCH";
const SLEEP_AFTER_MS: u64 = 15 * 60_000;
const DNS_LABEL_BYTES_MAX: usize = 63;

/// A branch that is to be deployed.
#[derive(Clone, Debug)]
pub struct BranchTarget {
    pub origin: String,
    pub name: String,
    pub policy: BranchPolicy,
}

fn is_from_branch_file(node: &YamlNode) -> bool {
    node.location.file.ends_with(BRANCH_FILE_NAME)
}

fn section_mut<'a>(
    root: &'a mut YamlNode,
    section: &str,
) -> impl Iterator<Item = (&'a str, &'a mut YamlNode)> + use<'a> {
    let map = root.map_mut().and_then(|root| root.get_mut(section)?.map_mut());
    map.into_iter().flat_map(YamlMap::iter_mut)
}

fn container_mut(member: &mut StackService) -> &mut pb::ContainerSpec {
    member.spec.task.get_or_insert_default().container.get_or_insert_default()
}

impl BranchTarget {
    pub fn stack_name(&self) -> String {
        branch::stack_name(&self.origin, &self.name)
    }

    /// Gives all objects that the file declares the branch's prefix, and makes the shared secrets and configs external.
    pub fn prepare(&self, root: &mut YamlNode) {
        for (section, kind) in [("secrets", FileKind::Secret), ("configs", FileKind::Config)] {
            for (key, node) in section_mut(root, section) {
                let name = policy::cluster_name(&self.origin, key, node);
                if self.policy.shared_files.contains(&(kind, name.clone())) {
                    let entries =
                        [("external", node.with_text("true")), ("name", node.with_text(name))];
                    *node = node.with_value(YamlValue::YamlMap(entries.into_iter().collect()));
                }
            }
        }
        for section in ["networks", "volumes", "secrets", "configs"] {
            for (key, node) in section_mut(root, section) {
                let is_copied = section == "volumes" && self.policy.data.contains_key(key);
                let keeps_name = policy::is_external(node) && !is_copied;
                let Some(declared) = node.map_mut().filter(|_| !keeps_name) else { continue };
                declared.retain(|key, _| !["name", "external", "ipam"].contains(&key));
                // The size of production's volume does not suit a branch.
                let options = declared.get_mut("driver_opts").and_then(YamlNode::map_mut);
                options.into_iter().for_each(|options| {
                    options.retain(|key, node| key != "size" || is_from_branch_file(node))
                });
            }
        }
        for service in section_mut(root, "services").filter_map(|(_, node)| node.map_mut()) {
            service.retain(|key, node| {
                let mut values = node.map().into_iter().flat_map(YamlMap::iter);
                key != SCALING_KEY || values.any(|(_, value)| is_from_branch_file(value))
            });
        }
    }

    /// Restricts the stack of a [prepared](Self::prepare) tree.
    pub fn adapt(&self, stack: &mut Stack) -> Result<(), ComposeError> {
        stack.labels = branch::labels(&self.origin, &self.name);
        let mut left_out = LeftOut::default();
        stack.services.retain(|member| {
            let is_scheduled = member.spec.job.as_ref().is_some_and(|job| job.schedule.is_some());
            left_out.record(is_scheduled, "scheduled jobs", member);
            !is_scheduled
        });
        let mut request = DeployBranchRequest {
            origin: self.origin.clone(),
            name: self.name.clone(),
            ..Default::default()
        };
        let dependencies = stack.services.iter().flat_map(|member| &member.dependencies);
        let needed = Vec::from_iter(dependencies.map(|dependency| dependency.service.clone()));
        let mut hosts = BTreeMap::new();
        for member in &mut stack.services {
            self.limit_service(member, &mut left_out);
            self.adapt_volumes(member, &mut request, &mut left_out);
            self.adapt_routes(member, &mut hosts, &mut left_out)?;
            adapt_scaling(member, needed.contains(&member.key));
        }
        self.adapt_networks(stack);
        stack.volume_protection.clear();
        // A user who has only the branches cannot list the shared files.
        stack.externals.retain(|external| match external.kind {
            ExternalKind::File(kind) => {
                !self.policy.shared_files.contains(&(kind, external.name.clone()))
            }
            ExternalKind::Network | ExternalKind::Volume => true,
        });
        stack.notices.extend(left_out.0.into_iter().map(|(feature, keys)| StackNotice {
            location: None,
            message: format!("a branch leaves out {feature}: {}", keys.join(", ")),
        }));
        stack.branch = Some(request);
        Ok(())
    }

    fn limit_service(&self, member: &mut StackService, left_out: &mut LeftOut) {
        let has_ports = member.spec.task.iter().any(|task| !task.host_ports.is_empty());
        left_out.record(has_ports || !member.spec.ports.is_empty(), "published ports", member);
        left_out.record(member.spec.labels.contains_key(FOLLOW_LABEL), "`x-follow`", member);
        let (is_job, is_global) = (member.is_job(), member.is_global());
        let spec = &mut member.spec;
        spec.set_mode(if is_job { Mode::ReplicatedJob } else { Mode::Replicated });
        spec.replicas = if is_global { 1 } else { spec.replicas.min(1) };
        spec.max_concurrent = spec.max_concurrent.min(1);
        spec.ports.clear();
        spec.labels.retain(|key, _| !key.starts_with(FOLLOW_LABEL) && !is_traefik_label(key));
        spec.labels.extend(branch::labels(&self.origin, &self.name));
        (spec.priority, spec.disconnect) = (Some(BRANCH_PRIORITY.into()), None);
        spec.max_unavailable.clear();
        spec.update.iter_mut().for_each(|update| (update.canary, update.auto_promote) = (0, false));
        let task = spec.task.get_or_insert_default();
        task.host_ports.clear();
        task.reservations = None;
        task.drain_timeout_ms = task.drain_timeout_ms.min(STOP_DELAY_MAX_MS);
        let (limits, max) = (task.limits.get_or_insert_default(), self.policy.limits);
        let bound = |limit: u64, max: u64| if limit == 0 { max } else { limit.min(max) };
        limits.cpu_nanos = bound(limits.cpu_nanos, max.cpu_nanos);
        limits.memory_bytes = bound(limits.memory_bytes, max.memory_bytes);
        let container = task.container.get_or_insert_default();
        container.labels.retain(|key, _| !is_traefik_label(key));
        container.labels.insert(branch::CONTAINER_LABEL.0.into(), branch::CONTAINER_LABEL.1.into());
        container.stop_grace_period_ms =
            container.stop_grace_period_ms.map(|ms| ms.min(STOP_DELAY_MAX_MS));
        let options = container.options.get_or_insert_default();
        options.oom_score_adj = BRANCH_OOM_SCORE;
        options.pids_limit = options.pids_limit.map(|limit| bound(limit, PIDS_MAX));
        options.log.iter_mut().for_each(|log| (log.max_size_bytes, log.max_files) = (0, 0));
    }

    fn adapt_volumes(
        &self,
        member: &mut StackService,
        request: &mut DeployBranchRequest,
        left_out: &mut LeftOut,
    ) {
        let (prefix, mut has_data, mut is_protected) =
            (format!("{}_", self.stack_name()), false, false);
        let mounts = container_mut(member).mounts.iter_mut();
        for mount in mounts.filter(|mount| mount.kind() == pb::mount::Kind::Volume) {
            let Some(key) = mount.source.strip_prefix(&prefix) else { continue };
            let mut spec = mount.volume.take().unwrap_or_default();
            is_protected |= spec.protection.is_some();
            if self.policy.data.contains_key(key) {
                request.volumes.insert(key.to_owned(), spec.size_bytes);
                has_data = true;
                continue;
            }
            spec.labels.extend(branch::labels(&self.origin, &self.name));
            if spec.size_bytes == 0 && spec.options.is_empty() {
                spec.size_bytes = EMPTY_VOLUME_BYTES;
            }
            spec.per = if spec.per == "node" { String::new() } else { spec.per };
            spec.protection = Some(pb::VolumeProtection { copies: 1, ..Default::default() });
            mount.volume = Some(spec);
        }
        left_out.record(is_protected, "second copies, snapshots and backups", member);
        request.constraints.extend(
            member.spec.task.iter().filter(|_| has_data).flat_map(|task| task.constraints.clone()),
        );
    }

    /// `hosts` has the file's host for each host of the branch.
    fn adapt_routes(
        &self,
        member: &mut StackService,
        hosts: &mut BTreeMap<String, String>,
        left_out: &mut LeftOut,
    ) -> Result<(), ComposeError> {
        let (kept, dropped): (Vec<_>, Vec<_>) = std::mem::take(&mut member.routing.routes)
            .into_iter()
            .partition(|route| route.redirect.is_empty() && !route.host.starts_with("*."));
        left_out.record(!dropped.is_empty(), "wildcard routes and redirects", member);
        let error = |problem: String| {
            ComposeError::new(
                member.location.clone(),
                format!("services.{}: {problem}", member.key),
            )
        };
        for route in kept {
            let mut route = route_from_pb(route).map_err(|invalid| error(invalid.to_string()))?;
            let has_name = route.host != "*" && route.host.parse::<std::net::IpAddr>().is_err();
            let first_label =
                route.host.split('.').next().filter(|_| has_name).unwrap_or(&self.origin);
            let label = format!("{}-{}", self.name, branch::to_dns_label(first_label));
            if label.len() > DNS_LABEL_BYTES_MAX {
                return Err(error(format!(
                    "the host `{label}` would be too long; choose a shorter name for the branch"
                )));
            }
            let host = format!("{label}.{}", self.policy.domain());
            let original = hosts.entry(host.clone()).or_insert_with(|| route.host.clone());
            if *original != route.host {
                return Err(error(format!(
                    "{original} and {} would both become {host}; replace the routes in {BRANCH_FILE_NAME} with `x-routes: !override`",
                    route.host
                )));
            }
            route.host = host;
            member.routing.routes.push(route_to_pb(&self.policy.restrict(route)));
        }
        Ok(())
    }

    fn adapt_networks(&self, stack: &mut Stack) {
        stack.networks.iter_mut().for_each(|network| network.internal = true);
        let (name, mut is_used) = (format!("{}_{OUTGOING_NETWORK_KEY}", stack.name), false);
        for member in
            stack.services.iter_mut().filter(|member| self.policy.outgoing.contains(&member.key))
        {
            let networks = &mut container_mut(member).options.get_or_insert_default().networks;
            if networks.iter().all(|attachment| !is_reserved(&attachment.network)) {
                networks
                    .push(pb::NetworkAttachment { network: name.clone(), ..Default::default() });
                is_used = true;
            }
        }
        stack.networks.extend(is_used.then(|| CreateNetworkRequest { name, ..Default::default() }));
        stack.networks.iter_mut().for_each(|network| network.labels.extend(stack.labels.clone()));
    }

    /// Returns a notice if the file's own `x-branches` differs from the policy that applies.
    pub fn policy_notice(&self, root: &YamlNode) -> Option<StackNotice> {
        let field = YamlField::root(root).get(super::extensions::BRANCHES_KEY)?;
        let differs =
            read_policy(root, &self.origin).ok().flatten().is_none_or(|own| own != self.policy);
        differs.then(|| {
            field.notice(format!(
                "has no effect on a branch; the policy that {} has deployed applies",
                self.origin
            ))
        })
    }
}

/// Lets a service with a route sleep, unless another service needs it or the branch's file has set its scaling.
fn adapt_scaling(member: &mut StackService, is_needed: bool) {
    let can_sleep = !is_needed && !member.is_job() && member.spec.replicas == 1;
    let sleep = pb::Scaling {
        max_replicas: 1,
        requests_per_replica: 1,
        sleep_after_ms: SLEEP_AFTER_MS,
        ..Default::default()
    };
    let scaling = member.routing.scaling.or(can_sleep.then_some(sleep));
    member.routing.scaling = scaling.filter(|_| !member.routing.routes.is_empty()).map(|scaling| {
        pb::Scaling { min_replicas: scaling.min_replicas.min(1), max_replicas: 1, ..scaling }
    });
}

/// The keys of the services that lose a feature, by the feature's description.
#[derive(Default)]
struct LeftOut(BTreeMap<&'static str, Vec<String>>);

impl LeftOut {
    fn record(&mut self, is_used: bool, feature: &'static str, member: &StackService) {
        if is_used {
            self.0.entry(feature).or_default().push(member.key.clone());
        }
    }
}
