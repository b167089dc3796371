//! What `init` and `join` of both daemons have in common on the command line.

use std::io::Write as _;
use std::time::Duration;

use clap::Args;
use cluster_daemon::settings;

use crate::preflight::{self, Finding};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("`{command}` changes the system: run it as root (`sudo {command} …`)")]
    NotRoot { command: &'static str },
    #[error("starting the async runtime")]
    Runtime(#[source] std::io::Error),
    #[error(transparent)]
    Refused(#[from] preflight::Refused),
}

/// How this machine is made a member, whatever it becomes.
#[derive(Clone, Debug, Args)]
pub struct Enlisting {
    /// How long to wait until it is ready, such as 2m; a number alone is in seconds
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = settings::duration_or_seconds)]
    pub wait: Duration,

    /// Go on although this check of the machine fails; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub ignore_preflight: Vec<String>,
}

impl Enlisting {
    /// Checks the machine and tells what is not well; nothing is changed.
    pub fn check(&self, examination: impl Future<Output = Vec<Finding>>) -> Result<(), Error> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(Error::Runtime)?;
        let passed =
            runtime.block_on(preflight::gate(examination, &self.ignore_preflight, &mut say));
        // Looking up a name may still be under way; nobody waits for it any more.
        runtime.shutdown_background();
        Ok(passed?)
    }
}

pub fn require_root(command: &'static str) -> Result<(), Error> {
    match nix::unistd::geteuid().is_root() {
        true => Ok(()),
        false => Err(Error::NotRoot { command }),
    }
}

/// Talk goes to stderr; if that is closed there is nobody to tell.
pub fn say(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}
