//! `lab chaos`: finds the lab and hands over to `cluster-chaos`, which stays away from the machines of
//! those who only operate a cluster.

use std::env;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_client::Error;

use super::Which;
use crate::invocation::Invocation;

const PROGRAM: &str = "cluster-chaos";
const MINUTES_MAX: f64 = 24.0 * 60.0;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// How long to inject faults; setup and checks take extra time
    #[arg(long, value_name = "M", default_value = "5", value_parser = minutes)]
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
    which: Which,
}

fn minutes(text: &str) -> Result<f64, String> {
    let minutes: Option<f64> = text.parse().ok();
    let minutes = minutes.filter(|minutes| *minutes > 0.0 && *minutes <= MINUTES_MAX);
    minutes
        .ok_or_else(|| format!("`{text}` is not a number of minutes; write for example 5 or 0.5"))
}

pub fn run(args: &Args, invocation: &mut Invocation) -> Result<i32, Error> {
    let lab = args.which.open(invocation)?;
    let own = env::current_exe().unwrap_or_default();
    let mut command = command(args, lab.name(), &program(&own, env::var_os("PATH").as_deref()));
    // It takes this process's place, so that signals and exit codes are its own.
    let error = command.exec();
    let failed = Error::refused(format!("starting {}", command.get_program().display()));
    Err(match error.kind() {
        ErrorKind::NotFound => failed.hint(
            "it comes with the package clusterctl; from the sources: `cargo build --release -p cluster-chaos`, \
             then put it beside clusterctl",
        ),
        _ => failed,
    }
    .cause(error.to_string()))
}

/// Beside this program, else where the package has it, else wherever the shell would find it.
fn program(own: &Path, path: Option<&OsStr>) -> PathBuf {
    let folders = env::split_paths(path.unwrap_or_default());
    let own = own.parent().map(Path::to_owned);
    let known = own.into_iter().chain([PathBuf::from("/usr/lib/clusterctl")]).chain(folders);
    let mut programs = known.map(|folder| folder.join(PROGRAM));
    programs.find(|program| program.is_file()).unwrap_or_else(|| PROGRAM.into())
}

fn command(args: &Args, lab: &str, program: &Path) -> Command {
    let mut command = Command::new(program);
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
    fn minutes_may_be_broken() {
        assert_eq!(minutes("5"), Ok(5.0));
        assert_eq!(minutes("0.5"), Ok(0.5));
        for text in ["", "0", "-1", "x", "NaN", "inf", "1e9"] {
            assert!(minutes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_program_beside_this_one_comes_first() {
        let (own, path) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let found = || program(&own.path().join("clusterctl"), Some(path.path().as_os_str()));
        std::fs::write(path.path().join(PROGRAM), "").unwrap();
        if !Path::new("/usr/lib/clusterctl").exists() {
            assert_eq!(found(), path.path().join(PROGRAM));
        }
        std::fs::write(own.path().join(PROGRAM), "").unwrap();
        assert_eq!(found(), own.path().join(PROGRAM));
    }
}
