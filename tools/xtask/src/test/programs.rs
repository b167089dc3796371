//! The programs that cargo makes of tests, and the tests in them.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::cargo;
use crate::verify::lints;

/// A program that holds tests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    pub package: String,
    /// The crate's library or program, or a file of its `tests`.
    pub target: String,
    pub path: PathBuf,
    /// Where tests expect to run: the package's folder.
    pub folder: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Test {
    pub program: Program,
    pub name: String,
}

impl Test {
    /// As it is printed, and as filters see it.
    pub fn full_name(&self) -> String {
        format!("{}::{} {}", self.program.package, self.program.target, self.name)
    }
}

/// The part of cargo's messages that we read.
#[derive(Deserialize)]
struct Message {
    reason: String,
    manifest_path: Option<PathBuf>,
    target: Option<Target>,
    profile: Option<Profile>,
    executable: Option<PathBuf>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Builds everything that tests need, and returns the programs that hold tests. With `strict`, any warning of rustc or
/// clippy fails the build.
pub fn build(strict: bool) -> Result<Vec<Program>> {
    // All suites share this build, because cargo would compile dependencies again for another set of packages.
    let mut command = cargo::cargo(["build", "--workspace", "--lib", "--bins", "--tests"]);
    if strict {
        lints::deny(&mut command)?;
        // All warnings at once.
        command.arg("--keep-going");
    }
    test_programs(command)
}

/// Builds the simulation's tests with optimisation, and returns their program.
pub fn build_simulation() -> Result<Program> {
    let mut command = cargo::build_optimised()?;
    command.arg("--test=simulation");
    test_programs(command)?.pop().context("cargo built no test program for the simulation")
}

fn test_programs(mut command: Command) -> Result<Vec<Program>> {
    command.arg("--message-format=json-render-diagnostics").stdout(Stdio::piped());
    let shown = cargo::shown(&command);
    let mut child = command.spawn().with_context(|| format!("running `{shown}`"))?;
    let messages = BufReader::new(child.stdout.take().context("cargo's messages")?);
    let mut programs = Vec::new();
    for line in messages.lines() {
        programs.extend(program(&line.context("reading cargo's messages")?)?);
    }
    let status = child.wait()?;
    ensure!(status.success(), "`{shown}` failed ({status})");
    Ok(programs)
}

/// What one message of cargo says about a program with tests, if it is about one.
fn program(line: &str) -> Result<Option<Program>> {
    let message: Message = serde_json::from_str(line).context("reading a message of cargo")?;
    let (Some(path), Some(manifest)) = (message.executable, message.manifest_path) else {
        return Ok(None);
    };
    if message.reason != "compiler-artifact" || !message.profile.is_some_and(|it| it.test) {
        return Ok(None);
    }
    let folder = manifest.parent().unwrap_or(Path::new("/")).to_owned();
    let package = package_name(&manifest)?;
    Ok(Some(Program {
        package,
        target: message.target.map_or_else(String::new, |it| it.name),
        path,
        folder,
    }))
}

/// The message itself names the package in a form that changes between versions of cargo.
fn package_name(manifest: &Path) -> Result<String> {
    let text = std::fs::read_to_string(manifest)
        .with_context(|| format!("reading {}", manifest.display()))?;
    let name = text.lines().find_map(|line| line.strip_prefix("name = "));
    let name = name.with_context(|| format!("{} names no package", manifest.display()))?;
    Ok(name.trim_matches('"').to_owned())
}

/// Lists the tests of these programs. Tests marked `ignore` are measurements or helpers, and are left out.
pub fn list(programs: &[Program]) -> Result<Vec<Test>> {
    let mut tests = Vec::new();
    for program in programs {
        let ignored = names(program, true)?;
        let all = names(program, false)?.into_iter();
        let wanted = all.filter(|name| !ignored.contains(name));
        tests.extend(wanted.map(|name| Test { program: program.clone(), name }));
    }
    Ok(tests)
}

fn names(program: &Program, ignored: bool) -> Result<Vec<String>> {
    let output = Command::new(&program.path)
        .args(["--list", "--format=terse"])
        .args(ignored.then_some("--ignored"))
        .current_dir(&program.folder)
        .output()
        .with_context(|| format!("running {}", program.path.display()))?;
    ensure!(output.status.success(), "{} does not list its tests", program.path.display());
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_programs_with_tests_are_taken() {
        let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        let message = |test: bool| {
            serde_json::json!({
                "reason": "compiler-artifact",
                "manifest_path": manifest,
                "target": { "name": "xtask", "kind": ["bin"] },
                "profile": { "test": test },
                "executable": "/target/debug/deps/xtask-1",
            })
            .to_string()
        };
        let taken = program(&message(true)).unwrap().unwrap();
        assert_eq!((taken.package.as_str(), taken.target.as_str()), ("xtask", "xtask"));
        assert_eq!(taken.folder, Path::new(env!("CARGO_MANIFEST_DIR")));
        assert_eq!(program(&message(false)).unwrap(), None);
        assert_eq!(program(r#"{"reason":"build-finished","success":true}"#).unwrap(), None);
    }
}
