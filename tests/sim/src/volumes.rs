//! Data of volumes: each part is a log of numbered writes, in a file on the worker that is its home.
//!
//! Containers of the simulation write nothing themselves. Every few milliseconds the simulation writes for those that
//! run, and looks whether each finds all that was written before.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use cluster_daemon::lock;
use cluster_pb::dispatcher::v1 as pb;
use cluster_runtime::{Observed, State};
use cluster_volume::Volumes;
use cluster_volume::error::TransferError;
use cluster_volume::orders::named;
use cluster_volume::storage::attachments::LABEL;
use cluster_volume::storage::file_systems::plain::PlainFolders;
use cluster_volume::storage::file_systems::{FileSystems as _, Form};
use cluster_volume::storage::mount_refs::Claims;
use cluster_volume::transfer::Carrier;
use cluster_worker::node::data_dir::DataDir;
use serde::Deserialize;

use crate::data::{LOG, files_of};
use crate::invariants::Violation;

/// What one copy takes.
const COPYING: Duration = Duration::from_millis(30);

/// The data folders of all workers, by the ids of their nodes; clones share them.
#[derive(Clone, Default)]
pub struct Shelves(Arc<Mutex<BTreeMap<String, PathBuf>>>);

impl Shelves {
    pub fn add(&self, node: &str, folder: &Path) {
        let mut folders = lock(&self.0);
        folders.insert(node.to_owned(), folder.to_owned());
    }
}

#[async_trait]
impl Carrier for Shelves {
    async fn carry(&self, volumes: &Volumes, item: &pb::SendPart) -> Result<(), TransferError> {
        let from = volumes.node.data.part(&named(&item.from)?);
        if item.last {
            volumes.holds.idle(&from).await;
        }
        tokio::time::sleep(COPYING).await;
        let folders = lock(&self.0);
        let other = folders.get(&item.node_id).ok_or(TransferError::PeerAddress("address"))?;
        let to = DataDir::new(other).volumes().part(&named(&item.to)?);
        if let Some(stored) = item.stored.as_ref().filter(|stored| stored.size_bytes > 0) {
            let form = Form { size_bytes: stored.size_bytes, btrfs: stored.btrfs };
            let claim = Claims::default().claim(to.clone(), 0);
            PlainFolders.mount(&claim, form)?;
        }
        let (from, to) = (files_of(&from), files_of(&to));
        let copied = fs::create_dir_all(&to).and_then(|()| match fs::read(from.join(LOG)) {
            Ok(log) => fs::write(to.join(LOG), log),
            // Nobody wrote yet.
            Err(_) => Ok(()),
        });
        Ok(copied?)
    }
}

/// What a running container has, as its label says.
#[derive(Deserialize)]
pub(crate) struct Held {
    slot: String,
    pub copies: Vec<PathBuf>,
    alone: bool,
}

impl Held {
    pub fn of(container: &Observed) -> Option<Self> {
        let label = container.labels.get(LABEL).filter(|_| container.state == State::Running)?;
        serde_json::from_str(label).ok()
    }
}

/// The last write of each part that somebody may have been told of.
#[derive(Default)]
pub struct Writers(BTreeMap<PathBuf, u64>);

impl Writers {
    /// Looks at all containers of all workers, and writes for those that run.
    pub fn look(
        &mut self,
        workers: &[(&Path, Vec<Observed>)],
        writes: bool,
    ) -> Result<(), Violation> {
        let mut alone: BTreeMap<(PathBuf, String), String> = BTreeMap::new();
        for (folder, containers) in workers {
            for container in containers {
                let Some(held) = Held::of(container) else { continue };
                for copy in &held.copies {
                    let part = part(folder, copy);
                    let writer = container.id.to_string();
                    if writes {
                        self.write(&part, copy).map_err(|text| Violation {
                            invariant: "a task finds all that was written",
                            text: format!("{writer} on {}: {text}", copy.display()),
                        })?;
                    }
                    let place = (part, held.slot.clone());
                    if held.alone
                        && let Some(other) = alone.insert(place, writer.clone())
                    {
                        return Err(Violation {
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
        let found = match fs::read_to_string(copy.join(LOG)) {
            Ok(number) => number.parse().map_err(|_| format!("`{number}` is no number"))?,
            Err(_) => 0,
        };
        if found != *last {
            return Err(format!("the last write there is {found}, and {last} was written"));
        }
        *last += 1;
        fs::write(copy.join(LOG), last.to_string()).map_err(|error| error.to_string())
    }
}

/// The part of a copy, whichever worker has it: without the epoch, which differs between copies.
fn part(folder: &Path, copy: &Path) -> PathBuf {
    let part = copy.strip_prefix(folder).unwrap_or(copy).to_string_lossy().into_owned();
    PathBuf::from(part.rsplit_once('-').map_or(part.as_str(), |(part, _)| part))
}
