//! Simulated volume data. Each part stores the number of its last write in a file on its home, the worker that has the
//! part.
//!
//! Simulated containers do not write anything themselves. The simulation periodically writes on behalf of the running
//! ones, and checks that each of them finds all earlier writes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cluster_daemon::lock;
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::{ContainerState, ObservedContainer};
use cluster_volume::LocalVolumes;
use cluster_volume::error::TransferError;
use cluster_volume::orders::decode_required_copy;
use cluster_volume::storage::attachments::LABEL;
use cluster_volume::storage::file_systems::simulated::SimulatedFileSystems;
use cluster_volume::storage::file_systems::{FileSystems as _, StorageFormat};
use cluster_volume::storage::mount_refs::MountRefs;
use cluster_volume::transfer::PartSender;
use cluster_worker::node::data_dir::DataDir;
use serde::Deserialize;

use crate::data::{DATA_FILE, files_dir};
use crate::invariants::InvariantViolation;

/// Simulated duration of copying a part to another worker.
const COPY_DURATION: Duration = Duration::from_millis(30);

/// The data directories of all workers, by node ID. Moves parts by copying between them. Clones share the same map.
#[derive(Clone, Default)]
pub struct WorkerDataDirs(Arc<Mutex<BTreeMap<String, PathBuf>>>);

impl WorkerDataDirs {
    pub fn add(&self, node: &str, dir: &Path) {
        let mut dirs = lock(&self.0);
        dirs.insert(node.to_owned(), dir.to_owned());
    }
}

#[async_trait]
impl PartSender for WorkerDataDirs {
    async fn send_part(
        &self,
        volumes: &LocalVolumes,
        item: &pb::SendPart,
    ) -> Result<(), TransferError> {
        let from = volumes.node.dirs.copy_dir(&decode_required_copy(&item.from)?);
        if item.last {
            volumes.attachments.wait_detached(&from).await;
        }
        tokio::time::sleep(COPY_DURATION).await;
        let dirs = lock(&self.0);
        let target_dir =
            dirs.get(&item.node_id).ok_or(TransferError::InvalidPeerAddress("address"))?;
        let to = DataDir::new(target_dir).volumes().copy_dir(&decode_required_copy(&item.to)?);
        if let Some(stored) = item.stored.as_ref().filter(|stored| stored.size_bytes > 0) {
            let form = StorageFormat { size_bytes: stored.size_bytes, btrfs: stored.btrfs };
            let claim = MountRefs::default().acquire(to.clone(), 0);
            SimulatedFileSystems.mount(&claim, form)?;
        }
        let (from, to) = (files_dir(&from), files_dir(&to));
        let copied = fs::create_dir_all(&to).and_then(|()| match fs::read(from.join(DATA_FILE)) {
            Ok(log) => fs::write(to.join(DATA_FILE), log),
            // The part has not been written to yet.
            Err(_) => Ok(()),
        });
        Ok(copied?)
    }
}

/// The volumes that a running container uses, parsed from its label.
#[derive(Deserialize)]
pub(crate) struct VolumeLabel {
    slot: String,
    pub copies: Vec<PathBuf>,
    alone: bool,
}

impl VolumeLabel {
    pub fn from_container(container: &ObservedContainer) -> Option<Self> {
        let label =
            container.labels.get(LABEL).filter(|_| container.state == ContainerState::Running)?;
        serde_json::from_str(label).ok()
    }
}

/// The number of the last write to each part. A client may have seen it acknowledged, so it must not be lost.
#[derive(Default)]
pub struct VolumeWriters(BTreeMap<PathBuf, u64>);

impl VolumeWriters {
    /// Checks that no two containers of a slot use its exclusive data. If `is_write_due`, also verifies and writes the
    /// data of each running container.
    pub fn check_and_write(
        &mut self,
        workers: &[(&Path, Vec<ObservedContainer>)],
        is_write_due: bool,
    ) -> Result<(), InvariantViolation> {
        let mut exclusive_writers: BTreeMap<(PathBuf, String), String> = BTreeMap::new();
        for (dir, containers) in workers {
            for container in containers {
                let Some(label) = VolumeLabel::from_container(container) else { continue };
                for copy in &label.copies {
                    let part = part_key(dir, copy);
                    let writer = container.id.to_string();
                    if is_write_due {
                        self.write(&part, copy).map_err(|text| InvariantViolation {
                            invariant: "a task finds all that was written",
                            text: format!("{writer} on {}: {text}", copy.display()),
                        })?;
                    }
                    let key = (part, label.slot.clone());
                    if label.alone
                        && let Some(other) = exclusive_writers.insert(key, writer.clone())
                    {
                        return Err(InvariantViolation {
                            invariant: "one container of a slot writes its data",
                            text: format!("{other} and {writer} have {}", copy.display()),
                        });
                    }
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, part: &Path, copy: &Path) -> Result<(), String> {
        let last = self.0.entry(part.to_owned()).or_default();
        let found = match fs::read_to_string(copy.join(DATA_FILE)) {
            Ok(number) => number.parse().map_err(|_| format!("`{number}` is not a number"))?,
            Err(_) => 0,
        };
        if found != *last {
            return Err(format!("the last write there is {found}, and {last} was written"));
        }
        *last += 1;
        fs::write(copy.join(DATA_FILE), last.to_string()).map_err(|error| error.to_string())
    }
}

/// Returns a key that identifies a copy's part on any worker: its relative path without the epoch, which differs
/// between copies.
fn part_key(dir: &Path, copy: &Path) -> PathBuf {
    let part = copy.strip_prefix(dir).unwrap_or(copy).to_string_lossy().into_owned();
    PathBuf::from(part.rsplit_once('-').map_or(part.as_str(), |(part, _)| part))
}
