//! Backs up the volumes of one task as a set, and chooses a complete set for a restore.
//!
//! *Flow.* All repositories are opened, all snapshots are taken while the tasks are frozen, and the members are uploaded
//! in turn. Members without btrfs are read directly, because the managers keep their tasks stopped until the report.
//!
//! *On failure* of one upload, the earlier ones are removed and all members report the error. The retention is applied
//! to complete sets only, so repeated failures cannot push out the last one. If this worker dies instead, an incomplete
//! set stays. The next attempt has another time, so its members are never mixed with those, and restores skip them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cluster_daemon::{chain, date_ms};
use cluster_model::volume::backup_hosts::is_same_or_ancestor;
use cluster_model::volume::backups::Method;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::back_up_part::Work;
use cluster_restic::{Error, Label, Repository, Set, Snapshot};
use futures::FutureExt as _;
use tokio::sync::Semaphore;

use super::create::{Opened, Stored, free_space};
use super::error::{BackupError, error_message};
use super::source::{self, Source};
use super::{Job, end_all, repository};
use crate::storage::file_systems::Kind;
use crate::storage::freeze;
use crate::storage::mount_refs::Claim;
use crate::storage::subvolumes::{Shelf, Subvolumes};
use crate::unwind::blocking;

/// The upload may have failed because the target is away, and stopped tasks wait for the report.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The files of one member, as they were at the moment of the set.
pub(super) struct Member {
    source: Source,
    set: Set,
}

struct Mounted {
    claim: Arc<Claim>,
    kind: Option<Kind>,
}

/// The items of each set that the managers ask for.
pub(super) fn orders(work: &pb::VolumeWork) -> Vec<Vec<pb::BackUpPart>> {
    let mut sets: BTreeMap<&[String], Vec<pb::BackUpPart>> = BTreeMap::new();
    for item in work.back_up.iter().filter(|item| !item.set.is_empty()) {
        sets.entry(item.set.as_slice()).or_default().push(item.clone());
    }
    sets.into_values().collect()
}

impl Job {
    pub(super) async fn carry_out_set(
        &self,
        items: &[pb::BackUpPart],
        turns: &Semaphore,
    ) -> Vec<pb::FinishedWork> {
        let outcome = Box::pin(self.back_up_set(items, turns)).await;
        let members = items.first().map(|item| item.set.join(", ")).unwrap_or_default();
        match outcome {
            Ok(finished) => {
                tracing::info!(members, "work on a backup set is done");
                finished
            }
            Err(error) => {
                tracing::warn!(members, %error, "work on a backup set failed");
                end_all(&tickets(items), &error.to_string())
            }
        }
    }

    async fn back_up_set(
        &self,
        items: &[pb::BackUpPart],
        turns: &Semaphore,
    ) -> Result<Vec<pb::FinishedWork>, BackupError> {
        if items.iter().any(|item| item.set.len() != items.len()) {
            return Err(BackupError::SetCancelled);
        }
        let _turn =
            self.while_wanted(async { Ok::<_, BackupError>(turns.acquire().await) }).await?;
        let mut repositories = Vec::new();
        for item in items {
            repositories.push(Box::pin(self.open(item)).await.map_err(|why| blame(item, why))?);
        }
        if items.iter().any(|item| item.work == i32::from(Work::Open)) {
            return Ok(end_all(&tickets(items), ""));
        }
        let (mut copies, mut on_btrfs) = (Vec::new(), Vec::new());
        for item in items {
            let copy = Box::pin(self.mount(item)).await.map_err(|why| blame(item, why))?;
            if copy.kind == Some(Kind::Btrfs) {
                on_btrfs.push(self.volumes.subvolumes(copy.claim.copy()));
            }
            copies.push(copy);
        }
        let stored = match Box::pin(self.capture(items, &copies, &on_btrfs)).await {
            Ok(members) => Box::pin(self.upload_all(items, &mut repositories, &members)).await,
            Err(error) => Err(error),
        };
        let ticket = self.ticket;
        for subvolumes in on_btrfs {
            if let Err(error) = blocking(move || subvolumes.delete(Shelf::Backup, ticket)).await {
                tracing::warn!(
                    error = chain(&error),
                    "the snapshot that a backup read stays for now"
                );
            }
        }
        drop(copies);
        let (stored, mut finished) = (stored?, Vec::new());
        for ((item, opened), stored) in items.iter().zip(repositories).zip(stored) {
            let mut backup = None;
            let outcome = Box::pin(self.conclude(item, opened, stored, &mut backup)).await;
            let error = error_message(outcome);
            finished.push(pb::FinishedWork { ticket: item.ticket, error, backup });
        }
        Ok(finished)
    }

    async fn mount(&self, item: &pb::BackUpPart) -> Result<Mounted, BackupError> {
        let (claim, form) = self.claim(item.from.as_ref())?;
        // Tasks that use only members on btrfs keep running.
        if item.stopped && !form.btrfs {
            let idle = self.volumes.holds.idle(claim.copy());
            self.while_wanted(idle.map(Ok::<_, BackupError>)).await?;
        }
        let (volumes, claimed, ticket) = (self.volumes.clone(), claim.clone(), self.ticket);
        let kind = blocking(move || source::mount(&volumes, &claimed, form, ticket)).await?;
        Ok(Mounted { claim, kind })
    }

    /// Takes the snapshots, which the caller deletes also after a failure.
    async fn capture(
        &self,
        items: &[pb::BackUpPart],
        copies: &[Mounted],
        on_btrfs: &[Subvolumes],
    ) -> Result<Vec<Member>, BackupError> {
        let (volumes, ticket) = (self.volumes.clone(), self.ticket);
        let (begun, at_ms) = (SystemTime::now(), date_ms());
        let make = move |copy: &Subvolumes| source::snapshot(&volumes, copy, ticket);
        let taken = freeze::snapshot(&self.volumes, on_btrfs, Shelf::Backup, ticket, make).await;
        taken.map_err(|error| BackupError::Io(error).context("taking the snapshots of its set"))?;
        let mut members = Vec::new();
        for (item, copy) in items.iter().zip(copies) {
            let (volumes, claim, kind) = (self.volumes.clone(), copy.claim.clone(), copy.kind);
            let locate = move || source::locate(&volumes, claim.copy(), kind, ticket, begun);
            let source = blocking(locate).await.map_err(|why| blame(item, why.into()))?;
            members.push(Member { source, set: Set { at_ms, members: item.set.clone() } });
        }
        Ok(members)
    }

    async fn upload_all(
        &self,
        items: &[pb::BackUpPart],
        repositories: &mut [Opened],
        members: &[Member],
    ) -> Result<Vec<Stored>, BackupError> {
        let mut all = Vec::new();
        for (place, (item, member)) in items.iter().zip(members).enumerate() {
            let uploaded =
                Box::pin(self.upload(item, &mut repositories[place], Some(member))).await;
            match uploaded {
                Ok(stored) => all.push(stored),
                Err(failure) => {
                    Box::pin(remove(repositories, &all)).await;
                    if failure.is_target_full() {
                        Box::pin(self.free_space_of_others(items, repositories, item)).await;
                    }
                    return Err(blame(item, failure));
                }
            }
        }
        Ok(all)
    }

    pub(super) async fn store_member(
        &self,
        member: &Member,
        repository: &Repository,
        host: &str,
    ) -> Result<Stored, BackupError> {
        let Member { source, set } = member;
        let method = if source.is_snapshot { Method::Snapshot } else { Method::Stopped };
        let label = Label { host, method: method.name(), is_set_aside: false };
        let storing =
            Box::pin(repository.store_member(label, set, &source.folder, source.size.bytes));
        let id = self.while_wanted(storing).await?;
        Ok(Stored { id, size: source.size, method })
    }

    /// The members share the target, so lowering the retention of any of them must help the next attempt.
    async fn free_space_of_others(
        &self,
        items: &[pb::BackUpPart],
        repositories: &[Opened],
        failed: &pb::BackUpPart,
    ) {
        for (item, Opened { repository, host, earlier }) in items.iter().zip(repositories) {
            if item.ticket == failed.ticket {
                continue;
            }
            let freeing = Box::pin(free_space(repository, host, item, earlier));
            if let Err(error) = self.while_wanted(freeing).await {
                tracing::warn!(%error, "failed to free space for a backup set");
            }
        }
    }

    /// The id of the backup to restore, or an empty one for the newest. Each member of a set makes this choice by
    /// itself, and all arrive at the newest set that is complete.
    pub(super) async fn choose_backup(
        &self,
        from: &pb::FromBackup,
        own: &Repository,
        host: &str,
    ) -> Result<String, BackupError> {
        if !from.id.is_empty() || from.partners.is_empty() {
            return Ok(from.id.clone());
        }
        let mut backups = self.while_wanted(own.snapshots()).await?;
        backups.retain(|it| {
            is_same_or_ancestor(&it.host, host)
                && !it.is_set_aside
                && it.method.parse::<Method>().is_ok()
        });
        for (name, given) in &from.partners {
            if !backups.iter().any(|backup| backup.set.contains(name)) {
                continue;
            }
            let partner = repository(&self.volumes.node, Some(given))?.0;
            let listed = self.while_wanted(Box::pin(list_if_present(&partner))).await;
            let theirs =
                listed.map_err(|why| why.context(format!("reading the backups of {name}")))?;
            backups.retain(|backup| {
                let is_same_set = |it: &Snapshot| it.at_ms == backup.at_ms && it.set == backup.set;
                !backup.set.contains(name) || theirs.iter().any(is_same_set)
            });
        }
        // Without any complete set, the newest backup is better than no data.
        Ok(backups.pop().map(|backup| backup.id).unwrap_or_default())
    }
}

async fn list_if_present(repository: &Repository) -> Result<Vec<Snapshot>, Error> {
    match repository.snapshots().await {
        Err(Error::Missing { .. }) => Ok(Vec::new()),
        listed => listed,
    }
}

/// Removes the members of a set that has failed. This is best effort, because restores skip incomplete sets.
async fn remove(repositories: &[Opened], stored: &[Stored]) {
    for (opened, stored) in repositories.iter().zip(stored) {
        let removing = Box::pin(opened.repository.remove(std::slice::from_ref(&stored.id)));
        if !matches!(tokio::time::timeout(REMOVE_TIMEOUT, removing).await, Ok(Ok(()))) {
            tracing::warn!(id = stored.id, "failed to remove a member of an incomplete backup set");
        }
    }
}

fn tickets(items: &[pb::BackUpPart]) -> Vec<u64> {
    items.iter().map(|item| item.ticket).collect()
}

/// All members report the error, so it names the one that caused it.
fn blame(item: &pb::BackUpPart, error: BackupError) -> BackupError {
    let copy = item.from.as_ref().and_then(|from| from.copy.clone()).unwrap_or_default();
    error.context(format!("member {}/{} of the backup set failed", copy.volume, copy.part))
}
