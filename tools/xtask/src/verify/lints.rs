//! Denies all warnings, including clippy's, during the build of the tests.
//!
//! A separate clippy run would process the whole workspace and its dependencies again. But clippy is also a compiler,
//! so cargo runs xtask as a rustc wrapper, which compiles each source with clippy exactly once: in its test build, or
//! in its normal build if it has no tests. The binaries that tests start are compiled by rustc as usual.

use std::env;
use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::require_subcommand;
use crate::cargo::{self, WorkspaceMetadata};

/// This environment variable is set while cargo runs xtask as a rustc wrapper. It lists the sources that have no test
/// build.
const UNTESTED_SOURCES_VAR: &str = "XTASK_UNTESTED";

/// Configures the `build` command to fail on any warning.
pub fn deny_warnings(build: &mut Command) -> Result<()> {
    require_subcommand("clippy", "clippy")?;
    let metadata = cargo::metadata()?;
    // The wrapper is a copy of xtask, because the build replaces the xtask binary.
    let dir = metadata.target_directory.join("tools");
    fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
    let wrapper = dir.join("strict-rustc");
    let current_exe = env::current_exe().context("locating the xtask binary")?;
    fs::copy(&current_exe, &wrapper).with_context(|| format!("writing {}", wrapper.display()))?;
    let untested =
        env::join_paths(untested_sources(&metadata)).context("a source path contains a colon")?;
    build.env("RUSTC_WORKSPACE_WRAPPER", wrapper).env(UNTESTED_SOURCES_VAR, untested);
    Ok(())
}

/// Returns the root sources of the targets that have no test build. The paths are relative to the workspace, as cargo
/// passes them to the compiler.
fn untested_sources(metadata: &WorkspaceMetadata) -> Vec<PathBuf> {
    let targets = metadata.packages.iter().flat_map(|package| &package.targets);
    let without_tests = targets.filter(|target| !target.test);
    let relative = |path: &Path| path.strip_prefix(&metadata.workspace_root).map(Path::to_owned);
    without_tests.filter_map(|target| relative(&target.src_path).ok()).collect()
}

/// Executes the compiler if cargo started xtask as a rustc wrapper. Returns `None` if it did not, and the error if
/// `exec` fails.
pub fn exec_if_rustc_wrapper() -> Option<std::io::Error> {
    let untested = env::var_os(UNTESTED_SOURCES_VAR)?;
    let mut args = env::args_os().skip(1);
    let rustc = args.next()?;
    let args: Vec<OsString> = args.collect();
    let mut compiler = if is_linted(&args, &untested) {
        let mut clippy = Command::new("clippy-driver");
        clippy.arg(&rustc);
        clippy
    } else {
        Command::new(&rustc)
    };
    compiler.args(&args);
    // cargo also calls the wrapper to query the compiler's version, which needs no lint flags.
    if args.iter().any(|arg| arg == "--crate-name") {
        compiler.arg("-Dwarnings");
    }
    Some(compiler.exec())
}

fn is_linted(args: &[OsString], untested: &OsString) -> bool {
    let is_untested =
        |arg: &OsString| env::split_paths(untested).any(|path| path == Path::new(arg));
    args.iter().any(|arg| arg == "--test" || is_untested(arg))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_source_is_linted_once() {
        let untested = OsString::from("a/src/main.rs:a/build.rs");
        let args = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        let linted = |line: &str| is_linted(&args(line), &untested);
        assert!(linted("--crate-name a a/src/lib.rs --test"));
        assert!(!linted("--crate-name a a/src/lib.rs --crate-type lib"));
        assert!(linted("--crate-name a a/src/main.rs --crate-type bin"));
        assert!(linted("--crate-name build_script_build a/build.rs"));
    }

    #[test]
    fn untested_sources_include_binaries_and_build_scripts() {
        let metadata = cargo::metadata().unwrap();
        let untested = untested_sources(&metadata);
        assert!(untested.contains(&PathBuf::from("crates/ctl/src/main.rs")), "{untested:?}");
        assert!(untested.contains(&PathBuf::from("crates/pb/build.rs")), "{untested:?}");
        assert!(!untested.contains(&PathBuf::from("crates/ctl/src/lib.rs")), "{untested:?}");
    }
}
