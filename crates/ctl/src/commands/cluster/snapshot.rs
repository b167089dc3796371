//! `cluster snapshot save|inspect|restore`

mod inspect;
mod restore;
mod save;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use clap::Subcommand;
use cluster_archive::Header;
use cluster_client::Error;
use cluster_model::State;

use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Save the cluster's state to a file
    Save(save::Args),
    /// Check a snapshot file and show its content; needs no cluster
    Inspect(inspect::Args),
    /// Create a new cluster from a snapshot file, on the machine of its first manager
    Restore(restore::Args),
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Save(args) => save::run(args, invocation).await,
        Verb::Inspect(args) => inspect::run(args, invocation),
        Verb::Restore(args) => restore::run(args, invocation),
    }
}

/// Reads and checks a whole file. The state is missing if only a newer program understands it.
fn read(path: &Path) -> Result<(Header, Option<State>), Error> {
    let failed = |error: &(dyn std::error::Error + 'static)| {
        let mut report = Error::refused(format!("cannot use {}", path.display()));
        let causes = std::iter::successors(Some(error), |error| error.source());
        report.causes.extend(causes.map(ToString::to_string));
        report
    };
    let open = || File::open(path).map(BufReader::new).map_err(|error| failed(&error));
    let read = match cluster_archive::read(open()?) {
        Err(cluster_archive::Error::Newer { .. }) => {
            cluster_archive::check(open()?).map(|header| (header, None))
        }
        read => read.map(|(header, state)| (header, Some(state))),
    };
    read.map_err(|error| failed(&error))
}
