//! `import docker [APPLICATION]`. An *application* is a Swarm stack, a Compose project, or a standalone service or
//! container. A *move* migrates it into the cluster (`--go`) or back to Docker (`--back`).

mod frontend;
pub mod helper;
mod report;

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use cluster_client::Error;
use cluster_import::engine::DockerEndpoint;
use cluster_import::procedure::{self, MigrationOptions};
use cluster_values::duration::duration;

use self::frontend::CliFrontend;
use crate::invocation::Invocation;
use crate::output::OutputFormat;
use crate::signals::SignalListener;

#[derive(Debug, Subcommand)]
pub enum ImportCommand {
    /// Write Compose files for what runs on Docker, and move it here
    ///
    /// Run it on a manager of a Swarm, or on a machine with Compose. Without --go and --back it only
    /// reads from Docker, needs no cluster, and reports each setting that would differ here.
    Docker(ImportDockerArgs),
}

#[derive(Debug, clap::Args)]
pub struct ImportDockerArgs {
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

    /// With --back: also overwrite or delete files that were changed in Docker's directories after the move
    #[arg(long, requires = "back", conflicts_with_all = ["go", "keep_old_data"])]
    overwrite_changes: bool,

    #[command(flatten)]
    move_args: MoveArgs,

    /// Directory for the Compose files and the state of moves
    #[arg(long, value_name = "DIR", default_value = "import")]
    dir: PathBuf,

    /// Docker's address [env: DOCKER_HOST; default: unix:///var/run/docker.sock]
    #[arg(long, short = 'H', value_name = "ADDRESS")]
    host: Option<String>,

    /// Output format of the report
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
}

#[derive(Debug, clap::Args)]
struct MoveArgs {
    /// With --go: the machine to copy a volume's data from, if several have data; `none`: nothing is copied
    #[arg(long, value_name = "VOLUME=NODE", requires = "go", conflicts_with = "back", value_parser = parse_data_source)]
    data_from: Vec<(String, String)>,

    /// With --go: use the secret, config or volume of this name that the cluster has, instead of Docker's
    #[arg(long, value_name = "NAME", requires = "go", conflicts_with = "back")]
    use_existing: Vec<String>,

    /// With --go or --back: give up when a task makes no progress for this long
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
    wait_timeout: Duration,
}

fn parse_data_source(text: &str) -> Result<(String, String), String> {
    let pair = text.split_once('=').filter(|(volume, node)| !volume.is_empty() && !node.is_empty());
    let (volume, node) = pair.ok_or("write VOLUME=NODE, such as shop_data=worker-1")?;
    Ok((volume.to_owned(), node.to_owned()))
}

impl ImportDockerArgs {
    fn docker_endpoint(&self) -> Result<DockerEndpoint, Error> {
        Ok(DockerEndpoint::resolve(self.host.as_deref(), |name| std::env::var(name).ok())?)
    }
}

pub async fn run(verb: &ImportCommand, invocation: &mut Invocation) -> Result<(), Error> {
    let ImportCommand::Docker(args) = verb;
    match &args.application {
        Some(name) if args.go || args.back => Box::pin(run_move(name, args, invocation)).await,
        _ => report::run(args, invocation).await,
    }
}

async fn run_move(
    name: &str,
    args: &ImportDockerArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let options = MigrationOptions {
        go: args.go,
        keep_old_data: args.keep_old_data,
        overwrite_changes: args.overwrite_changes,
        data_from: args.move_args.data_from.clone(),
        use_existing: args.move_args.use_existing.clone(),
        wait_timeout: args.move_args.wait_timeout,
        dir: args.dir.clone(),
        host: args.host.clone(),
    };
    let signal = async { Ok(SignalListener::listen()?.next().await.as_raw_value()) };
    procedure::run(name, &options, &mut CliFrontend { args, invocation }, signal).await
}
