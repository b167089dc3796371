//! Checks the writes to a branch against the policy of its origin. The rules apply to every user, because the author of a
//! pull request controls the Compose file even if an admin deploys it.

use std::collections::BTreeMap;

use super::{
    BRANCH_OOM_SCORE, BRANCH_PRIORITY, Branch, BranchPolicy, CONTAINER_LABEL, OUTGOING_NETWORK_KEY,
    ROUTES_PER_SERVICE_MAX, STOP_DELAY_MAX_MS, copied_secrets,
};
use crate::command::{Command, ServiceWrite};
use crate::follow::FOLLOW_LABEL;
use crate::ingress::{Route, RoutingSpec};
use crate::network::NetworkSpec;
use crate::proposal::ProposalChange;
use crate::rights::{Allowance, Reach, change_reaches};
use crate::secrets::{FileContent, FileKind};
use crate::spec::{DisconnectPolicy, Resources, ServiceMode, ServiceSpec};
use crate::state::State;
use crate::volume::{PartScope, VolumeSpec};

/// The default limit of workers.
pub const PIDS_MAX: u64 = 4096;
/// A Traefik of another stack would send production's requests to a service with such labels.
const TRAEFIK_LABEL_PREFIX: &str = "traefik.";

/// Returns a sentence for each rule that the command breaks.
pub fn violations(state: &State, command: &Command) -> Vec<String> {
    let mut found = Vec::new();
    let mut check = |labels: &BTreeMap<String, String>, rule: &dyn Fn(&mut RuleChecker<'_>)| {
        let Some(branch) = state.branch_of(labels) else { return };
        match state.branch_policy(&branch.origin) {
            Some(policy) => rule(&mut RuleChecker { state, branch, policy, found: &mut found }),
            None => found.push(format!("the stack {} has no branch policy", branch.origin)),
        }
    };
    match command {
        Command::WriteService(write) => {
            check(&write.change.spec().labels, &|checker| checker.write_service(write));
        }
        Command::RollBackService { id, to, .. } => {
            if let Some(service) = state.service(*id)
                && let Some(task) = to.or(service.previous).and_then(|to| service.task_spec(to))
            {
                check(&service.spec.labels, &|checker| {
                    let spec = ServiceSpec { task: (**task).clone(), ..(*service.spec).clone() };
                    checker.service(&spec);
                });
            }
        }
        Command::CreateNetwork { spec, .. } => {
            check(&spec.labels, &|checker| checker.network(spec))
        }
        Command::CreateVolume { name, spec, .. } | Command::UpdateVolume { name, spec } => {
            check(&spec.labels, &|checker| checker.volume(name, spec));
        }
        Command::CreateFile { kind, name, labels, content, .. } => {
            check(labels, &|checker| checker.file(*kind, name, content));
        }
        Command::UpdateFile { kind, name, content, .. } => {
            if let Some(file) = state.file(*kind, name) {
                check(&file.labels, &|checker| checker.file(*kind, name, content));
            }
        }
        Command::ChangeProposals { change: ProposalChange::Create(proposal), .. } => {
            let mut stacks = proposal.stacks.iter().flatten();
            let branch = stacks.find(|stack| state.branch(stack).is_some());
            found.extend(
                branch.map(|stack| format!("changes of the branch {stack} cannot be proposed")),
            );
        }
        Command::ChangeProposals { change: ProposalChange::Approve { commands, .. }, .. } => {
            found.extend(commands.iter().flat_map(|command| violations(state, command)));
        }
        _ => {}
    }
    found
}

struct RuleChecker<'a> {
    state: &'a State,
    branch: &'a Branch,
    policy: &'a BranchPolicy,
    found: &'a mut Vec<String>,
}

impl RuleChecker<'_> {
    /// Records each problem whose condition is true. A problem continues a sentence that begins with `subject`.
    fn refuse<'p>(&mut self, subject: &str, problems: impl IntoIterator<Item = (bool, &'p str)>) {
        let present = problems.into_iter().filter(|(is_present, _)| *is_present);
        self.found.extend(present.map(|(_, problem)| format!("{subject} {problem}")));
    }

    fn write_service(&mut self, write: &ServiceWrite) {
        let spec = write.change.spec();
        self.service(spec);
        let stored = || Some(self.state.service(self.state.service_named(&spec.name)?)?.routing());
        if let Some(routing) = write.routing.clone().or_else(stored) {
            self.routing(&spec.name, &routing);
        }
        for new in write.volumes.iter().filter(|new| self.state.volume(&new.name).is_none()) {
            let is_own = self.state.branch_of(&new.spec.labels) == Some(self.branch);
            let subject = format!("volume {}", new.name);
            self.refuse(&subject, [(!is_own, "lacks the labels of the branch")]);
            self.volume(&new.name, &new.spec);
        }
        write.contents.iter().for_each(|new| self.file(new.kind, &new.name, &new.content));
    }

    fn service(&mut self, spec: &ServiceSpec) {
        let name = &spec.name;
        for reach in change_reaches(self.state, spec, None, &[]) {
            let problem = match reach {
                Reach::Allowable(Allowance::File(kind, file)) => {
                    if self.policy.shared_files.contains(&(kind, file.clone())) {
                        continue;
                    }
                    let shared = self.policy.shared_files.iter().map(|(_, name)| name.as_str());
                    let shared = Vec::from_iter(shared).join(", ");
                    format!("uses the {} {file}, which is not in `share` [{shared}]", kind.name())
                }
                Reach::Allowable(Allowance::Port(_) | Allowance::Priority(_)) => continue,
                Reach::Allowable(other) => format!("needs {other}, which is outside the branch"),
                Reach::AdminOnly(description) => format!("has {description}"),
            };
            self.found.push(format!("{name} {problem}"));
        }
        self.capacity(spec);
        self.outgoing_access(spec);
        for variable in copied_secrets::variables(self.state, &self.branch.origin, spec) {
            let origin = &self.branch.origin;
            self.found
                .push(format!("the variable {variable} of {name} has a password of {origin}"));
        }
        let mut labels = spec.labels.keys().chain(spec.task.container.labels.keys());
        let problems = [
            (!spec.ports.is_empty() || !spec.task.host_ports.is_empty(), "publishes a port"),
            (spec.job.schedule.is_some(), "has a schedule"),
            (spec.labels.contains_key(FOLLOW_LABEL), "follows a tag"),
            (labels.any(|key| is_traefik_label(key)), "has labels for Traefik"),
        ];
        self.refuse(name, problems);
    }

    /// Keeps a service from taking the resources of production, and from delaying its maintenance.
    fn capacity(&mut self, spec: &ServiceSpec) {
        let (task, limits) = (&spec.task, self.policy.limits);
        let options = &task.container.options;
        let has_one_task = matches!(
            spec.mode,
            ServiceMode::Replicated { replicas: 0..=1 }
                | ServiceMode::ReplicatedJob { completions: 0..=1, .. }
        );
        let has_memory_limit = (1..=limits.memory_bytes).contains(&task.limits.memory_bytes);
        let has_cpu_limit = (1..=limits.cpu_nanos).contains(&task.limits.cpu_nanos);
        let stop_delay_ms = task.drain_timeout_ms.max(task.container.stop_grace_period_ms);
        let raises_priority =
            options.ulimits.iter().any(|limit| ["rtprio", "nice"].contains(&limit.name.as_str()));
        let problems = [
            (!has_one_task || spec.update.canary > 0, "has more than one replica"),
            (spec.priority > BRANCH_PRIORITY || raises_priority, "needs the priority 0"),
            (options.oom_score_adj != BRANCH_OOM_SCORE, "needs the OOM score 1000"),
            (!has_memory_limit, "needs a limit within the policy's `memory`"),
            (!has_cpu_limit, "needs a limit within the policy's `cpus`"),
            (
                task.container
                    .labels
                    .get(CONTAINER_LABEL.0)
                    .is_none_or(|value| value != CONTAINER_LABEL.1),
                "needs the container label cluster.branch=true",
            ),
            (
                !task.generic.is_empty() || task.reservations != Resources::default(),
                "reserves resources",
            ),
            (
                options.pids_limit.is_some_and(|limit| !(1..=PIDS_MAX).contains(&limit)),
                "raises the limit of processes",
            ),
            (
                options.log.max_size_bytes > 0 || options.log.max_files > 0,
                "changes the size of its log",
            ),
            (stop_delay_ms > STOP_DELAY_MAX_MS, "takes more than a minute to stop"),
            (
                spec.disconnect != DisconnectPolicy::Replace
                    || spec.max_unavailable != ServiceSpec::default().max_unavailable,
                "changes its settings for drains and lost nodes",
            ),
        ];
        self.refuse(&spec.name, problems);
    }

    fn outgoing_access(&mut self, spec: &ServiceSpec) {
        let (options, prefix) = (&spec.task.container.options, format!("{}_", self.branch.stack()));
        let may_go_out = |service: &str| {
            service.strip_prefix(&prefix).is_some_and(|key| self.policy.outgoing.contains(key))
        };
        let goes_out = options.attachments().any(|(network, _)| self.is_outgoing_network(network))
            || options.network_owner().is_some_and(|owner| self.may_have_way_out(owner));
        let has_masked_data = spec.task.volumes().any(|name| self.state.mask_of(name).is_some());
        let problems = [
            (goes_out && !may_go_out(&spec.name), "reaches the outside, but is not in `outgoing`"),
            // The restore gate does not block the connections that a task opens.
            (goes_out && has_masked_data, "cannot be in `outgoing`, because it mounts masked data"),
            (
                has_masked_data && options.is_sandboxed(),
                "cannot mask its data in a sandbox runtime",
            ),
        ];
        self.refuse(&spec.name, problems);
    }

    /// Whether a service has a route out of the cluster, or may get one later.
    fn may_have_way_out(&self, name: &str) -> bool {
        let key = name.strip_prefix(&format!("{}_", self.branch.stack()));
        let service = self.state.service_named(name).and_then(|id| self.state.service(id));
        let options = service.iter().flat_map(|service| service.revisions.values());
        let mut networks =
            options.flat_map(|revision| revision.task.container.options.attachments());
        key.is_some_and(|key| self.policy.outgoing.contains(key))
            || networks.any(|(network, _)| self.is_outgoing_network(network))
    }

    fn is_outgoing_network(&self, name: &str) -> bool {
        name == format!("{}_{OUTGOING_NETWORK_KEY}", self.branch.stack())
    }

    fn routing(&mut self, service: &str, routing: &RoutingSpec) {
        let problems = [
            (routing.routes.len() > ROUTES_PER_SERVICE_MAX, "has more than ten routes"),
            (
                routing.scaling.is_some_and(|range| range.max_replicas > 1),
                "scales beyond one replica",
            ),
        ];
        self.refuse(service, problems);
        routing.routes.iter().for_each(|route| self.route(route));
    }

    fn route(&mut self, route: &Route) {
        let (name, domain, stack) = (&self.branch.name, self.policy.domain(), self.branch.stack());
        let is_own_host = route.host.split_once('.').is_some_and(|(label, rest)| {
            rest == domain
                && label.strip_prefix(name.as_str()).is_some_and(|end| end.starts_with('-'))
        });
        let mut owners = self.state.routes_of_host(&route.host).map(|(_, owner)| owner);
        let is_shared = owners.any(|owner| owner.stack_name() != Some(&stack));
        let asks_other_stack = route.forward_auth.as_ref().is_some_and(|auth| {
            route.forward_auth != self.policy.route.forward_auth
                && !self.is_own_service(&auth.service)
        });
        let host_problem = format!("needs a host of the form {name}-NAME.{domain}");
        let problems = [
            (!is_own_host, host_problem.as_str()),
            (is_own_host && is_shared, "has the host of another stack"),
            (route.redirect.is_some(), "redirects"),
            (asks_other_stack, "sends its `forward-auth` requests outside the branch"),
            (
                self.policy.restrict(route.clone()) != *route,
                "lacks the settings of the policy's `route`; deploy the branch again",
            ),
        ];
        self.refuse(&format!("the route {route}"), problems);
    }

    fn is_own_service(&self, name: &str) -> bool {
        let service = self.state.service_named(name).and_then(|id| self.state.service(id));
        let labels = service.map(|service| &service.spec.labels);
        crate::rights::belongs_to(self.state, Some(&self.branch.stack()), name, labels)
    }

    fn network(&mut self, spec: &NetworkSpec) {
        let may_be_open = self.is_outgoing_network(&spec.name) && !self.policy.outgoing.is_empty();
        let problems = [
            (!spec.internal && !may_be_open, "must be internal"),
            (!spec.subnets.is_empty(), "chooses its subnets"),
        ];
        self.refuse(&format!("network {}", spec.name), problems);
    }

    fn volume(&mut self, name: &str, spec: &VolumeSpec) {
        let problems = [
            (spec.is_external(), "has mount options"),
            (spec.size_bytes == 0 && !spec.is_external(), "needs a size"),
            (spec.per == Some(PartScope::Node), "has a part on each node"),
            (!spec.protection.is_unprotected(), "has a second copy, snapshots or backups"),
        ];
        self.refuse(&format!("volume {name}"), problems);
    }

    fn file(&mut self, kind: FileKind, name: &str, content: &FileContent) {
        let origin = &self.branch.origin;
        if copied_secrets::is_secret_of(self.state, origin, content) {
            self.found
                .push(format!("{} {name} has the content of a secret of {origin}", kind.name()));
        }
    }
}

/// Traefik ignores the case of labels.
pub fn is_traefik_label(key: &str) -> bool {
    key.to_ascii_lowercase().starts_with(TRAEFIK_LABEL_PREFIX)
}
