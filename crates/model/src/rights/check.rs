//! Decides whether a user may propose a command, or run a program in a task.
//!
//! Commands are matched without a wildcard, so a new command does not compile until its rights are decided here.

mod branches;

use std::collections::{BTreeMap, BTreeSet};

use super::ownership::{has_prefix, longer_stack};
use super::reach::{change_reaches, mounts_storage};
use super::{Allowance, Reach, Rights, UserRole, new_reaches, stack_reaches};
use crate::apply::{TRIAL_INDEX, apply};
use crate::branch::{self, origin_label};
use crate::command::{Command, ServiceChange, ServiceWrite};
use crate::id::ServiceId;
use crate::ingress::IngressChange;
use crate::network::{UNENCRYPTED_ROUTES_LABEL, has_unencrypted_routes};
use crate::node::NodeSpec;
use crate::proposal::ProposalChange;
use crate::secrets::{FileContent, FileKind, StoredFile};
use crate::service::Service;
use crate::spec::{
    DOCKER_AS_SENT_LABEL, DOCKER_PREVIOUS_LABEL, STACK_NAME_LABEL, ServiceSpec, stack_label,
};
use crate::stack::StackChange;
use crate::state::State;
use crate::user::UserChange;
use crate::volume::change::{DataChange, PartChange};
use crate::volume::{Volume, VolumeSpec};

/// The capability that a debug container has in addition to the task's.
const DEBUG_CAPABILITY: &str = "SYS_PTRACE";

type Labels = BTreeMap<String, String>;

/// One reason why a user may not do something.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Denial {
    /// The object does not exist, or it belongs to another stack. The user cannot distinguish the two.
    NotFound {
        kind: &'static str,
        name: String,
        exists: bool,
    },
    /// The change would affect something outside the user's stacks. The text explains how.
    OutsideStacks(String),
    /// `action` is a phrase such as "changing service web".
    NeedsRole {
        action: String,
        role: UserRole,
    },
    NotAllowed {
        service: String,
        reach: Reach,
    },
    /// The change breaks a rule for branches, which no right lifts. The text explains how.
    BranchRule(String),
}

/// Returns all reasons why the user may not propose the command.
pub fn check_command(state: &State, rights: &Rights, command: &Command) -> BTreeSet<Denial> {
    check_commands(state, rights, std::slice::from_ref(command))
}

/// Returns all reasons why the user may not propose the commands, in this order. A command that `apply` would refuse is
/// checked too, so that a refusal can name everything that is missing.
pub fn check_commands(state: &State, rights: &Rights, commands: &[Command]) -> BTreeSet<Denial> {
    let mut denials = BTreeSet::new();
    if rights.is_admin() && !state.uses_branches() {
        return denials;
    }
    let (mut state, mut checked_stacks) = (state.clone(), BTreeSet::new());
    for (position, command) in commands.iter().enumerate() {
        let mut checker = Checker {
            state: &state,
            rights,
            denials: &mut denials,
            checked_stacks: &mut checked_stacks,
        };
        if !rights.is_admin() {
            checker.check(command);
        }
        denials
            .extend(branch::rules::violations(&state, command).into_iter().map(Denial::BranchRule));
        if position + 1 < commands.len() {
            apply(&mut state, TRIAL_INDEX + position as u64, command);
        }
    }
    denials
}

/// Returns all reasons why the user may not run a program in a task of the service.
pub fn check_exec(
    state: &State,
    rights: &Rights,
    service: &Service,
    is_debug_container: bool,
) -> BTreeSet<Denial> {
    let mut denials = BTreeSet::new();
    if !rights.is_admin() {
        let mut checker =
            Checker { state, rights, denials: &mut denials, checked_stacks: &mut BTreeSet::new() };
        if let Some(service) = checker.service(service.id) {
            checker.change_stack(service.stack_name(), || {
                format!("running a program in {}", service.spec.name)
            });
            let capability = is_debug_container
                .then(|| Reach::Allowable(Allowance::capability(DEBUG_CAPABILITY)));
            checker.require_allowed(&service.spec.name, capability);
        }
    }
    denials
}

/// Returns all reasons why the user may not read the data of a volume. A user who could mount it may read it.
pub fn check_volume_read(state: &State, rights: &Rights, name: &str) -> BTreeSet<Denial> {
    let mut denials = BTreeSet::new();
    if !rights.is_admin() {
        let mut checker =
            Checker { state, rights, denials: &mut denials, checked_stacks: &mut BTreeSet::new() };
        if let Some(volume) = checker.volume(name) {
            let action = || format!("downloading a backup of volume {name}");
            checker.change_stack(stack_label(&volume.spec.labels), action);
        }
    }
    denials
}

struct Checker<'a> {
    state: &'a State,
    rights: &'a Rights,
    denials: &'a mut BTreeSet<Denial>,
    /// The stacks whose present reaches were checked.
    checked_stacks: &'a mut BTreeSet<String>,
}

impl<'a> Checker<'a> {
    #[expect(clippy::too_many_lines, reason = "it is a table with a row for each command")]
    fn check(&mut self, command: &Command) {
        match command {
            Command::WriteService(write) => self.write_service(write),
            Command::RemoveService { id, .. } => {
                if let Some(service) = self.service(*id) {
                    self.change_stack(service.stack_name(), || {
                        format!("removing service {}", service.spec.name)
                    });
                }
            }
            Command::RollBackService { id, .. } | Command::SteerRollout { id, .. } => {
                if let Some(service) = self.service(*id) {
                    self.require_role(UserRole::Operator, || {
                        format!("steering the updates of {}", service.spec.name)
                    });
                    if self.state.branch_of(&service.spec.labels).is_none() {
                        self.require_allowed(&service.spec.name, new_reaches(self.state, command));
                    }
                }
            }
            Command::WithdrawChanges { changes } => {
                for queued in changes.iter().filter_map(|(name, _)| self.state.queued_change(name))
                {
                    self.visible("service", queued.name(), Some(queued), |queued| {
                        &queued.change.spec().labels
                    });
                    self.require_role(UserRole::Operator, || "cancelling a deploy".into());
                }
            }
            Command::UpdateNode { id, spec, .. } => {
                self.update_node(self.state.node(*id).map(|node| &node.spec), spec)
            }
            Command::CreateNetwork { spec, .. } => {
                self.create("network", &spec.name, &spec.labels);
                if !spec.subnets.is_empty() {
                    self.require_role(UserRole::Admin, || {
                        format!("choosing the subnets of {}", spec.name)
                    });
                }
                // Requests can carry the cookies of a whole domain, which belong to other stacks too.
                if has_unencrypted_routes(&spec.labels) {
                    self.require_role(UserRole::Admin, || {
                        format!(
                            "creating network {} with the label {UNENCRYPTED_ROUTES_LABEL}",
                            spec.name
                        )
                    });
                }
            }
            Command::RemoveNetwork { id } => {
                let network = self.state.networks().find(|network| network.id == *id);
                if let Some(network) =
                    self.visible("network", &id.to_string(), network, |network| {
                        &network.spec.labels
                    })
                {
                    self.change_stack(stack_label(&network.spec.labels), || {
                        format!("removing network {}", network.spec.name)
                    });
                }
            }
            Command::CreateFile { kind, name, labels, .. } => {
                self.create(kind.name(), name, labels)
            }
            Command::UpdateFile { kind, name, content, .. } => {
                self.change_file(*kind, name, Some(content));
            }
            Command::RemoveFile { kind, name } | Command::RemoveVersion { kind, name, .. } => {
                self.change_file(*kind, name, None);
            }
            Command::LabelFile { kind, name, labels, .. } => {
                if let Some(file) = self.change_file(*kind, name, None) {
                    self.keep_stack(name, &file.labels, labels);
                }
            }
            Command::CreateVolume { name, spec, from, .. } => {
                self.create_volume(name, spec, from.is_some())
            }
            Command::UpdateVolume { name, spec } => self.update_volume(name, spec),
            Command::MovePart { volume, .. } => self.operate_volume(volume),
            Command::ChangeData { change, .. } => self.change_data(change),
            Command::ChangeIngress(IngressChange::Pause { host, .. }) => self.pause_host(host),
            Command::ChangeStack(change) => match &**change {
                StackChange::RecordDeploy { source, .. } => self.record_deploy(&source.stack),
                StackChange::RequireIsolation { .. } => {
                    self.require_role(UserRole::Admin, || "requiring isolation".into())
                }
            },
            Command::ChangeBranch(change) => self.change_branch(change),
            // The handlers of these commands check that the user acts on their own record or their own proposal.
            Command::ChangeUsers(UserChange::Invite { .. })
            | Command::ChangeProposals {
                change: ProposalChange::Create(_) | ProposalChange::Close { .. },
                ..
            } => {}
            Command::ChangeProposals {
                change: ProposalChange::Approve { commands, .. }, ..
            } => {
                self.denials.extend(check_commands(self.state, self.rights, commands));
            }
            Command::ChangeIngress(IngressChange::Settings(_)) => {
                self.require_role(UserRole::Admin, || "changing the settings for routes".into())
            }
            Command::ChangeUsers(_)
            | Command::ChangeIngress(_)
            | Command::Bootstrap(_)
            | Command::RaiseVersion
            | Command::UpdateCluster { .. }
            | Command::RegisterNode { .. }
            | Command::NodeReady { .. }
            | Command::RemoveNode { .. }
            | Command::PutManager { .. }
            | Command::RemoveManager { .. }
            | Command::SetWorkerToken(_)
            | Command::SetManagerToken(_)
            | Command::Plan { .. }
            | Command::RecordStatus { .. }
            | Command::UpdateUpkeep { .. }
            | Command::Recover { .. }
            | Command::Secure(_)
            | Command::SetLogin { .. }
            | Command::ExtendNetwork { .. }
            | Command::RemoveVolume { .. }
            | Command::ResetPart { .. }
            | Command::RecordVolumes { .. }
            | Command::ChangeCertificates(_)
            | Command::ChangeMonitoring { .. }
            | Command::RecordEvents { .. }
            | Command::RecordFollowCheck(_)
            | Command::RecordPause(_)
            | Command::RecordHost(_)
            | Command::ChangeMaintenance(_)
            | Command::SetRebalancing(_)
            | Command::ChangeInstance(_)
            | Command::SetPauseAllowance(_)
            | Command::SetLease { .. } => {
                self.require_role(UserRole::Admin, || "this change".into())
            }
        }
    }

    fn require_role(&mut self, role: UserRole, action: impl FnOnce() -> String) {
        if self.rights.role < role {
            self.denials.insert(Denial::NeedsRole { action: action(), role });
        }
    }

    fn require_allowed(&mut self, service: &str, reaches: impl IntoIterator<Item = Reach>) {
        let missing = reaches.into_iter().filter(|reach| !self.rights.allows(reach));
        self.denials
            .extend(missing.map(|reach| Denial::NotAllowed { service: service.to_owned(), reach }));
    }

    fn deny_outside(&mut self, reason: String) {
        self.denials.insert(Denial::OutsideStacks(reason));
    }

    /// Returns the object if it is in one of the user's stacks, and otherwise records a denial.
    fn visible<T>(
        &mut self,
        kind: &'static str,
        name: &str,
        object: Option<&'a T>,
        labels: fn(&T) -> &Labels,
    ) -> Option<&'a T> {
        let exists = object.is_some();
        let object = object.filter(|object| self.rights.covers_labels(labels(object)));
        if object.is_none() {
            self.denials.insert(Denial::NotFound { kind, name: name.to_owned(), exists });
        }
        object
    }

    fn service(&mut self, id: ServiceId) -> Option<&'a Service> {
        self.visible("service", &id.to_string(), self.state.service(id), |service| {
            &service.spec.labels
        })
    }

    fn volume(&mut self, name: &str) -> Option<&'a Volume> {
        self.visible("volume", name, self.state.volume(name), |volume| &volume.spec.labels)
    }

    /// Checks a deployer's change of a stack. All reaches of the stack must be allowed, because a config or a volume of
    /// one service can control another service.
    fn change_stack(&mut self, stack: Option<&str>, action: impl FnOnce() -> String) {
        self.require_role(UserRole::Deployer, action);
        let stack = stack.filter(|_| self.rights.role == UserRole::Deployer);
        if let Some(stack) = stack.filter(|stack| self.checked_stacks.insert((*stack).to_owned())) {
            // The policy replaces the allowances of a branch.
            if let Some(branch) = self.state.branch(stack) {
                return self.require_copied_data(branch);
            }
            for (reach, service) in stack_reaches(self.state, stack) {
                self.require_allowed(service, [reach]);
            }
        }
    }

    fn create(&mut self, kind: &str, name: &str, labels: &Labels) {
        let stack = stack_label(labels)
            .filter(|stack| self.rights.covers_stack_or_branch(self.state, stack));
        self.change_stack(stack, || format!("creating {kind} {name}"));
        if !self.rights.is_limited_to_stacks() {
            return;
        }
        match stack {
            None => {
                let stacks = &self.rights.stacks;
                let own = stacks.iter().rfind(|stack| has_prefix(name, stack)).or(stacks.first());
                let alternative = if kind == "service" { ", or use `run --like`" } else { "" };
                let hint = own.map(|own| {
                    format!(" (create it with `--label {STACK_NAME_LABEL}={own}`{alternative})")
                });
                self.deny_outside(format!(
                    "{kind} {name} is not in a stack of yours{}",
                    hint.unwrap_or_default()
                ));
            }
            Some(stack) if !has_prefix(name, stack) => {
                self.deny_outside(format!(
                    "the name of {kind} {name} does not begin with {stack}_"
                ));
            }
            Some(stack) => {
                if let Some(other) = longer_stack(self.state, stack, name) {
                    self.deny_outside(format!(
                        "the name of {kind} {name} belongs to the stack {other}"
                    ));
                }
            }
        }
    }

    fn record_deploy(&mut self, stack: &str) {
        if self.rights.covers_stack_or_branch(self.state, stack) {
            self.change_stack(Some(stack), || format!("storing the Compose files of {stack}"));
        } else {
            self.deny_outside(format!("{stack} is not a stack of yours"));
        }
    }

    fn keep_stack(&mut self, name: &str, old: &Labels, new: &Labels) {
        if (stack_label(old), origin_label(old)) != (stack_label(new), origin_label(new)) {
            self.require_role(UserRole::Admin, || format!("moving {name} to another stack"));
        }
    }

    fn write_service(&mut self, write: &ServiceWrite) {
        let ServiceWrite { change, volumes, contents, routing, after, at_ms: _ } = write;
        let (state, spec) = (self.state, change.spec());
        let name = &spec.name;
        match change {
            ServiceChange::Create { .. } => self.create("service", name, &spec.labels),
            ServiceChange::Update { id, .. } | ServiceChange::Replace { old: id, .. } => {
                let Some(old) = self.service(*id) else { return };
                if is_scale_or_restart(old, write) {
                    return self.require_role(UserRole::Operator, || {
                        format!("scaling or restarting {name}")
                    });
                }
                self.keep_stack(name, &old.spec.labels, &spec.labels);
                self.change_stack(old.stack_name(), || format!("changing service {name}"));
                if old.spec.name != *name {
                    self.create("service", name, &spec.labels);
                }
            }
        }
        // A queued change replaces an earlier one of the same name, and reports the failures of its dependencies.
        let dependencies = after.iter().flatten().map(|dependency| &dependency.service);
        for other in dependencies.chain([name]) {
            let existing = state
                .service_named(other)
                .and_then(|id| state.service(id))
                .map(|service| &service.spec);
            let queued = state.queued_change(other).map(|queued| queued.change.spec());
            if existing
                .into_iter()
                .chain(queued)
                .any(|spec| !self.rights.covers_labels(&spec.labels))
            {
                self.deny_outside(format!("service {other} is outside your stacks"));
            }
        }
        for new in volumes
            .iter()
            .filter(|new| state.volume(&new.name).is_none() && !state.is_legacy_volume(&new.name))
        {
            self.create_volume(&new.name, &new.spec, false);
        }
        for new in contents {
            self.change_file(new.kind, &new.name, Some(&new.content));
        }
        if self.rights.role == UserRole::Deployer && state.branch_of(&spec.labels).is_none() {
            self.require_allowed(name, change_reaches(state, spec, routing.as_ref(), &[]));
        }
    }

    /// Checks a change of a secret or config, which with `content` is a new version.
    fn change_file(
        &mut self,
        kind: FileKind,
        name: &str,
        content: Option<&FileContent>,
    ) -> Option<&'a StoredFile> {
        let file =
            self.visible(kind.name(), name, self.state.file(kind, name), |file| &file.labels)?;
        self.change_stack(stack_label(&file.labels), || format!("changing {} {name}", kind.name()));
        if content.is_none() || content != file.contents.get(&file.newest_version()) {
            if let Some(setting) = self.state.settings_using_file(kind, name).first() {
                self.deny_outside(format!("{} {name} is also used by {setting}", kind.name()));
            }
            let uses_file = |spec: &&ServiceSpec| {
                spec.task.container.options.files.iter().any(|used| used.file == file.id)
            };
            self.deny_shared(
                kind.name(),
                name,
                self.specs_with(self.state.services_with_file(file.id)).filter(uses_file),
            );
        }
        Some(file)
    }

    /// Returns the specs of those services that are not removed, and of all queued changes.
    fn specs_with<I: Iterator<Item = &'a Service>>(
        &self,
        services: I,
    ) -> impl Iterator<Item = &'a ServiceSpec> + use<'a, I> {
        let queued = self
            .state
            .queue()
            .filter(|queued| queued.is_waiting())
            .map(|queued| &**queued.change.spec());
        services.filter(|service| !service.removed).map(|service| &*service.spec).chain(queued)
    }

    fn deny_shared<'s>(
        &mut self,
        kind: &str,
        name: &str,
        mut users: impl Iterator<Item = &'s ServiceSpec>,
    ) {
        if let Some(other) = users.find(|spec| !self.rights.covers_labels(&spec.labels)) {
            self.deny_outside(format!(
                "{kind} {name} is also used by {}, which is outside your stacks",
                other.name
            ));
        }
    }

    fn create_volume(&mut self, name: &str, spec: &VolumeSpec, is_import: bool) {
        self.create("volume", name, &spec.labels);
        if is_import || mounts_storage(spec) {
            self.require_role(UserRole::Admin, || {
                format!("creating volume {name} from a directory or with mount options")
            });
        }
    }

    fn update_volume(&mut self, name: &str, spec: &VolumeSpec) {
        let Some(volume) = self.volume(name) else { return };
        self.change_stack(stack_label(&volume.spec.labels), || format!("changing volume {name}"));
        self.keep_stack(name, &volume.spec.labels, &spec.labels);
        self.deny_shared_volume(name);
        if volume.would_lose_protection(&spec.protection) {
            self.require_role(UserRole::Admin, || {
                format!("reducing the protection of volume {name}")
            });
        }
    }

    fn deny_shared_volume(&mut self, name: &str) {
        let mounts = |spec: &&ServiceSpec| spec.task.volumes().any(|mounted| mounted == name);
        self.deny_shared(
            "volume",
            name,
            self.specs_with(self.state.services_with_volume(name)).filter(mounts),
        );
    }

    /// Checks a move or a backup, both of which can stop the tasks that use the volume.
    fn operate_volume(&mut self, name: &str) {
        if self.volume(name).is_some() {
            self.require_role(UserRole::Operator, || format!("moving or backing up volume {name}"));
            self.deny_shared_volume(name);
        }
    }

    fn change_data(&mut self, change: &DataChange) {
        match change {
            DataChange::BeginBackups { runs } => {
                runs.iter().for_each(|(at, ..)| self.operate_volume(&at.volume))
            }
            DataChange::Part { at, change: PartChange::BeginRun { .. } } => {
                self.operate_volume(&at.volume)
            }
            _ => self.require_role(UserRole::Admin, || {
                "importing, restoring or replacing the data of a volume".into()
            }),
        }
    }

    fn update_node(&mut self, old: Option<&NodeSpec>, new: &NodeSpec) {
        let NodeSpec { availability: _, drain: _, labels, public_addresses } = new;
        if self.rights.is_limited_to_stacks() {
            self.deny_outside("a node runs the tasks of all stacks".into());
        }
        self.require_role(UserRole::Operator, || "draining a node".into());
        if old.is_some_and(|old| old.labels != *labels) {
            self.require_role(UserRole::Admin, || "changing the labels of a node".into());
        }
        if old.is_some_and(|old| old.public_addresses != *public_addresses) {
            self.require_role(UserRole::Admin, || "changing the public address of a node".into());
        }
    }

    fn pause_host(&mut self, host: &str) {
        self.require_role(UserRole::Operator, || format!("pausing or resuming {host}"));
        if self.state.ingress_settings().manager_routes().any(|route| route.host == host) {
            self.require_role(UserRole::Admin, || "pausing the console or the API host".into());
        }
        self.deny_shared(
            "host",
            host,
            self.state.routes_of_host(host).map(|(_, service)| &*service.spec),
        );
    }
}

/// Whether a write changes only the number of replicas, the restart counter, and the notes of Docker's API.
fn is_scale_or_restart(old: &Service, write: &ServiceWrite) -> bool {
    let ServiceWrite {
        change: ServiceChange::Update { spec, .. },
        volumes: _,
        contents,
        routing,
        after: None,
        at_ms: _,
    } = write
    else {
        return false;
    };
    let mut reverted = ServiceSpec { mode: old.spec.mode, ..ServiceSpec::clone(spec) };
    reverted.task.force_update = old.spec.task.force_update;
    for key in [DOCKER_AS_SENT_LABEL, DOCKER_PREVIOUS_LABEL] {
        reverted.labels.remove(key);
        reverted
            .labels
            .extend(old.spec.labels.get(key).map(|value| (key.to_owned(), value.clone())));
    }
    // A new run of a job asks for the newest versions of its unpinned files.
    let files = reverted
        .task
        .container
        .options
        .files
        .iter_mut()
        .zip(&old.spec.task.container.options.files);
    for (new, old) in files.filter(|(new, old)| new.version == 0 && !old.pinned) {
        new.version = old.version;
    }
    let keeps_routing = routing.as_ref().is_none_or(|routing| *routing == old.routing());
    reverted == *old.spec && contents.is_empty() && keeps_routing
}
