//! Builds the test binaries with cargo, and lists the tests in them.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use super::packages::{END_TO_END_PACKAGE, PROGRAM_PACKAGES};
use crate::cargo;
use crate::verify::lints;

/// A test binary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestBinary {
    pub package: String,
    /// The cargo target: the crate's library, one of its binaries, or a file in its `tests` directory.
    pub target: String,
    pub path: PathBuf,
    /// The package's directory, which tests expect as their working directory.
    pub folder: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestCase {
    pub program: TestBinary,
    pub name: String,
}

impl TestCase {
    /// Returns the name that is printed, and that filters match against.
    pub fn full_name(&self) -> String {
        format!("{}::{} {}", self.program.package, self.program.target, self.name)
    }
}

/// The part of cargo's messages that we read.
#[derive(Deserialize)]
struct CargoMessage {
    reason: String,
    manifest_path: Option<PathBuf>,
    target: Option<MessageTarget>,
    profile: Option<MessageProfile>,
    executable: Option<PathBuf>,
}

#[derive(Deserialize)]
struct MessageTarget {
    name: String,
}

#[derive(Deserialize)]
struct MessageProfile {
    test: bool,
}

/// Builds everything that tests need, and returns the test binaries. With `strict`, any warning of rustc or clippy
/// fails the build.
pub fn build(strict: bool) -> Result<Vec<TestBinary>> {
    build_targets(&["--workspace", "--lib", "--bins", "--tests"], strict)
}

/// Like [`build`], but builds only the tests of these packages, and the programs that they start.
pub fn build_packages(packages: &BTreeSet<String>, strict: bool) -> Result<Vec<TestBinary>> {
    let build = |targets: &str, packages: &[&str]| {
        let packages = packages.iter().chain(&[cargo::FEATURES_PACKAGE]);
        let mut selection: Vec<&str> = packages.flat_map(|name| ["--package", name]).collect();
        selection.push(targets);
        build_targets(&selection, strict)
    };
    // Cargo builds a package's own binaries for its integration tests, but not the binaries of other packages.
    if packages.contains(END_TO_END_PACKAGE) {
        build("--bins", &PROGRAM_PACKAGES)?;
    }
    build("--tests", &packages.iter().map(String::as_str).collect::<Vec<_>>())
}

fn build_targets(selection: &[&str], strict: bool) -> Result<Vec<TestBinary>> {
    let mut command = cargo::cargo(["build"]);
    command.args(selection);
    if strict {
        lints::deny_warnings(&mut command)?;
        // Continue after an error, to report all warnings in one build.
        command.arg("--keep-going");
    }
    build_test_binaries(command)
}

/// Builds the simulation's tests with optimisation, and returns their binary.
pub fn build_simulation() -> Result<TestBinary> {
    let mut command = cargo::build_optimised()?;
    command.arg("--test=simulation");
    build_test_binaries(command)?.pop().context("cargo built no test binary for the simulation")
}

fn build_test_binaries(mut command: Command) -> Result<Vec<TestBinary>> {
    command.arg("--message-format=json-render-diagnostics").stdout(Stdio::piped());
    let command_line = cargo::format_command(&command);
    let mut child = command.spawn().with_context(|| format!("running `{command_line}`"))?;
    let messages = BufReader::new(child.stdout.take().context("cargo's messages")?);
    let mut binaries = Vec::new();
    for line in messages.lines() {
        binaries.extend(parse_test_binary(&line.context("reading cargo's messages")?)?);
    }
    let status = child.wait()?;
    ensure!(status.success(), "`{command_line}` failed ({status})");
    Ok(binaries)
}

/// Parses one JSON message of cargo, and returns the test binary that it announces, if any.
fn parse_test_binary(line: &str) -> Result<Option<TestBinary>> {
    let message: CargoMessage = serde_json::from_str(line).context("reading a message of cargo")?;
    let (Some(path), Some(manifest)) = (message.executable, message.manifest_path) else {
        return Ok(None);
    };
    if message.reason != "compiler-artifact" || !message.profile.is_some_and(|profile| profile.test)
    {
        return Ok(None);
    }
    let package_dir = manifest.parent().unwrap_or(Path::new("/")).to_owned();
    let package = package_name(&manifest)?;
    Ok(Some(TestBinary {
        package,
        target: message.target.map_or_else(String::new, |target| target.name),
        path,
        folder: package_dir,
    }))
}

/// Reads the package name from a manifest. The package ID in cargo's messages is not used, because its format changes
/// between versions.
fn package_name(manifest: &Path) -> Result<String> {
    let text = std::fs::read_to_string(manifest)
        .with_context(|| format!("reading {}", manifest.display()))?;
    let name = text.lines().find_map(|line| line.strip_prefix("name = "));
    let name = name.with_context(|| format!("{} names no package", manifest.display()))?;
    Ok(name.trim_matches('"').to_owned())
}

/// Lists the tests in these binaries. Ignored tests are benchmarks or helpers, and are excluded.
pub fn list(binaries: &[TestBinary]) -> Result<Vec<TestCase>> {
    let mut tests = Vec::new();
    for binary in binaries {
        let ignored = test_names(binary, true)?;
        let all = test_names(binary, false)?.into_iter();
        let enabled = all.filter(|name| !ignored.contains(name));
        tests.extend(enabled.map(|name| TestCase { program: binary.clone(), name }));
    }
    Ok(tests)
}

fn test_names(binary: &TestBinary, ignored: bool) -> Result<Vec<String>> {
    let output = Command::new(&binary.path)
        .args(["--list", "--format=terse"])
        .args(ignored.then_some("--ignored"))
        .current_dir(&binary.folder)
        .output()
        .with_context(|| format!("running {}", binary.path.display()))?;
    ensure!(output.status.success(), "{} does not list its tests", binary.path.display());
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_test_binaries_are_parsed() {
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
        let binary = parse_test_binary(&message(true)).unwrap().unwrap();
        assert_eq!((binary.package.as_str(), binary.target.as_str()), ("xtask", "xtask"));
        assert_eq!(binary.folder, Path::new(env!("CARGO_MANIFEST_DIR")));
        assert_eq!(parse_test_binary(&message(false)).unwrap(), None);
        assert_eq!(
            parse_test_binary(r#"{"reason":"build-finished","success":true}"#).unwrap(),
            None
        );
    }
}
