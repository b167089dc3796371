//! `exec [-it] [--toolbox IMAGE] TASK|SERVICE[.SLOT] [--] COMMAND…`: runs a program in a running task, attached to the
//! local standard streams. A *toolbox* is a debug container that runs another image and shares the task's processes and
//! network.

pub mod streams;
pub mod terminal;

use std::io::IsTerminal as _;
use std::path::PathBuf;

use cluster_client::Error;
use cluster_pb::control::v1::{ExecStart, TerminalSize, Toolbox};

use self::streams::ExecStreams;
use crate::commands::service::warnings;
use crate::commands::stack::project::qualify_service;
use crate::flags;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "clusterctl exec [OPTIONS] TASK|SERVICE[.SLOT] [--] COMMAND [ARG]...",
    after_help = "The program has the task's user, capabilities, limits, mounts and environment. \
                  It ends with this command, and so do its background processes. clusterctl exits \
                  with the program's exit code; 126: it cannot be executed, 127: it was not \
                  found.\n\n\
                  For an image without a shell: `clusterctl exec -it --toolbox busybox web sh`. \
                  The program then runs as root, with the task's processes and network; the \
                  task's files are below /proc/1/root."
)]
pub struct ExecArgs {
    /// A task (web.2, or at least the first six characters of its id), or a service, which stands
    /// for its first running task
    #[arg(value_name = "TASK|SERVICE[.SLOT]")]
    target: String,

    /// The program and its arguments
    #[arg(required = true, num_args = 1.., trailing_var_arg = true)]
    command: Vec<String>,

    /// Pass standard input to the program
    #[arg(long, short)]
    interactive: bool,

    /// Run the program in a terminal; with --interactive, connect yours to it
    #[arg(long, short)]
    tty: bool,

    /// Set an environment variable; KEY alone takes the value from your environment
    #[arg(long, short, value_name = "KEY=VALUE")]
    env: Vec<String>,

    /// File with environment variables, one per line
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,

    /// User to run as: NAME|UID[:GROUP|GID]
    #[arg(long, short, value_name = "USER")]
    user: Option<String>,

    /// Working directory in the container
    #[arg(long, short, value_name = "DIR")]
    workdir: Option<String>,

    /// Run the program from this image instead, beside the task
    #[arg(long, value_name = "IMAGE")]
    toolbox: Option<String>,
}

pub async fn run(args: &ExecArgs, invocation: &mut Invocation) -> Result<i32, Error> {
    let mut warnings = Vec::new();
    let mut start = build_start_request(args, &mut warnings)?;
    start.target = qualify_service(&start.target, invocation).await;
    warnings::print_warnings(invocation, &warnings);
    run_attached(start, invocation).await
}

/// Runs a program with the streams and signals of this process, and returns its exit code.
pub async fn run_attached(start: ExecStart, invocation: &mut Invocation) -> Result<i32, Error> {
    let streams = ExecStreams::from_stdio(start.input, start.terminal.is_some());
    let mut client = invocation.client()?;
    let (requests, responses) = client.exec(start).await?;
    let exit = streams.attach(requests, responses).await;
    let exit = client.or_refusal(exit).await?;
    let error = (!exit.reason.is_empty()).then(|| Error::refused(exit.reason));
    match (exit.exit_code, error) {
        (Some(code), error) => {
            if let Some(error) = error {
                invocation.printer.error(&error);
            }
            Ok(i32::try_from(code).unwrap_or(1))
        }
        (None, error) => Err(error.unwrap_or_else(|| Error::refused("its exit code is unknown"))),
    }
}

/// Returns the terminal size to request, or `None` without `--tty`.
pub fn requested_terminal(interactive: bool, tty: bool) -> Result<Option<TerminalSize>, Error> {
    if tty && interactive && !std::io::stdin().is_terminal() {
        return Err(Error::usage("standard input is not a terminal")
            .hint("leave --tty out: input and output are then passed on unchanged"));
    }
    Ok(tty.then(terminal::size))
}

fn build_start_request(args: &ExecArgs, warnings: &mut Vec<String>) -> Result<ExecStart, Error> {
    let terminal = requested_terminal(args.interactive, args.tty)?;
    let local_var = |key: &str| std::env::var(key).ok();
    // `--env` entries are appended after the files' entries, so they take precedence.
    let mut env = flags::build_environment(&args.env_file, &[], local_var, warnings)?;
    for entry in &args.env {
        match entry.split_once('=') {
            Some(("", _)) => {
                return Err(Error::usage(format!("--env {entry}: the variable has no name")));
            }
            Some(_) => env.push(entry.clone()),
            // As in Docker, a variable that is not set locally is not set in the container.
            None => env.extend(local_var(entry).map(|value| format!("{entry}={value}"))),
        }
    }
    let (command, toolbox) = match args.toolbox.clone() {
        Some(image) => (Vec::new(), Some(Toolbox { image, args: args.command.clone() })),
        None => (args.command.clone(), None),
    };
    Ok(ExecStart {
        target: args.target.clone(),
        args: command,
        toolbox,
        env,
        user: args.user.clone().unwrap_or_default(),
        workdir: args.workdir.clone().unwrap_or_default(),
        input: args.interactive,
        terminal,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests;
