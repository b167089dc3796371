//! Checks third-party crates against `deny.toml`: licences, duplicate versions, one TLS stack, sources, and security
//! advisories.
//!
//! cargo-deny comes from conda-forge. The advisory database comes from GitHub, which machines that run the tests may not
//! reach. So advisories are checked only by [`check_with_advisories`], and the other commands say that they skip them.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::cargo;
use crate::setup::conda;

/// What a command prints if it leaves out the advisories.
pub const ADVISORIES_SKIPPED: &str = "not checked: security advisories, because their database \
    needs the internet; run `cargo xtask dependencies --advisories`";

const POLICY: &[&str] =
    &["--locked", "check", "--hide-inclusion-graph", "bans", "licenses", "sources"];
const FETCH: &[&str] = &["fetch", "db"];
/// With `--frozen`, cargo-deny refuses a database that is missing or older than `deny.toml` allows.
const ADVISORIES: &[&str] = &["--frozen", "check", "--hide-inclusion-graph", "advisories"];

/// Checks everything except the advisories. With `strictly`, it fails if cargo-deny cannot be installed.
pub fn check(strictly: bool) -> Result<()> {
    match conda::cargo_deny() {
        Ok(program) => deny(&program, POLICY)?,
        Err(error) if strictly => return Err(error.context("installing cargo-deny")),
        Err(error) => eprintln!("    skipped: cargo-deny cannot be installed here ({error:#})"),
    }
    eprintln!("    {ADVISORIES_SKIPPED}");
    Ok(())
}

/// Checks everything, and fails unless it can fetch the advisory database.
pub fn check_with_advisories() -> Result<()> {
    let program = conda::cargo_deny().context("installing cargo-deny")?;
    run_all_checks(|arguments| deny(&program, arguments))
}

fn run_all_checks(mut deny: impl FnMut(&[&str]) -> Result<()>) -> Result<()> {
    // This also downloads the crates, which `--frozen` cannot do.
    deny(POLICY)?;
    deny(FETCH).context("fetching the advisory database")?;
    deny(ADVISORIES)
}

fn deny(program: &Path, arguments: &[&str]) -> Result<()> {
    let root = cargo::metadata()?.workspace_root;
    cargo::run(Command::new(program).args(arguments).current_dir(root))
}

#[cfg(test)]
mod tests {
    use anyhow::ensure;

    use super::*;

    #[test]
    fn the_check_fails_without_the_database_and_for_an_advisory() {
        for failing in [FETCH, ADVISORIES] {
            let result = run_all_checks(|arguments| {
                ensure!(arguments != failing, "cargo-deny failed");
                Ok(())
            });
            assert!(result.is_err(), "{failing:?}");
        }
    }

    #[test]
    fn a_hosted_workflow_checks_the_advisories() {
        let workflow = include_str!("../../../../.github/workflows/advisories.yml");
        assert!(workflow.contains("run: cargo xtask dependencies --advisories\n"));
    }
}
