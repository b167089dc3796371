//! Creates and removes branches, and keeps their objects within their quotas.
//!
//! *Guarantees.* An object enters a branch only by its creation, while the branch exists, and with the branch's labels and
//! prefix. The record of a branch outlives all of these objects.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::ApplyContext;
use super::network::MAX_NETWORKS;
use crate::ClusterVersion;
use crate::branch::{
    self, Branch, BranchChange, BranchDeploy, BranchPolicy, BranchVolume, FILES_MAX,
    NewBranchVolume, ORIGIN_LABEL, RESERVED_NETWORKS, SERVICES_MAX, origin_label,
};
use crate::command::{ApplyError, ApplyReply, Command, ServiceChange};
use crate::event::{Event, EventDetail, EventKind};
use crate::rights::{has_prefix, is_stack_taken};
use crate::spec::stack_label;
use crate::state::State;
use crate::validate::{self, ValidationError};
use crate::volume::VolumeSpec;
use crate::volume::change::RestorePoint;

type Labels = BTreeMap<String, String>;

fn invalid(field: &str, problem: String) -> ApplyError {
    ApplyError::Invalid(ValidationError { field: field.into(), problem })
}

fn missing_branch(stack: &str) -> ApplyError {
    ApplyError::NotFound { kind: "branch".into(), id: stack.to_owned() }
}

impl ApplyContext<'_> {
    pub(super) fn change_branch(
        &mut self,
        change: &BranchChange,
    ) -> Result<ApplyReply, ApplyError> {
        let before = self.state.clone();
        let result = match change {
            BranchChange::SetPolicy { stack, policy } => {
                self.set_branch_policy(stack, policy.as_ref())
            }
            BranchChange::Deploy(deploy) => self.deploy_branch(deploy),
            BranchChange::Remove { stack, version } => self.remove_branch(stack, *version),
        };
        if result.is_err() {
            *self.state = before;
        }
        result.map(|()| ApplyReply::Done)
    }

    fn set_branch_policy(
        &mut self,
        stack: &str,
        policy: Option<&BranchPolicy>,
    ) -> Result<(), ApplyError> {
        validate::name("stack", stack).map_err(ApplyError::Invalid)?;
        policy.map(BranchPolicy::validate).transpose().map_err(ApplyError::Invalid)?;
        if self.state.branch(stack).is_some() {
            return Err(invalid("stack", format!("{stack} is a branch, which has no branches")));
        }
        if self.state.branch_policy(stack) != policy {
            let table = &mut self.state.tables.stacks.branch_policies;
            match policy {
                Some(policy) => table.insert(stack.to_owned(), Arc::new(policy.clone())),
                None => table.remove(stack),
            };
            self.record_stack_note(stack, "its branch policy was changed");
        }
        Ok(())
    }

    fn deploy_branch(&mut self, deploy: &BranchDeploy) -> Result<(), ApplyError> {
        let BranchDeploy { origin, name, lifetime_ms, volumes, at_ms } = deploy;
        branch::validate_name(origin, name).map_err(ApplyError::Invalid)?;
        let stack = branch::stack_name(origin, name);
        let policy = self.state.branch_policy(origin).cloned();
        let policy = policy.ok_or_else(|| ApplyError::NotFound {
            kind: "branch policy".into(),
            id: origin.clone(),
        })?;
        if !(1..=policy.lifetime_ms).contains(lifetime_ms) {
            return Err(invalid("expires", format!("exceeds `expires` in the policy of {origin}")));
        }
        let mut branch = match self.state.branch(&stack) {
            Some(old) if old.origin == *origin => {
                let branch = self.branch_under_policy(old, &policy)?;
                // A user who may not read this data may have left a program in the branch.
                let is_new_copy = |new: &&NewBranchVolume| {
                    new.restore.is_some() && !branch.volumes.contains_key(&new.name)
                };
                if let Some(NewBranchVolume { name, .. }) = volumes.iter().find(is_new_copy) {
                    return Err(ApplyError::NotNow(format!(
                        "only a new branch gets data, but this one lacks {name}; deploy with --reset-data"
                    )));
                }
                branch
            }
            _ => self.new_branch(deploy, &policy)?,
        };
        for (name, volume) in &branch.volumes {
            let mask = volume.copy.as_ref().and_then(|copy| copy.rule.mask.as_deref());
            if mask != self.state.mask_of(name) {
                self.mask_again(name);
            }
        }
        (branch.deployed_at_ms, branch.lifetime_ms, branch.version) =
            (*at_ms, *lifetime_ms, self.index);
        self.state.tables.stacks.branches.insert(stack.clone(), Arc::new(branch));
        self.record_stack_note(
            &stack,
            &format!("branch {name} of {origin} was deployed or extended"),
        );
        volumes.iter().try_for_each(|new| self.create_branch_volume(&stack, new, *at_ms))
    }

    fn new_branch(
        &self,
        deploy: &BranchDeploy,
        policy: &BranchPolicy,
    ) -> Result<Branch, ApplyError> {
        let (origin, stack) = (&deploy.origin, branch::stack_name(&deploy.origin, &deploy.name));
        if is_stack_taken(self.state, &stack) {
            return Err(ApplyError::NameTaken { kind: "stack".into(), name: stack });
        }
        let siblings = self.state.branches().filter(|(_, branch)| branch.origin == *origin);
        if siblings.count() >= policy.max_branches as usize {
            let max = policy.max_branches;
            return Err(ApplyError::NotNow(format!(
                "{origin} has {max} branches already; remove one, or raise `max` in its `x-branches` up to 20"
            )));
        }
        self.require_free_network()?;
        Ok(Branch {
            origin: origin.clone(),
            name: deploy.name.clone(),
            created_at_ms: deploy.at_ms,
            deployed_at_ms: 0,
            lifetime_ms: 0,
            version: 0,
            is_removed: false,
            volumes: BTreeMap::new(),
        })
    }

    /// Returns the branch with the policy's current masks. Fails if it has data that the policy no longer permits.
    fn branch_under_policy(
        &self,
        old: &Branch,
        policy: &BranchPolicy,
    ) -> Result<Branch, ApplyError> {
        if old.is_removed {
            return Err(ApplyError::NotNow(format!(
                "{} is still being removed; retry",
                old.stack()
            )));
        }
        let mut volumes = BTreeMap::new();
        for (name, recorded) in self.state.volumes_of_branch(old) {
            let mut recorded = recorded.clone();
            if let Some(copy) = &mut recorded.copy {
                if !self.state.has_copied_data(name) {
                    return Err(ApplyError::NotNow(format!(
                        "volume {name} has lost its data with its node; deploy with --reset-data"
                    )));
                }
                let rule = policy.data.values().find(|rule| rule.volume == copy.rule.volume);
                let rule = rule.filter(|rule| rule.mask.is_none() || copy.rule.mask.is_some());
                let rule = rule.ok_or_else(|| {
                    ApplyError::NotNow(format!(
                        "volume {name} has data that the policy no longer permits; deploy with --reset-data"
                    ))
                })?;
                copy.rule.mask = rule.mask.clone().or(copy.rule.mask.take());
            }
            volumes.insert(name.to_owned(), recorded);
        }
        Ok(Branch { volumes, ..old.clone() })
    }

    fn create_branch_volume(
        &mut self,
        stack: &str,
        new: &NewBranchVolume,
        at_ms: u64,
    ) -> Result<(), ApplyError> {
        let NewBranchVolume { name, spec, restore } = new;
        if self.state.branch_of_volume(name).is_some_and(|(branch, _)| branch.stack() == stack) {
            return Ok(());
        }
        let Some(restore) = restore else {
            return self.create_volume(name, spec, None, at_ms).map(drop);
        };
        // The record comes first, because the copy raises the quota.
        self.record_branch_volume(
            stack,
            name,
            BranchVolume { id: self.index, copy: Some(restore.copy.clone()) },
        );
        let (id, command) = (restore.copy.backup.id.clone(), restore.restore_command.clone());
        let source = (
            restore.copy.rule.volume.as_str(),
            restore.part,
            &RestorePoint::Backup { id, command },
        );
        self.state.mark_protection_used();
        self.restore_to_new_volume(
            (name, spec),
            source,
            restore.node,
            restore.operation_id,
            at_ms,
        )?;
        let text = format!("backup {} of {} is copied to {name}", restore.copy.backup.id, source.0);
        self.record_stack_note(stack, &text);
        Ok(())
    }

    fn record_branch_volume(&mut self, stack: &str, name: &str, volume: BranchVolume) {
        if let Some(branch) = self.state.tables.stacks.branches.get_mut(stack) {
            Arc::make_mut(branch).volumes.insert(name.to_owned(), volume);
        }
    }

    pub(super) fn remove_branch(
        &mut self,
        stack: &str,
        version: Option<u64>,
    ) -> Result<(), ApplyError> {
        let branch = self.state.branch(stack).ok_or_else(|| missing_branch(stack))?.clone();
        if let Some(read) = version.filter(|read| *read != branch.version) {
            return Err(ApplyError::VersionMoved {
                kind: "branch".into(),
                read,
                current: branch.version,
            });
        }
        if !branch.is_removed {
            self.record_stack_note(
                stack,
                if version.is_some() { "it has expired" } else { "it is removed" },
            );
            let removed = Branch { is_removed: true, ..branch.clone() };
            self.state.tables.stacks.branches.insert(stack.to_owned(), Arc::new(removed));
        }
        let (before, is_own) =
            (self.state.clone(), |labels: &Labels| stack_label(labels) == Some(stack));
        for queued in before.queue().filter(|queued| is_own(&queued.change.spec().labels)) {
            self.state.remove_queued(queued.name());
        }
        for service in
            before.services().filter(|service| is_own(&service.spec.labels) && !service.removed)
        {
            self.remove_service_and_unpause(service.id, None)?;
        }
        self.state.tables.stacks.histories.remove(stack);
        if self.state.services().any(|service| is_own(&service.spec.labels)) {
            return Ok(());
        }
        // An object stays while a service of another stack uses it, and so does the record.
        let mut is_empty = true;
        for (name, _) in before.volumes_of_branch(&branch) {
            is_empty &= self.remove_volume(name, self.at_ms).is_ok();
        }
        for (kind, name, _) in before.files().filter(|(.., file)| is_own(&file.labels)) {
            is_empty &= self.remove_file(kind, name).is_ok();
        }
        for network in before.networks().filter(|network| is_own(&network.spec.labels)) {
            is_empty &= self.remove_network(network.id).is_ok();
        }
        if is_empty {
            self.state.tables.stacks.branches.remove(stack);
        }
        Ok(())
    }

    /// Refuses a command that adds a service, network, secret or config to a branch beyond its quota, or that moves one in or out.
    pub(super) fn check_branch_membership(&self, command: &Command) -> Result<(), ApplyError> {
        let state: &State = self.state;
        let count = |labels: &Labels,
                     all: &mut dyn Iterator<Item = &Labels>,
                     (max, kind): (usize, &str)| {
            let Some(stack) = stack_label(labels).filter(|stack| state.branch(stack).is_some())
            else {
                return Ok(());
            };
            if all.filter(|other| stack_label(other) == Some(stack)).count() < max {
                return Ok(());
            }
            Err(ApplyError::NotNow(format!("a branch has at most {max} {kind}")))
        };
        match command {
            Command::WriteService(write) => {
                let spec = write.change.spec();
                let old = match &write.change {
                    ServiceChange::Create { .. } => None,
                    ServiceChange::Update { id, .. } | ServiceChange::Replace { old: id, .. } => {
                        state.service(*id)
                    }
                };
                self.check_branch_labels(
                    &spec.name,
                    old.map(|old| &old.spec.labels),
                    &spec.labels,
                )?;
                let queued = state.queue().map(|queued| &queued.change);
                let created =
                    queued.filter(|change| matches!(change, ServiceChange::Create { .. }));
                let specs = state
                    .services()
                    .map(|service| &service.spec)
                    .chain(created.map(ServiceChange::spec));
                let mut others =
                    specs.filter(|other| other.name != spec.name).map(|other| &other.labels);
                count(&spec.labels, &mut others, (SERVICES_MAX, "services"))
            }
            Command::CreateNetwork { spec, .. } => {
                self.check_branch_labels(&spec.name, None, &spec.labels)?;
                let mut all = state.networks().map(|network| &network.spec.labels);
                count(&spec.labels, &mut all, (branch::NETWORKS_MAX, "networks"))?;
                state.branch_of(&spec.labels).map_or(Ok(()), |_| self.require_free_network())
            }
            Command::CreateFile { name, labels, .. } => {
                self.check_branch_labels(name, None, labels)?;
                count(
                    labels,
                    &mut state.files().map(|(.., file)| &file.labels),
                    (FILES_MAX, "secrets and configs"),
                )
            }
            Command::LabelFile { kind, name, labels, .. } => self.check_branch_labels(
                name,
                state.file(*kind, name).map(|file| &file.labels),
                labels,
            ),
            _ => Ok(()),
        }
    }

    /// Checks the labels and the size of a new or changed volume, and records a new one in its branch.
    pub(super) fn admit_branch_volume(
        &mut self,
        name: &str,
        spec: &VolumeSpec,
    ) -> Result<(), ApplyError> {
        let old = self.state.volume(name);
        self.check_branch_labels(name, old.map(|old| &old.spec.labels), &spec.labels)?;
        let Some(branch) = self.state.branch_of(&spec.labels) else { return Ok(()) };
        let id = old.map_or(self.index, |old| old.id);
        let own = branch.volumes.get(name).filter(|recorded| recorded.id == id);
        let others = self.state.volumes_of_branch(branch).filter(|(other, _)| *other != name);
        let excess = |size: u64, recorded: Option<&BranchVolume>| {
            size.saturating_sub(
                recorded
                    .and_then(|recorded| recorded.copy.as_ref())
                    .map_or(0, |copy| copy.granted_bytes),
            )
        };
        let total = others
            .filter_map(|(other, recorded)| {
                Some(excess(self.state.volume(other)?.spec.size_bytes, Some(recorded)))
            })
            .fold(excess(spec.size_bytes, own), u64::saturating_add);
        let quota = self.state.branch_policy(&branch.origin).map_or(0, |policy| policy.disk_bytes);
        if total > quota {
            let (total, quota) = (total >> 20, quota >> 20);
            let problem = format!(
                "with {name}, the branch's volumes need {total} MiB, but `disk` in its policy is {quota} MiB"
            );
            return Err(invalid("size", problem));
        }
        if old.is_none() && own.is_none() {
            self.record_branch_volume(&branch.stack(), name, BranchVolume { id, copy: None });
        }
        Ok(())
    }

    fn check_branch_labels(
        &self,
        name: &str,
        old: Option<&Labels>,
        new: &Labels,
    ) -> Result<(), ApplyError> {
        let branch = self.state.branch_of(new);
        if old.is_some_and(|old| self.state.branch_of(old) != branch) {
            return Err(invalid("labels", format!("{name} cannot move into or out of a branch")));
        }
        let stack = stack_label(new).unwrap_or_default();
        match branch {
            // An earlier release accepts any label.
            None if origin_label(new).is_none() || self.state.version() < ClusterVersion::V0_5 => {
                Ok(())
            }
            None | Some(Branch { is_removed: true, .. }) => Err(missing_branch(stack)),
            Some(Branch { origin, name: branch, .. }) if origin_label(new) != Some(origin) => {
                let problem = format!(
                    "{stack} is a branch; deploy it with `clusterctl stack deploy {origin} --branch {branch}`, or give {name} the \
                     label {ORIGIN_LABEL}={origin}"
                );
                Err(invalid("labels", problem))
            }
            Some(_) if !has_prefix(name, stack) => {
                Err(invalid("name", format!("must begin with {stack}_")))
            }
            Some(_) => Ok(()),
        }
    }

    fn require_free_network(&self) -> Result<(), ApplyError> {
        if self.state.networks().count() < MAX_NETWORKS - RESERVED_NETWORKS {
            return Ok(());
        }
        Err(ApplyError::NotNow(format!(
            "the cluster's last {RESERVED_NETWORKS} networks are not for branches; remove a branch or a network"
        )))
    }

    pub(super) fn record_stack_note(&mut self, stack: &str, text: &str) {
        let detail = EventDetail::Noted { text: text.into() };
        let event = Event::new(self.at_ms, EventKind::Cluster, format!("stack {stack}"), detail);
        self.record_event(Event { stack: stack.to_owned(), ..event });
    }
}
