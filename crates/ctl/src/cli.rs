//! Command-line parsing. The subcommands are defined in [`crate::commands`], and the global options in
//! [`crate::invocation`].

mod help;

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory as _, Parser};
use cluster_input::quote::truncate_with_ellipsis;

use crate::commands::Command;
use crate::docker_hints;
use crate::invocation::GlobalArgs;

/// Maximum number of characters of an invalid value that an error message shows.
const MAX_VALUE_CHARS: usize = 120;

/// Run and manage services on a cluster.
#[derive(Debug, Parser)]
#[command(
    name = "clusterctl",
    version,
    disable_help_subcommand = true,
    help_template = help::template(),
    after_help = "Exit codes: 0 ok, 1 refused, not found or not converged, 2 wrong usage, 3 no \
                  manager reachable or no leader, 4 timed out, 5 doctor: a worker would be \
                  degraded."
)]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses a command line. If that fails, translates Docker's commands and flags to their clusterctl equivalents and
    /// parses it again.
    pub fn parse_args(
        args: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<Self, clap::Error> {
        let args: Vec<OsString> = args.into_iter().map(Into::into).collect();
        let mut error = match Self::try_parse_from(&args) {
            Ok(cli) => return Ok(cli),
            Err(error) => error,
        };
        let to_utf8 = |word: OsString| word.into_string().ok();
        if let Some(mut line) = args.into_iter().map(to_utf8).collect::<Option<Vec<String>>>() {
            let root = Self::command();
            for _ in 0..docker_hints::TRANSLATIONS_MAX {
                let Some(translated) = docker_hints::translate(&root, &line, &error) else { break };
                line = translated;
                error = match Self::try_parse_from(&line) {
                    Ok(cli) => return Ok(cli),
                    Err(error) => error,
                };
            }
            docker_hints::add_hint(&root, &line, &mut error);
        }
        Err(simplify_error(error))
    }
}

/// Shortens a parse error: truncates a very long value, and replaces the list of all flags that conflict with `--pause`
/// or `--resume` by a summary.
fn simplify_error(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg] {
        if let Some(ContextValue::String(text)) = error.get(kind)
            && text.chars().count() > MAX_VALUE_CHARS
        {
            let text = truncate_with_ellipsis(text, MAX_VALUE_CHARS);
            error.insert(kind, ContextValue::String(text));
        }
    }
    let is_pause_or_resume = matches!(
        error.get(ContextKind::InvalidArg),
        Some(ContextValue::String(flag)) if flag == "--pause" || flag == "--resume"
    );
    if let Some(ContextValue::Strings(_)) = error.get(ContextKind::PriorArg)
        && is_pause_or_resume
    {
        let summary = "flags that change the service".to_owned();
        error.insert(ContextKind::PriorArg, ContextValue::String(summary));
    }
    error
}

#[cfg(test)]
mod tests;
