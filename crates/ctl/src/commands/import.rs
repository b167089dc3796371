//! `import docker [APPLICATION]`

mod back;
mod checks;
mod docker;
mod errands;
mod files;
mod go;
pub mod helper;
mod images;
mod moving;
mod report;
mod volumes;

use std::path::PathBuf;

use clap::Subcommand;
use cluster_client::Error;
use cluster_import::engine::Host;

use crate::invocation::Invocation;
use crate::output::Format;

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Write Compose files for what runs on Docker, and move it here
    ///
    /// Run it on a manager of a Swarm, or on a machine with Compose. Without --go and --back it only
    /// reads from Docker, needs no cluster, and reports each setting that would differ here.
    Docker(Args),
}

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A stack, a Compose project, or a service or container that belongs to neither [default: all]
    application: Option<String>,

    /// Move the application into the cluster, with its secrets and data
    #[arg(long, requires = "application", conflicts_with_all = ["back", "output"])]
    go: bool,

    /// Move the application back to Docker, with the data that was written since
    #[arg(long, requires = "application", conflicts_with = "output")]
    back: bool,

    /// With --back: leave Docker's data as it was before the move
    #[arg(long, requires = "back", conflicts_with = "go")]
    keep_old_data: bool,

    /// With --back: also overwrite or delete files that were changed in Docker's folders after the move
    #[arg(long, requires = "back", conflicts_with_all = ["go", "keep_old_data"])]
    overwrite_changes: bool,

    #[command(flatten)]
    moving: moving::Flags,

    /// Folder for the Compose files and the state of moves
    #[arg(long, value_name = "DIR", default_value = "import")]
    dir: PathBuf,

    /// Docker's address [env: DOCKER_HOST; default: unix:///var/run/docker.sock]
    #[arg(long, short = 'H', value_name = "ADDRESS")]
    host: Option<String>,

    /// Output format of the report
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,
}

impl Args {
    fn host(&self) -> Result<Host, Error> {
        Ok(Host::chosen(self.host.as_deref(), |name| std::env::var(name).ok())?)
    }
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    let Verb::Docker(args) = verb;
    match &args.application {
        Some(name) if args.go || args.back => Box::pin(moving::run(name, args, invocation)).await,
        _ => report::run(args, invocation).await,
    }
}
