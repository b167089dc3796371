//! What `deny.toml` says about crates of others: licences, doubled versions, one TLS stack, sources.
//!
//! cargo-deny comes from conda-forge, and only that step needs the network. Security advisories are checked only if
//! their database, which comes from GitHub, is already on this machine.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::cargo;
use crate::setup::conda;

/// `strictly`: it fails where the check cannot be made.
pub fn check(strictly: bool) -> Result<()> {
    let metadata = cargo::metadata()?;
    let program = match conda::cargo_deny() {
        Ok(program) => program,
        Err(error) if strictly => return Err(error.context("installing cargo-deny")),
        Err(error) => {
            eprintln!("    skipped: cargo-deny cannot be installed here ({error:#})");
            return Ok(());
        }
    };
    let check = |options: &[&str], checks: &[&str]| {
        let mut command = Command::new(&program);
        command.args(options).arg("check").args(["--hide-inclusion-graph"]).args(checks);
        cargo::run(command.current_dir(&metadata.workspace_root))
    };
    check(&["--locked"], &["bans", "licenses", "sources"])?;
    if has_advisories() {
        return check(&["--frozen"], &["advisories"]);
    }
    eprintln!(
        "    security advisories: skipped, their database is not on this machine \
         (`{} fetch db` downloads it)",
        program.display()
    );
    Ok(())
}

/// Looks for a database where cargo-deny keeps them: a folder each, beside a lock file.
fn has_advisories() -> bool {
    let home = env::var_os("CARGO_HOME").map(PathBuf::from).or_else(|| {
        let home = env::var_os("HOME")?;
        Some(Path::new(&home).join(".cargo"))
    });
    let databases = home.and_then(|home| home.join("advisory-dbs").read_dir().ok());
    databases.is_some_and(|databases| databases.flatten().any(|entry| entry.path().is_dir()))
}
