//! Restores from what this node has: a snapshot, or data that was set aside.
//!
//! *Guarantee.* The source stays as it is, and what the part holds is set aside before it is replaced. *On failure* of
//! this worker the restore is done again, which changes nothing that was done.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use cluster_pb::dispatcher::v1 as pb;
use tokio::task::{AbortHandle, JoinSet};

use super::error::{BackupError, error_message};
use crate::orders::{InvalidCopy, named};
use crate::storage::file_systems::{FileSystems, Form, Kind};
use crate::storage::mount_refs::Claim;
use crate::storage::subvolumes::{Shelf, Subvolumes};
use crate::unwind::{blocking, catch_panic};
use crate::volumes::Volumes;

/// Does not end.
pub(crate) async fn run(volumes: &Arc<Volumes>) {
    let mut wanted = volumes.wanted.subscribe();
    let mut running = JoinSet::new();
    let mut begun: BTreeMap<u64, AbortHandle> = BTreeMap::new();
    loop {
        let asked = wanted.borrow_and_update().restore.clone();
        begun.retain(|ticket, handle| {
            let is_wanted = asked.iter().any(|item| item.ticket == *ticket);
            if !is_wanted {
                handle.abort();
            }
            is_wanted
        });
        while running.try_join_next().is_some() {}
        for item in asked {
            let Some(pb::restore_part::Source::Copy(from)) = item.source.clone() else { continue };
            let (volumes, ticket) = (volumes.clone(), item.ticket);
            let is_under_way = begun.get(&ticket).is_some_and(|handle| !handle.is_finished());
            if is_under_way || volumes.is_finished(ticket) {
                continue;
            }
            let restore = async move {
                let outcome = catch_panic(restore(&volumes, &item, &from)).await;
                let error = error_message(outcome.unwrap_or_else(|panic| Err(panic.into())));
                match error.as_str() {
                    "" => tracing::info!("earlier data of a volume was restored"),
                    error => tracing::warn!(error, "earlier data of a volume was not restored"),
                }
                volumes.finish(pb::FinishedWork { ticket, error, backup: None });
            };
            begun.insert(ticket, running.spawn(restore));
        }
        // The sender is ours.
        let _ = wanted.changed().await;
    }
}

async fn restore(
    volumes: &Volumes,
    item: &pb::RestorePart,
    from: &pb::FromCopy,
) -> Result<(), BackupError> {
    let stored = item.to.clone().ok_or(InvalidCopy::Absent)?;
    let form = Form { size_bytes: stored.size_bytes, btrfs: stored.btrfs };
    let to = volumes.node.data.part(&named(&stored.copy)?);
    volumes.holds.idle(&to).await;
    let mut names = Vec::new();
    for copy in &from.copies {
        let folder = volumes.node.data.part(&named(&Some(copy.clone()))?);
        let is_in_use = folder == to || is_in_use(&volumes.wanted.borrow(), copy);
        names.push(Name { claim: volumes.claims.claim(folder, item.ticket), is_in_use });
    }
    let (file_systems, from) = (volumes.node.file_systems.clone(), from.clone());
    let source = blocking(move || find(&file_systems, names, &from)).await?;
    if source.claim.copy() == to {
        let (subvolumes, number) = (volumes.subvolumes(&to), item.set_aside);
        let replace = move || {
            let Source { path, claim: _claim, .. } = source;
            subvolumes.replace(&path, number)
        };
        return Ok(blocking(replace).await?);
    }
    if item.set_aside != 0 {
        return Err(BackupError::WrongSource);
    }
    if source.was_the_part {
        // A container that was given up may still end.
        volumes.holds.idle(source.claim.copy()).await;
    }
    let to = Arc::new(volumes.claims.claim(to, item.ticket));
    let data = volumes.open(&to, form).await?;
    Ok(volumes.node.file_systems.copy_files(&source.path, &data).await?)
}

/// It is the part or its second copy, so its own data is not what was set aside.
fn is_in_use(work: &pb::VolumeWork, copy: &pb::PartCopy) -> bool {
    let homes = work.sizes.iter().map(|part| &part.copy);
    homes.chain(work.hold.iter().map(|part| &part.copy)).any(|used| used.as_ref() == Some(copy))
}

/// One that the copy may have.
struct Name {
    claim: Claim,
    is_in_use: bool,
}

struct Source {
    path: PathBuf,
    claim: Claim,
    was_the_part: bool,
}

/// Blocking.
fn find(
    file_systems: &Arc<dyn FileSystems>,
    names: Vec<Name>,
    from: &pb::FromCopy,
) -> io::Result<Source> {
    let (shelf, number, what) = match from.snapshot {
        0 => (Shelf::Aside, from.set_aside, "what was set aside as number"),
        number => (Shelf::Snapshots, number, "snapshot"),
    };
    let missing = || io::Error::other(format!("{what} {number} is no longer on its node"));
    for Name { claim, is_in_use } in names {
        let may_be_whole = shelf == Shelf::Aside && !is_in_use;
        let Some(kind) = file_systems.kind(claim.copy())? else {
            // An empty one may be where an image was mounted.
            let has_files = fs::read_dir(claim.copy()).is_ok_and(|mut all| all.next().is_some());
            if has_files && may_be_whole {
                return Ok(Source { path: claim.copy().to_owned(), claim, was_the_part: true });
            }
            continue;
        };
        file_systems.mount(&claim, Form { size_bytes: 0, btrfs: kind == Kind::Btrfs })?;
        let subvolumes = Subvolumes::new(file_systems, claim.copy());
        let path = subvolumes.path(shelf, number);
        if kind == Kind::Btrfs && path.try_exists()? {
            return Ok(Source { path, claim, was_the_part: false });
        }
        if !may_be_whole {
            break;
        }
        if subvolumes.data().try_exists()? {
            return Ok(Source { path: subvolumes.data(), claim, was_the_part: true });
        }
        let round = subvolumes.newest_whole_round()?.ok_or_else(missing)?;
        let path = subvolumes.path(Shelf::Shipped, round);
        return Ok(Source { path, claim, was_the_part: false });
    }
    Err(missing())
}

#[cfg(test)]
mod tests;
