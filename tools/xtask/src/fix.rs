//! `cargo xtask fix`: repairs the findings of `verify` that can be fixed automatically.

use anyhow::Result;

use crate::cargo;
use crate::phases::PhaseTimer;
use crate::verify;

pub fn run() -> Result<()> {
    let mut phases = PhaseTimer::new();
    phases.run("clippy", || {
        verify::require_subcommand("clippy", "clippy")?;
        let args = ["clippy", "--fix", "--workspace", "--all-targets", "--quiet"];
        // This command normally runs on uncommitted changes.
        cargo::run(cargo::cargo(args).args(["--allow-dirty", "--allow-staged"]))
    })?;
    // Formatting comes last, because clippy does not format its fixes.
    phases.run("format", || {
        verify::require_subcommand("fmt", "rustfmt")?;
        cargo::run(&mut cargo::cargo(["fmt", "--all"]))
    })?;
    println!("fix: {}; `git diff` shows what changed", phases.summary());
    Ok(())
}
