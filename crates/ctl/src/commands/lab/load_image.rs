//! `lab load-image FILE|-|IMAGE`

use std::path::PathBuf;
use std::time::Duration;

use cluster_client::{Client, Error, contexts};
use cluster_lab::Lab;

use super::LabSelector;
use crate::commands::image;
use crate::commands::image::source::{self, ArchiveReader};
use crate::invocation::{Invocation, block_on};

#[derive(Debug, clap::Args)]
pub struct LabLoadImageArgs {
    /// An archive (OCI, `docker save`), `-` for standard input, or else an image of this machine's
    /// Docker or Podman, such as app:1
    #[arg(value_name = "ARCHIVE|-|IMAGE")]
    archive: PathBuf,

    #[command(flatten)]
    lab: LabSelector,
}

pub fn run(args: &LabLoadImageArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let lab = args.lab.open_with_fallback(invocation)?;
    let archive = source::open_archive(&args.archive)?;
    let names = load(&lab, archive, invocation.global.timeout)?;
    invocation.printer.message(&format!("every worker has {}", names.join(", ")));
    names.iter().try_for_each(|name| invocation.printer.print_line(name))
}

/// Loads the images of an archive on all ready workers, and returns their names.
pub fn load(lab: &Lab, archive: ArchiveReader, timeout: Duration) -> Result<Vec<String>, Error> {
    let client = Client::new(&contexts::load(&lab.context_file())?, timeout)?;
    let nodes = block_on(image::load::load_on_workers(client, archive, None, |_| {}))?;
    if let Some(failed) = nodes.iter().find(|node| !node.error.is_empty()) {
        let failure = Error::refused(format!("loading the image on {}", failed.node_name));
        return Err(failure.cause(failed.error.clone()));
    }
    Ok(image::load::image_names(&nodes).into_iter().map(str::to_owned).collect())
}
