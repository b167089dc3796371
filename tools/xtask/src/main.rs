//! `cargo xtask <command>`: everything a person or CI does with this repository beyond
//! `cargo build`. It needs nothing but cargo; what a command needs besides, it installs (`test`)
//! or names.

mod bench;
mod cargo;
mod chaos;
mod cluster;
mod deb;
mod demo;
mod fix;
mod fuzz;
mod image;
mod images;
mod interrupt;
mod lint;
mod phases;
mod setup;
mod sim;
mod test;
mod tidy;
mod verify;
mod vm_lab;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Build, show, check and measure this repository")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Build everything, start a cluster on this machine and watch it repair itself.
    Demo(demo::Args),
    /// Set up missing tools, then run the default tests or the named suites.
    Test(test::Args),
    /// The part of `vm-lab cargo-test` that runs inside the machine.
    #[command(hide = true)]
    TestPrebuilt { plan: std::path::PathBuf },
    /// Check format, lints, layers, dependencies and house rules; changes nothing.
    Verify,
    /// Format the code and apply clippy's fixes.
    Fix,
    /// Build everything, start a cluster and break it at random under load; judge what it does.
    Chaos(chaos::Args),
    /// Measure the promises of the design, beside Docker Swarm where it is installed.
    Bench(bench::Args),
    /// Search every parser of outside input for inputs that break it, for a bounded time.
    Fuzz(fuzz::Args),
    /// Simulate whole clusters under faults; a seed decides and replays a run.
    Sim(sim::Args),
    /// Write the demo web server to images/web.tar of the target folder.
    Image,
    /// Make images like the official ones of nginx, PostgreSQL, Node and others, for tests and demo.
    Images(images::Args),
    /// Build Debian packages of managers, workers and clusterctl, and check them.
    Deb(deb::Args),
    /// Check the licences, versions and sources of dependencies against deny.toml.
    Dependencies {
        /// Also fetch the database of security advisories from GitHub and check it; fails if that is not possible.
        #[arg(long)]
        advisories: bool,
    },
    /// Check shell scripts and systemd units.
    Lint,
    /// A cluster on virtual machines of this computer: up, test, down.
    VmLab(vm_lab::Args),
    /// Check layers and house rules alone.
    Tidy,
}

fn main() -> ExitCode {
    if let Some(error) = verify::lints::compile() {
        eprintln!("error: starting a compiler: {error}");
        return ExitCode::FAILURE;
    }
    let outcome = match Cli::parse().command {
        Command::Demo(args) => demo::run(&args),
        Command::Test(args) => test::run(&args),
        Command::TestPrebuilt { plan } => test::run_prebuilt(&plan),
        Command::Chaos(args) => chaos::run(&args),
        Command::Verify => verify::run(),
        Command::Fix => fix::run(),
        Command::Bench(args) => bench::run(&args),
        Command::Fuzz(args) => fuzz::run(&args),
        Command::Sim(args) => sim::run(&args),
        Command::Image => image::run(),
        Command::Images(args) => images::run(&args),
        Command::Deb(args) => deb::run(&args),
        Command::Dependencies { advisories: true } => {
            verify::dependencies::check_with_advisories(true)
        }
        Command::Dependencies { advisories: false } => verify::dependencies::check(true),
        Command::Lint => lint::run(),
        Command::VmLab(args) => vm_lab::run(&args),
        Command::Tidy => tidy::run(),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
