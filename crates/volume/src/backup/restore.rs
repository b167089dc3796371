//! Restores from a backup: files into a copy that is nobody's data yet, a dump into the task.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use cluster_model::volume::backups::Method;
use cluster_pb::dispatcher::v1 as pb;
use cluster_restic::{Error, FOLDER, Label, Repository, Snapshot};
use cluster_runtime::within::unfinished;
use futures::FutureExt as _;

use super::check::{larger_size_advice, need_room};
use super::command::{self, Command};
use super::error::BackupError;
use super::journal::{self, Step};
use super::{Job, cleanup, find, isolation, repository};
use crate::storage::file_systems::{Form, Kind};
use crate::storage::image_files;
use crate::storage::mount_refs::Claim;
use crate::storage::subvolumes::{History, Shelf};
use crate::unwind::blocking;
use crate::volumes::Volumes;

impl Job {
    pub(super) async fn restore(
        &self,
        item: &pb::RestorePart,
        from: &pb::FromBackup,
    ) -> Result<(), BackupError> {
        let node = &self.volumes.node;
        let (data, ticket) = (node.data.clone(), self.ticket);
        match blocking(move || journal::read(&data, ticket)).await? {
            Some(Step::Done) => return Ok(()),
            Some(Step::Begun) => {
                return Err(BackupError::Interrupted { node: node.name.clone() });
            }
            None => {}
        }
        let (repository, host) = repository(node, from.repository.as_ref())?;
        let chosen = Box::pin(self.choose_backup(from, &repository, host)).await?;
        let (backup, method) = self.while_wanted(find(&repository, host, &chosen)).await?;
        let id = &backup.id;
        match (method == Method::Dump, from.command.is_empty()) {
            (true, true) => Err(BackupError::NeedsCommand(id.clone())),
            (false, false) => Err(BackupError::UnexpectedCommand(id.clone())),
            (true, false) => self.restore_dump(item, from, (&repository, host), id).await,
            (false, true) => self.restore_files(item, &repository, &backup).await,
        }?;
        self.note(Step::Done).await
    }

    async fn note(&self, step: Step) -> Result<(), BackupError> {
        let (data, ticket) = (self.volumes.node.data.clone(), self.ticket);
        Ok(blocking(move || journal::note(&data, ticket, step)).await?)
    }

    async fn restore_files(
        &self,
        item: &pb::RestorePart,
        repository: &Repository,
        backup: &Snapshot,
    ) -> Result<(), BackupError> {
        let (claim, form) = self.claim(item.to.as_ref())?;
        if item.set_aside != 0 || self.volumes.holds.idle(claim.copy()).now_or_never().is_none() {
            return Err(BackupError::CopyInUse);
        }
        let (volumes, claimed, bytes) = (self.volumes.clone(), claim.clone(), backup.bytes);
        let target = blocking(move || begin(&volumes, &claimed, form, bytes)).await?;
        // The managers have what is left of a failure discarded.
        let restoring =
            Box::pin(repository.restore(&backup.id, &target)).map(|restored| match restored {
                Err(source @ Error::Full { .. }) if form.size_bytes > 0 => {
                    let advice = larger_size_advice(item.to.as_ref(), bytes);
                    Err(BackupError::VolumeFull { source, advice })
                }
                other => Ok(other?),
            });
        self.while_wanted(restoring).await?;
        let volumes = self.volumes.clone();
        Ok(blocking(move || finish(&volumes, claim.copy(), form)).await?)
    }

    async fn restore_dump(
        &self,
        item: &pb::RestorePart,
        from: &pb::FromBackup,
        (repository, host): (&Repository, &str),
        id: &str,
    ) -> Result<(), BackupError> {
        let node = &self.volumes.node;
        // This comes first, so that every acknowledged write is in the data that is set aside.
        let _guard = isolation::ensure(&self.volumes, &from.task_id).await?;
        let unkept = |error: BackupError| {
            error.context("nothing was restored, as the present data cannot be kept")
        };
        if item.set_aside != 0 {
            let (claim, _) = self.claim(item.to.as_ref())?;
            let (subvolumes, number) = (self.volumes.subvolumes(claim.copy()), item.set_aside);
            let keep = move || {
                // That of a try that broke off lacks what was written since.
                subvolumes.delete(Shelf::Aside, number)?;
                subvolumes.snapshot(Shelf::Aside, number)
            };
            blocking(keep).await.map_err(|error| unkept(error.into()))?;
        } else if !from.backup_command.is_empty() {
            let label = Label { host, method: Method::Dump.name(), is_set_aside: true };
            let dump = command::store(node, &from.task_id, &from.backup_command, repository, label);
            self.while_wanted(dump).await.map_err(unkept)?;
        }
        self.note(Step::Begun).await?;
        let mut command = Command::start(node, &from.task_id, &from.command, true).await?;
        let read = self.while_wanted(command.read(repository, id)).await;
        command.end().await;
        read.map_err(|error| BackupError::DumpPartlyRead(Box::new(error)))
    }
}

/// Removes what an earlier try left, and returns the folder into which restic puts the data as [`FOLDER`]. Blocking.
fn begin(volumes: &Volumes, claim: &Claim, form: Form, bytes: u64) -> io::Result<PathBuf> {
    let (node, copy) = (&volumes.node, claim.copy());
    let file_systems = &node.file_systems;
    file_systems.close(copy)?;
    cleanup::remove(copy)?;
    cleanup::remove(&unfinished(copy))?;
    if form.size_bytes == 0 {
        need_room(node.data.root(), &node.name, bytes)?;
        return fs::create_dir_all(unfinished(copy)).map(|()| unfinished(copy));
    }
    image_files::make_empty(&image_files::open(file_systems, claim, form)?)?;
    Ok(copy.to_owned())
}

/// Durable when this returns. Blocking.
fn finish(volumes: &Volumes, copy: &Path, form: Form) -> io::Result<()> {
    let file_systems = &volumes.node.file_systems;
    if form.size_bytes == 0 {
        fs::rename(unfinished(copy).join(FOLDER), copy)?;
        fs::remove_dir(unfinished(copy))?;
        return Ok(nix::unistd::syncfs(File::open(copy)?)?);
    }
    if file_systems.kind(copy)? == Some(Kind::Btrfs) {
        // The note came back with the files. Its number was one of the copy that they were read from.
        let subvolumes = volumes.subvolumes(copy);
        let history =
            History { replaced: String::new(), ..subvolumes.history(&subvolumes.data())? };
        subvolumes.set_history(&subvolumes.data(), &history)?;
    }
    file_systems.sync(copy)?;
    // The name of the image.
    Ok(nix::unistd::syncfs(File::open(copy.parent().unwrap_or(copy))?)?)
}
