//! `cargo xtask verify`: runs all checks that do not need to run the product.

pub mod dependencies;
pub mod lints;

use std::process::{Command, Stdio};

use anyhow::{Result, bail};

use crate::cargo;
use crate::phases::PhaseTimer;
use crate::tidy;

pub fn run() -> Result<()> {
    let mut phases = PhaseTimer::new();
    phases.run("format", check_format)?;
    phases.run("tidy", tidy::run)?;
    phases.run("dependencies", || dependencies::check(false))?;
    phases.run("clippy", run_clippy)?;
    println!("verify: all is well; {}", phases.summary());
    Ok(())
}

/// Fails when a file is not formatted.
pub fn check_format() -> Result<()> {
    require_subcommand("fmt", "rustfmt")?;
    cargo::run(&mut cargo::cargo(["fmt", "--all", "--check"]))
}

fn run_clippy() -> Result<()> {
    require_subcommand("clippy", "clippy")?;
    cargo::run(&mut cargo::cargo([
        "clippy",
        "--workspace",
        "--all-targets",
        "--quiet",
        "--",
        "-D",
        "warnings",
    ]))
}

/// Returns whether the toolchain has this cargo subcommand.
pub fn has_subcommand(subcommand: &str) -> bool {
    let mut command: Command = cargo::cargo([subcommand, "--version"]);
    command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

/// Fails with installation instructions if the cargo subcommand is missing.
pub fn require_subcommand(subcommand: &str, component: &str) -> Result<()> {
    if !has_subcommand(subcommand) {
        bail!("cargo {subcommand} is not installed: `rustup component add {component}`");
    }
    Ok(())
}
