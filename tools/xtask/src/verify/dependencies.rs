//! Checks third-party crates against `deny.toml`: licences, duplicate versions, one TLS stack, sources, and security
//! advisories.
//!
//! cargo-deny comes from conda-forge. The advisory database comes from GitHub, which machines that run the tests may not
//! reach. So advisories are checked only by [`check_with_advisories`], and the other commands print a notice instead.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::cargo;
use crate::setup::conda;

/// The notice of a command that does not check the advisories.
pub const ADVISORIES_SKIPPED: &str = "not checked: security advisories, because their database \
    needs the internet; run `cargo xtask dependencies --advisories`";

const POLICY_ARGS: &[&str] =
    &["--locked", "check", "--hide-inclusion-graph", "bans", "licenses", "sources"];
const FETCH_ARGS: &[&str] = &["fetch", "db"];
/// With `--frozen`, cargo-deny refuses a database that is missing or older than `deny.toml` allows.
const ADVISORY_ARGS: &[&str] = &["--frozen", "check", "--hide-inclusion-graph", "advisories"];

/// Checks everything except the advisories. With `strict`, it fails if cargo-deny cannot be installed.
pub fn check(strict: bool) -> Result<()> {
    match conda::cargo_deny() {
        Ok(program) => run_cargo_deny(&program, POLICY_ARGS)?,
        Err(error) if strict => return Err(error.context("installing cargo-deny")),
        Err(error) => eprintln!("    skipped: cargo-deny cannot be installed here ({error:#})"),
    }
    eprintln!("    {ADVISORIES_SKIPPED}");
    Ok(())
}

/// Checks everything. Without cargo-deny or the advisory database, it fails if `strict` is set, and otherwise warns and
/// checks nothing.
pub fn check_with_advisories(strict: bool) -> Result<()> {
    let program = match conda::cargo_deny().context("installing cargo-deny") {
        Ok(program) => program,
        Err(error) => return fail_or_warn(error, strict),
    };
    run_all_checks(strict, |arguments| run_cargo_deny(&program, arguments))
}

fn run_all_checks(strict: bool, mut deny: impl FnMut(&[&str]) -> Result<()>) -> Result<()> {
    // The fetch comes first, because the other steps may fail without a network too.
    if let Err(error) = deny(FETCH_ARGS).context("fetching the advisory database") {
        return fail_or_warn(error, strict);
    }
    // This also downloads the crates, which `--frozen` cannot do.
    deny(POLICY_ARGS)?;
    deny(ADVISORY_ARGS)
}

fn fail_or_warn(error: anyhow::Error, strict: bool) -> Result<()> {
    if strict {
        return Err(error);
    }
    eprintln!("    warning: {error:#}\n    {ADVISORIES_SKIPPED}");
    Ok(())
}

fn run_cargo_deny(program: &Path, arguments: &[&str]) -> Result<()> {
    let root = cargo::metadata()?.workspace_root;
    cargo::run(Command::new(program).args(arguments).current_dir(root))
}

#[cfg(test)]
mod tests {
    use anyhow::ensure;

    use super::*;

    /// Returns whether the check passes if these invocations of cargo-deny fail.
    fn passes(strict: bool, failing: &[&[&str]]) -> bool {
        let result = run_all_checks(strict, |arguments| {
            ensure!(!failing.contains(&arguments), "cargo-deny failed");
            Ok(())
        });
        result.is_ok()
    }

    #[test]
    fn only_the_strict_check_fails_offline() {
        assert!(!passes(true, &[FETCH_ARGS]));
        assert!(passes(false, &[FETCH_ARGS, POLICY_ARGS, ADVISORY_ARGS]));
    }

    #[test]
    fn an_advisory_always_fails_the_check() {
        assert!(!passes(true, &[ADVISORY_ARGS]));
        assert!(!passes(false, &[ADVISORY_ARGS]));
    }

    #[test]
    fn ci_workflow_checks_the_advisories() {
        let workflow = include_str!("../../../../.github/workflows/advisories.yml");
        assert!(workflow.contains("run: cargo xtask dependencies --advisories\n"));
    }
}
