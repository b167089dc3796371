//! Secrets and configs: their versions, and the services that follow them.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Step;
use super::log_targets::check_headers;
use crate::command::{Refusal, Reply};
use crate::event::Happened;
use crate::id::ServiceId;
use crate::queue::QueuedChange;
use crate::secrets::{Content, FileKind, FileUse, StoredFile, TOTAL_BYTES_MAX, template};
use crate::service::Service;
use crate::spec::ServiceSpec;
use crate::validate::{self, Invalid};

/// Services that are named when a file cannot be removed.
const USERS_NAMED: usize = 5;

impl Step<'_> {
    pub(super) fn create_file(
        &mut self,
        kind: FileKind,
        name: &str,
        file: StoredFile,
    ) -> Result<Reply, Refusal> {
        validate::name("name", name).map_err(Refusal::Invalid)?;
        validate::labels("labels", file.labels.iter()).map_err(Refusal::Invalid)?;
        if self.state.file(kind, name).is_some() {
            return Err(Refusal::NameTaken { kind: kind.name().into(), name: name.to_owned() });
        }
        for content in file.contents.values() {
            self.check_content(kind, file.template, content)?;
        }
        self.forget_unused_versions();
        self.state.put_file(kind, name, file);
        Ok(Reply::Done)
    }

    /// Stores the next version. The services that follow the file get it by an update of their own, if `roll` says
    /// so; the same bytes change nothing.
    pub(super) fn update_file(
        &mut self,
        kind: FileKind,
        name: &str,
        content: &Content,
        roll: bool,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        let present = self.existing_file(kind, name)?;
        if present.contents.get(&present.newest()) == Some(content) {
            return Ok(Reply::Done);
        }
        self.check_content(kind, present.template, content)?;
        if !self.targets_using(kind, name).is_empty() {
            check_headers("content", name, content)?;
        }
        let mut file = self.existing_file(kind, name)?.clone();
        file.contents.insert(file.newest() + 1, content.clone());
        file.updated_at_ms = at_ms;
        self.state.put_file(kind, name, file.clone());
        self.record_of(kind.into(), name, Happened::Updated { to: file.newest() });
        if roll {
            self.roll_followers(&file, at_ms);
        }
        self.forget_unused_versions();
        Ok(Reply::Done)
    }

    pub(super) fn label_file(
        &mut self,
        kind: FileKind,
        name: &str,
        labels: &BTreeMap<String, String>,
        at_ms: u64,
    ) -> Result<Reply, Refusal> {
        validate::labels("labels", labels.iter()).map_err(Refusal::Invalid)?;
        let present = self.existing_file(kind, name)?;
        if present.labels != *labels {
            let file =
                StoredFile { labels: labels.clone(), updated_at_ms: at_ms, ..present.clone() };
            self.state.put_file(kind, name, file);
        }
        Ok(Reply::Done)
    }

    fn roll_followers(&mut self, file: &StoredFile, at_ms: u64) {
        let follows = |using: &FileUse| {
            using.file == file.id && !using.pinned && using.version != file.newest()
        };
        let followers: Vec<(ServiceId, u64, ServiceSpec)> = self
            .state
            .services()
            .filter(|service| !service.removed && service.parent.is_none())
            // A job is not run again for it; a scheduled one has it at its next run.
            .filter(|service| !service.spec.mode.is_job() || service.spec.job.schedule.is_some())
            .filter(|service| used(&service.spec).iter().any(follows))
            .map(|service| (service.id, service.version, (*service.spec).clone()))
            .collect();
        let follow = |spec: &mut ServiceSpec| {
            let files = spec.task.container.options.files.iter_mut();
            files.filter(|using| follows(using)).for_each(|using| using.version = file.newest());
        };
        // Or they would bring the old version back when their turn comes.
        let is_follower = |queued: &&QueuedChange| {
            let spec = queued.change.spec();
            let is_same_run =
                |base: &Arc<ServiceSpec>| spec.mode.is_job() && base.task == spec.task;
            queued.is_waiting()
                && used(spec).iter().any(follows)
                && !queued.base.as_ref().is_some_and(is_same_run)
        };
        let waiting: Vec<QueuedChange> = self.state.queue().filter(is_follower).cloned().collect();
        for mut queued in waiting {
            follow(Arc::make_mut(queued.change.spec_mut()));
            self.state.put_queued(queued);
        }
        for (id, version, mut spec) in followers {
            follow(&mut spec);
            if let Err(refusal) = self.update_service(id, version, &Arc::new(spec), at_ms, &[])
                && let Ok(service) = self.existing_service(id)
            {
                let mut service = service.clone();
                service.note(at_ms, format!("not updated to a new secret or config: {refusal}"));
                self.write_service(service);
            }
        }
    }

    pub(super) fn remove_file(&mut self, kind: FileKind, name: &str) -> Result<Reply, Refusal> {
        let id = self.existing_file(kind, name)?.id;
        // An update that fails goes back to where it came from.
        let uses_it = |service: &&Service| {
            let rollout = service.rollout.as_ref().filter(|rollout| !rollout.state.is_over());
            let used = [Some(service.revision), rollout.map(|rollout| rollout.from)];
            let mut specs = used.into_iter().flatten().filter_map(|one| service.task_spec(one));
            !service.removed
                && specs.any(|one| one.container.options.files.iter().any(|using| using.file == id))
        };
        let will_use_it = |queued: &&QueuedChange| {
            queued.is_waiting() && used(queued.change.spec()).iter().any(|using| using.file == id)
        };
        let users = self
            .state
            .services_with_file(id)
            .filter(uses_it)
            .map(|service| service.spec.name.as_str());
        let coming = self.state.queue().filter(will_use_it).map(QueuedChange::name);
        let mut users: Vec<&str> = users.chain(coming).take(USERS_NAMED).collect();
        users.dedup();
        if kind == FileKind::Secret && self.state.data_settings().backup_credentials == name {
            users.push("the cluster's backups");
        }
        let targets = self.targets_using(kind, name);
        users.extend(targets.iter().map(String::as_str));
        if kind == FileKind::Secret && self.state.monitoring().alerts.mail.login == name {
            users.push("the cluster's mail server");
        }
        if !users.is_empty() {
            return Err(Refusal::FileInUse {
                kind: kind.name().to_owned(),
                name: name.to_owned(),
                by: users.join(", "),
            });
        }
        self.state.remove_file(kind, name);
        Ok(Reply::Done)
    }

    /// A version that leaked, or that nobody needs. Services keep what their tasks run with.
    pub(super) fn remove_version(
        &mut self,
        kind: FileKind,
        name: &str,
        version: u32,
        force: bool,
    ) -> Result<Reply, Refusal> {
        let mut file = self.existing_file(kind, name)?.clone();
        let id = format!("{name}@{version}");
        if !file.contents.contains_key(&version) {
            return Err(Refusal::NotFound { kind: kind.name().into(), id });
        }
        if version == file.newest() {
            let why =
                format!("{} `{id}` is the newest version; store another one first", kind.name());
            return Err(Refusal::NotNow(why));
        }
        let names_it = |using: &FileUse| using.key() == (file.id, version);
        let present =
            |service: &&Service| !service.removed && used(&service.spec).iter().any(names_it);
        let kept = |service: &&Service| {
            let mut tasks = service.revisions.values().map(|revision| &revision.task);
            !service.removed && tasks.any(|task| task.container.options.files.iter().any(names_it))
        };
        let name_of = |service: &Service| service.spec.name.clone();
        let running: Vec<String> = self.state.services().filter(present).map(name_of).collect();
        let older: Vec<String> = self.state.services().filter(kept).map(name_of).collect();
        let users = if running.is_empty() && !force { older } else { running };
        if !users.is_empty() {
            let by = users.into_iter().take(USERS_NAMED).collect::<Vec<_>>().join(", ");
            return Err(Refusal::FileInUse { kind: kind.name().to_owned(), name: id, by });
        }
        file.contents.remove(&version);
        self.state.put_file(kind, name, file);
        Ok(Reply::Done)
    }

    /// The spec with the version of each file that it uses; refused where one is not there.
    pub(super) fn with_files(&self, spec: &Arc<ServiceSpec>) -> Result<Arc<ServiceSpec>, Refusal> {
        if used(spec).is_empty() {
            return Ok(spec.clone());
        }
        let mut spec = (**spec).clone();
        for using in &mut spec.task.container.options.files {
            let file = self.existing_file(using.kind, &using.name)?;
            if using.version == 0 {
                using.version = file.newest();
            }
            let is_other = using.file != 0 && using.file != file.id;
            if is_other || !file.contents.contains_key(&using.version) {
                let id = format!("{}@{}", using.name, using.version);
                return Err(Refusal::NotFound { kind: using.kind.name().into(), id });
            }
            using.file = file.id;
        }
        let container = &spec.task.container;
        for (place, using) in container.options.files.iter().enumerate() {
            let file = self.existing_file(using.kind, &using.name)?;
            if file.template && using.writable {
                let problem = format!("{}: a template can only be read", using.name);
                return Err(invalid(&format!("options.files[{place}].writable"), problem));
            }
            if let Some(content) = file.contents.get(&using.version).filter(|_| file.template) {
                let checked = template::check_for(content.expose(), container);
                let field = format!("options.files[{place}]");
                checked.map_err(|problem| invalid(&field, format!("{}: {problem}", using.name)))?;
            }
        }
        Ok(Arc::new(spec))
    }

    fn existing_file(&self, kind: FileKind, name: &str) -> Result<&StoredFile, Refusal> {
        let missing = || Refusal::NotFound { kind: kind.name().into(), id: name.to_owned() };
        self.state.file(kind, name).ok_or_else(missing)
    }

    fn check_content(
        &self,
        kind: FileKind,
        is_template: bool,
        content: &Content,
    ) -> Result<(), Refusal> {
        if is_template {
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
        if total + length > TOTAL_BYTES_MAX {
            let max = TOTAL_BYTES_MAX >> 20;
            let why = format!("secrets and configs fill their {max} MiB; remove some first");
            return Err(Refusal::NotNow(why));
        }
        Ok(())
    }

    /// The old versions that neither a revision of a service nor a waiting change uses.
    fn unused_versions(&self) -> Vec<(FileKind, String, u32)> {
        let queued = LazyCell::new(|| {
            let waiting = self.state.queue().filter(|queued| queued.is_waiting());
            let files = waiting.flat_map(|queued| used(queued.change.spec()));
            files.map(FileUse::key).collect::<BTreeSet<_>>()
        });
        let unused = self.state.unreferenced_versions().filter(|(key, ..)| !queued.contains(key));
        unused.map(|((_, version), name, kind)| (*kind, name.clone(), *version)).collect()
    }

    fn forget_unused_versions(&mut self) {
        for (kind, name, version) in self.unused_versions() {
            let Some(mut file) = self.state.file(kind, &name).cloned() else { continue };
            file.contents.remove(&version);
            self.state.put_file(kind, &name, file);
        }
    }
}

fn invalid(field: &str, problem: String) -> Refusal {
    Refusal::Invalid(Invalid { field: field.to_owned(), problem })
}

fn used(spec: &ServiceSpec) -> &[FileUse] {
    &spec.task.container.options.files
}
