//! Secrets and configs (together *files*): stores their versions, and updates their *followers*, the services that use
//! a file without pinning a version.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::ApplyContext;
use super::log_targets::check_headers;
use crate::command::{ApplyError, ApplyReply};
use crate::event::EventDetail;
use crate::id::ServiceId;
use crate::queue::QueuedChange;
use crate::secrets::{FileContent, FileKind, FileReference, StoredFile, TOTAL_BYTES_MAX, template};
use crate::service::Service;
use crate::spec::ServiceSpec;
use crate::validate::{self, ValidationError};

/// Maximum number of services listed in the error when a file is still in use.
const MAX_LISTED_SERVICES: usize = 5;

impl ApplyContext<'_> {
    pub(super) fn create_file(
        &mut self,
        kind: FileKind,
        name: &str,
        file: StoredFile,
    ) -> Result<ApplyReply, ApplyError> {
        validate::name("name", name).map_err(ApplyError::Invalid)?;
        validate::labels("labels", file.labels.iter()).map_err(ApplyError::Invalid)?;
        if self.state.file(kind, name).is_some() {
            return Err(ApplyError::NameTaken { kind: kind.name().into(), name: name.to_owned() });
        }
        for content in file.contents.values() {
            self.check_content(kind, &file, content)?;
        }
        self.prune_unused_versions();
        self.state.put_file(kind, name, file);
        Ok(ApplyReply::Done)
    }

    /// Stores a new version of the file. If `roll` is set, each follower is updated to that version. Identical content
    /// changes nothing.
    pub(super) fn update_file(
        &mut self,
        kind: FileKind,
        name: &str,
        content: &FileContent,
        roll: bool,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        let current = self.existing_file(kind, name)?;
        if current.contents.get(&current.newest_version()) == Some(content) {
            return Ok(ApplyReply::Done);
        }
        self.check_content(kind, current, content)?;
        if !self.state.targets_using_file(kind, name).is_empty() {
            check_headers("content", name, content)?;
        }
        let mut file = self.existing_file(kind, name)?.clone();
        file.contents.insert(file.newest_version() + 1, content.clone());
        file.updated_at_ms = at_ms;
        self.state.put_file(kind, name, file.clone());
        self.record_object_event(
            kind.into(),
            name,
            EventDetail::Updated { to: file.newest_version() },
        );
        if roll {
            self.update_followers(&file, at_ms);
        }
        self.prune_unused_versions();
        Ok(ApplyReply::Done)
    }

    pub(super) fn label_file(
        &mut self,
        kind: FileKind,
        name: &str,
        labels: &BTreeMap<String, String>,
        at_ms: u64,
    ) -> Result<ApplyReply, ApplyError> {
        validate::labels("labels", labels.iter()).map_err(ApplyError::Invalid)?;
        let current = self.existing_file(kind, name)?;
        if current.labels != *labels {
            let file =
                StoredFile { labels: labels.clone(), updated_at_ms: at_ms, ..current.clone() };
            self.state.put_file(kind, name, file);
        }
        Ok(ApplyReply::Done)
    }

    fn update_followers(&mut self, file: &StoredFile, at_ms: u64) {
        let needs_update = |reference: &FileReference| {
            reference.file == file.id
                && !reference.pinned
                && reference.version != file.newest_version()
        };
        let followers: Vec<(ServiceId, u64, ServiceSpec)> = self
            .state
            .services()
            .filter(|service| !service.removed && service.parent.is_none())
            // A one-off job is not run again. A scheduled job gets the new version at its next run.
            .filter(|service| !service.spec.mode.is_job() || service.spec.job.schedule.is_some())
            .filter(|service| file_references(&service.spec).iter().any(needs_update))
            .map(|service| (service.id, service.version, (*service.spec).clone()))
            .collect();
        let bump_versions = |spec: &mut ServiceSpec| {
            let files = spec.task.container.options.files.iter_mut();
            files
                .filter(|reference| needs_update(reference))
                .for_each(|reference| reference.version = file.newest_version());
        };
        // Queued changes are updated too. Otherwise they would restore the old version when they are applied.
        let is_follower = |queued: &&QueuedChange| {
            let spec = queued.change.spec();
            let is_same_run =
                |base: &Arc<ServiceSpec>| spec.mode.is_job() && base.task == spec.task;
            queued.is_waiting()
                && file_references(spec).iter().any(needs_update)
                && !queued.base.as_ref().is_some_and(is_same_run)
        };
        let waiting: Vec<QueuedChange> = self.state.queue().filter(is_follower).cloned().collect();
        for mut queued in waiting {
            bump_versions(Arc::make_mut(queued.change.spec_mut()));
            self.state.put_queued(queued);
        }
        for (id, version, mut spec) in followers {
            bump_versions(&mut spec);
            if let Err(refusal) = self.update_service(id, version, &Arc::new(spec), at_ms, &[])
                && let Ok(service) = self.existing_service(id)
            {
                let mut service = service.clone();
                service.record_event(
                    at_ms,
                    format!("not updated to a new secret or config: {refusal}"),
                );
                self.write_service(service);
            }
        }
    }

    pub(super) fn remove_file(
        &mut self,
        kind: FileKind,
        name: &str,
    ) -> Result<ApplyReply, ApplyError> {
        let id = self.existing_file(kind, name)?.id;
        // A failed update rolls back, so the previous revision also counts as a user of the file.
        let uses_file = |service: &&Service| {
            let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
            let revisions = [Some(service.revision), rollout.map(|rollout| rollout.from)];
            let mut specs =
                revisions.into_iter().flatten().filter_map(|revision| service.task_spec(revision));
            !service.removed
                && specs.any(|spec| {
                    spec.container.options.files.iter().any(|reference| reference.file == id)
                })
        };
        let will_use_file = |queued: &&QueuedChange| {
            queued.is_waiting()
                && file_references(queued.change.spec())
                    .iter()
                    .any(|reference| reference.file == id)
        };
        let users = self
            .state
            .services_with_file(id)
            .filter(uses_file)
            .map(|service| service.spec.name.as_str());
        let queued_users = self.state.queue().filter(will_use_file).map(QueuedChange::name);
        let mut users: Vec<&str> = users.chain(queued_users).take(MAX_LISTED_SERVICES).collect();
        users.dedup();
        let settings = self.state.settings_using_file(kind, name);
        users.extend(settings.iter().map(String::as_str));
        if !users.is_empty() {
            return Err(ApplyError::FileInUse {
                kind: kind.name().to_owned(),
                name: name.to_owned(),
                by: users.join(", "),
            });
        }
        self.state.remove_file(kind, name);
        Ok(ApplyReply::Done)
    }

    /// Deletes a leaked or obsolete version. A version that the current spec of a service uses is kept even with
    /// `force`.
    pub(super) fn remove_file_version(
        &mut self,
        kind: FileKind,
        name: &str,
        version: u32,
        force: bool,
    ) -> Result<ApplyReply, ApplyError> {
        let mut file = self.existing_file(kind, name)?.clone();
        let id = format!("{name}@{version}");
        if !file.contents.contains_key(&version) {
            return Err(ApplyError::NotFound { kind: kind.name().into(), id });
        }
        if version == file.newest_version() {
            let reason =
                format!("{} `{id}` is the newest version; store another one first", kind.name());
            return Err(ApplyError::NotNow(reason));
        }
        let uses_version =
            |reference: &FileReference| reference.content_key() == (file.id, version);
        let uses_now = |service: &&Service| {
            !service.removed && file_references(&service.spec).iter().any(uses_version)
        };
        let has_in_history = |service: &&Service| {
            let mut tasks = service.revisions.values().map(|revision| &revision.task);
            !service.removed
                && tasks.any(|task| task.container.options.files.iter().any(uses_version))
        };
        let name_of = |service: &Service| service.spec.name.clone();
        let current_users: Vec<String> =
            self.state.services().filter(uses_now).map(name_of).collect();
        let past_users: Vec<String> =
            self.state.services().filter(has_in_history).map(name_of).collect();
        let service_names =
            if current_users.is_empty() && !force { past_users } else { current_users };
        if !service_names.is_empty() {
            let by =
                service_names.into_iter().take(MAX_LISTED_SERVICES).collect::<Vec<_>>().join(", ");
            return Err(ApplyError::FileInUse { kind: kind.name().to_owned(), name: id, by });
        }
        file.contents.remove(&version);
        self.state.put_file(kind, name, file);
        Ok(ApplyReply::Done)
    }

    /// Returns the spec with each file reference resolved to an id and a version. Fails if a file or version does not
    /// exist.
    pub(super) fn resolve_files(
        &self,
        spec: &Arc<ServiceSpec>,
    ) -> Result<Arc<ServiceSpec>, ApplyError> {
        if file_references(spec).is_empty() {
            return Ok(spec.clone());
        }
        let mut spec = (**spec).clone();
        for reference in &mut spec.task.container.options.files {
            let file = self.existing_file(reference.kind, &reference.name)?;
            if reference.version == 0 {
                reference.version = file.newest_version();
            }
            let is_recreated = reference.file != 0 && reference.file != file.id;
            if is_recreated || !file.contents.contains_key(&reference.version) {
                let id = format!("{}@{}", reference.name, reference.version);
                return Err(ApplyError::NotFound { kind: reference.kind.name().into(), id });
            }
            reference.file = file.id;
        }
        let container = &spec.task.container;
        for (index, reference) in container.options.files.iter().enumerate() {
            let file = self.existing_file(reference.kind, &reference.name)?;
            if file.template && reference.writable {
                let problem = format!("{}: a template can only be read", reference.name);
                return Err(invalid(&format!("options.files[{index}].writable"), problem));
            }
            if let Some(content) = file.contents.get(&reference.version).filter(|_| file.template) {
                let result = template::check_references(content.expose(), container);
                let field = format!("options.files[{index}]");
                result
                    .map_err(|problem| invalid(&field, format!("{}: {problem}", reference.name)))?;
            }
        }
        Ok(Arc::new(spec))
    }

    fn existing_file(&self, kind: FileKind, name: &str) -> Result<&StoredFile, ApplyError> {
        let missing = || ApplyError::NotFound { kind: kind.name().into(), id: name.to_owned() };
        self.state.file(kind, name).ok_or_else(missing)
    }

    fn check_content(
        &self,
        kind: FileKind,
        file: &StoredFile,
        content: &FileContent,
    ) -> Result<(), ApplyError> {
        if file.template {
            template::check(content.expose()).map_err(|problem| invalid("content", problem))?;
        }
        let (length, max) = (content.expose().len(), kind.bytes_max());
        if length == 0 || length > max {
            let problem = format!("a {} has 1 byte to {} KiB", kind.name(), max >> 10);
            return Err(invalid("content", problem));
        }
        let unused = self.unused_versions().into_iter().filter_map(|(kind, name, version)| {
            Some(self.state.file(kind, &name)?.contents.get(&version)?.expose().len())
        });
        let total = self.state.file_bytes() - unused.sum::<usize>();
        if total + length > TOTAL_BYTES_MAX / 2 && self.state.branch_of(&file.labels).is_some() {
            let reason = "secrets and configs fill half of their space, and the rest is not for branches; remove some first";
            return Err(ApplyError::NotNow(reason.into()));
        }
        if total + length > TOTAL_BYTES_MAX {
            let max = TOTAL_BYTES_MAX >> 20;
            let reason = format!("secrets and configs fill their {max} MiB; remove some first");
            return Err(ApplyError::NotNow(reason));
        }
        Ok(())
    }

    /// Returns the old versions that neither a service revision nor a waiting change uses.
    fn unused_versions(&self) -> Vec<(FileKind, String, u32)> {
        let queued_versions = LazyCell::new(|| {
            let waiting = self.state.queue().filter(|queued| queued.is_waiting());
            let files = waiting.flat_map(|queued| file_references(queued.change.spec()));
            files.map(FileReference::content_key).collect::<BTreeSet<_>>()
        });
        let unused =
            self.state.unreferenced_versions().filter(|(key, ..)| !queued_versions.contains(key));
        unused.map(|((_, version), name, kind)| (*kind, name.clone(), *version)).collect()
    }

    fn prune_unused_versions(&mut self) {
        for (kind, name, version) in self.unused_versions() {
            let Some(mut file) = self.state.file(kind, &name).cloned() else { continue };
            file.contents.remove(&version);
            self.state.put_file(kind, &name, file);
        }
    }
}

fn invalid(field: &str, problem: String) -> ApplyError {
    ApplyError::Invalid(ValidationError { field: field.to_owned(), problem })
}

fn file_references(spec: &ServiceSpec) -> &[FileReference] {
    &spec.task.container.options.files
}
