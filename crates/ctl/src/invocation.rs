//! The state that every command receives besides its own arguments, and helpers for running commands.

use std::path::PathBuf;
use std::time::Duration;

use cluster_client::contexts::Selection;
use cluster_client::{Client, Clock, Error};
use cluster_values::duration::duration;
use futures::future::LocalBoxFuture;

use crate::compat::CompatLevel;
use crate::output::Printer;

/// The shared state of one `clusterctl` run.
pub struct Invocation {
    pub printer: Printer,
    pub global: GlobalArgs,
    /// The cluster's time, as of the last response to any client of this run.
    pub clock: Clock,
}

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Context of the cluster to use [env: CLUSTERCTL_CONTEXT; default: the current one]
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "context_file")]
    pub context: Option<String>,

    /// Context file to use instead of a stored context [env: CLUSTERCTL_CONTEXT_FILE]
    #[arg(long, global = true, value_name = "PATH")]
    pub context_file: Option<PathBuf>,

    /// How long to look for a manager, and how long to wait for each response
    #[arg(long, global = true, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    pub timeout: Duration,

    /// Use the defaults of an earlier release, such as 0.3, for a script that was written for it
    #[arg(
        long,
        global = true,
        value_name = "RELEASE",
        env = "CLUSTERCTL_COMPAT",
        hide_env_values = true,
        default_value = "",
        hide_default_value = true,
        value_parser = CompatLevel::parse
    )]
    pub compat: CompatLevel,
}

impl Invocation {
    /// Opens a client for the cluster of the selected context.
    pub fn client(&self) -> Result<Client, Error> {
        Ok(Client::open(&self.global.context_selection(), self.global.timeout)?
            .with_clock(&self.clock))
    }
}

impl GlobalArgs {
    pub fn context_selection(&self) -> Selection {
        Selection { file: self.context_file.clone(), name: self.context.clone() }
    }
}

/// Runs `work` on this thread, and its connections on a separate runtime thread. This thread blocks while stdout is not
/// being read, as in a pager. The connections must stay responsive meanwhile, because managers drop a client that does
/// not respond for a few seconds.
pub fn block_on<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(|error| Error::refused("starting the runtime").cause(error.to_string()))?;
    // Boxing the future avoids compiling tokio's generic `block_on` once for each command.
    let result = runtime.block_on(Box::pin(work) as LocalBoxFuture<_>);
    // A DNS lookup may still be running; do not wait for it.
    runtime.shutdown_background();
    result
}

/// Runs `action` on every object, even after a failure. Each failure is reported, and the first one determines the exit
/// code.
pub async fn for_each<T>(
    invocation: &mut Invocation,
    objects: &[T],
    mut action: impl AsyncFnMut(&mut Invocation, &T) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut first_error: Option<Error> = None;
    let last_index = objects.len().saturating_sub(1);
    for (index, object) in objects.iter().enumerate() {
        if let Err(error) = action(invocation, object).await {
            match first_error {
                None if index == last_index => return Err(error),
                None => {
                    invocation.printer.error(&error);
                    first_error = Some(error);
                }
                Some(_) => invocation.printer.error(&error),
            }
        }
    }
    match first_error {
        None => Ok(()),
        Some(first_error) => Err(Error {
            message: format!("some of {} objects could not be processed", objects.len()),
            code: None,
            causes: Vec::new(),
            hint: None,
            exit: first_error.exit,
        }),
    }
}

#[cfg(test)]
mod tests;
