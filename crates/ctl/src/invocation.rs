//! What every command gets beside its own arguments, and how commands are run.

use std::path::PathBuf;
use std::time::Duration;

use cluster_client::contexts::Selection;
use cluster_client::{Client, Clock, Error};
use cluster_values::duration::duration;
use futures::future::LocalBoxFuture;

use crate::output::Printer;

/// One run of the program.
pub struct Invocation {
    pub printer: Printer,
    pub global: Global,
    /// The cluster's time, as of the last response to any client of this run.
    pub clock: Clock,
}

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Context of the cluster to use [env: CLUSTERCTL_CONTEXT; default: the current one]
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "context_file")]
    pub context: Option<String>,

    /// Context file to use instead of a stored context [env: CLUSTERCTL_CONTEXT_FILE]
    #[arg(long, global = true, value_name = "PATH")]
    pub context_file: Option<PathBuf>,

    /// How long to look for a manager, and how long to wait for each response
    #[arg(long, global = true, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    pub timeout: Duration,
}

impl Invocation {
    /// A client of the cluster that the command is about.
    pub fn client(&self) -> Result<Client, Error> {
        Ok(Client::open(&self.global.selection(), self.global.timeout)?.with_clock(&self.clock))
    }
}

impl Global {
    pub fn selection(&self) -> Selection {
        Selection { file: self.context_file.clone(), name: self.context.clone() }
    }
}

/// Runs `work` on this thread, and its connections on another: this one blocks for as long as nobody reads its
/// output, and managers drop a client that does not respond for some seconds.
pub fn wait<T>(work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .map_err(|error| Error::refused("starting the runtime").cause(error.to_string()))?;
    // The box keeps tokio's code from being compiled once for each command.
    let done = runtime.block_on(Box::pin(work) as LocalBoxFuture<_>);
    // Looking up a name may still be under way; nobody waits for it any more.
    runtime.shutdown_background();
    done
}

/// Acts on each of several objects: all are tried, each failure is reported, and the first decides the exit code.
pub async fn for_each<T>(
    invocation: &mut Invocation,
    objects: &[T],
    mut act: impl AsyncFnMut(&mut Invocation, &T) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut first: Option<Error> = None;
    let last = objects.len().saturating_sub(1);
    for (place, object) in objects.iter().enumerate() {
        if let Err(error) = act(invocation, object).await {
            match first {
                None if place == last => return Err(error),
                None => {
                    invocation.printer.error(&error);
                    first = Some(error);
                }
                Some(_) => invocation.printer.error(&error),
            }
        }
    }
    match first {
        None => Ok(()),
        Some(first) => Err(Error {
            message: format!("some of {} objects could not be processed", objects.len()),
            code: None,
            causes: Vec::new(),
            hint: None,
            exit: first.exit,
        }),
    }
}

#[cfg(test)]
mod tests;
