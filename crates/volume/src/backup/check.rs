//! Whether backups would come back: the weekly check, and a trial restore.

use std::io;
use std::path::Path;

use cluster_daemon::chain;
use cluster_model::volume::backups::{CHECK_SUBSETS, Method};
use cluster_pb::dispatcher::v1 as pb;
use nix::sys::statvfs::statvfs;

use super::damage::{mark_on_damage, recheck};
use super::error::BackupError;
use super::{DUMP, Job, cleanup, find, repository, source};
use crate::unwind::blocking;

/// Stays free for the node's tasks.
const SPARE_BYTES: u64 = 200 << 20;

impl Job {
    pub(super) async fn check(&self, item: &pb::BackUpPart) -> Result<(), BackupError> {
        let repository =
            repository(&self.volumes.node, item.repository.as_ref())?.0.stepping_back();
        // Fails soon where the target is away.
        self.while_wanted(repository.snapshots()).await?;
        let subset = item.subset.clamp(1, CHECK_SUBSETS);
        let checking = Box::pin(repository.check(subset, CHECK_SUBSETS));
        self.while_wanted(mark_on_damage(&repository, item, checking)).await?;
        self.while_wanted(Box::pin(recheck(&repository, item))).await?;
        // Also frees what backups left that were cut off.
        let pruned = self.while_wanted(repository.prune()).await;
        pruned.map_err(|why| why.context("no damage was found, but unused data stays"))
    }

    pub(super) async fn verify(&self, item: &pb::BackUpPart) -> Result<(), BackupError> {
        let node = &self.volumes.node;
        let (repository, host) = repository(node, item.repository.as_ref())?;
        let scratch = cleanup::scratch(&node.data, self.ticket);
        // With a cache of its own all comes from the target, as on a new machine.
        let repository = repository.stepping_back().working_in(scratch.join("restic"));
        let restoring = async {
            let found = self.while_wanted(find(&repository, host, &item.newest)).await;
            if found.is_err() {
                // A repair may have removed this backup, and no newer one counts while the repository is marked.
                self.while_wanted(Box::pin(recheck(&repository, item))).await?;
            }
            let (backup, method) = found?;
            if method == Method::Dump {
                let mut nowhere = tokio::io::sink();
                let dumping = Box::pin(repository.dump(&backup.id, DUMP, &mut nowhere));
                let bytes = self.while_wanted(mark_on_damage(&repository, item, dumping)).await?;
                return match backup.bytes == 0 || backup.bytes == bytes {
                    true => Ok(()),
                    false => Err(BackupError::WrongSize {
                        id: backup.id,
                        expected: backup.bytes,
                        found: bytes,
                    }),
                };
            }
            let (root, name) = (node.data.root().to_owned(), node.name.clone());
            blocking(move || need_room(&root, &name, backup.bytes)).await?;
            let reading = Box::pin(repository.restore(&backup.id, &scratch));
            self.while_wanted(mark_on_damage(&repository, item, reading)).await?;
            let Some(limit) = volume_capacity(item) else { return Ok(()) };
            let files = scratch.join(cluster_restic::FOLDER);
            let needed = blocking(move || Ok(source::size(&files).without_holes)).await?;
            if needed > limit {
                let advice = larger_size_advice(item.from.as_ref(), needed);
                return Err(BackupError::VerifiedTooLarge { id: backup.id, advice });
            }
            Ok(())
        };
        let mut restored = Box::pin(restoring).await;
        if restored.is_ok() {
            restored = self.while_wanted(Box::pin(recheck(&repository, item))).await;
        }
        if let Err(error) = blocking(move || cleanup::remove(&scratch)).await {
            tracing::warn!(error = chain(&error), "the files of a trial restore stay for now");
        }
        restored
    }
}

/// Estimates how many bytes of files a new image of the volume holds. Returns `None` for a volume without a size.
pub fn volume_capacity(item: &pb::BackUpPart) -> Option<u64> {
    let from = item.from.as_ref().filter(|from| from.size_bytes > 0)?;
    let size = from.size_bytes;
    let overhead = match from.btrfs {
        true => size / 64 + (16 << 20),
        // The journal and the inode tables take a larger share of a small ext4.
        false => (size / 8 + (3 << 20)).min(size / 32 + (56 << 20)),
    };
    Some(size.saturating_sub(overhead))
}

/// Explains a backup whose restored files take `bytes`, which is more than the volume holds.
pub fn larger_size_advice(stored: Option<&pb::StoredCopy>, bytes: u64) -> String {
    let copy = stored.and_then(|stored| stored.copy.as_ref());
    let volume = copy.map_or("VOLUME", |copy| copy.volume.as_str());
    let needed = bytes.div_ceil(1 << 20);
    // The file system takes a part of the size for itself.
    let size = needed + needed / 4 + 16;
    format!(
        "its files take up to {needed} MiB when restored, which the volume cannot hold; enlarge it with \
         `clusterctl volume update --size {size}M {volume}`"
    )
}

/// On the disk of this folder. Blocking.
pub fn need_room(folder: &Path, node: &str, bytes: u64) -> io::Result<()> {
    let space = statvfs(folder)?;
    let size = |blocks: u64| blocks.saturating_mul(space.fragment_size());
    let free = size(space.blocks_available());
    // Small files take more than their size.
    let needed =
        bytes.saturating_add(bytes / 20).saturating_add(SPARE_BYTES.min(size(space.blocks()) / 20));
    if free >= needed {
        return Ok(());
    }
    let (needed, free) = (needed.div_ceil(1 << 20), free >> 20);
    Err(io::Error::other(format!(
        "it needs {needed} MiB on the disk of {node}, where {free} MiB are free"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_is_a_little_below_the_free_space_of_a_new_image() {
        // The size, and what `df` shows as available in the empty file system, in MiB.
        let ext4 = [(64, 54), (256, 226), (2048, 1930), (10240, 9940)].map(|it| (false, it));
        let btrfs = [(128, 115), (1024, 1011), (10240, 10227)].map(|it| (true, it));
        for (btrfs, (size, free)) in ext4.into_iter().chain(btrfs) {
            let from = Some(pb::StoredCopy { copy: None, size_bytes: size << 20, btrfs });
            let item = pb::BackUpPart { from, ..Default::default() };
            let capacity = volume_capacity(&item).expect("it has a size") >> 20;
            assert!((free * 9 / 10..=free).contains(&capacity), "{capacity} of {size} MiB");
        }
    }
}
