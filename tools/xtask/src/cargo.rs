//! Runs cargo and other commands, and reads the workspace metadata.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use serde::Deserialize;

/// The part of `cargo metadata` that we read.
#[derive(Deserialize)]
pub struct WorkspaceMetadata {
    pub packages: Vec<CargoPackage>,
    pub target_directory: PathBuf,
    pub workspace_root: PathBuf,
}

#[derive(Deserialize)]
pub struct CargoPackage {
    pub name: String,
    pub version: String,
    pub description: Option<String>,
    /// The manifest's `[package.metadata]` table, which configures other tools.
    pub metadata: serde_json::Value,
    pub manifest_path: PathBuf,
    pub dependencies: Vec<CargoDependency>,
    pub targets: Vec<CargoTarget>,
}

#[derive(Deserialize)]
pub struct CargoDependency {
    pub name: String,
    /// `None` for a normal dependency, else `dev` or `build`.
    pub kind: Option<String>,
}

#[derive(Deserialize)]
pub struct CargoTarget {
    pub kind: Vec<String>,
    pub src_path: PathBuf,
    /// Whether cargo also builds this target as a test binary.
    pub test: bool,
}

/// Selecting this package beside others makes cargo choose the features of the whole workspace and its tests.
pub const FEATURES_PACKAGE: &str = "cluster-features";

/// A `cargo build` that shares its compiled crates with the build of the tests, because the workspace includes
/// [`FEATURES_PACKAGE`]. The caller selects the targets.
pub fn build_with_test_features() -> Command {
    cargo(["build", "--workspace"])
}

/// A `cargo build` that optimises the crates which the simulation spends its time in.
pub fn build_optimised() -> Result<Command> {
    let mut command = build_with_test_features();
    command.arg("--config").arg(metadata()?.workspace_root.join(".cargo/optimised.toml"));
    Ok(command)
}

/// Builds one binary with [`build_optimised`], and returns its path.
pub fn build_optimised_binary(name: &str) -> Result<PathBuf> {
    run(build_optimised()?.args(["--bin", name]))?;
    Ok(metadata()?.target_directory.join("debug").join(name))
}

/// Reads the workspace members; respects `CARGO_TARGET_DIR` and cargo's configuration.
pub fn metadata() -> Result<WorkspaceMetadata> {
    let output = cargo(["metadata", "--format-version=1", "--no-deps"])
        .stderr(Stdio::inherit())
        .output()
        .context("running cargo metadata")?;
    if !output.status.success() {
        bail!("cargo metadata failed ({})", output.status);
    }
    serde_json::from_slice(&output.stdout).context("parsing the output of cargo metadata")
}

/// Returns a cargo command that uses the same toolchain as xtask.
pub fn cargo<I, S>(args: I) -> Command
where
    I: IntoIterator<Item = S>,
    S: AsRef<OsStr>,
{
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(args);
    // Cargo sets these variables for the xtask package. They must not leak into the build scripts of other packages.
    for (name, _) in std::env::vars_os() {
        if name
            .to_str()
            .is_some_and(|name| name.starts_with("CARGO_PKG_") || name == "CARGO_MANIFEST_DIR")
        {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command to completion. A non-zero exit status is an error that names the command.
pub fn run(command: &mut Command) -> Result<()> {
    let command_line = format_command(command);
    let status = command.status().with_context(|| format!("running `{command_line}`"))?;
    if !status.success() {
        bail!("`{command_line}` failed ({status})");
    }
    Ok(())
}

/// Formats a command as a user would type it.
pub fn format_command(command: &Command) -> String {
    let program = Path::new(command.get_program());
    let mut text =
        program.file_name().unwrap_or(program.as_os_str()).to_string_lossy().into_owned();
    for arg in command.get_args() {
        text.push(' ');
        text.push_str(&arg.to_string_lossy());
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns each package of a dependency graph as `NAME VERSION|FEATURES`, or `None` without a compiler, which
    /// `cargo tree` needs. A package can appear twice, because build scripts and macros get their own features.
    fn resolved_features(selection: &[&str]) -> Option<BTreeSet<String>> {
        cluster_test_programs::find_or_skip("rustc")?;
        // Without `--target`, cargo merges some packages of build scripts with their twins, and hides their dependencies.
        let target = format!("--target={}-unknown-linux-gnu", std::env::consts::ARCH);
        let mut tree =
            cargo(["tree", "--color=never", "--prefix=none", "--format={p}|{f}", &target]);
        let output = tree.args(selection).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8(output.stdout).unwrap();
        let lines = text.lines().filter(|line| !line.is_empty());
        Some(lines.map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
    }

    #[test]
    fn features_package_selects_the_features_of_the_workspace() {
        let Some(workspace) = resolved_features(&["--workspace"]) else { return };
        let selected = resolved_features(&["--package", FEATURES_PACKAGE]).unwrap();
        // A package without features is the same in every build.
        let missing: Vec<_> =
            workspace.difference(&selected).filter(|line| !line.ends_with('|')).collect();
        assert!(missing.is_empty(), "select these in tools/features/Cargo.toml: {missing:#?}");
    }

    #[test]
    fn xtask_shares_its_dependencies_with_the_workspace() {
        let Some(workspace) = resolved_features(&["--workspace"]) else { return };
        let xtask = resolved_features(&["--package=xtask", "--edges=no-dev"]).unwrap();
        let name = |line: &str| line.split('|').next().map(str::to_owned);
        let differing: Vec<_> = xtask.difference(&workspace).map(|line| name(line)).collect();
        let wanted: Vec<_> =
            workspace.iter().filter(|line| differing.contains(&name(line))).collect();
        assert!(wanted.is_empty(), "select these in tools/xtask/Cargo.toml: {wanted:#?}");
    }
}
