//! `clusterctl`: the command line of a cluster, for people and scripts.
//!
//! *Flow.* Arguments become a request: `cluster_values` and `flags` parse single flags, and
//! `commands/<noun>/<verb>` builds the request. [`cluster_client`] sends it to a manager and shapes the response into
//! views, which `output` prints. Data goes to stdout, messages to stderr.
//!
//! What never lives here: rules of the cluster. A spec is checked here too, so that errors can name the flag, but with
//! the model's rules, and the managers check it again. `clusterctl lab` is a shell over `cluster-lab`.

mod cli;
mod commands;
pub mod completion;
mod consent;
mod docker_config;
mod docker_words;
mod filter;
mod flags;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod invocation;
mod local_time;
mod machines;
mod output;
mod progress;
mod signals;
mod template;
#[cfg(test)]
mod testing;
mod text;

use std::ffi::OsString;
use std::process::ExitCode;

use cluster_client::Clock;

pub use crate::cli::Cli;
use crate::invocation::Invocation;
use crate::output::Printer;

/// The whole program.
pub fn main() -> ExitCode {
    if let Some(code) = hidden_lab_command() {
        return code_of(code);
    }
    if let Some(code) = commands::import::helper::hidden_main() {
        return code_of(code);
    }
    completion::complete_if_asked();
    let args: Vec<OsString> = std::env::args_os().collect();
    let cli = match Cli::parse_words(args) {
        Ok(cli) => cli,
        // Prints itself; help and version count as success, the rest as wrong usage.
        Err(error) => error.exit(),
    };
    code_of(run(cli, Printer::for_process()))
}

/// Runs one command to its end; the exit code.
pub(crate) fn run(cli: Cli, printer: Printer) -> i32 {
    let mut invocation = Invocation { printer, global: cli.global, clock: Clock::default() };
    match commands::run(&cli.command, &mut invocation) {
        Ok(code) => code,
        Err(error) => {
            invocation.printer.error(&error);
            error.exit.code()
        }
    }
}

/// The lab starts this program as its nodes' first process and the like. It wants to be alone in
/// the process: no runtime, no thread before it.
fn hidden_lab_command() -> Option<i32> {
    let args: Vec<String> = std::env::args().skip(1).take(2).collect();
    match args.as_slice() {
        [noun, name] if noun == "lab" && name.starts_with("__") => {
            let rest: Vec<String> = std::env::args().skip(3).collect();
            cluster_lab::hidden_main(name, &rest)
        }
        _ => None,
    }
}

fn code_of(code: i32) -> ExitCode {
    ExitCode::from(u8::try_from(code & 0xff).unwrap_or(1))
}
