//! `clusterctl`: the cluster's command-line client, for interactive use and scripts.
//!
//! *Flow.* Arguments become a request: `cluster_values` and `flags` parse individual flags, and
//! `commands/<noun>/<verb>` builds the request. [`cluster_client`] sends it to a manager and converts the response into
//! views, which `output` prints. Data goes to stdout, messages to stderr.
//!
//! The cluster's rules do not belong in this crate. The CLI validates specs early, so that errors can name the flag,
//! but it uses the rules of `cluster_model`, and the managers validate the specs again. `clusterctl lab` is a thin
//! wrapper around `cluster-lab`.

// Some helpers are used only by the commands that need Linux.
#![cfg_attr(not(target_os = "linux"), allow(dead_code, unused_imports))]

mod checksum;
mod cli;
mod commands;
mod compat;
pub mod completion;
mod confirmation;
mod docker_config;
mod docker_hints;
mod filter;
mod flags;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod hosts;
mod invocation;
mod local_time;
mod maintenance;
mod output;
mod progress;
mod provision;
mod signals;
mod template;
#[cfg(test)]
mod testing;
mod text;

use std::ffi::OsString;
use std::process::ExitCode;

use cluster_client::Clock;

pub use crate::cli::Cli;
use crate::compat::Release;
use crate::invocation::Invocation;
use crate::output::Printer;

/// The entry point of the `clusterctl` binary.
pub fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    if let Some(code) = run_hidden_lab_command().or_else(commands::import::helper::run_if_helper) {
        return to_exit_code(code);
    }
    completion::complete_if_requested();
    let args: Vec<OsString> = std::env::args_os().collect();
    let cli = match Cli::parse_args(args) {
        Ok(cli) => cli,
        // Clap prints the error. Help and version exit with success, everything else with a usage error.
        Err(error) => error.exit(),
    };
    to_exit_code(run(cli, Printer::for_process()))
}

/// Runs one command to completion and returns its exit code.
pub(crate) fn run(cli: Cli, printer: Printer) -> i32 {
    let printer = printer.with_ids_on_terminal(cli.global.compat.expects(Release::V0_3));
    let mut invocation = Invocation { printer, global: cli.global, clock: Clock::default() };
    match commands::run(&cli.command, &mut invocation) {
        Ok(code) => code,
        Err(error) => {
            invocation.printer.error(&error);
            error.exit.code()
        }
    }
}

/// Runs a hidden `lab __…` command, if the arguments name one. The lab (a cluster on one machine) re-executes this
/// binary for helpers such as a node's init process. These helpers must be single-threaded, so no runtime or thread may
/// be started first.
#[cfg(target_os = "linux")]
fn run_hidden_lab_command() -> Option<i32> {
    let args: Vec<String> = std::env::args().skip(1).take(2).collect();
    match args.as_slice() {
        [noun, name] if noun == "lab" && name.starts_with("__") => {
            let rest: Vec<String> = std::env::args().skip(3).collect();
            cluster_lab::run_hidden_command(name, &rest)
        }
        _ => None,
    }
}

fn to_exit_code(code: i32) -> ExitCode {
    ExitCode::from(u8::try_from(code & 0xff).unwrap_or(1))
}
