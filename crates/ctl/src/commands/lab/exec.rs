//! `lab exec NODE|client -- COMMAND…`

use std::os::unix::process::CommandExt;

use cluster_client::Error;

use super::{LabSelector, to_cli_error};
use crate::invocation::Invocation;

/// The exit code that shells use for a command that cannot be run.
const EXIT_CANNOT_RUN: i32 = 127;

#[derive(Debug, clap::Args)]
#[command(override_usage = "clusterctl lab exec [OPTIONS] NODE|client -- COMMAND [ARG]...")]
pub struct LabExecArgs {
    /// A node, or `client`
    #[arg(value_name = "NODE|client")]
    place: String,

    /// The command; clusterctl exits with its exit code
    #[arg(required = true, num_args = 1.., trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,

    #[command(flatten)]
    lab: LabSelector,
}

/// Replaces this process with the command, which inherits its streams and signals and determines the exit code.
pub fn run(args: &LabExecArgs, invocation: &mut Invocation) -> Result<i32, Error> {
    let lab = args.lab.open_with_fallback(invocation)?;
    let mut command =
        lab.command(&args.place, &args.command).map_err(|error| to_cli_error(&error))?;
    let error = command.exec();
    let program = args.command.first().map(String::as_str).unwrap_or_default();
    let failure = Error::refused(format!("running {program} on {}", args.place));
    invocation.printer.error(&failure.cause(error.to_string()));
    Ok(EXIT_CANNOT_RUN)
}
