//! Lists, downloads and uploads the files of tasks with the calls of `clusterctl cp`, and downloads backups.
//!
//! *Guarantees.* Data is streamed at the pace of the slower side, so memory does not grow with a file's size. A download
//! is never rendered by the browser, and one that breaks off fails instead of looking complete. An upload replaces a file
//! only after it has arrived completely.

mod download;
mod transfer;
mod upload;

use std::time::Duration;

use cluster_client::Error;
use cluster_copy::{DirectoryEntry, parse_listing};
use cluster_pb::control::v1::copy_files::Action;

pub use self::download::{download_backup, download_path};
use self::transfer::Transfer;
pub use self::upload::upload;
use crate::context::PageContext;

/// A listing with the most entries and the longest names fits into this size.
const MAX_LISTING_BYTES: usize = 4 << 20;
/// The managers may have to wake the service first.
const LOOKUP_TIMEOUT: Duration =
    cluster_model::ingress::WAKE_TIMEOUT.saturating_add(Duration::from_secs(10));

pub enum PathContent {
    /// The directory itself and its entries. The list is empty if an earlier release has started the task.
    Directory(Vec<DirectoryEntry>),
    /// A file, or nothing. If the path is a symlink, `path` is its target.
    Other { exists: bool, path: String },
}

/// Looks a path up in a running task. `target` is a task, or a service for its first task.
pub async fn look_up(
    context: &PageContext,
    target: &str,
    path: &str,
) -> Result<PathContent, Error> {
    let read = async {
        let mut transfer = Transfer::copy(context, target, Action::Look(path.to_owned())).await?;
        let mut output = Vec::new();
        while let Some(chunk) = transfer.next_output().await? {
            output.extend(chunk);
            if output.len() > MAX_LISTING_BYTES {
                return Err(Error::refused("the listing is too large"));
            }
        }
        let path = Some(transfer.into_messages())
            .filter(|target| !target.is_empty())
            .unwrap_or_else(|| path.to_owned());
        Ok(match output.strip_prefix(b"folder") {
            Some(listing) => PathContent::Directory(parse_listing(listing)),
            None => PathContent::Other { exists: output == b"file", path },
        })
    };
    let result = tokio::time::timeout(LOOKUP_TIMEOUT, Box::pin(read)).await;
    result.unwrap_or_else(|_| Err(Error::timed_out("the task did not answer in time")))
}

/// Returns the path of a directory's entry.
pub fn join(dir: &str, name: &str) -> String {
    format!("{}/{name}", dir.trim_end_matches('/'))
}

/// Splits an absolute path into its directory and its last component.
fn split(path: &str) -> (&str, &str) {
    let (dir, name) = path.trim_end_matches('/').rsplit_once('/').unwrap_or_default();
    (if dir.is_empty() { "/" } else { dir }, name)
}
