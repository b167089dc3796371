//! Parsing of the command line. Nouns and verbs are in [`crate::commands`], the options of all commands in
//! [`crate::invocation`].

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory as _, Parser};
use cluster_input::quote::shortened;

use crate::commands::Command;
use crate::docker_words;
use crate::invocation::Global;

/// Characters of a refused value that are shown.
const VALUE_SHOWN: usize = 120;

/// Run and manage services on a cluster.
#[derive(Debug, Parser)]
#[command(
    name = "clusterctl",
    version,
    disable_help_subcommand = true,
    after_help = "Exit codes: 0 ok, 1 refused, not found or not converged, 2 wrong usage, 3 no \
                  manager reachable or no leader, 4 timed out, 5 doctor: a worker would be \
                  degraded."
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses a command line, also one in Docker's words.
    pub fn parse_words(
        words: impl IntoIterator<Item = impl Into<OsString> + Clone>,
    ) -> Result<Self, clap::Error> {
        let words: Vec<OsString> = words.into_iter().map(Into::into).collect();
        let mut error = match Self::try_parse_from(&words) {
            Ok(cli) => return Ok(cli),
            Err(error) => error,
        };
        let text = |word: OsString| word.into_string().ok();
        if let Some(mut line) = words.into_iter().map(text).collect::<Option<Vec<String>>>() {
            let root = Self::command();
            for _ in 0..docker_words::TRANSLATIONS_MAX {
                let Some(ours) = docker_words::ours(&root, &line, &error) else { break };
                line = ours;
                error = match Self::try_parse_from(&line) {
                    Ok(cli) => return Ok(cli),
                    Err(error) => error,
                };
            }
            docker_words::advise(&root, &line, &mut error);
        }
        Err(tidied(error))
    }
}

/// Removes noise from an error: most of a very long value, and lists of flags that were not given.
fn tidied(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidValue, ContextKind::InvalidArg] {
        if let Some(ContextValue::String(text)) = error.get(kind)
            && text.chars().count() > VALUE_SHOWN
        {
            let text = shortened(text, VALUE_SHOWN);
            error.insert(kind, ContextValue::String(text));
        }
    }
    let steers = matches!(
        error.get(ContextKind::InvalidArg),
        Some(ContextValue::String(flag)) if flag == "--pause" || flag == "--resume"
    );
    if let Some(ContextValue::Strings(_)) = error.get(ContextKind::PriorArg)
        && steers
    {
        let others = "flags that change the service".to_owned();
        error.insert(ContextKind::PriorArg, ContextValue::String(others));
    }
    error
}

#[cfg(test)]
mod tests;
