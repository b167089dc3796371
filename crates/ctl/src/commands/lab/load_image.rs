//! `lab load-image FILE|-|IMAGE`

use std::path::PathBuf;
use std::time::Duration;

use cluster_client::{Client, Error, contexts};
use cluster_lab::Lab;

use super::Which;
use crate::commands::image;
use crate::commands::image::source::{self, Archive};
use crate::invocation::{Invocation, wait};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// An archive (OCI, `docker save`), `-` for standard input, or else an image of this machine's
    /// Docker or Podman, such as app:1
    #[arg(value_name = "ARCHIVE|-|IMAGE")]
    archive: PathBuf,

    #[command(flatten)]
    which: Which,
}

pub fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let lab = args.which.open_harmlessly(invocation)?;
    let archive = source::open(&args.archive)?;
    let names = load(&lab, archive, invocation.global.timeout)?;
    invocation.printer.say(&format!("every worker has {}", names.join(", ")));
    names.iter().try_for_each(|name| invocation.printer.data(name))
}

/// Puts the images of an archive on all workers that are ready; returns their names.
pub fn load(lab: &Lab, archive: Archive, timeout: Duration) -> Result<Vec<String>, Error> {
    let client = Client::new(&contexts::load(&lab.context_file())?, timeout)?;
    let nodes = wait(image::load::put_on_workers(client, archive, None, |_| {}))?;
    if let Some(failed) = nodes.iter().find(|node| !node.error.is_empty()) {
        let failure = Error::refused(format!("loading the image on {}", failed.node_name));
        return Err(failure.cause(failed.error.clone()));
    }
    Ok(image::load::names(&nodes).into_iter().map(str::to_owned).collect())
}
