//! Command-line options and helpers shared by the `init` and `join` commands of both daemons.

use std::io::Write as _;
use std::time::Duration;

use clap::Args;
use cluster_daemon::settings;

use crate::preflight::{self, PreflightFinding};

#[derive(Debug, thiserror::Error)]
pub enum SetupCommandError {
    #[error("`{command}` changes the system: run it as root (`sudo {command} …`)")]
    NotRoot { command: &'static str },
    #[error("starting the async runtime")]
    Runtime(#[source] std::io::Error),
    #[error(transparent)]
    Preflight(#[from] preflight::PreflightError),
}

/// Enrollment options that are common to managers and workers.
#[derive(Clone, Debug, Args)]
pub struct EnrollArgs {
    /// How long to wait for the daemon to be ready, such as 2m; a number alone is in seconds
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = settings::parse_duration_or_seconds)]
    pub wait: Duration,

    /// Continue even if this preflight check fails; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub ignore_preflight: Vec<String>,
}

impl EnrollArgs {
    /// Runs the preflight checks and prints any problems. The host is not modified.
    pub fn run_preflight(
        &self,
        checks: impl Future<Output = Vec<PreflightFinding>>,
    ) -> Result<(), SetupCommandError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(SetupCommandError::Runtime)?;
        let result = runtime.block_on(preflight::enforce_checks(
            checks,
            &self.ignore_preflight,
            &mut print_stderr,
        ));
        // Do not wait for a DNS lookup that may still be running.
        runtime.shutdown_background();
        Ok(result?)
    }
}

pub fn require_root(command: &'static str) -> Result<(), SetupCommandError> {
    if nix::unistd::geteuid().is_root() {
        Ok(())
    } else {
        Err(SetupCommandError::NotRoot { command })
    }
}

/// Prints a progress message to stderr. Write errors are ignored, because they cannot be reported anywhere.
pub fn print_stderr(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}
