//! `lab chaos`: selects the lab and executes `cluster-chaos`. That is a separate binary, so that hosts that only
//! operate a cluster do not need it.
//!
//! A *lab* is a test cluster on this host.

use std::env;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_client::Error;

use super::LabSelector;
use crate::invocation::Invocation;

const CHAOS_BINARY: &str = "cluster-chaos";
const MAX_MINUTES: f64 = 24.0 * 60.0;

#[derive(Debug, clap::Args)]
pub struct LabChaosArgs {
    /// How long to inject faults; setup and checks take extra time
    #[arg(long, value_name = "M", default_value = "5", value_parser = parse_minutes)]
    minutes: f64,

    /// The same seed repeats the same faults on the same nodes at the same times (default: random)
    #[arg(long, value_name = "N")]
    seed: Option<u64>,

    /// Faults to inject: workers, managers, leader, shims, containers, hosts, pauses, hangs, cuts,
    /// links, disks, files, blackout (default: all)
    #[arg(long, value_name = "LIST")]
    kill: Option<String>,

    /// An image of the example web server that every worker has (`lab load-image`)
    #[arg(long, default_value = "web:1")]
    image: String,

    #[command(flatten)]
    lab: LabSelector,
}

fn parse_minutes(text: &str) -> Result<f64, String> {
    let minutes: Option<f64> = text.parse().ok();
    let minutes = minutes.filter(|minutes| *minutes > 0.0 && *minutes <= MAX_MINUTES);
    minutes
        .ok_or_else(|| format!("`{text}` is not a number of minutes; write for example 5 or 0.5"))
}

pub fn run(args: &LabChaosArgs, invocation: &mut Invocation) -> Result<i32, Error> {
    let lab = args.lab.open(invocation)?;
    let exe = env::current_exe().unwrap_or_default();
    let mut command =
        build_command(args, lab.name(), &find_binary(&exe, env::var_os("PATH").as_deref()));
    // `exec` replaces this process, so `cluster-chaos` receives the signals and determines the exit code.
    let error = command.exec();
    let failure = Error::refused(format!("starting {}", command.get_program().display()));
    Err(match error.kind() {
        ErrorKind::NotFound => failure.hint(
            "it comes with the package clusterctl; from the sources: `cargo build --release -p cluster-chaos`, \
             then put it beside clusterctl",
        ),
        _ => failure,
    }
    .cause(error.to_string()))
}

/// Searches for `cluster-chaos` next to this executable, then in the package's directory, then in `PATH`.
fn find_binary(exe: &Path, path_var: Option<&OsStr>) -> PathBuf {
    let path_dirs = env::split_paths(path_var.unwrap_or_default());
    let exe_dir = exe.parent().map(Path::to_owned);
    let dirs = exe_dir.into_iter().chain([PathBuf::from("/usr/lib/clusterctl")]).chain(path_dirs);
    let mut candidates = dirs.map(|dir| dir.join(CHAOS_BINARY));
    candidates.find(|binary| binary.is_file()).unwrap_or_else(|| CHAOS_BINARY.into())
}

fn build_command(args: &LabChaosArgs, lab: &str, binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command.args(["--name", lab, "--image", &args.image]);
    command.args(["--minutes", &args.minutes.to_string()]);
    if let Some(seed) = args.seed {
        command.args(["--seed", &seed.to_string()]);
    }
    if let Some(kill) = &args.kill {
        command.args(["--kill", kill]);
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minutes_may_be_fractional() {
        assert_eq!(parse_minutes("5"), Ok(5.0));
        assert_eq!(parse_minutes("0.5"), Ok(0.5));
        for text in ["", "0", "-1", "x", "NaN", "inf", "1e9"] {
            assert!(parse_minutes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn binary_next_to_clusterctl_is_preferred() {
        let (exe_dir, path_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let find =
            || find_binary(&exe_dir.path().join("clusterctl"), Some(path_dir.path().as_os_str()));
        std::fs::write(path_dir.path().join(CHAOS_BINARY), "").unwrap();
        if !Path::new("/usr/lib/clusterctl").exists() {
            assert_eq!(find(), path_dir.path().join(CHAOS_BINARY));
        }
        std::fs::write(exe_dir.path().join(CHAOS_BINARY), "").unwrap();
        assert_eq!(find(), exe_dir.path().join(CHAOS_BINARY));
    }
}
