//! `cluster snapshot save|inspect|restore`

mod inspect;
#[cfg(target_os = "linux")]
mod restore;
pub mod save;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use clap::Subcommand;
use cluster_archive::ArchiveHeader;
use cluster_client::Error;
use cluster_model::State;

use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save the cluster's state to a file
    Save(save::SnapshotSaveArgs),
    /// Check a snapshot file and show its content; needs no cluster
    Inspect(inspect::SnapshotInspectArgs),
    /// Create a new cluster from a snapshot file, on the machine of its first manager
    #[cfg(target_os = "linux")]
    Restore(restore::SnapshotRestoreArgs),
}

pub async fn run(verb: &SnapshotCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        SnapshotCommand::Save(args) => save::run(args, invocation).await,
        SnapshotCommand::Inspect(args) => inspect::run(args, invocation),
        #[cfg(target_os = "linux")]
        SnapshotCommand::Restore(args) => restore::run(args, invocation),
    }
}

/// Reads and verifies a snapshot file. The state is `None` if only a newer release can decode it.
fn read_snapshot(path: &Path) -> Result<(ArchiveHeader, Option<State>), Error> {
    let to_error = |error: &(dyn std::error::Error + 'static)| {
        let mut report = Error::refused(format!("cannot use {}", path.display()));
        let causes = std::iter::successors(Some(error), |error| error.source());
        report.causes.extend(causes.map(ToString::to_string));
        report
    };
    let open = || File::open(path).map(BufReader::new).map_err(|error| to_error(&error));
    let result = match cluster_archive::read(open()?) {
        Err(cluster_archive::ArchiveError::UnsupportedFormat { .. }) => {
            cluster_archive::check(open()?).map(|header| (header, None))
        }
        result => result.map(|(header, state)| (header, Some(state))),
    };
    result.map_err(|error| to_error(&error))
}
