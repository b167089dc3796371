//! `cargo xtask tidy`: the rules of the house that no lint knows.
//!
//! `layers` says which of our crates may use which, and what the pure ones must not use; `files`
//! looks at the sources, `links` at the manual. Also run by `verify` and `test`; layers and links are unit
//! tests of this crate too, so that breaking one fails any test run.

mod files;
mod layers;
mod links;

use anyhow::{Result, bail};

use crate::cargo;

/// What tidy found: `problems` fail it, `warnings` are only told.
#[derive(Default)]
struct Findings {
    problems: Vec<String>,
    warnings: Vec<String>,
}

pub fn run() -> Result<()> {
    check(true)
}

/// Prints only the problems, because a test run should not begin with advice about long files.
pub fn run_without_warnings() -> Result<()> {
    check(false)
}

fn check(print_warnings: bool) -> Result<()> {
    let metadata = cargo::metadata()?;
    let mut findings = Findings::default();
    layers::check(&metadata, &mut findings);
    files::check(&metadata, &mut findings)?;
    links::check(&metadata, &mut findings)?;
    for warning in findings.warnings.iter().filter(|_| print_warnings) {
        eprintln!("warning: {warning}");
    }
    for problem in &findings.problems {
        eprintln!("problem: {problem}");
    }
    if findings.problems.is_empty() {
        return Ok(());
    }
    bail!("tidy found {} problems", findings.problems.len())
}
